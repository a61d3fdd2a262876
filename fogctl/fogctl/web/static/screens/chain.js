// The parts of a cut model, in the order of the forward pass, with what their nodes have measured.
import { capital, count, measure, percent, size } from "../format.js";
import { html, useState } from "../preact.js";
import { Card, facts, meter, nodeLink } from "../widgets.js";

const megabytes = (bytes) => (bytes ? `${(bytes / 1e6).toFixed(0)} MB` : "–");

/** Of many fronts, the busiest comes first, because the steps wait for it. */
function Part({ name, blocks, memory_bytes: planned, nodes }) {
  const [limit, setLimit] = useState(2);
  const shown = nodes.toSorted((a, b) => (b.busy_ratio ?? 0) - (a.busy_ratio ?? 0)).slice(0, limit);
  const figures = (each) => [
    ["Node", nodeLink(each.node)],
    ["Memory", megabytes(each.rss_bytes)],
    ["Busy", meter(each.busy_ratio, percent(each.busy_ratio))],
    ["Bytes", `↑ ${size(each.sent_bytes)} ↓ ${size(each.received_bytes)}`],
    ["Latency", measure(each.rtt_s, "ms", 1000)],
  ];
  return html`
    <li>
      <b>${name}${nodes.length > 1 && ` × ${nodes.length}`}</b>
      <p title=${blocks.join(", ")}>${[...new Set([blocks[0], blocks.at(-1)])].join(" to ")}</p>
      <p class="muted">${count(blocks.length, "block")}${planned > 0 && `, ${megabytes(planned)} planned`}</p>
      ${shown.map((each) => facts(figures(each)))}
      ${nodes.length > limit && html`<button onClick=${() => setLimit(limit * 5)}>Show more</button>`}
    </li>`;
}

export const chainCard = ({ parts, text }) => html`
  <${Card} name="Chain" note="${capital(text)}. Busy is the share of the job's time in which a node has computed, and latency its round trip to the broker.">
    <ol class="chain">${parts.map((part) => html`<${Part} ...${part} />`)}</ol>
  <//>`;
