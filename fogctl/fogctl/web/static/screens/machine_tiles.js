// A tile for each machine, the silences, and the changed sensitivities.
import { Action } from "../action.js";
import { post } from "../api.js";
import { count, named, short, when } from "../format.js";
import { html, useState } from "../preact.js";
import { Card, Table, badge, empty, machineLink, machinePath, sentence, tone, useFilter } from "../widgets.js";

const FIRST_TILES = 48;

export const multiple = (score) => `${score.toFixed(score < 10 ? 1 : 0)} ×`;

/** Whether only a changed sensitivity keeps the machine out of alarm. */
const isMuffled = ({ state, tuned, score, threshold }) => state === "normal" && tuned && score * threshold > 1;
export const isNormal = (machine) => machine.state === "normal" && !isMuffled(machine);
export const machineTone = (machine) => (isMuffled(machine) ? "warn" : tone(machine.state));
export const silentSince = ({ camera, answered_at: at }) => at && `No ${camera ? "usable picture" : "readings"} since ${when(at)}`;
const tuning = ({ threshold, hold_s: hold }) => `threshold ${short(threshold)} ×${hold == null ? "" : `, hold time ${short(hold)} s`}`;

function tile(watch) {
  const { machine, job, node, model, state, reason, score, learning, standby, open_alarms: open, silenced_until: until } = watch;
  return html`
    <a key="${job} ${node} ${machine}" class=${machineTone(watch)} href=${machinePath(machine)}>
      <b>${machine}</b>
      <span>${badge(state, machineTone(watch))} ${score != null && (watch.tuned ? `${multiple(score * watch.threshold)} the learned threshold` : `${multiple(score)} the threshold`)}</span>
      ${silentSince(watch) && html`<strong>${silentSince(watch)}</strong>`}
      ${reason && reason !== learning && html`<span>${sentence(reason)}</span>`}
      <span class="muted">${model} on ${node}${standby?.length ? "" : ", no second node"}</span>
      ${learning && html`<span>${learning}</span>`}
      ${open > 0 && html`<span class="alarm">${count(open, "open alarm")}</span>`}
      ${until && html`<span>silenced until ${when(until)}</span>`}
      ${watch.tuned && html`<span>sensitivity changed: ${tuning(watch)}</span>`}
    </a>`;
}

export function MachineTiles({ machines }) {
  const [filter, matches] = useFilter("Name, state, site, node or model");
  const [limit, setLimit] = useState(FIRST_TILES);
  const shown = machines.filter(({ machine, state, site, node, model }) => matches(machine, state, site, node, model));
  const none = machines.length ? "No machine matches the filter." : "Nothing is watched yet.";
  return html`
    <${Card} name="Machines" tools=${filter}>
      ${shown.length ? html`<div class="machines">${shown.slice(0, limit).map(tile)}</div>` : empty(none)}
      ${shown.length > limit && html`<p class="note row">${limit} of ${shown.length}, the worst first<button onClick=${() => setLimit(limit * 5)}>Show more</button></p>`}
    <//>`;
}

const silenceWords = ({ machine, site }, ...options) => ["alarms", "silence", ...(machine ? named(machine, ...options) : ["--site", site, ...options])];
export const noteField = (value) => ({ label: "Note", value, maxlength: 500 });
export const noteWords = (note) => (note ? ["--note", note] : []);

/** Without a `machine`, only the site can be silenced. */
export function silence({ machine, site }, note, shortcut) {
  const fields = {
    hours: { label: "Hours", value: "2", type: "number", required: true, min: 0.01, max: 720, step: "any" },
    scope: { label: "What", options: [machine && "this machine", `the whole site ${site}`].filter(Boolean) },
    note: noteField(note),
  };
  const target = (scope) => (scope === "this machine" ? { machine } : { site });
  return html`
    <${Action} name="Silence" text="Silence…" shortcut=${shortcut} subject=${machine} fields=${fields}
      about="No message is sent for this time. Alarms are still recorded and shown here, and the silence ends by itself."
      command=${({ hours, scope, note }) => silenceWords(target(scope), "--for", `${hours}h`, ...noteWords(note))}
      run=${({ hours, scope, note }) => post("alarms.silence", { ...target(scope), duration_s: 3600 * hours, note })} />`;
}

const endSilence = ({ machine, site }) => html`
  <${Action} name="End" subject="the silence of ${machine || site}" about="Messages are sent again, also for an alarm that still goes on."
    command=${() => silenceWords({ machine, site }, "--end")} run=${() => post("alarms.silence", { machine, site, duration_s: 0 })} />`;

const SILENCE_COLUMNS = [
  ["Silenced", ({ machine, site }) => (machine ? machineLink(machine) : `the whole site ${site}`), "text"],
  ["Until", ({ until }) => when(until)],
  ["By", ({ user }) => user],
  ["Note", ({ note }) => note, "text"],
  ["", endSilence, "number"],
];

export const silencesCard = (silences) =>
  silences.length > 0 && html`<${Card} name="Silences"><${Table} rows=${silences} first=${10} id=${({ machine, site }) => machine || site} columns=${SILENCE_COLUMNS} /><//>`;

const resetSensitivity = ({ machine }) => html`
  <${Action} name="Reset" text="Reset sensitivity…" subject="the sensitivity of ${machine}" about="It returns to the learned threshold and the job's hold time."
    command=${() => ["alarms", "set", ...named(machine, "--reset")]} run=${() => post("machines.set", { machine, reset: true })} />`;

const TUNED_COLUMNS = [
  ["Machine", ({ machine }) => machineLink(machine), "text"],
  ["Set to", (watch) => [tuning(watch), isMuffled(watch) && html`<p class="muted">Its score is above the learned threshold.</p>`], "text"],
  ["", resetSensitivity, "number"],
];

export function tunedCard(machines) {
  const tuned = machines.filter((machine) => machine.tuned);
  return tuned.length > 0 && html`<${Card} name="Changed sensitivity"><${Table} rows=${tuned} first=${10} id=${({ job, node, machine }) => `${job} ${node} ${machine}`} columns=${TUNED_COLUMNS} /><//>`;
}
