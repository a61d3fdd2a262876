// What needs attention, each item with its next step as a link or a button, and as a command.
import { Action } from "../action.js";
import { get, post, session, usePoll } from "../api.js";
import { moment } from "../format.js";
import { html, useState } from "../preact.js";
import { Card, jobLink, joined, modelLink, nodeLink, sentence } from "../widgets.js";
import { startLoop } from "./loop.js";

const SEVERITY_TONES = { problem: "bad", warning: "warn", waiting: "busy" };
const FIRST_ITEMS = 6;
const MOST_NODE_LINKS = 4;

export const severityTone = (item) => SEVERITY_TONES[item.severity] ?? "warn";

/** Resolves to the items, the most severe first. */
export const loadAttention = async () => (await get("attention")).items;

const promote = ({ job, model }) => html`
  <${Action} name="Promote" kind="primary" subject="the new version of ${model}" about="All nodes switch to it. You can roll back on the model's page."
    command=${() => ["rollout", "--job", job, "--promote"]} run=${() => post("rollout.steer", { job, action: "promote" })} />`;

/** The coordinator chooses the next step. These are the buttons for those of its commands that the page can carry out. */
function buttons(item) {
  const { model, command } = item;
  const [, alarm = ""] = command.match(/^fogctl alarms show (\d+)$/) ?? [];
  return html`
    ${item.kind === "alarm" && html`<a class="button primary" href="#/alarms${alarm && `/${alarm}`}">Look</a>`}
    ${command === `fogctl label ${model}` && !session.simulated && html`<a class="button primary" href="#/label/${encodeURIComponent(model)}">Label</a>`}
    ${command === `fogctl rollout ${model} --promote` && promote(item)}
    ${command === `fogctl loop start ${model}` && startLoop(model, "primary")}`;
}

/** The pages of what an item is about, apart from that of `shownModel`. */
function links({ kind, model, job, nodes, since }, shownModel) {
  const hiddenNodes = nodes.length - MOST_NODE_LINKS;
  const parts = [
    model && model !== shownModel && ["Model ", modelLink(model)],
    job && (kind === "job" || kind === "serving" || !model) && ["Job ", jobLink(job)],
    nodes.length > 0 && [nodes.length > 1 ? "Nodes " : "Node ", joined(nodes.slice(0, MOST_NODE_LINKS).map(nodeLink)), hiddenNodes > 0 && ` and ${hiddenNodes} more`],
    since && !session.simulated && `Since ${moment(since).slice(0, -3)}`,
  ];
  return joined(parts.filter(Boolean), " · ");
}

export function AttentionCard({ items, model }) {
  const [showsAll, setShowsAll] = useState(false);
  if (!items.length) return null;
  const shown = showsAll ? items : items.slice(0, FIRST_ITEMS);
  // The key leaves out the text, whose figures change, so that a poll does not close an open dialog.
  const entry = (item) => html`
    <li key="${item.kind} ${item.job} ${item.nodes[0]} ${item.command}" class=${severityTone(item)}>
      <div>
        <p><span class="badge">${item.severity}</span> <b>${sentence(item.text)}</b></p>
        <p>${sentence(item.next_step)}</p>
        ${item.command && html`<pre class="command">${item.command}</pre>`}
        <p class="muted">${links(item, model)}</p>
      </div>
      <div class="row">${buttons(item)}</div>
    </li>`;
  return html`
    <${Card} name="Needs attention">
      <ul class="attention">${shown.map(entry)}</ul>
      ${shown.length < items.length && html`<p class="note row">${shown.length} of ${items.length}<button onClick=${() => setShowsAll(true)}>Show all</button></p>`}
    <//>`;
}

/** The card for the whole fleet, or for one model. It is absent while all is well. */
export function Attention({ model }) {
  const items = usePoll(loadAttention).data ?? [];
  return html`<${AttentionCard} items=${items.filter((item) => !model || item.model === model)} model=${model} />`;
}
