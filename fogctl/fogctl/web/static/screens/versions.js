// The versions of one model, and the buttons that serve them and roll them out.
import { Action } from "../action.js";
import { get, post, usePoll } from "../api.js";
import { items, metric, moment, size } from "../format.js";
import { html } from "../preact.js";
import { Card, Table, chips, jobLink, notice } from "../widgets.js";

const EXPORTING = "The version is exported for serving first, unless it has been.";
const OWN_TESTS =
  "Each version had its own test, perhaps on other examples, so a lower result need not mean a worse model. " +
  "A rollout compares two versions on the same examples.";
const MOST_SKIPPED = 3;
const STATE_TONES = { served: "good", waiting: "busy", "set aside": "warn" };

export const nameOf = (row) => row.model.split(":")[0];
export const canServe = (row) => row.format !== "py" && !row.is_base;
export const stateBadge = (state) => state && html`<span class="badge ${STATE_TONES[state] ?? ""}">${state}</span>`;
export const mainMetric = ({ metrics }) => Object.keys(metrics).slice(0, 1).map((name) => `${name} ${metric(metrics, { name })}`);

/** What a version is or does now, or "". One that was rejected or cancelled is set aside. */
export function stateOf(row) {
  const purposes = row.uses.map((use) => use.purpose);
  if (purposes.includes("deployed")) return "served";
  if (purposes.includes("candidate")) return "waiting";
  if (!canServe(row)) return row.is_base ? "pretrained base" : "code";
  return row.set_aside ? "set aside" : "";
}

/** Of a model's versions, the newest first: the one that is served, or else the one that `fogctl serve NAME` takes. */
export const mainVersion = (rows) => rows.find((row) => stateOf(row) === "served") ?? rows.find((row) => canServe(row) && !row.set_aside) ?? rows[0];

/** Says why the version is set aside, or else which newer ones are skipped for it. `rows` are newest first. */
export function setAsideNote(row, rows = []) {
  if (row.set_aside) return `${row.model} is set aside: ${row.set_aside}.`;
  const newer = rows.slice(0, Math.max(0, rows.indexOf(row))).filter((each) => each.set_aside);
  const named = newer.slice(0, MOST_SKIPPED).map((each) => `${each.model} (${each.set_aside})`);
  const more = newer.length > MOST_SKIPPED ? ` and ${newer.length - MOST_SKIPPED} more` : "";
  return newer.length ? `This skips ${named.join(", ")}${more}.` : "";
}

/** A box to tick for each class of the version. One without classes has none. */
function ClassChoice({ model, label, value, set }) {
  const { card, exports = {} } = usePoll((known) => known ?? get("model.show", { model })).data?.version ?? {};
  const classes = Object.values(exports)[0]?.signature.classes ?? card?.inputs?.classes ?? [];
  const toggle = (name) => set(value.includes(name) ? value.filter((each) => each !== name) : [...value, name]);
  const box = (name) => html`<label><input type="checkbox" checked=${value.includes(name)} onChange=${() => toggle(name)} />${name}</label>`;
  return classes.length > 0 && html`<fieldset class="choices alarm-classes"><legend>${label}</legend>${classes.map(box)}</fieldset>`;
}

