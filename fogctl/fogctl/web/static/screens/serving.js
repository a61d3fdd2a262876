// A serving job: its nodes, its errors, its rollout with the gates, and a trial with a file.
import { Action } from "../action.js";
import { get, post, upload } from "../api.js";
import { capital, commandLine, count, figure, hasEnded, named, short } from "../format.js";
import { html, useState } from "../preact.js";
import { Card, Table, badge, empty, meter, modelLink, nodeLink, notice, pending, select, sentence, tiles } from "../widgets.js";
import { boxText, markedPhoto } from "./marked_photo.js";
import { Sources } from "./sources.js";

const MOST_BYTES = 32 * 2 ** 20;
const MAX_VALUES = 100;

/** A job with its `rollout`, once it has begun to serve. That is null if the job has ended since its status was read. */
export async function withRollout(job) {
  if (!job.serving || job.started_at == null || hasEnded(job)) return job;
  try {
    return { ...job, rollout: await get("rollout.status", { job: job.job }) };
  } catch (error) {
    if (error.status === 403) return { ...job, rollout: null };
    throw error;
  }
}

export function Rollout({ rollout, children }) {
  if (!rollout) return html`<${Card} name="Rollout">${empty(rollout === null ? "The job no longer serves." : "The job does not serve yet.")}<//>`;
  const { job, phase, model } = rollout;
  const steer = (text, action, about) => html`
    <${Action} name=${text} subject="${model}:${rollout.new}" about=${about} command=${() => ["rollout", "--job", job, `--${action}`]}
      run=${() => post("rollout.steer", { job, action })} />`;
  const tools = [
    phase && badge(phase),
    phase === "canary" && steer("Promote", "promote", "All nodes switch to this version, whatever the gates say."),
    ["exporting", "canary", "loading", "switching"].includes(phase) && steer("Abort", "abort", `All nodes return to ${model}:${rollout.old}.`),
    phase === "done" && steer("Roll back", "rollback", `All nodes return to ${model}:${rollout.old}.`),
  ];
  const gates = [
    ["Gate", (gate) => gate.gate],
    ["Measured", (gate) => gate.measured],
    ["Needed", (gate) => gate.needed],
    ["Result", (gate) => badge(gate.passed ? "passed" : phase === "canary" ? "not yet" : "not met")],
  ];
  return html`
    <${Card} name="Rollout" tools=${tools} note=${rollout.advice}>
      <div class="body">
        <p>${sentence(rollout.line)}</p>
        ${Object.entries(rollout.worse_nodes ?? {}).map(
          ([node, { rows, both, only_old, only_new }]) =>
            html`<p>On ${nodeLink(node)}, ${model}:${rollout.new} gets ${both + only_new} of ${rows} right, and ${model}:${rollout.old} gets ${both + only_old}.</p>`,
        )}
        ${Object.entries(rollout.answering).map(([version, nodes]) => html`<p class="muted">${model}:${version} answers on ${count(nodes, "node")}</p>`)}
        ${Object.entries(rollout.behind)
          .slice(0, 10)
          .map(([node, why]) => html`<p>${nodeLink(node)} ${why || "has yet to catch up"}</p>`)}
        ${children}
      </div>
      ${rollout.gates.length > 0 && html`<${Table} rows=${rollout.gates} columns=${gates} />`}
    <//>`;
}

/** A value or nested lists of them; of a large tensor only the first values. */
function values(tensor) {
  const flat = [tensor].flat(Infinity);
  const nested = (each) => (Array.isArray(each) ? `[${each.map(nested).join(", ")}]` : short(each));
  if (flat.length > MAX_VALUES) return `${flat.slice(0, 8).map(nested).join(", ")}, … (${flat.length} values)`;
  return [tensor].flat().map(nested).join(", ") || "none";
}

/** How many objects of each class a detector has found, the most first. */
function objectCounts({ counts }) {
  const rows = Object.entries(counts)
    .filter(([, number]) => number)
    .sort(([, first], [, second]) => second - first);
  const columns = [
    ["Class", ([name]) => name, "text"],
    ["Count", ([, number]) => number, "number"],
  ];
  return html`<${Table} rows=${rows} first=${10} columns=${columns} none="No objects were found." />`;
}

const ANOMALY_OUTPUTS = ["score", "anomaly", "box", "patch_scores", "patches_box"];

