// The cards on which alarms are looked at and answered. No key that types a character answers one.
import { Action, refusal } from "../action.js";
import { get, post, refresh, usePoll } from "../api.js";
import { capital, duration, when } from "../format.js";
import { html, useLayoutEffect, useRef, useState } from "../preact.js";
import { machineLink, nodeLink, notice, sentence } from "../widgets.js";
import { EvidenceView, useEvidence } from "./evidence.js";
import { noteField, noteWords, silence } from "./machine_tiles.js";

const FIRST_CARDS = 6;
const SETTLE_MS = 700;
const STALE_MS = 4000; // an alarm that is still listed after this time has been reopened, or needs a decision
const STEPS = { ArrowLeft: -1, ArrowRight: 1 };
const LOST_TEST = "without its evidence, the test of this fault is lost, and nothing checks that later versions of the model still catch it";
/** The notes that are not saved yet, by the alarm's number. They outlast a visit to another screen. */
const drafts = new Map();

const isFromModel = ({ kind }) => ["anomaly", "slow", "class"].includes(kind);
export const alarmLink = ({ number }, text = `Alarm ${number}`) => html`<a href="#/alarms/${number}">${text}</a>`;
export const placeLink = ({ kind, machine, node, is_drift: isDrift }) => (kind !== "unreachable" && !isDrift ? machineLink(machine) : node ? nodeLink(node) : machine);
export const verdictText = ({ verdict, fault, closed_by: user, released_by: releaser, provisional }) =>
  verdict ? `${verdict}${fault.trim() && ` (${fault})`}, says ${user}` : releaser ? `released by ${releaser}` : provisional ? "provisional" : "ended by itself";
const awaitsDecision = ({ effect }) => effect === "conflict" || effect === "untested";

