// The cards on which alarms are looked at and answered, with one key for each answer.
import { Action, refusal } from "../action.js";
import { post, refresh } from "../api.js";
import { capital, duration, when } from "../format.js";
import { html, useLayoutEffect, useRef, useState } from "../preact.js";
import { machineLink, nodeLink, notice, sentence } from "../widgets.js";
import { EvidenceView, useEvidence } from "./evidence.js";
import { noteField, noteWords, silence } from "./machine_tiles.js";

const FIRST_CARDS = 6;
const SETTLE_MS = 700;
const STALE_MS = 4000; // an alarm that is still listed after this time has been reopened, or needs a decision
const STEPS = { arrowleft: -1, arrowright: 1 };

const isFromModel = ({ kind }) => kind === "anomaly" || kind === "class";
export const alarmLink = ({ number }, text = `Alarm ${number}`) => html`<a href="#/alarms/${number}">${text}</a>`;
export const placeLink = ({ kind, machine, node }) => (kind !== "unreachable" ? machineLink(machine) : node ? nodeLink(node) : machine);
export const verdictText = ({ verdict, fault, closed_by: user, provisional }) =>
  verdict ? `${verdict}${fault && ` (${fault})`}, says ${user}` : provisional ? "provisional" : "ended by itself";
const awaitsDecision = ({ effect }) => effect === "conflict" || effect === "untested";

function AlarmEvidence({ alarm, now, isBrief }) {
  const { number, node } = alarm;
  const [erasures, setErasures] = useState(0);
  // It is fetched again whenever the alarm's length has doubled, which is a dozen times in a day.
  const doublings = Math.floor(Math.log2(1 + Math.max(0, (alarm.ended_at ?? now) - alarm.started_at) / 20));
  const [evidence, box, again] = useEvidence("alarms.evidence", { alarm: number }, node, `${doublings} ${erasures}`);
  async function erase() {
    const { problem } = await post("alarms.erase", { alarm: number });
    if (problem) throw new Error(problem);
    setErasures(erasures + 1);
  }
  const eraseButton = html`
    <${Action} name="Erase" text="Erase…" subject="the curves and photos of alarm ${number}" about="${node} deletes them for good. The record stays."
      command=${() => ["alarms", "erase", String(number)]} run=${erase} />`;
  return html`
    <div class="evidence" ref=${box}>
      <p><b>${evidence?.causes?.slice(0, isBrief ? 2 : undefined).join("; ")}</b></p>
      <${EvidenceView} evidence=${evidence} node=${node} alarms=${[alarm]} boxName="anomaly" isBrief=${isBrief} />
      ${(!isBrief || evidence?.problem) && html`<div class="row end">${again}${!isBrief && eraseButton}</div>`}
    </div>`;
}

function Answers({ alarm, onClosed }) {
  const { number, machine, site } = alarm;
  const [note, setNote] = useState(alarm.note);
  const [error, setError] = useState("");
  const close = (verdict, more) => post("alarms.close", { alarms: [number], verdict, note, ...more }).then(({ alarms }) => onClosed(alarms[0]));
  const attempt = (run) => run().then(() => "", (caught) => caught.message).then(setError).then(refresh);
  const answer = (name, title, run, isDone) => html`<button aria-keyshortcuts=${name[0]} title=${title} disabled=${isDone} onClick=${() => attempt(run)}>${name}</button>`;
  const faultFields = { fault: { label: "What was wrong", value: alarm.fault, placeholder: "clog", required: true, maxlength: 128 }, note: noteField(note) };
  return html`
    <fieldset class="answers" disabled=${Boolean(refusal("submit"))}>
      <input aria-label="Note" placeholder="A note, saved with the verdict" maxlength="500" value=${note} onInput=${(event) => setNote(event.target.value)}
        onKeyDown=${({ key, target }) => (key === "Enter" || key === "Escape") && target.closest("article").focus()} />
      <div class="row">
        ${answer("Seen", "Tell the others that you know of it. It stays open.", () => post("alarms.ack", { alarms: [number] }), Boolean(alarm.acknowledged_by))}
        ${isFromModel(alarm) && answer("Normal", "Close it: nothing was wrong, and the model is to learn that.", () => close("normal"))}
        <${Action} name="Save" text="Fault…" shortcut="F" subject="alarm ${number} as a fault" about="Something was wrong with ${machine}. Later versions of the model must still catch it." fields=${faultFields}
          command=${({ fault, note }) => ["alarms", "close", String(number), "--fault", fault, ...noteWords(note)]} run=${(values) => close("fault", values).then(() => setNote(values.note))} />
        ${answer("Expected", "Close it: it was planned, such as maintenance. Nothing is learned.", () => close("expected"))}
        ${site && silence(alarm.kind === "unreachable" ? { site } : alarm, note, "M")}
      </div>
      ${notice(error, "bad")}
    </fieldset>`;
}

/** What has come of a verdict, and the ways on where the model cannot follow it. */
function Effect({ alarm }) {
  const { number, verdict, effect, effect_text: text, conflicts } = alarm;
  const takeBack = html`
    <${Action} name="Take back" text="Take back…" subject="the verdict on alarm ${number}" about="The alarm is open again, and the model drops what it has learned from it."
      command=${() => ["alarms", "reopen", String(number)]} run=${() => post("alarms.reopen", { alarms: [number] })} />`;
  const force = html`
    <${Action} name="Learn it" text="Learn it anyway…" subject="without the missing tests" about="Nothing then checks that the model still catches those faults."
      command=${() => ["alarms", "close", String(number), "--normal", "--force"]} run=${() => post("alarms.close", { alarms: [number], verdict, force: true })} />`;
  return html`
    ${notice(text && capital(`${text}.`), awaitsDecision(alarm) ? "warn" : "busy")}
    ${verdict && html`<div class="row">${conflicts.map((other) => alarmLink({ number: other }))}${effect === "untested" && force}${takeBack}</div>`}`;
}

