// What a served model is doing: its charts over time, and the latest events of its cameras and sensors.
import { get, usePoll } from "../api.js";
import { TimeChart } from "../chart.js";
import { capital, count, moment, short } from "../format.js";
import { html, useState } from "../preact.js";
import { Card, Table, empty, nodeLink, notice, pending, select } from "../widgets.js";

const SLOW_POLL_MS = 10000;
const MAX_NOTICES = 3;
const MAX_NAMED_NODES = 4;
const SPANS = ["hour", "day", "week"].map((span) => [span, `last ${span}`]);
const rounded = (value) => String(Number(value.toPrecision(3)));
const share = (ratio) => `${rounded(100 * ratio)} %`;
const milliseconds = (seconds) => (seconds < 1 ? `${rounded(1000 * seconds)} ms` : `${rounded(seconds)} s`);
const ANSWER_CHARTS = {
  classes: { name: "Classes, as a share of the answers", format: share, most: 1 },
  anomalies: { name: "Anomalies, as a share of the answers", format: share, most: 1 },
  objects: { name: "Objects in a photo", format: rounded },
};

/** Poll an operation every ten seconds, and sooner while `isIncomplete(answer)`. A failure is kept as `error`, and waits as long. */
function useSlowAnswer(name, query, isIncomplete) {
  async function load(previous) {
    if (previous && Date.now() < previous.at + SLOW_POLL_MS && !(previous.answer && isIncomplete(previous.answer))) return previous;
    const at = Date.now();
    return get(name, query).then(
      (answer) => ({ at, answer }),
      (error) => ({ at, answer: previous?.answer, error }),
    );
  }
  return usePoll(load, name + JSON.stringify(query)).data ?? {};
}

function charts({ points, step_s: step, answers, classes }) {
  const times = points.map((point) => point.at);
  const line = (name, read, tint) => [name, points.map((point) => read(point) ?? null), tint];
  const rates = [line("Requests", (point) => point.requests_per_s), line("Errors", (point) => point.errors_per_s, "bad")];
  const latencies = [line("Computing", (point) => point.compute_s), line("Waiting", (point) => point.queue_s)];
  const byClass = classes.map((name, at) => line(name, (point) => point.per_answer?.[at]));
  const all = [
    { ...ANSWER_CHARTS[answers], lines: byClass },
    { name: "Requests per second", format: rounded, lines: rates },
    { name: "Mean time of a request on its node", format: milliseconds, lines: latencies },
  ];
  return all
    .filter(({ lines }) => lines.some(([, values]) => values.some((value) => value != null)))
    .map((chart) => html`<${TimeChart} key=${chart.name} times=${times} step=${step} ...${chart} />`);
}

function classesNote({ answers, counting_nodes: counting }, serving) {
  if (!answers || counting >= serving.nodes.filter((node) => node.state === "answering").length) return null;
  const who = counting ? `The ${answers} are those of ${count(counting, "node")}.` : `No node has counted ${answers} yet.`;
  return `${who} A node reports them after ten answers, unless its policy withholds them, it has a privacy budget, or its link is metered.`;
}

export function Activity({ job, serving }) {
  const [span, setSpan] = useState("hour");
  const { answer: history, error } = useSlowAnswer("serving.history", { job, span }, ({ points }) => points.length < 3);
  const shown = history ? charts(history) : [];
  let content = pending({});
  if (shown.length) content = html`<div class="charts over-time">${shown}</div>`;
  else if (history) content = empty("No node has reported yet.");
  else if (error) content = empty(error.message);
  return html`
    <${Card} name="Over time" tools=${select("Span of time", span, setSpan, SPANS)} note=${history && classesNote(history, serving)}>${content}<//>`;
}

/** The verdict first, and then the event's other values. A detector's classes without any object are left out. */
function eventText({ class: name, anomaly, ...others }) {
  const verdict = name ?? (anomaly == null ? null : anomaly ? "anomaly" : "normal");
  const details = Object.entries(others)
    .filter(([key, value]) => !(key.startsWith("counts.") && value === 0))
    .map(([key, value]) => `${key.replace(/^counts\./, "")} ${Number.isInteger(value) ? value : short(value)}`);
  return html`${verdict != null && html`<b class=${anomaly ? "alarm" : ""}>${String(verdict)}</b> `}<span class="muted">${details.join(", ")}</span>`;
}

/** One notice for each reason, with the nodes that give it. */
function problemNotices(nodes) {
  const byProblem = new Map();
  for (const { node, problem } of nodes) if (problem) byProblem.set(problem, [...(byProblem.get(problem) ?? []), node]);
  return [...byProblem].slice(0, MAX_NOTICES).map(([problem, names]) => {
    const more = names.length > MAX_NAMED_NODES ? ` and ${names.length - MAX_NAMED_NODES} more` : "";
    return notice(`${names.slice(0, MAX_NAMED_NODES).join(", ")}${more}: ${problem}`, "plain");
  });
}

export function Events({ model }) {
  const { answer, error } = useSlowAnswer("events.recent", { model }, ({ nodes }) => nodes.some((node) => node.waiting));
  const nodes = answer?.nodes ?? [];
  const rows = nodes.flatMap(({ node, events }) => events.map((event) => ({ ...event, node }))).sort((one, other) => other.time - one.time);
  const columns = [
    ["Time", (event) => moment(event.time)],
    ["Node", (event) => nodeLink(event.node)],
    ["Source", (event) => event.source],
    ["Event", (event) => eventText(event.values), "text"],
  ];
  const none = nodes.some((node) => node.waiting) ? "Asking the nodes…" : "There has been no event yet.";
  const isWithheld = nodes.length > 0 && nodes.every((node) => node.problem) && !rows.length;
  return html`
    <${Card} name="Recent events">
      ${error && notice(capital(error.message))}${problemNotices(nodes)}${!answer && !error && pending({})}
      ${answer && !isWithheld && html`<${Table} rows=${rows} first=${8} columns=${columns} none=${none} />`}
    <//>`;
}
