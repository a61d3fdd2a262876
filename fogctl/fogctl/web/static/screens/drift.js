// Drift and labels of a serving job's nodes, and the loop that retrains its model.
import { Action } from "../action.js";
import { post } from "../api.js";
import { count, figure, lineageText, moment, short } from "../format.js";
import { html } from "../preact.js";
import { Card, Table, badge, jobLink, nodeLink, notice, sentence } from "../widgets.js";

const drifts = (row) => row.drift?.state === "drifting";
const ACCEPTANCE_NOTES = {
  pending: "It was told what is normal, and has yet to confirm it.",
  lapsed: "It was told what is normal, but did not confirm it in time.",
};
const [ADD, FORGET] = ["stays normal too", "is forgotten"];

/** A node's drift in plain words. */
function finding({ state, feature, cause, since, learning_left_s: left }, capture) {
  if (state === "steady") return "No drift.";
  if (state === "learning") {
    if (!feature) return "It needs more requests before it can notice drift.";
    const hours = Math.ceil(left / 3600);
    const more = hours > 48 ? count(Math.round(hours / 24), "more day") : count(hours, "more hour");
    return `No drift so far. It already watches for large changes, and learns what is normal${left ? ` for ${more}` : ""}.`;
  }
  const when = since == null ? "" : ` since ${moment(since).slice(0, -3)}`;
  const faults = {
    black: `The camera gives black frames${when}. Check the camera, its lens and the light.`,
    frozen: `The camera's picture is frozen${when}. Check the camera and its connection.`,
    stuck: `The reading ${feature} is stuck at one value${when}. Check the sensor and its cable.`,
  };
  const how = capture ? "Label some examples to see" : "Check"; // only captured examples can be labelled
  return faults[cause] ?? `The inputs have changed${when}, most of all in ${feature}. ${how} whether the answers are still right.`;
}

export function accept(job, model, nodes) {
  const fields = { earlier: { label: "What was normal before", options: [ADD, FORGET] } };
  const about =
    "The alarm ends, and the present inputs count as normal. Keep the earlier ones for a second product or a night shift, and forget them for a camera that was moved.";
  return html`
    <${Action} name="Accept" subject="the inputs of ${model} on ${nodes.join(", ")}" about=${about} fields=${fields}
      command=${({ earlier }) => ["drift", model, earlier === FORGET ? "--forget" : "--accept", "--node", `${nodes}`]}
      run=${({ earlier }) => post("drift.accept", { job, nodes, forget: earlier === FORGET })} />`;
}

export function Drift({ job, serving }) {
  const rows = serving.nodes.filter((row) => row.drift || row.capture).sort((one, other) => drifts(other) - drifts(one));
  if (!rows.length) return null;
  const columns = [
    ["Node", (row) => nodeLink(row.node)],
    ["Drift", ({ drift }) => (drift ? badge(drift.state) : "off")],
    ["Finding", ({ drift, capture, drift_acceptance: sent }) => (drift ? `${finding(drift, capture)} ${ACCEPTANCE_NOTES[sent] ?? ""}` : "–"), "text"],
    ["Captured", ({ capture }) => capture?.rows ?? "off", "number"],
    ["Labelled", ({ capture }) => capture?.labelled ?? "–", "number"],
    ["Accuracy", ({ capture }) => (capture?.accuracy == null ? "–" : `${figure(capture.accuracy)} on ${capture.judged}`), "number"],
    ["", (row) => drifts(row) && row.drift_acceptance !== "pending" && accept(job, serving.model, [row.node])],
  ];
  const hindered = rows.filter((row) => row.capture?.problem).slice(0, 3);
  const note = rows.some(drifts) && "Only labels tell whether the answers have suffered; see `fogctl docs drift`.";
  return html`
    <${Card} name="Drift" note=${note}>
      ${hindered.map((row) => notice(`${row.node} captures nothing: ${row.capture.problem}`))}
      <${Table} rows=${rows} first=${12} id=${(row) => row.node} columns=${columns} />
    <//>`;
}

export function startLoop(model, kind) {
  const about = "Once enough new examples are labelled, the model is trained again with its own job. A new version that does better on them waits for you to promote it.";
  return html`
    <${Action} name="Start a loop" kind=${kind} subject="for ${model}" about=${about} command=${() => ["loop", "start", model]}
      run=${() => post("loop.begin", { model })} />`;
}

/** `loop` is missing if the model has never had one. Only a served model's loop can start. */
export function Loop({ model, loop, canStart }) {
  if (!loop) {
    const text = "No loop retrains this model. A loop learns from the examples that you label, so the model keeps up when its inputs change.";
    return canStart && html`<${Card} name="Loop" tools=${startLoop(model)}><div class="body"><p>${text}</p></div><//>`;
  }
  const { state, cycles, privacy, labels_needed: needed } = loop;
  const isStopped = state === "stopped";
  const label = !isStopped && needed > 0 && html`<a href="#/label/${model}">Label about ${needed} more</a>`;
  const spent = privacy?.unit && [lineageText(privacy), `its own job spent ε ${short(privacy.epsilon_spent)} per ${privacy.unit}`];
  const stop = html`
    <${Action} name="Stop" subject="the loop of ${model}" about="A cycle that is under way ends. Serving and capture go on."
      command=${() => ["loop", "stop", model]} run=${() => post("loop.stop", { model })} />`;
  const columns = [
    ["Cycle", (row) => row.number],
    ["Began", (row) => moment(row.started_at)],
    ["Why", (row) => row.reason, "text"],
    ["Job", (row) => row.job && jobLink(row.job)],
    ["Outcome", (row) => html`${badge(row.phase)} ${sentence(row.outcome)}`, "text"],
  ];
  return html`
    <${Card} name="Loop" tools=${[label, badge(state), isStopped ? canStart && startLoop(model) : stop]}>
      <div class="body">
        <p>${sentence(loop.line)}</p>
        ${spent && html`<p>Privacy of the served version: ${spent.filter(Boolean).join("; ")}.</p>`}
      </div>
      ${cycles.length > 0 && html`<${Table} rows=${[...cycles].reverse()} first=${5} id=${(row) => row.number} columns=${columns} />`}
    <//>`;
}
