// Models: the registry's versions, and the jobs that serve them.
import { Action } from "../action.js";
import { get, post, usePoll } from "../api.js";
import { items, metric, moment, size } from "../format.js";
import { html } from "../preact.js";
import { Card, Heading, Table, badge, chips, jobLink, pending, useFilter } from "../widgets.js";
import { Drift, Loop } from "./drift.js";
import { Rollout, withRollout } from "./serving.js";

function serve(model) {
  const fields = {
    on: { label: "Nodes, one condition on each line", lines: 3, placeholder: "tier=edge\nsite=hall-2\nlabel.line=3" },
    precision: { label: "Precision", options: ["float32", "float16", "int8"] },
    sources: { label: "Cameras or sensors that feed it, by their names in agent.yaml", placeholder: "belt, pump" },
    events: { label: "Broker for their events, by its name in agent.yaml", placeholder: "plant" },
    hold: { label: "Seconds that a change must last; empty for every answer", type: "number", min: 0, step: "any" },
  };
  const names = (text) => text.split(/[\s,]+/).filter(Boolean);
  const run = async ({ on, precision, sources, events, hold }) => {
    const feeding = { sources: names(sources), events: events.trim(), hold: hold === "" ? null : Number(hold) };
    location.hash = `#/jobs/${(await post("serve", { model, on: items(on), precision, ...feeding })).job}`;
  };
  const command = ({ on, precision, sources, events, hold }) => [
    ...["serve", model, ...items(on).flatMap((each) => ["--on", each]), "--precision", precision],
    ...names(sources).flatMap((each) => ["--source", each]),
    ...(events.trim() ? ["--events", events.trim()] : []),
    ...(hold === "" ? [] : ["--hold", hold]),
  ];
  const about = "Without a condition, all nodes of the tiers thing and edge serve it, or all that have one of the cameras or sensors.";
  return html`<${Action} name="Serve" subject=${model} about=${about} fields=${fields} run=${run} command=${command} />`;
}

function rollOut(model, jobs) {
  const share = { type: "number", required: true, min: 0, max: 100, step: "any" };
  const fields = {
    job: { label: "Serving job", options: jobs },
    canary: { label: "Canaries, in % of the nodes", value: "10", ...share },
    requests: { label: "Requests before the gates decide", value: "200", type: "number", required: true, min: 1 },
    agreement: { label: "Answers that must agree, in %", value: "98", ...share },
  };
  const command = ({ job, canary, requests, agreement }) =>
    `rollout ${model} --job ${job} --canary ${canary}% --min-requests ${requests} --min-agreement ${agreement}%`.split(" ");
  const run = ({ job, canary, requests, agreement }) =>
    post("rollout", { job, model, policy: { canary: canary / 100, min_requests: Number(requests), min_agreement: agreement / 100 } });
  return html`
    <${Action} name="Roll out" subject=${model} fields=${fields} command=${command} run=${run}
      about="Canary nodes run real requests through both versions. If the gates pass, all nodes switch." />`;
}

async function load() {
  const [{ versions }, { jobs }] = await Promise.all([get("model.list"), get("job.list", { active: true })]);
  const whole = async (job) => withRollout(job.serving.nodes_hidden ? await get("job.status", { job: job.job }) : job);
  const { loops } = await get("loop.status").catch(() => ({ loops: [] })); // an older coordinator has none
  return { versions, loops, serving: await Promise.all(jobs.filter((job) => job.serving).map(whole)) };
}

export function Models() {
  const poll = usePoll(load);
  const [filter, matches] = useFilter("Name, tag or job");
  const heading = html`<${Heading} name="Models" about="Each finished job and each pushed file becomes a version." />`;
  if (!poll.data) return [heading, pending(poll)];
  const { versions, loops, serving } = poll.data;
  function action({ model, format }) {
    const [name, number] = model.split(":");
    const own = serving.filter((job) => job.serving.model === name);
    const others = own.filter((job) => job.serving.version !== Number(number)).map((job) => job.job);
    return format !== "py" && (others.length ? rollOut(model, others) : own.length ? badge("served") : serve(model));
  }
  const columns = [
    ["Version", (row) => html`<b>${row.model}</b> ${chips(row.tags)}`],
    [
      "Metric",
      (row) =>
        Object.keys(row.metrics)
          .slice(0, 1)
          .map((name) => `${name} ${metric(row.metrics, { name })}`),
    ],
    ["From", (row) => (row.job ? [jobLink(row.job), row.parent && `, after ${row.parent}`] : `a .${row.format} file`)],
    ["Size", (row) => size(row.source.size_bytes), "number"],
    ["Exports", (row) => chips(row.exports)],
    ["Created", (row) => moment(row.created_at)],
    ["Serving", action, "number"],
  ];
  return html`
    ${heading}
    ${serving.map(({ job, rollout }) => html`<${Rollout} key=${job} rollout=${rollout} name=${job}><a href="#/jobs/${job}">See its nodes, or try it with a file</a><//>`)}
    ${serving.map((job) => html`<${Drift} key=${job.job} job=${job.job} serving=${job.serving} />`)}
    ${loops.filter((loop) => loop.state !== "stopped").map((loop) => html`<${Loop} key=${loop.model} loop=${loop} />`)}
    <${Card} name="Versions" tools=${filter}>
      <${Table} rows=${versions.filter((row) => matches(row.model, row.tags, row.job))} id=${(row) => row.model} columns=${columns}
        none=${versions.length ? "No version matches the filter." : "The registry is empty. Finish a job, or add a file with `fogctl model push`."} />
    <//>`;
}