function AlarmCard({ alarm, now, isBrief, isSelected, onSelect, onClosed }) {
  const { started_at: start, ended_at: end, acknowledged_by: seenBy } = alarm;
  const [tone, state] = awaitsDecision(alarm) ? ["warn", "needs a decision"] : !alarm.open ? ["", "closed"] : alarm.provisional ? ["busy", "provisional"] : end == null ? ["bad", "going on"] : ["warn", "quiet now"];
  const remarks = [end == null ? `since ${when(start)}` : `${when(start)}, for ${duration(end - start)}`, seenBy && `seen by ${seenBy}`, alarm.silenced && "silenced"];
  return html`
    <article class="card" aria-label="Alarm ${alarm.number}" aria-current=${isSelected ? "true" : null} tabindex="-1" onfocusin=${onSelect}>
      <div>
        <h2>${placeLink(alarm)}<span class="badge ${tone}">${state}</span></h2>
        <p class="muted">${alarmLink(alarm)} · ${remarks.filter(Boolean).join(" · ")}</p>
        <p>${sentence(alarm.text)}</p>
      </div>
      ${alarm.verdict && html`<p class="notice busy">Verdict: ${verdictText(alarm)}. Another answer corrects it.${alarm.note && `\nNote: ${alarm.note}`}</p>`}
      <${Effect} alarm=${alarm} />
      ${isFromModel(alarm) ? html`<${AlarmEvidence} alarm=${alarm} now=${now} isBrief=${isBrief} />` : alarm.open && html`<p class="muted">Mend it, and the alarm ends by itself.</p>`}
      <${Answers} alarm=${alarm} onClosed=${onClosed} />
    </article>`;
}

function onKey(event, list) {
  if (event.ctrlKey || event.altKey || event.metaKey || event.target.closest("input, select") || document.querySelector("dialog")) return;
  const key = event.key.toLowerCase();
  const cards = [...list.children];
  const at = cards.findIndex((card) => card.ariaCurrent);
  if (key in STEPS) return cards[at < 0 ? 0 : at + STEPS[key]]?.focus();
  const button = [...(cards[at]?.querySelectorAll("button") ?? [])].find((each) => each.ariaKeyShortcuts?.toLowerCase() === key);
  if (!button || event.repeat) return;
  event.preventDefault();
  const { top, bottom } = cards[at].getBoundingClientRect();
  if (bottom > 0 && top < innerHeight) button.click(); // nobody judges what is out of view
  cards[at].scrollIntoView({ block: "nearest" });
}

/** The keys go to the selected card. Only the user moves the selection, so an alarm that arrives takes no key that was meant for another. */
export function AlarmCards({ alarms, total, now, isBrief = true }) {
  const list = useRef();
  const [selected, setSelected] = useState(alarms[0]?.number);
  const [limit, setLimit] = useState(FIRST_CARDS);
  const [closed, setClosed] = useState([]);
  const waiting = alarms.filter((alarm) => !closed.some(({ number, at }) => number === alarm.number && Date.now() < at + STALE_MS));
  const shown = waiting.filter(({ number }, at) => at < limit || number === selected);
  useLayoutEffect(() => {
    const listener = (event) => onKey(event, list.current);
    addEventListener("keydown", listener);
    return () => removeEventListener("keydown", listener);
  }, []);
  // Nor does it take a tap: cards that have just moved ignore the pointer for a moment.
  useLayoutEffect(() => void list.current.animate({ pointerEvents: ["none", "none"] }, SETTLE_MS), [shown.map(({ number }) => number).join()]);

  function card(alarm, at) {
    const onClosed = (result) => {
      if (!isBrief) return;
      setClosed((earlier) => [{ ...result, at: Date.now() }, ...earlier]);
      setSelected((number) => (number === alarm.number ? shown[at + 1]?.number : number));
    };
    return html`
      <${AlarmCard} key=${alarm.number} alarm=${alarm} now=${now} isBrief=${isBrief} isSelected=${alarm.number === selected}
        onSelect=${() => setSelected(alarm.number)} onClosed=${onClosed} />`;
  }
  const [last] = closed;
  return html`
    <div class="alarm-cards ${isBrief ? "brief" : ""}" ref=${list}>${shown.map(card)}</div>
    ${shown.length < waiting.length && html`<p class="row muted">The newest ${shown.length} of ${total}<button onClick=${() => setLimit(limit * 5)}>Show more</button></p>`}
    ${last && html`<p class="notice busy" role="status">Alarm ${last.number} of ${last.machine} is closed with the verdict “${last.verdict}”. ${alarmLink(last, "See what comes of it, or correct it")}</p>`}
    ${shown.length > 0 && html`<p class="muted">${refusal("submit") || "Normal: the model learns it. Expected: planned, and nothing is learned. Seen leaves it open."}${isBrief && html`<span class="keys"> ← and → choose a card.</span>`}</p>`}`;
}
