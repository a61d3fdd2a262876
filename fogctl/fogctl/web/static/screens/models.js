// Models: a list of the registry's models, each of which leads to its page.
import { useAnswer } from "../api.js";
import { count, moment } from "../format.js";
import { html } from "../preact.js";
import { Card, Heading, Table, modelLink, pending, useFilter } from "../widgets.js";
import { mainMetric, mainVersion, nameOf, stateBadge, stateOf } from "./versions.js";

/** The served models come first. Each has its versions, the newest first, and the one that stands for it. */
function modelsOf(rows) {
  const byName = new Map();
  for (const row of rows) byName.set(nameOf(row), [...(byName.get(nameOf(row)) ?? []), row]);
  const models = [...byName].map(([name, versions]) => ({ name, versions, main: mainVersion(versions) }));
  const isServed = ({ main }) => stateOf(main) === "served";
  return models.sort((one, other) => isServed(other) - isServed(one));
}

function state({ main, versions }) {
  const waiting = versions.find((row) => stateOf(row) === "waiting");
  return html`${stateBadge(stateOf(main) || "not served")}${waiting && html` <span class="badge busy">${waiting.model} waits</span>`}`;
}

const COLUMNS = [
  ["Model", ({ name }) => modelLink(name)],
  ["State", state],
  ["Version", ({ main }) => main.model],
  ["Test result", ({ main }) => mainMetric(main)],
  ["Answers on", ({ main }) => stateOf(main) === "served" && count(new Set(main.uses.flatMap((use) => use.nodes)).size, "node")],
  ["Versions", ({ versions }) => versions.length, "number"],
  ["Last version made", ({ versions }) => moment(versions[0].created_at).slice(0, -3)],
];

export function Models() {
  const poll = useAnswer("model.list");
  const [filter, matches] = useFilter("Name, tag or job");
  const heading = html`<${Heading} name="Models" about="Open a model to see whether it is right and what it is doing, and to serve it." />`;
  if (!poll.data) return [heading, pending(poll)];
  const models = modelsOf(poll.data.versions);
  const rows = models.filter(({ versions }) => versions.some((row) => matches(row.model, row.tags, row.job)));
  const none = models.length ? "No model matches the filter." : "There is no model yet. Train one with `fogctl train`, or add a file with `fogctl model push`.";
  return html`
    ${heading}
    <${Card} name="Models" tools=${filter}><${Table} rows=${rows} id=${({ name }) => name} columns=${COLUMNS} none=${none} /><//>`;
}