function answers(found, photo) {
  const outputs = Object.entries(found.outputs);
  const named = outputs.length > 1 && !("anomalies" in found && outputs.every(([name]) => ANOMALY_OUTPUTS.includes(name))) ? outputs : [];
  const probability = (row) => row.scores?.[row.answer];
  const columns = [
    !photo && ["Sample", (row) => row.row],
    (!named.length || "accuracy" in found) && ["Answer", (row) => values(row.answer)],
    found.answers.some((row) => probability(row) != null) && ["Probability", (row) => meter(probability(row), figure(probability(row)))],
    "anomalies" in found && !named.length && ["Score", (row) => figure(row.score), "number"],
    found.answers.some((row) => row.box) && ["Where", (row) => (row.anomaly ? boxText(row.box) : ""), "text"],
    ...named.map(([name, all]) => [name, (row) => values(all.length === found.rows ? all[found.answers.indexOf(row)] : all), "text"]),
  ];
  const table = found.counts ? objectCounts(found) : html`<${Table} rows=${found.answers} first=${10} columns=${columns} />`;
  const metrics = ["accuracy", "rmse"]
    .filter((key) => found[key] != null)
    .map((key) => `; ${key} ${figure(found[key])} on ${found.labelled} samples`);
  return html`
    ${found.notes.map((note) => notice(note))}
    ${found.column_order && notice(`The values have no names, and were taken in the order ${found.column_order.join(", ")}.`)}
    ${photo ? html`<div class="photo-answer">${photo}<div>${table}</div></div>` : table}
    <p class="note" role="status">Answered by ${found.model}:${found.version} on ${found.nodes.join(", ")}${metrics}</p>`;
}

export function Trial({ serving: { model, nodes: all } }) {
  const nodes = all.filter((each) => each.state === "answering");
  const [node, setNode] = useState("");
  const [{ name = "FILE", busy, found, sent, error }, setState] = useState({});
  async function send({ target }) {
    const [file] = target.files;
    if (!file) return;
    setState({ name: file.name, busy: true });
    try {
      if (file.size > MOST_BYTES) throw new Error(`${file.name} is larger than 32 MiB; use the command for it.`);
      setState({ name: file.name, sent: file, found: await upload("infer", { model, node, name: file.name }, file) });
    } catch (caught) {
      setState({ name: file.name, error: caught.message });
    }
    target.value = ""; // so that the same file can be chosen again
  }
  return html`
    <${Card} name="Try it" tools=${select("Node that answers", node, setNode, [["", "any node"], ...nodes.map((each) => [each.node])])}>
      <div class="body">
        <label>An image, a WAV file, a table, an array or a text file<input type="file" onChange=${send} /></label>
        <pre class="command">${commandLine(["infer", model, ...named(name, ...(node ? ["--node", node] : []))])}</pre>
      </div>
      ${busy && pending({})}${notice(error, "bad")}${found && answers(found, markedPhoto(sent, found))}
    <//>`;
}

export function ServingNodes({ serving }) {
  const captures = serving.nodes.some((node) => node.capture);
  const columns = [
    ["Node", (node) => nodeLink(node.node)],
    ["State", (node) => badge(node.state)],
    ["Version", (node) => node.version || "–", "number"],
    ["Requests", (node) => node.requests, "number"],
    ["Errors", (node) => node.errors, "number"],
    captures && ["Labelled", ({ capture }) => (capture ? `${capture.labelled} of ${capture.rows}` : "–"), "number"],
    captures && ["Accuracy", ({ capture }) => (capture?.accuracy == null ? "–" : `${figure(capture.accuracy)} on ${capture.judged}`), "number"],
    ["Runs on", (node) => node.cut?.taken || node.provider],
    ["Address on the node", (node) => (node.url || node.note) && [node.url, " ", sentence(node.note)], "text"],
  ];
  const rows = [...serving.nodes].sort((one, other) => (one.state === "answering") - (other.state === "answering"));
  return html`
    <${Card} name="Nodes"><${Table} rows=${rows} first=${20} id=${(node) => node.node} columns=${columns} none="No node serves this job." /><//>`;
}

export function Errors({ serving: { error_causes: causes, errors, requests } }) {
  if (!causes) return null;
  const columns = [
    ["Cause", (cause) => capital(cause.text), "text"],
    ["Requests", (cause) => cause.count, "number"],
  ];
  const note = `${errors} of ${count(requests, "request")} failed since the job began. The reply to each one told its sender the details.`;
  return html`<${Card} name="Errors" note=${note}><${Table} rows=${causes} id=${(cause) => cause.reason} columns=${columns} /><//>`;
}

export function Serving({ status }) {
  const { serving } = status;
  const answering = serving.nodes.filter((node) => node.state === "answering");
  return html`
    ${tiles([
      ["Model", modelLink(serving.model, `${serving.model}:${serving.version}`), `${serving.precision}; its page has charts and versions`],
      ["Answering", count(answering.length, "node"), `of ${serving.nodes.length} selected`],
      ["Requests", serving.requests, count(serving.errors, "error")],
    ])}
    <${Errors} serving=${serving} />
    <${Sources} serving=${serving} />
    ${
      !hasEnded(status) &&
      html`
      <div class="beside">
        <${Trial} serving=${serving} />
        <${Rollout} rollout=${status.rollout}>${modelLink(serving.model, "Roll out another version")}<//>
      </div>`
    }
    <${ServingNodes} serving=${serving} />`;
}