function AlarmEvidence({ alarm, now, isBrief, onErased }) {
  const { number, node } = alarm;
  const [erasures, setErasures] = useState(0);
  // It is fetched again whenever the alarm's length has doubled, which is 14 times in a day. The causes settle in its first seconds.
  const doublings = Math.floor(Math.log2(1 + Math.max(0, (alarm.ended_at ?? now) - alarm.started_at) / 4));
  const [evidence, box, again] = useEvidence("alarms.evidence", { alarm: number }, node, `${doublings} ${erasures}`);
  useLayoutEffect(() => onErased(Boolean(evidence?.problem?.includes("evidence was erased"))), [evidence]);
  async function erase() {
    const { problem } = await post("alarms.erase", { alarm: number });
    if (problem) throw new Error(problem);
    setErasures(erasures + 1);
  }
  const loss = alarm.verdict === "fault" ? `${capital(LOST_TEST)}.` : "The model can then learn nothing more from this alarm.";
  const eraseButton = html`
    <${Action} name="Erase" text="Erase…" subject="the curves and photos of alarm ${number}" about="${node} deletes them for good, and the record stays. ${loss}"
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
  const [, redraw] = useState();
  const [error, setError] = useState("");
  if (drafts.get(number)?.trim() === alarm.note && !document.activeElement.matches("input")) drafts.delete(number);
  const note = drafts.get(number) ?? alarm.note;
  const isSaved = note.trim() === alarm.note;
  async function close(verdict, more) {
    const sent = drafts.get(number);
    await post("alarms.close", { alarms: [number], verdict, note: sent, ...more });
    if (drafts.get(number) === sent) drafts.delete(number); // what was typed meanwhile is not saved yet
    onClosed();
  }
  async function acknowledge() {
    const sent = drafts.get(number);
    const [saved] = (await post("alarms.ack", { alarms: [number], note: sent })).alarms;
    if (sent && drafts.get(number) === sent && saved.note !== sent.trim()) drafts.set(number, saved.note); // it had unprintable characters
  }
  const attempt = (run) => run().then(() => "", (caught) => caught.message).then(setError).then(refresh);
  const answer = (name, title, run, isDone) => html`<button aria-keyshortcuts="Alt+${name[0]}" title=${title} disabled=${isDone} onClick=${() => attempt(run)}>${name}</button>`;
  const faultFields = { fault: { label: "What was wrong", value: alarm.fault, placeholder: "clog", required: true, maxlength: 128 }, note: noteField(note) };
  function onInput({ target }) {
    drafts.set(number, target.value);
    redraw({});
  }
  function onKeyDown({ key, target, isComposing }) {
    if (key === "Enter" && !isSaved && !isComposing) attempt(acknowledge);
    if (key === "Escape") target.closest("article").focus();
  }
  return html`
    <fieldset class="answers" disabled=${Boolean(refusal("submit"))}>
      <div class="draft">
        <input aria-label="Note" placeholder="A note, saved by Enter, Seen or a verdict" maxlength="500" value=${note} onInput=${onInput} onKeyDown=${onKeyDown} />
        ${(note || !isSaved) && html`<span class="badge ${isSaved ? "" : "warn"}">${isSaved ? "saved" : "not saved"}</span>`}
      </div>
      <div class="row">
        ${answer("Seen", "Tell the others that you know of it. It stays open.", acknowledge, Boolean(alarm.acknowledged_by) && isSaved)}
        ${(isFromModel(alarm) || alarm.is_drift) && answer("Normal", "Close it: nothing was wrong, and the model is to learn that.", () => close("normal"))}
        <${Action} name="Save" text="Fault…" shortcut="Alt+F" subject="alarm ${number} as a fault" about="Something was wrong with ${machine}. Later versions of the model must still catch it." fields=${faultFields}
          check=${({ fault }) => !fault.trim() && "Say in a word or two what was wrong."}
          command=${({ fault, note }) => ["alarms", "close", String(number), "--fault", fault, ...noteWords(note)]} run=${(values) => close("fault", values)} />
        ${answer("Expected", "Close it: it was planned, such as maintenance. Nothing is learned.", () => close("expected"))}
        ${alarm.stands && !alarm.released_by && html`
          <${Action} name="Release" text="Release…" subject="alarm ${number}" about="It ends, also in the events of ${machine}, and nothing is learned. Do this after a repair." fields=${{ note: noteField(note) }}
            command=${({ note }) => ["alarms", "release", String(number), ...noteWords(note)]} run=${(values) => post("alarms.release", { alarms: [number], ...values }).then(() => drafts.delete(number))} />`}
        ${site && silence(alarm.kind === "unreachable" ? { site } : alarm, note, "Alt+M")}
      </div>
      ${notice(error, "bad")}
    </fieldset>`;
}

/** What has come of a verdict, and the ways on where the model cannot follow it. */
function Effect({ alarm, isErased }) {
  const { number, verdict, effect, conflicts } = alarm;
  const text = isErased && effect === "test" ? LOST_TEST : alarm.effect_text; // only the node knows that before the next refit
  const takeBack = html`
    <${Action} name="Take back" text="Take back…" subject="the verdict on alarm ${number}" about="The alarm is open again, and the model drops what it has learned from it."
      command=${() => ["alarms", "reopen", String(number)]} run=${() => post("alarms.reopen", { alarms: [number] })} />`;
  const force = html`
    <${Action} name="Learn it" text="Learn it anyway…" subject="without the missing tests" about="Nothing then checks that the model still catches those faults."
      command=${() => ["alarms", "close", String(number), "--normal", "--force"]} run=${() => post("alarms.close", { alarms: [number], verdict, force: true })} />`;
  return html`
    ${notice(text && capital(`${text}.`), awaitsDecision(alarm) ? "warn" : "busy")}
    ${verdict && html`<div class="row">${conflicts.map((other) => alarmLink({ number: other }))}${effect === "untested" && force}${!(alarm.is_drift && effect === "learned") && takeBack}</div>`}`;
}

function AlarmCard({ alarm, now, isBrief, isSelected, onSelect, onClosed }) {
  const { started_at: start, ended_at: end, acknowledged_by: seenBy } = alarm;
  const [isErased, setErased] = useState(false);
  const [tone, state] = awaitsDecision(alarm) ? ["warn", "needs a decision"] : !alarm.open ? ["", alarm.verdict ? "closed" : verdictText({ ...alarm, provisional: false })] : alarm.provisional ? ["busy", "provisional"] : alarm.kind === "slow" ? ["warn", "slow change"] : end == null ? ["bad", alarm.stands ? "stands" : "going on"] : ["warn", "quiet now"];
  const remarks = [end == null ? `since ${when(start)}` : `${when(start)}, for ${duration(end - start)}`, seenBy && `seen by ${seenBy}`, alarm.silenced && "silenced"];
  // A button that kept the focus, or got it back from its dialog, would be pressed again by the next space that is typed.
  const leaveButton = ({ target, currentTarget }) => target.closest("button") && currentTarget.focus({ preventScroll: true });
  return html`
    <article class="card" aria-label="Alarm ${alarm.number}" aria-current=${isSelected ? "true" : null} tabindex="-1" onfocusin=${onSelect} onClickCapture=${leaveButton}>
      <div>
        <h2>${placeLink(alarm)}<span class="badge ${tone}">${state}</span></h2>
        <p class="muted">${alarmLink(alarm)} · ${remarks.filter(Boolean).join(" · ")}</p>
        <p>${sentence(alarm.text)}</p>
      </div>
      ${alarm.verdict && html`<p class="notice busy">Verdict: ${verdictText(alarm)}. Another answer corrects it.${alarm.note && `\nNote: ${alarm.note}`}</p>`}
      <${Effect} alarm=${alarm} isErased=${isErased} />
      ${alarm.is_drift ? null : isFromModel(alarm) ? html`<${AlarmEvidence} alarm=${alarm} now=${now} isBrief=${isBrief} onErased=${setErased} />` : alarm.open && html`<p class="muted">Mend it, and the alarm ends by itself.</p>`}
      <${Answers} alarm=${alarm} onClosed=${onClosed} />
    </article>`;
}

function onKey(event, list) {
  const { key, target } = event;
  if (event.metaKey || document.querySelector("dialog")) return;
  const cards = [...list.children];
  const at = cards.findIndex((card) => card.ariaCurrent);
  if (!event.altKey || event.getModifierState("AltGraph")) {
    if (event.ctrlKey || target.closest("input, select")) return;
    if (key in STEPS) cards[at < 0 ? 0 : at + STEPS[key]]?.focus();
    else if (/^\S$/u.test(key)) target.closest("article")?.querySelector("input").focus(); // the character lands in the note
    return;
  }
  const button = [...(cards[at]?.querySelectorAll("button") ?? [])].find((each) => each.ariaKeyShortcuts?.toLowerCase() === `alt+${key.toLowerCase()}`);
  if (!button || event.repeat) return;
  event.preventDefault();
  const { top, bottom } = cards[at].getBoundingClientRect();
  if (bottom > 0 && top < innerHeight) button.click(); // nobody judges what is out of view
  cards[at].scrollIntoView({ block: "nearest" });
}

/** Returns `alarms` together with those of `earlier` that are gone but still in use, each in its old place. */
function withKept(alarms, earlier, isInUse) {
  const all = [...alarms];
  let place = all.length;
  for (const alarm of earlier.toReversed()) {
    const at = all.findIndex(({ number }) => number === alarm.number);
    if (at >= 0) place = at;
    else if (isInUse(alarm)) all.splice(place, 0, alarm);
  }
  return all;
}

/**
 * The keys go to the selected card. Only the user moves the selection, so an alarm that arrives takes no key that was meant for another.
 * A card in which somebody writes stays, whatever becomes of its alarm.
 */
export function AlarmCards({ alarms, total, now, isBrief = true }) {
  const list = useRef(),
    earlier = useRef([]);
  const [selected, setSelected] = useState(alarms[0]?.number);
  const [limit, setLimit] = useState(FIRST_CARDS);
  const [closed, setClosed] = useState([]);
  const isInUse = ({ number }) => drafts.has(number) || list.current?.querySelector(`[aria-label="Alarm ${number}"] :is(dialog, input:focus)`);
  const waiting = withKept(alarms, earlier.current, isInUse).filter((alarm) => !closed.some(({ number, at }) => number === alarm.number && Date.now() < at + STALE_MS));
  // The kept alarms and the one closed last are not in the list, and others may still change them.
  const unlisted = [...waiting.filter((alarm) => !alarms.includes(alarm)), ...closed.slice(0, 1)].map(({ number }) => number);
  const followed = usePoll(() => Promise.all(unlisted.map((alarm) => get("alarms.show", { alarm }))), unlisted.join()).data ?? [];
  const latest = (number) => alarms.find((alarm) => alarm.number === number) ?? followed.find((alarm) => alarm.number === number);
  const shown = waiting.filter((alarm, at) => at < limit || alarm.number === selected || isInUse(alarm)).map((alarm) => latest(alarm.number) ?? alarm);
  earlier.current = shown;
  useLayoutEffect(() => {
    const listener = (event) => onKey(event, list.current);
    addEventListener("keydown", listener);
    return () => removeEventListener("keydown", listener);
  }, []);
  // Nor does it take a tap: cards that have just moved ignore the pointer for a moment.
  useLayoutEffect(() => void list.current.animate({ pointerEvents: ["none", "none"] }, SETTLE_MS), [shown.map(({ number }) => number).join()]);

  function card(alarm, at) {
    const onClosed = () => {
      if (!isBrief) return;
      setClosed((others) => [{ number: alarm.number, at: Date.now() }, ...others]);
      setSelected((number) => (number === alarm.number ? shown[at + 1]?.number : number));
    };
    return html`
      <${AlarmCard} key=${alarm.number} alarm=${alarm} now=${now} isBrief=${isBrief} isSelected=${alarm.number === selected}
        onSelect=${() => setSelected(alarm.number)} onClosed=${onClosed} />`;
  }
  const last = latest(closed[0]?.number);
  return html`
    <div class="alarm-cards ${isBrief ? "brief" : ""}" ref=${list}>${shown.map(card)}</div>
    ${shown.length < waiting.length && html`<p class="row muted">The newest ${shown.length} of ${total}<button onClick=${() => setLimit(limit * 5)}>Show more</button></p>`}
    ${last?.verdict && html`<p class="notice busy" role="status">Alarm ${last.number} of ${last.machine} is closed with the verdict “${last.verdict}”. ${alarmLink(last, "See what comes of it, or correct it")}</p>`}
    ${shown.length > 0 && html`<p class="muted">${refusal("submit") || "Normal: the model learns it. Expected: planned, and not learned. Seen leaves it open."}<span class="keys">${isBrief && " ← and → choose a card."} Alt+S, N, F, E or M presses its buttons.</span></p>`}`;
}
