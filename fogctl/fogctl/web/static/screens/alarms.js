// Alarms: the open ones, whatever else needs attention, the silences, a tile for each machine, and the history.
import { get, useAnswer, usePoll } from "../api.js";
import { count, duration, when } from "../format.js";
import { html, useState } from "../preact.js";
import { Card, Heading, Table, empty, modelLink, nodeLink, pending, sentence } from "../widgets.js";
import { AlarmCards, alarmLink, placeLink, verdictText } from "./alarm_cards.js";
import { AttentionCard, loadAttention } from "./attention.js";
import { MachineTiles, isNormal, silencesCard, tunedCard } from "./machine_tiles.js";
import { Watches } from "./watches.js";

const PAGE_ROWS = 20;

/** The alarms that are no longer open, of one machine or of all. */
export function History({ machine = "" }) {
  const [offset, setOffset] = useState(0);
  const poll = useAnswer("alarms.list", { state: "past", machine, limit: PAGE_ROWS, offset });
  const { alarms, total } = poll.data ?? {};
  const columns = [
    ["Alarm", (alarm) => alarmLink(alarm)],
    !machine && ["Machine", placeLink, "name"],
    ["Began", (alarm) => when(alarm.started_at)],
    ["Lasted", (alarm) => (alarm.ended_at == null ? "goes on" : duration(alarm.ended_at - alarm.started_at))],
    ["What", (alarm) => sentence(alarm.text), "text"],
    ["Verdict", (alarm) => [verdictText(alarm), ...[alarm.note, alarm.effect_text && sentence(alarm.effect_text)].map((text) => text && html`<p class="muted">${text}</p>`)], "text"],
  ];
  const tools = (total > PAGE_ROWS || offset > 0) && html`
    <span class="muted">${alarms && `${offset + 1} to ${offset + alarms.length} of ${total}`}</span>
    <button disabled=${!offset} onClick=${() => setOffset(offset - PAGE_ROWS)}>Newer</button>
    <button disabled=${offset + PAGE_ROWS >= total} onClick=${() => setOffset(offset + PAGE_ROWS)}>Older</button>`;
  return html`
    <${Card} name="History" tools=${tools} note=${total > 0 && "Open an alarm to see its curves or photos, or to correct its verdict."}>
      ${alarms ? html`<${Table} rows=${alarms} id=${(alarm) => alarm.number} columns=${columns} none="No alarm has been closed yet." />` : pending(poll)}
    <//>`;
}

function OtherAttention() {
  const items = usePoll(loadAttention).data ?? [];
  return html`<${AttentionCard} items=${items.filter(({ kind }) => !["alarm", "silence", "watch"].includes(kind))} />`;
}

export function Alarms() {
  const poll = usePoll(() => Promise.all([get("alarms.list"), get("machines.list")]));
  if (!poll.data) return html`<${Heading} name="Alarms" />${pending(poll)}`;
  const [open, { machines, silences }] = poll.data;
  const normal = machines.filter(isNormal).length;
  const tuned = machines.filter((machine) => machine.tuned).length;
  const summary = [`${open.total || "None"} open`, machines.length && `${normal} of ${count(machines.length, "machine")} normal`, silences.length && count(silences.length, "silence"), tuned && `${tuned} with a changed sensitivity`];
  return html`
    <${Heading} name="Alarms" about=${summary.filter(Boolean).join(" · ")} />
    <${AlarmCards} ...${open} />
    <${OtherAttention} />
    ${silencesCard(silences)}${tunedCard(machines)}
    <${MachineTiles} machines=${machines} />
    <${Watches} />
    <${History} />`;
}

export const Alarm = ({ name }) =>
  /^\d{1,9}$/.test(name)
    ? html`<${NumberedAlarm} name=${name} />`
    : html`<${Heading} name="No such alarm" />${empty(html`“${name}” is not the number of an alarm. <a href="#/alarms">See all alarms</a>`)}`;

function NumberedAlarm({ name }) {
  const poll = useAnswer("alarms.show", { alarm: name });
  const { model, version, node } = poll.data ?? {};
  return html`
    <${Heading} name="Alarm ${name}" about=${model && [modelLink(model, version ? `${model}:${version}` : model), " on ", nodeLink(node)]} />
    ${poll.data ? html`<${AlarmCards} alarms=${[poll.data]} now=${Date.now() / 1000} isBrief=${false} />` : pending(poll)}`;
}
