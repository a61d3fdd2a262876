// Job: the report on its model once it has ended, where it is and what it waits for, its tree, curves and costs.
import { Action } from "../action.js";
import { download, loadJob, get, post, session, usePoll } from "../api.js";
import { Curves } from "../chart.js";
import { byName, count, duration, errorBar, figure, hasEnded, joules, lineageText, metric, percent, progress, short, size, title } from "../format.js";
import { html, useState } from "../preact.js";
import { Tree } from "../tree.js";
import { Card, Heading, Table, empty, joined, meter, modelLink, nodeLink, notice, pending, select, sentence, tiles, tone } from "../widgets.js";
import { chainCard } from "./chain.js";
import { JobLog, WorkerLog, readsWorkerLogs } from "./logs.js";
import { Report, classesCard } from "./report.js";
import { Serving, withRollout } from "./serving.js";
import { serve } from "./versions.js";

function actions({ job, ...status }) {
  const verb = (name, about, more) => html`
    <${Action} name=${name} subject=${job} about=${about} command=${() => ["job", name.toLowerCase(), job]}
      run=${() => post(`job.${name.toLowerCase()}`, { job, ...more })} />`;
  if (!hasEnded(status))
    return [
      status.state === "paused"
        ? verb("Resume", "The job continues as soon as its nodes are free.")
        : verb("Pause", "The job frees its nodes and keeps its progress."),
      status.started_at != null && verb("Stop", status.serving ? "The nodes stop answering." : "The job finishes now, with its current model."),
      !(status.serving && status.started_at != null) &&
        verb("Cancel", "The job ends as cancelled. Its newest model stays available.", { keep: true }),
    ];
  if (status.serving || !(status.digest || status.state === "finished")) return null;
  const model = status.state === "finished" && !session.simulated && !status.set_aside && status.version?.split(":")[0];
  const modelPage = `#/models/${model}`;
  const next = status.isModelServed
    ? html`<a class="button primary" href=${modelPage}>Open ${model}</a>` // there, a served model takes another version by a rollout
    : serve(status.version, "primary", () => (location.hash = modelPage));
  return html`
    <${Action} key="result" name="Download" kind=${model ? "" : "primary"} needs="read" subject=${job}
      about="The weights and metrics, as a ZIP archive."
      command=${() => ["job", "result", job]} run=${() => download("job.download", { job }, `${job}.zip`)} />
    ${model && next}`;
}

function shares(status, usage) {
  const slots = new Map(status.slots.map((slot) => [slot.node, slot]));
  const sources = new Map(status.sources.map((source) => [source.node, source]));
  const roles = new Map([...status.tasks.map((task) => task.node), ...Object.keys(usage)].map((node) => [node, new Set()]));
  status.tasks.forEach((task) => roles.get(task.node).add(task.role));
  const rows = [...roles.keys()].sort(byName).map((node) => ({ ...slots.get(node), ...usage[node], node }));
  const [headline] = status.headline;
  const worth = new Map(status.contributions?.nodes.map((each) => [each.node, each]));
  const gain = (each) => (each ? `${each.pooled_rounds ? "~" : ""}${figure(each.gain)}` : "–");
  const share = (each) => (each?.share == null ? "–" : meter(Math.max(0, each.share), percent(each.share)));
  const pooled = [...worth.values()].some((each) => each.pooled_rounds) ? " ~ marks a share of its cluster's gain." : "";
  const caveat = status.contributions?.by === "shapley" ? " A node that does not train can get a large Shapley share." : "";
  const note = worth.size > 0 && `Gain is how much a node has improved the ${status.contributions.metric}.${caveat}${pooled}`;
  const columns = [
    ["Node", (row) => nodeLink(row.node)],
    ["Role", (row) => [...roles.get(row.node)].join(", ") || "–"],
    ["Samples", (row) => row.rows ?? "–", "number"],
    ["Rounds counted", (row) => (row.rounds ? meter(row.rounds.share, percent(row.rounds.share)) : "–")],
    status.by_node && [title(headline), (row) => figure(row.rating, headline.unit), "number"],
    sources.size > 0 && ["Adds", (row) => figure(sources.get(row.node)?.adds), "number"],
    worth.size > 0 && ["Gain", (row) => gain(worth.get(row.node)), "number"],
    worth.size > 0 && ["Share of gain", (row) => share(worth.get(row.node))],
    ["Sent", (row) => size(row.sent_bytes), "number"],
    ["Received", (row) => size(row.received_bytes), "number"],
    ["Energy, with idle", (row) => joules(row.joules), "number"],
  ];
  return html`<${Card} name="Each node's share" note=${note}><${Table} rows=${rows} id=${(row) => row.node} first=${20} columns=${columns} /><//>`;
}

function placed({ tree, ...status }) {
  const awaited = new Set(status.waits.filter((wait) => !wait.minor).flatMap((wait) => wait.who));
  return html`
    <div class="beside">
      <${Card} name="Tree" note="Bytes that each node sent (↑) and received (↓). A site's uplink leaves out the traffic within it.">
        ${tree?.nodes.length ? html`<${Tree} tree=${tree} awaited=${awaited} />` : empty("The job has no nodes.")}
      <//>
      <${Curves} jobs=${[status]} />
    </div>
    ${tree && shares(status, tree.usage)}`;
}

