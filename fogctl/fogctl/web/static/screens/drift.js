// Drift and labels of a serving job's nodes, and the loop that retrains its model.
import { Action } from "../action.js";
import { post } from "../api.js";
import { figure, lineageText, moment, short } from "../format.js";
import { html } from "../preact.js";
import { Card, Table, badge, jobLink, nodeLink, notice, sentence } from "../widgets.js";

export function Drift({ serving }) {
  const drifts = (row) => row.drift?.state === "drifting";
  const rows = serving.nodes.filter((row) => row.drift || row.capture).sort((one, other) => drifts(other) - drifts(one));
  if (!rows.length) return null;
  const columns = [
    ["Node", (row) => nodeLink(row.node)],
    ["Drift", ({ drift }) => (drift ? badge(drift.state) : "off")],
    ["Distance", ({ drift }) => (drift?.feature ? `${drift.distance.toFixed(2)} in ${drift.feature}` : "–")],
    ["Captured", ({ capture }) => capture?.rows ?? "off", "number"],
    ["Labelled", ({ capture }) => capture?.labelled ?? "–", "number"],
    ["Accuracy", ({ capture }) => (capture?.accuracy == null ? "–" : `${figure(capture.accuracy)} on ${capture.judged}`), "number"],
  ];
  const hindered = rows.filter((row) => row.capture?.problem).slice(0, 3);
  const note = rows.some(drifts) && "Only labels tell whether the answers have suffered; see `fogctl docs drift`.";
  return html`
    <${Card} name="Drift of ${serving.model}" note=${note}>
      ${hindered.map((row) => notice(`${row.node} captures nothing: ${row.capture.problem}`))}
      <${Table} rows=${rows} first=${12} id=${(row) => row.node} columns=${columns} />
    <//>`;
}

export function Loop({ loop }) {
  const { model, state, cycles, privacy } = loop;
  const spent = privacy?.unit && [lineageText(privacy), `its own job spent ε ${short(privacy.epsilon_spent)} per ${privacy.unit}`];
  const stop = html`
    <${Action} name="Stop" subject="the loop of ${model}" about="A cycle that is under way ends. Serving and capture go on."
      command=${() => ["loop", "stop", model]} run=${() => post("loop.stop", { model })} />`;
  const columns = [
    ["Cycle", (row) => row.number],
    ["Began", (row) => moment(row.started_at)],
    ["Why", (row) => row.reason],
    ["Job", (row) => row.job && jobLink(row.job)],
    ["Outcome", (row) => html`${badge(row.phase)} ${sentence(row.outcome)}`],
  ];
  return html`
    <${Card} name="Loop of ${model}" tools=${[badge(state), stop]}>
      <div class="body">
        <p>${sentence(loop.line)}</p>
        ${spent && html`<p>Privacy of the served version: ${spent.filter(Boolean).join("; ")}.</p>`}
      </div>
      ${cycles.length > 0 && html`<${Table} rows=${[...cycles].reverse()} first=${5} id=${(row) => row.number} columns=${columns} />`}
    <//>`;
}
