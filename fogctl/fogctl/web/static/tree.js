// A job's tree from left to right, with a band for each site and the traffic on the edges.
import { count, size } from "./format.js";
import { html, useState } from "./preact.js";
import { tone } from "./widgets.js";

const WIDTH = 132,
  HEIGHT = 40,
  COLUMN = 250,
  ROW = 50,
  MARGIN = 12,
  SITE_LABEL = 22;
const SIBLINGS = 12; // more than these are folded into one box
const SMALL = 30; // in a tree with more tasks, the members of clusters are folded too
const TIERS = ["thing", "edge", "fog", "cloud"];
const hasUplink = (entry, parent) => entry.site !== parent.site && TIERS.indexOf(entry.tier) < TIERS.indexOf(parent.tier);
const clip = (text, length) => (text.length > length ? `${text.slice(0, length - 1)}…` : text);

/** Boxes with their places, and the sites' bands. opened: task -> how many of its children are shown. */
function layOut(entries, opened, stateOf) {
  const below = new Map([[null, []], ...entries.map((entry) => [entry.id, []])]);
  entries.forEach((entry) => below.get(entry.parent).push(entry));
  const all = (entry) => [entry, ...below.get(entry.id).flatMap(all)];
  const isTroubled = (entry) => all(entry).some((each) => tone(stateOf(each)) !== "good");
  const boxes = [],
    bands = [];
  let y = MARGIN;

  function children(id, depth) {
    const found = below.get(id);
    const limit = opened.get(id) ?? (depth > 1 && entries.length > SMALL ? 0 : SIBLINGS);
    if (found.length <= limit + 1) return found;
    const kept = new Set([...new Set([...found.filter(isTroubled), ...found])].slice(0, limit));
    const folded = found.filter((entry) => !kept.has(entry));
    const hidden = folded.flatMap(all);
    return [...found.filter((entry) => kept.has(entry)), { id: `+${id}`, parent: id, folded, hidden, limit }];
  }

  function place(entry, depth, parent) {
    const box = { entry, parent, x: MARGIN + depth * COLUMN };
    boxes.push(box);
    if (depth === 1 && (!bands.length || entry.site !== bands.at(-1).site)) {
      y += bands.length ? 8 : 0;
      bands.push({ site: entry.site, top: y });
      y += entry.site ? SITE_LABEL : 0;
    }
    box.band = depth ? bands.at(-1).site : entry.site;
    const placed = entry.folded ? [] : children(entry.id, depth + 1).map((child) => place(child, depth + 1, box));
    box.y = placed.length ? (placed[0].y + placed.at(-1).y) / 2 : y;
    if (!placed.length) y += ROW;
    if (depth === 1) bands.at(-1).bottom = y;
    return box;
  }

  children(null, 0).forEach((root) => place(root, 0, null));
  return { boxes, bands, width: Math.max(...boxes.map((box) => box.x)) + WIDTH + 2 * MARGIN, height: y + MARGIN };
}

export function Tree({ tree, awaited }) {
  const [opened, setOpened] = useState(new Map());
  const stateOf = (entry) => (entry.state === "online" && awaited.has(entry.node) ? "awaited" : entry.state);
  const { boxes, bands, width, height } = layOut(tree.nodes, opened, stateOf);
  // Nodes count bytes by plane and not by peer. On an uplink, that is enough to leave out the traffic with neighbours.
  const traffic = ({ entry, parent }, total, uplink) => {
    const others = (entry.folded ?? [entry]).filter((each) => each.node !== parent.entry.node);
    const keys = new Map(others.map((each) => [each.node, hasUplink(each, parent.entry) ? uplink : total]));
    return [...keys].reduce((sum, [node, key]) => sum + (tree.usage?.[node]?.[key] ?? 0), 0);
  };
  const edges = boxes
    .filter((box) => box.parent)
    .map((box) => ({ ...box, sent: traffic(box, "sent_bytes", "up_bytes"), received: traffic(box, "received_bytes", "down_bytes") }));
  const most = Math.max(1, ...edges.map((each) => each.sent + each.received));

  function edge({ entry, parent, x, y, sent, received }) {
    const left = parent.x + WIDTH,
      from = parent.y + HEIGHT / 2,
      to = y + HEIGHT / 2;
    const isLocal = entry.node === parent.entry.node;
    return html`
      <g class="edge ${isLocal ? "local" : ""}">
        <path d="M${left},${from} C${left + 22},${from} ${left + 12},${to} ${left + 36},${to} H${x}" stroke-width=${1 + (2.5 * (sent + received)) / most} />
        <text x=${x - 8} y=${to - 6}>${isLocal ? "same node" : `↑ ${size(sent)}`}</text>
        ${!isLocal && html`<text x=${x - 8} y=${to + 14}>↓ ${size(received)}</text>`}
      </g>`;
  }

  function box({ entry, band, x, y }) {
    const state = (entry.hidden ?? [entry]).map(stateOf).find((each) => each !== "online") ?? "online";
    const name = entry.folded ? count(new Set(entry.hidden.map((each) => each.node)).size, entry.limit ? "more node" : "node") : entry.node;
    const remark = entry.folded ? "show" : [entry.role, state !== "online" && state, entry.site !== band && entry.site].filter(Boolean).join(", ");
    const unfold = (event) => {
      event.preventDefault();
      setOpened(new Map(opened).set(entry.parent, 3 * entry.limit + SIBLINGS));
    };
    return html`
      <a key=${entry.id} href=${entry.folded ? location.hash : `#/nodes/${entry.node}`} onClick=${entry.folded && unfold} class=${tone(state)}>
        <title>${entry.folded ? `Show ${name}` : `${entry.id} on ${entry.node} (${entry.site}), ${state}. ${entry.note}`}</title>
        <rect x=${x} y=${y} width=${WIDTH} height=${HEIGHT} rx="8" />
        <circle cx=${x + 13} cy=${y + 13} r="3.5" />
        <text class="name" x=${x + 23} y=${y + 17}>${clip(name, 15)}</text>
        <text x=${x + 23} y=${y + 32}>${clip(remark, 19)}</text>
      </a>`;
  }

  const left = MARGIN + WIDTH + 32;
  const band = ({ site, top, bottom }) => html`
    <rect class="site" x=${left} y=${top} width=${width - left - MARGIN} height=${bottom - top} rx="10" />
    <text x=${left + 10} y=${top + 16}>${site}</text>`;
  return html`
    <div class="tree scroll">
      <svg width=${width} height=${height}>${bands.filter((each) => each.site).map(band)}${edges.map(edge)}${boxes.map(box)}</svg>
    </div>`;
}
