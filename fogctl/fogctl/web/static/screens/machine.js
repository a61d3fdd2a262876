// Machine: its readings and score over time, a camera's picture, how readily it alarms, and its alarms.
import { Action } from "../action.js";
import { get, post, usePoll } from "../api.js";
import { named, short } from "../format.js";
import { html, useMemo, useState } from "../preact.js";
import { Card, Heading, modelLink, nodeLink, notice, pending, select, sentence, tiles, tone } from "../widgets.js";
import { AlarmCards } from "./alarm_cards.js";
import { History } from "./alarms.js";
import { EvidenceView, useEvidence } from "./evidence.js";
import { machineTone, multiple, silence, silencesCard, silentSince, tunedCard } from "./machine_tiles.js";
import { relearn } from "./watches.js";

const SPANS = Object.entries({ 3600: "last hour", 86400: "last day", 604800: "last week" });
const watchName = ({ job, node }) => `${job} on ${node}`;

/** The alarms of a machine outlive it. */
const load = (machine) =>
  Promise.all([
    get("machines.list", { machine }).catch((error) => (error.status === 400 ? { machines: [], silences: [] } : Promise.reject(error))),
    get("alarms.list", { machine }),
    get("alarms.list", { machine, state: "all", limit: 300 }),
  ]);

function sensitivity({ machine, threshold, hold_s: hold }) {
  const number = { type: "number", step: "any" };
  const fields = {
    threshold: { label: "Threshold, as a multiple of the learned one", placeholder: threshold, min: 0.01, max: 1e6, ...number },
    hold: { label: "Hold time: the seconds that it must last", placeholder: hold, min: 0, max: 86400, ...number },
  };
  const options = (values) => Object.entries(values).flatMap(([key, value]) => (value ? [`--${key}`, value] : []));
  const given = (text) => (text ? Number(text) : null);
  return html`
    <${Action} name="Set" text="Sensitivity…" subject="the sensitivity of ${machine}" fields=${fields}
      about="Higher values give fewer false alarms, but may hide small or short faults. Nothing restarts."
      check=${(values) => !options(values).length && "Fill in what you want to change."} command=${(values) => ["alarms", "set", ...named(machine, ...options(values))]}
      run=${(values) => post("machines.set", { machine, threshold: given(values.threshold), hold_s: given(values.hold) })} />`;
}

const forget = ({ machine }) => html`
  <${Action} name="Forget" text="Forget…" subject=${machine} about="Do this if it is gone for good. Its alarms stay, and it returns if it is watched again."
    command=${() => ["alarms", "forget", ...named(machine)]} run=${() => post("machines.forget", { machine }).then(() => (location.hash = "#/alarms"))} />`;

function regionHelp({ source, node }, photo) {
  const seen = !photo ? "" : photo.box ? "The frame is its region, and the model sees nothing outside it." : "No region is set.";
  const how = `To set the region, put a line like this under \`sources.${source}\` in the agent.yaml of ${node}, and restart its agent. Then let the camera learn anew.`;
  return html`
    <div class="body">
      <p>${seen} ${sentence(how)}</p>
      <pre class="command">region: [${(photo?.box ?? [0, 0, 1, 1]).map((edge) => short(edge)).join(", ")}]</pre>
      <p class="muted">These are the left, top, right and bottom edge, in fractions of the picture. [0.5, 0, 1, 1] is the right half.</p>
    </div>`;
}

function Readings({ watch, alarms, now }) {
  const { machine, job, node, camera } = watch;
  const [span, setSpan] = useState("604800");
  const [evidence, box, again] = useEvidence("machines.history", { machine, job, node, span_s: span }, node);
  const fetchedAt = useMemo(() => now, [evidence]);
  return html`
    <${Card} name=${camera ? "Picture and score" : "Score and readings"} tools=${[select("Span of time", span, setSpan, SPANS), again]}
      note=${evidence?.times?.length > 0 && "The score says how unusual the machine is, and alarms are shaded. Refresh fetches newer values."}>
      <div class="readings" ref=${box}><${EvidenceView} evidence=${evidence} node=${node} alarms=${alarms} until=${fetchedAt} boxName="region" /></div>
      ${camera && regionHelp(watch, evidence?.photos?.[0])}
    <//>`;
}

export function Machine({ name }) {
  const poll = usePoll(() => load(name));
  const [chosen, setChosen] = useState("");
  if (!poll.data) return html`<${Heading} name=${name} />${pending(poll)}`;
  const [{ machines, silences, now }, open, { alarms }] = poll.data;
  const watch = machines.find((each) => watchName(each) === chosen) ?? machines[0];
  // The cards have the same place in both results, so they keep what is being typed when the machine goes.
  const itsAlarms = html`<${AlarmCards} ...${open} /><${History} machine=${name} />`;
  if (!watch) return [html`<${Heading} name=${name} about="No model watches it now." />`, itsAlarms];
  const { machine, state, score, model, site } = watch;
  const overview = html`
    <${Heading} name=${machine} state=${state} stateTone=${machineTone(watch)} about=${["Model ", modelLink(model), ` · source ${watch.source} on `, nodeLink(watch.node), ` · site ${site}`]}>
      ${machines.length > 1 && select("Watched by", watchName(watch), setChosen, machines.map((each) => [watchName(each)]))}
      ${silence(watch)}${sensitivity(watch)}${relearn(watch)}${["unwatched", "unknown"].includes(state) && forget(watch)}
    <//>
    ${notice(watch.reason !== watch.learning && watch.reason && `${silentSince(watch) || `Why it is ${state}`}: ${watch.reason}.`, tone(state))}
    ${notice(watch.learning && `It is ${watch.learning}. Until then its alarms are provisional.`, "busy")}
    ${watch.settings_pending && notice(`${watch.node} has yet to confirm the latest change.`, "busy")}
    ${silencesCard(silences.filter((each) => each.machine === machine || each.site === site))}${tunedCard([watch])}
    ${tiles([
      ["Score", score == null ? "–" : multiple(score), "the threshold"],
      ["Threshold", `${short(watch.threshold)} ×`, "the one that was learned"],
      ["Hold time", watch.hold_s ? `${short(watch.hold_s)} s` : "none", "before an alarm begins"],
      ["Open alarms", open.total],
    ])}
    <${Readings} key=${watchName(watch)} watch=${watch} now=${now} alarms=${alarms.filter((alarm) => alarm.model === model)} />`;
  return [overview, itsAlarms];
}
