// Data: the data sets that the nodes hold, each with the way to train on it.
import { useAnswer } from "../api.js";
import { count, duration } from "../format.js";
import { html } from "../preact.js";
import { Card, Heading, Table, chips, joined, nodeLink, pending, sentence, useFilter } from "../widgets.js";

const KINDS = { photos: "photos", boxes: "photos with boxes", table: "table", series: "sensor readings", arrays: "arrays" };
const MOST_NODES = 4;
const MOST_CLASSES = 8;
const NO_DATA =
  "No node has a data set yet. Name a folder under `datasets:` in a node's agent.yaml, or record one with `fogctl data record`. Then train on it here, or with `fogctl train DATASET`.";

const andMore = (number) => number > 0 && html` <span class="muted">and ${number} more</span>`;

function nodes(dataset) {
  const copy = ({ node, online }) => [nodeLink(node), !online && html` <span class="badge bad">offline</span>`];
  const shown = dataset.nodes.toSorted((one, other) => one.online - other.online).slice(0, MOST_NODES);
  return [joined(shown.map(copy)), andMore(dataset.nodes.length - shown.length)];
}

/** Its classes or else its columns, whether it is being recorded, and why nodes cannot read it. */
function contents({ classes, class_names: names, nodes: copies, problems }) {
  const shown = names.slice(0, MOST_CLASSES);
  const columns = copies.find((copy) => copy.contents?.columns.length)?.contents.columns;
  const recordings = copies.map((copy) => copy.recording_left_s).filter((left) => left != null);
  return html`
    ${shown.length > 0 ? html`<p>${chips(shown)}${andMore(classes - shown.length)}</p>` : classes > 1 && html`<p>${classes} classes</p>`}
    ${columns && html`<p class="muted">Columns: ${columns.join(", ")}</p>`}
    ${recordings.length > 0 && html`<p class="busy toned">Recording on ${count(recordings.length, "node")} for another ${duration(Math.max(...recordings))}.</p>`}
    ${problems.map((problem) => html`<p class="bad toned">${sentence(problem)}</p>`)}`;
}

const trainLink = ({ name, command }) =>
  command.startsWith("fogctl train ") && html`<a class="button primary" href="#/train/${encodeURIComponent(name)}" aria-label="Train on ${name}">Train</a>`;

const COLUMNS = [
  ["Data set", (dataset) => html`<b>${dataset.name}</b>`, "name"],
  ["Kind", (dataset) => KINDS[dataset.kind] ?? "–"],
  ["Examples", (dataset) => dataset.examples ?? "–", "number"],
  ["Nodes", nodes, "name"],
  ["Contents", contents, "text"],
  ["", trainLink, "number"],
];

export function Data() {
  const poll = useAnswer("data.list");
  const [filter, matches] = useFilter("Name, class or node");
  const all = poll.data?.datasets;
  const rows = all?.filter((dataset) => matches(dataset.name, dataset.class_names, dataset.nodes.map((copy) => copy.node)));
  return html`
    <${Heading} name="Data" about="What the nodes hold. Training sends the model to the data, which stays where it is." />
    <${Card} name="Data sets" tools=${filter}>
      ${all ? html`<${Table} rows=${rows} id=${(dataset) => dataset.name} columns=${COLUMNS} none=${all.length ? "No data set matches the filter." : NO_DATA} />` : pending(poll)}
    <//>`;
}
