// The cameras and sensors that feed a served model, and their events (fogctl/show/source_states.py).
import { short } from "../format.js";
import { html } from "../preact.js";
import { Card, Table, badge, jobLink, nodeLink, notice } from "../widgets.js";

const MAX_NOTICES = 5;
const isLive = (source) => source.state === "live";
const faultCount = (source) => Object.values(source.faults).reduce((sum, each) => sum + each, 0);

function eventsText({ sent, queued, dropped, connected }) {
  return [`${sent} sent`, queued && `${queued} queued`, dropped && `${dropped} dropped`, !connected && "not connected"].filter(Boolean).join(", ");
}

/** A source that its node does not report has only a name and a state. */
const reported = (cell) => (source) => (source.state === "unknown" ? "–" : cell(source));

const COLUMNS = [
  ["Source", (source) => source.name],
  ["State", (source) => badge(source.state)],
  ["Answers/s", reported((source) => short(source.rate)), "number"],
  ["Lag", (source) => (isLive(source) && source.lag_s != null ? `${source.lag_s.toFixed(2)} s` : "–"), "number"],
  ["Dropped", reported((source) => source.dropped), "number"],
  ["Faults", reported(faultCount), "number"],
  ["Last fault", (source) => source.last_fault ?? "", "text"],
  ["Events", (source) => (source.events ? eventsText(source.events) : "–")],
  ["Topic", (source) => source.events?.topic ?? "–", "text"],
];

/** What a detector has found in the newest frame. The column is shown only if a source has counts. */
const countsText = (counts) => Object.entries(counts).map(([name, count]) => `${count} × ${name}`).join(", ") || "no objects";
const COUNTS_COLUMN = ["Sees", (source) => (source.counts ? countsText(source.counts) : "–"), "text"];

function sourcesCard(rows, firstColumn, note) {
  const problems = rows
    .flatMap((source) => [
      source.problem && `${source.name} on ${source.node}: ${source.problem}`,
      source.events?.problem && `The events of ${source.name} on ${source.node}: ${source.events.problem}`,
    ])
    .filter(Boolean);
  const sorted = [...rows].sort((one, other) => isLive(one) - isLive(other));
  const columns = [firstColumn, ...COLUMNS];
  if (rows.some((source) => source.counts)) columns.splice(3, 0, COUNTS_COLUMN);
  return html`
    <${Card} name="Sources" note=${note}>
      ${problems.slice(0, MAX_NOTICES).map((problem) => notice(problem))}
      <${Table} rows=${sorted} first=${12} id=${(source) => `${source.job}/${source.node}/${source.name}`} columns=${columns} />
    <//>`;
}

/** The sources of a serving job, on all of its nodes. */
export function Sources({ serving }) {
  const rows = serving.nodes.flatMap(({ node, sources = [], unreported_sources: unreported = [] }) =>
    [...sources, ...unreported.map((name) => ({ name, state: "unknown" }))].map((source) => ({ ...source, node })),
  );
  if (!rows.length) return null;
  const which = serving.hold_s == null ? "Each answer" : `Each change that lasts ${serving.hold_s} s`;
  const note = serving.events ? `${which} is published on the broker ${serving.events}.` : "No events are published, since the job names no broker.";
  return sourcesCard(rows, ["Node", (source) => nodeLink(source.node)], note);
}

/** The sources that a node reads, for all of its jobs. */
export function NodeSources({ node }) {
  const rows = node.workers.flatMap(({ job, sources = [] }) => sources.map((source) => ({ ...source, job, node: node.node })));
  return rows.length ? sourcesCard(rows, ["Job", (source) => jobLink(source.job)]) : null;
}
