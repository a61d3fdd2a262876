// The loop that retrains a served model.
import { Action } from "../action.js";
import { post } from "../api.js";
import { lineageText, moment, short } from "../format.js";
import { html } from "../preact.js";
import { Card, Table, badge, jobLink, sentence } from "../widgets.js";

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