function training(status, report) {
  const { baseline, bytes, link_bytes: carried, energy_j: energy, privacy } = status;
  const trivial = baseline?.predictions[0];
  const amount = ({ budget }, value) => (budget.endsWith("bytes") ? size : budget.endsWith("joules") ? joules : duration)(value);
  const budgets = [
    ["Budget", (use) => `${use.budget.replace("_", " ")} ${use.node}`],
    ["Share", (use) => meter(use.ratio, percent(use.ratio))],
    ["Used", (use) => amount(use, use.used), "number"],
    ["Limit", (use) => amount(use, use.limit), "number"],
  ];
  return html`
    ${privacy && notice(lineageText(privacy))}
    ${!report && baseline && !baseline.beaten && notice(`the model is no better than ${trivial.title}; try another model or more data`)}
    ${tiles([
      ...status.headline
        .slice(0, 3)
        .map((each) => [
          title(each),
          metric(status.metrics, each),
          errorBar(status.metrics, each.name) ? "95 % interval of the privacy noise" : each.title.slice(title(each).length).trim() || "latest",
        ]),
      baseline && ["Baseline", metric({ [baseline.metric]: trivial.value }, { name: baseline.metric }), `${baseline.metric} with ${trivial.title}`],
      ["Round", `${status.round} of ${status.rounds}`, duration(status.wall_s)],
      ["Bytes", size(bytes.total), `${size(bytes.up)} up, ${size(bytes.d2d)} D2D`],
      carried && ["Sent on the links", size(carried.sent), `${size(carried.received)} received, ${size(carried.downloaded)} downloaded`],
      ["Energy", joules(energy.value), energy.source && `for training, ${energy.source}`],
      privacy?.epsilon_spent != null && ["Privacy spent", `ε ${short(privacy.epsilon_spent)}`, `per ${privacy.unit}, by this job`],
    ])}
    ${status.chain && chainCard(status.chain)}
    ${placed(status)}
    ${status.budgets.length > 0 && html`<${Card} name="Budgets"><${Table} rows=${status.budgets} columns=${budgets} /><//>`}
    ${!(report && status.detection_metrics) && classesCard(status)}`;
}

/** The tree is read beside the rest of the history. A job without tasks has none. */
async function load(job, previous) {
  const tree = async (status) => ({ tree: status.tasks.length && !status.serving ? await get("topology", { job }) : null });
  const status = await withRollout(await loadJob(job, previous, tree));
  const { jobs } = status.version && hasEnded(status) ? await get("job.list", { active: true }) : { jobs: [] };
  return { ...status, isModelServed: jobs.some(({ serving }) => status.version.startsWith(`${serving?.model}:`)) };
}

export function Job({ name }) {
  const poll = usePoll((previous) => load(name, previous));
  const [node, setNode] = useState("");
  const [wantsLog, setWantsLog] = useState(false);
  const status = poll.data;
  if (!status) return html`<${Heading} name=${name} />${pending(poll)}`;
  const about = [
    status.method,
    count(status.nodes, "node"),
    `by ${status.user}`,
    status.sealed && "sealed",
    status.version && ["model ", modelLink(status.version.split(":")[0], status.version)],
    status.serving && ["model ", modelLink(status.serving.model)],
  ];
  const hasFailed = status.state === "failed";
  const report = hasEnded(status) && !hasFailed && status.report;
  const isNew = (text) => !(hasFailed && status.line.includes(text));
  const showsLog = !hasFailed || wantsLog; // the log of a failed job ends with the error again
  const showLog = html`<button onClick=${() => setWantsLog(true)}>Show log</button>`;
  const logs = [["", "coordinator"], ...[...new Set(status.tasks.map((task) => task.node))].map((each) => [each])];
  return html`
    <${Heading} name=${name} state=${status.state} about=${joined(about.filter(Boolean), " · ")}>${actions(status)}<//>
    <${Report} report=${report} />
    <div class="card status ${tone(status.state)}">
      <p>${sentence(status.line)}</p>
      ${status.limit && html`<p>${sentence(status.limit.text)}</p>`}
      ${status.transfers?.slice(0, 4).map((each) => html`<p>${each.sender} sends to ${each.receiver}: ${progress(each)}</p>`)}
      ${!status.serving && html`<progress aria-label="Rounds" value=${status.round / (status.rounds || 1)} />`}
    </div>
    ${status.problems.filter(isNew).slice(0, 10).map((problem) => notice(problem))}
    ${status.warnings?.filter(isNew).slice(0, 10).map((warning) => notice(warning))}
    ${status.notes?.map((note) => notice(`Note from ${note}`, "plain"))}
    ${status.serving ? html`<${Serving} status=${status} />` : (!hasFailed || status.history.length > 0) && training(status, report)}
    <${Card} name="Log" tools=${showsLog ? readsWorkerLogs() && select("Whose log", node, setNode, logs) : showLog}>
      ${showsLog && (node ? html`<${WorkerLog} job=${name} node=${node} />` : html`<${JobLog} job=${name} />`)}
    <//>`;
}
