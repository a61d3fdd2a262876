// The parts that all screens are made of.
import { inButtons } from "./advice.js";
import { html, useLayoutEffect, useRef, useState } from "./preact.js";

const TONES = {
  good: ["online", "finished", "answering", "helping", "done", "passed", "ready", "steady", "promoted", "live", "served", "normal"],
  busy: ["running", "preparing", "starting", "exporting", "canary", "loading", "switching", "training", "gating", "connecting", "recording", "learning"],
  warn: ["waiting_nodes", "queued", "paused", "draining", "rolling_back", "rolled_back", "awaited", "not yet", "rejected", "silent", "withheld", "unsettled", "unlearned", "partial"],
  bad: ["offline", "failed", "refused", "revoked", "alarm", "unwatched"],
};
export const tone = (state) => Object.keys(TONES).find((name) => TONES[name].includes(state)) ?? "";
export const badge = (state, kind = tone(state)) => html`<span class="badge ${kind}">${state.replaceAll("_", " ")}</span>`;
export const chips = (texts) => texts.map((text) => html`<span class="chip">${text}</span>`);
export const jobLink = (job) => html`<a href="#/jobs/${encodeURIComponent(job)}">${job}</a>`;
export const modelLink = (name, text = name) => html`<a href="#/models/${encodeURIComponent(name)}">${text}</a>`;
export const nodeLink = (node) => html`<a href="#/nodes/${encodeURIComponent(node)}">${node}</a>`;
export const machinePath = (machine) => `#/machines/${encodeURIComponent(machine)}`;
export const machineLink = (machine) => html`<a href=${machinePath(machine)}>${machine}</a>`;
export const joined = (parts, separator = ", ") => parts.flatMap((part, at) => (at ? [separator, part] : [part]));
export const meter = (ratio, text) => html`<span class="meter"><progress aria-hidden="true" value=${ratio || 0} />${text}</span>`;

/** The coordinator's sentences quote commands in backticks. */
export const sentence = (text) => inButtons(text).split(/`([^`]+)`/).map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));
export const notice = (text, kind = "warn") => text && html`<p class="notice ${kind}" role=${kind === "bad" ? "alert" : null}>${sentence(text)}</p>`;
export const empty = (text) => html`<p class="empty">${typeof text === "string" ? sentence(text) : text}</p>`;

/** What stands in place of a poll's data until it has come. */
export const pending = (poll) =>
  poll.error ? notice(poll.error.message, "bad") : html`<div class="loading" role="status" aria-label="Loading"><i /><i /><i /></div>`;

/** Shows that something slow is under way, and for how long. */
export const working = (text) => html`<${Working} text=${text} />`;

function Working({ text }) {
  const [seconds, setSeconds] = useState(0);
  useLayoutEffect(() => {
    const began = Date.now();
    const timer = setInterval(() => setSeconds(Math.round((Date.now() - began) / 1000)), 1000);
    return () => clearInterval(timer);
  }, []);
  return html`<p class="notice busy working" role="status"><span>${text}</span><span class="number" aria-hidden="true">${seconds} s</span></p>`;
}

export const Heading = ({ name, state, stateTone, about, children }) => html`
  <div class="heading">
    <div><div class="row"><h1>${name}</h1>${state && badge(state, stateTone)}</div><p class="muted">${about}</p></div>
    <div class="row">${children}</div>
  </div>`;

export const Card = ({ name, tools, note, children }) => html`
  <section class="card" aria-label=${name}>
    <header><h2>${name}</h2><div class="row">${tools}</div></header>
    ${children}${note && html`<p class="note">${sentence(note)}</p>`}
  </section>`;

/** entries: [name, value, remark], or something false. */
export const tiles = (entries) => html`
  <dl class="tiles">
    ${entries.filter(Boolean).map(([name, value, remark]) => html`<div><dt>${name}</dt><dd class="value">${value}</dd><dd class="muted">${remark}</dd></div>`)}
  </dl>`;

export const facts = (entries) =>
  html`<dl class="facts">${entries.filter(Boolean).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`;

export const select = (name, value, set, options) => html`
  <select aria-label=${name} value=${value} onChange=${(event) => set(event.target.value)}>
    ${options.map(([key, text]) => html`<option value=${key}>${text ?? key}</option>`)}
  </select>`;

/** [a search field, a test whether some texts hold all of its words]. */
export function useFilter(hint) {
  const [text, setText] = useState("");
  const words = text.toLowerCase().split(/\s+/);
  const field = html`<input type="search" aria-label="Filter" placeholder=${hint} value=${text} onInput=${(event) => setText(event.target.value)} />`;
  return [field, (...texts) => words.every((word) => texts.flat().join(" ").toLowerCase().includes(word))];
}

/**
 * columns: [heading, row => cell, class], or something false. id: row => what identifies it between polls.
 * On a phone, each row of more than three columns becomes a block of labelled cells, headed by the first.
 */
export function Table({ columns, rows, id, none = "Nothing yet.", first = 50 }) {
  const [limit, setLimit] = useState(first);
  if (!rows.length) return empty(none);
  const shown = columns.filter(Boolean);
  return html`
    <div class="scroll rows ${shown.length > 3 ? "stacks" : ""}" tabindex="0">
      <table>
        <thead><tr>${shown.map(([name, , kind]) => html`<th class=${kind}>${name}</th>`)}</tr></thead>
        <tbody>
          ${rows.slice(0, limit).map((row) => html`<tr key=${id?.(row)}>${shown.map(([name, cell, kind]) => html`<td class=${kind} data-label=${name}>${cell(row)}</td>`)}</tr>`)}
        </tbody>
      </table>
    </div>
    ${rows.length > limit && html`<p class="note row">${limit} of ${rows.length}<button onClick=${() => setLimit(limit * 5)}>Show more</button></p>`}`;
}

/** Follows its end, unless the reader has scrolled up. */
export function Log({ lines }) {
  const box = useRef(),
    follows = useRef(true);
  useLayoutEffect(() => {
    if (follows.current) box.current.scrollTop = box.current.scrollHeight;
  }, [lines.at(-1)]);
  const onScroll = ({ target }) => (follows.current = target.scrollHeight - target.scrollTop - target.clientHeight < 8);
  return html`<pre class="log" tabindex="0" ref=${box} onScroll=${onScroll}>${lines.join("\n") || "The log is empty."}</pre>`;
}
