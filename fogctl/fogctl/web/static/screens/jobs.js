// Jobs: the list, and the comparison of several.
import { loadJob, useAnswer, usePoll } from "../api.js";
import { Curves } from "../chart.js";
import { commandLine, count, duration, joules, metric, moment, size, title } from "../format.js";
import { html, useState } from "../preact.js";
import { Card, Heading, Table, badge, jobLink, meter, pending, sentence, useFilter } from "../widgets.js";

const MOST_COMPARED = 6;

const NO_JOBS = html`Nothing was trained yet. Choose a data set under <a href="#/data">Data</a>, or run <code>fogctl train DATASET</code>.`;
export const JOB_COLUMNS = [
  ["Job", (job) => jobLink(job.job)],
  ["State", (job) => badge(job.state)],
  ["Method", (job) => job.method],
  [
    "Progress",
    (job) => (job.serving ? count(job.serving.requests, "request") : meter(job.rounds && job.round / job.rounds, `${job.round} of ${job.rounds}`)),
  ],
  ["Status", (job) => sentence(job.line), "text"],
];

export function Jobs() {
  const poll = useAnswer("job.list");
  const [chosen, setChosen] = useState([]);
  const [filter, matches] = useFilter("Name, state or method");
  const choice = ({ job, serving }) => {
    const isChosen = chosen.includes(job);
    const toggle = () => setChosen(isChosen ? chosen.filter((each) => each !== job) : [...chosen, job]);
    const disabled = !isChosen && chosen.length >= MOST_COMPARED;
    return !serving && html`<input type="checkbox" aria-label="Compare ${job}" checked=${isChosen} disabled=${disabled} onChange=${toggle} />`;
  };
  const jobs = poll.data?.jobs;
  return html`
    <${Heading} name="Jobs" about="Select two to six jobs to compare their curves, costs and settings.">
      <button disabled=${chosen.length < 2} onClick=${() => (location.hash = `#/compare/${chosen}`)}>Compare</button>
    <//>
    <${Card} name="All jobs" tools=${filter}>
      ${
        jobs
          ? html`<${Table} rows=${jobs.filter((job) => matches(job.job, job.state, job.method))} id=${(job) => job.job}
            columns=${[["Select", choice, "narrow"], ...JOB_COLUMNS, ["Submitted", (job) => moment(job.submitted_at)]]}
            none=${jobs.length ? "No job matches the filter." : NO_JOBS} />`
          : pending(poll)
      }
    <//>`;
}

const dotted = (value, path = []) =>
  value && typeof value === "object" && !Array.isArray(value)
    ? Object.entries(value).flatMap(([key, inner]) => dotted(inner, [...path, key]))
    : [[path.join("."), typeof value === "string" ? value : JSON.stringify(value)]];

export function Compare({ name }) {
  const names = name.split(",").slice(0, MOST_COMPARED);
  const poll = usePoll((previous) => Promise.all(names.map((job, at) => loadJob(job, previous?.[at]))));
  const heading = html`<${Heading} name="Compare" about=${html`<code>${commandLine(["job", "compare", ...names])}</code>`} />`;
  if (!poll.data) return [heading, pending(poll)];
  const jobs = poll.data;
  const headlines = new Map(jobs.flatMap((job) => job.headline).map((each) => [each.name, each]));
  const columns = [
    ...JOB_COLUMNS.slice(0, 4),
    ...[...headlines.values()].map((each) => [title(each), (job) => metric(job.metrics, each), "number"]),
    ["Time", (job) => duration(job.wall_s), "number"],
    ["Bytes", (job) => size(job.bytes.total), "number"],
    ["Energy", (job) => joules(job.energy_j.value), "number"],
  ];
  const specs = jobs.map((job) => new Map(dotted(job.spec)));
  const keys = [...new Set(specs.flatMap((spec) => [...spec.keys()]))].sort();
  const differing = keys.filter((key) => key !== "name" && specs.some((spec) => spec.get(key) !== specs[0].get(key)));
  return html`
    ${heading}
    <${Card} name="Results"><${Table} rows=${jobs} columns=${columns} /><//>
    <${Curves} jobs=${jobs} />
    <${Card} name="Settings that differ">
      <${Table} rows=${differing} none="The job files are the same."
        columns=${[["Key", (key) => key], ...jobs.map((job, at) => [job.job, (key) => specs[at].get(key) ?? "–"])]} />
    <//>`;
}
