// Model: whether it is right, what it is doing, and then its versions, loop and nodes.
import { Action } from "../action.js";
import { get, post, session, usePoll } from "../api.js";
import { count, percent } from "../format.js";
import { html, useState } from "../preact.js";
import { Card, Heading, jobLink, notice, pending, select, sentence } from "../widgets.js";
import { Attention } from "./attention.js";
import { Loop } from "./loop.js";
import { MachineTiles } from "./machine_tiles.js";
import { Activity, Events } from "./model_activity.js";
import { Report } from "./report.js";
import { Errors, Rollout, ServingNodes, Trial, withRollout } from "./serving.js";
import { Sources } from "./sources.js";
import { Versions, canServe, mainVersion, serve, setAsideNote } from "./versions.js";

const FEW_LABELS = 30;

/** `chosenJob` matters only if several jobs serve the model. */
async function load(model, chosenJob) {
  const [{ versions }, { jobs: active }, { loops }] = await Promise.all([
    get("model.list", { model }),
    get("job.list", { active: true }),
    get("loop.status"),
  ]);
  const jobs = active.filter((job) => job.serving?.model === model);
  const listed = jobs.find(({ job }) => job === chosenJob) ?? jobs[0];
  const version = versions.find((row) => row.model === `${model}:${listed?.serving.version}`) ?? mainVersion(versions);
  const [details, status] = await Promise.all([
    get("model.show", { model: version.model }),
    listed && get("job.status", { job: listed.job }).then(withRollout),
  ]);
  const watched = status?.serving.sources.length ? await get("machines.list") : null;
  const machines = watched?.machines.filter((machine) => machine.job === status.job) ?? [];
  return { machines, versions, version, report: details.report, jobs, status, loop: loops.find((loop) => loop.model === model) };
}

/** Whether a person can label the model's answers. Only those of a classifier have labels. */
const takesLabels = ({ signature }) => signature?.classes.length > 0 && !signature.detector;

/** The served version's accuracy on the labelled examples of all nodes. */
function measured({ nodes, version }) {
  const captures = nodes.filter((node) => node.version === version && node.capture?.accuracy != null).map((node) => node.capture);
  const judged = captures.reduce((sum, capture) => sum + capture.judged, 0);
  return { judged, right: captures.reduce((sum, capture) => sum + Math.round(capture.accuracy * capture.judged), 0) };
}

function unmeasuredText({ model, nodes }) {
  const captures = nodes.map((node) => node.capture).filter(Boolean);
  if (!nodes.some((node) => node.state === "answering")) return "No node answers yet.";
  if (!captures.length) return `No node keeps examples to label. Add \`${model}\` to \`policy.capture.models\` in a node's agent.yaml.`;
  if (!captures.some((capture) => capture.labelled)) return "Label some of its answers to find out.";
  return "Label some of this version's answers to find out. A node whose policy withholds `rating` keeps the result to itself.";
}

function InUse({ serving, report }) {
  const { judged, right } = measured(serving);
  const ratio = right / judged;
  const isLow = judged >= FEW_LABELS && report?.interval && ratio + 2 * Math.sqrt((ratio * (1 - ratio)) / judged) < report.interval[0];
  const links = serving.nodes.some((node) => node.capture) && [
    html`<a href="#/label/${serving.model}">Label examples</a>`,
    html`<a href="#/mistakes/${serving.model}">See its mistakes</a>`,
  ];
  const remarks = [
    `${right} of the latest ${count(judged, "labelled example")} were answered right.`,
    isLow && `That is clearly below the ${percent(report.accuracy)} of its test.`,
    judged < FEW_LABELS && "So few say little, so label some more.",
  ];
  return html`
    <${Card} name="Accuracy in use" tools=${links}>
      <div class="body">
        <p class="in-use ${isLow ? "alarm" : judged ? "" : "muted"}">${judged ? percent(Math.min(ratio, ratio < 1 ? 0.99 : 1)) : "Not known yet"}</p>
        <p>${sentence(judged ? remarks.filter(Boolean).join(" ") : unmeasuredText(serving))}</p>
      </div>
    <//>`;
}

const stopServing = (job, model) => html`
  <${Action} name="Stop serving" subject=${model} about="The nodes stop answering, and publish no more events. The versions stay."
    command=${() => ["job", "stop", job]} run=${() => post("job.stop", { job })} />`;

export function Model({ name }) {
  const [chosenJob, setChosenJob] = useState("");
  const model = name.split(/:|%3A/i)[0]; // a link may name a version
  const poll = usePoll(() => load(model, chosenJob), chosenJob);
  if (!poll.data) return html`<${Heading} name=${model} />${pending(poll)}`;
  const { machines, versions, version, report, jobs, status, loop } = poll.data;
  const { job, serving, rollout } = status ?? {};
  const jobNames = jobs.map((each) => [each.job]);
  const about = status ? [sentence(status.line), " · job ", jobLink(job)] : `${version.model} is not served.`;
  // Where the nodes report alarms, those say more than the latest events do.
  const lacksAlarms = !machines.length || machines.some(({ state }) => state === "watched" || state === "withheld");
  const hasEvents = serving?.sources.length > 0 && lacksAlarms && !session.simulated;
  return html`
    <${Heading} name=${model} state=${status && (status.state === "running" ? "served" : status.state)} about=${about}>
      ${jobs.length > 1 && select("Serving job", job, setChosenJob, jobNames)}
      ${status ? status.started_at != null && stopServing(job, model) : canServe(version) && !version.set_aside && serve(version.model, "primary", null, setAsideNote(version, versions))}
    <//>
    <${Attention} model=${model} />
    ${status?.warnings?.slice(0, 10).map((warning) => notice(warning))}
    ${machines.length > 0 && html`<${MachineTiles} machines=${machines} />`}
    ${version.is_base && notice("This is a pretrained base. Jobs train on top of it, and it gives no answers of its own.", "plain")}
    <div class="verdict ${serving && takesLabels(serving) ? "pair" : ""}">
      ${serving && takesLabels(serving) && html`<${InUse} serving=${serving} report=${report} />`}
      <${Report} report=${report}><span class="muted">${version.model}</span><//>
    </div>
    ${serving && html`<${Activity} key=${job} job=${job} serving=${serving} />`}
    ${hasEvents && html`<${Events} model=${model} />`}
    ${serving && html`<div class="beside"><${Errors} serving=${serving} /><${Trial} serving=${serving} /></div>`}
    ${rollout?.phase && html`<${Rollout} rollout=${rollout} />`}
    <${Versions} versions=${versions} jobs=${jobs} />
    <${Loop} model=${model} loop=${loop} canStart=${Boolean(serving && takesLabels(serving) && version.format !== "onnx")} />
    ${serving && html`<${ServingNodes} serving=${serving} /><${Sources} serving=${serving} />`}`;
}