export function serve(model, kind, onServed, note) {
  const fields = {
    on: { label: "Nodes, one condition on each line", lines: 3, placeholder: "tier=edge\nsite=hall-2\nlabel.line=3" },
    precision: { label: "Precision", options: ["float32", "float16", "int8"] },
    sources: { label: "Cameras or sensors that feed it, by their names in agent.yaml", placeholder: "belt, pump" },
    alarms: { label: "Classes that are not good, and raise an alarm", View: ClassChoice, model, value: [] },
    events: { label: "Broker for their events, by its name in agent.yaml", placeholder: "plant" },
    hold: { label: "Seconds that a change must last; empty for every answer", type: "number", min: 0, step: "any" },
  };
  const names = (text) => text.split(/[\s,]+/).filter(Boolean);
  const run = async ({ on, precision, sources, alarms, events, hold }) => {
    const feeding = { sources: names(sources), alarm_classes: alarms, events: events.trim(), hold: hold === "" ? null : Number(hold) };
    await post("serve", { model, on: items(on), precision, ...feeding });
    onServed?.();
  };
  const command = ({ on, precision, sources, alarms, events, hold }) => [
    ...["serve", model, ...items(on).flatMap((each) => ["--on", each]), "--precision", precision],
    ...names(sources).flatMap((each) => ["--source", each]),
    ...alarms.flatMap((each) => ["--alarm", each]),
    ...(events.trim() ? ["--events", events.trim()] : []),
    ...(hold === "" ? [] : ["--hold", hold]),
  ];
  const about = "Without a condition, all nodes of the tiers thing and edge serve it, or all that have one of the cameras or sensors.";
  return html`
    <${Action} name="Serve" kind=${kind} subject=${model} about=${about} fields=${fields} run=${run} command=${command} wait=${EXPORTING}>
      ${notice(note)}
    <//>`;
}

function rollOut(model, jobs, note) {
  const share = { type: "number", required: true, min: 0, max: 100, step: "any" };
  const fields = {
    job: { label: "Serving job", options: jobs },
    canary: { label: "Canaries, in % of the nodes", value: "10", ...share },
    requests: { label: "Requests before the gates decide", placeholder: "200", type: "number", min: 1 },
    agreement: { label: "Answers that must agree, in %", placeholder: "98", ...share, required: false },
  };
  const command = ({ job, canary, requests, agreement }) =>
    `rollout ${model} --job ${job} --canary ${canary}%${requests && ` --min-requests ${requests}`}${agreement && ` --min-agreement ${agreement}%`}`.split(" ");
  const run = ({ job, canary, requests, agreement }) => {
    const gates = { ...(requests && { min_requests: Number(requests) }), ...(agreement && { min_agreement: agreement / 100 }) };
    return post("rollout", { job, model, policy: { canary: canary / 100, ...gates } });
  };
  return html`
    <${Action} name="Roll out" subject=${model} fields=${fields} command=${command} run=${run} wait=${EXPORTING}
      about="Canary nodes run real requests through both versions. If the gates pass, all nodes switch. An anomaly model with alarms is tested on the confirmed faults instead, unless you fill in a gate.">${notice(note)}<//>`;
}

/** `jobs` are those that serve the model. */
export function Versions({ versions, jobs }) {
  function action(row) {
    if (!canServe(row) || stateOf(row) === "waiting") return null;
    if (!jobs.length) return serve(row.model, "", null, setAsideNote(row));
    const others = jobs.filter(({ serving }) => `${serving.model}:${serving.version}` !== row.model).map((job) => job.job);
    return others.length > 0 && rollOut(row.model, others, setAsideNote(row));
  }
  const columns = [
    ["Version", (row) => html`<b>${row.model}</b> ${stateBadge(stateOf(row))} ${chips(row.tags)}`],
    versions.some((row) => row.set_aside) && ["Set aside because", (row) => row.set_aside, "text"],
    ["Test result", mainMetric],
    ["From", (row) => (row.job ? [jobLink(row.job), row.parent && `, after ${row.parent}`] : `a .${row.format} file`)],
    ["Size", (row) => size(row.source.size_bytes), "number"],
    ["Exports", (row) => chips(row.exports)],
    ["Created", (row) => moment(row.created_at).slice(0, -3)],
    ["", action, "number"],
  ];
  const hasSeveralResults = versions.filter((row) => mainMetric(row).length > 0).length > 1;
  return html`
    <${Card} name="Versions">
      <${Table} rows=${versions} first=${10} id=${(row) => row.model} columns=${columns} />
      ${hasSeveralResults && html`<div class="body"><p class="muted">${OWN_TESTS}</p></div>`}
    <//>`;
}
