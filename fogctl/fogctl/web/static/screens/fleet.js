// Fleet: what needs attention, what waits and why, and the nodes by site.
import { get, session, usePoll } from "../api.js";
import { byName, count, day, hasEnded, measure, nodeState, pairs, percent, size } from "../format.js";
import { html } from "../preact.js";
import { Card, Heading, Table, badge, chips, jobLink, joined, meter, nodeLink, notice, pending, tiles, tone, useFilter } from "../widgets.js";
import { AttentionCard, loadAttention, severityTone } from "./attention.js";
import { addNode } from "./enrol.js";
import { JOB_COLUMNS } from "./jobs.js";

async function load() {
  const [top, list, items] = await Promise.all([get("top"), get("node.list"), loadAttention()]);
  const gauges = new Map(top.nodes.map((node) => [node.node, node]));
  const worstItems = new Map(items.flatMap((item) => item.nodes.map((node) => [node, item])).reverse());
  const nodes = list.nodes.map((node) => ({ ...gauges.get(node.node), ...node, item: worstItems.get(node.node) }));
  return { items, jobs: top.jobs, nodes: nodes.sort((a, b) => byName(a.site, b.site) || byName(a.node, b.node)) };
}

/** An online node is green only if nothing about it needs attention. */
const nodeTone = (node) => (node.item && nodeState(node) === "online" ? severityTone(node.item) : tone(nodeState(node)));
const stateBadge = (node) =>
  node.item && nodeState(node) === "online"
    ? html`<span class="badge ${nodeTone(node)}" title=${node.item.text}>online, needs attention</span>`
    : badge(nodeState(node));

/** A square for every node, however many there are. The table below has the same links for the keyboard. */
function sites(nodes) {
  const bySite = new Map(nodes.map((node) => [node.site, []]));
  nodes.forEach((node) => bySite.get(node.site).push(node));
  const square = (node) =>
    html`<a href="#/nodes/${node.node}" tabindex="-1" class=${nodeTone(node)} title="${node.node}: ${nodeState(node)}" />`;
  const site = ([name, members]) => html`
    <div key=${name}>
      <b>${name}</b> <span class="muted">${members.filter((node) => node.state === "online").length} of ${members.length} online</span>
      <div class="squares" aria-hidden="true">${members.map(square)}</div>
    </div>`;
  return nodes.length > 0 && html`<div class="sites">${[...bySite].map(site)}</div>`;
}

export function Fleet({ ping }) {
  const poll = usePoll(load);
  const [filter, matches] = useFilter("Name, site, state, label or version");
  const { nodes, jobs, items } = poll.data ?? {};
  const heading = html`
    <${Heading} name="Fleet" about=${ping && `Coordinator ${ping.version}`}>
      ${nodes && !session.simulated && addNode(nodes, nodes.length ? "" : "primary")}
    <//>`;
  if (!poll.data) return html`${heading}${pending(poll)}`;
  const online = nodes.filter((node) => node.state === "online");
  const active = jobs.filter((job) => !hasEnded(job));
  const sum = (key) => online.reduce((total, node) => total + (node[key] ?? 0), 0);
  const any = (key) => nodes.some((node) => node[key] != null);
  const shown = nodes.filter((node) => matches(node.node, node.site, node.tier, nodeState(node), node.version, node.jobs, pairs(node.labels)));
  const columns = [
    ["Node", (node) => nodeLink(node.node)],
    ["State", stateBadge],
    ["Site", (node) => node.site],
    ["Tier", (node) => node.tier],
    any("cpu_ratio") && ["CPU", (node) => meter(node.cpu_ratio, percent(node.cpu_ratio))],
    any("memory_used_bytes") && ["Memory used", (node) => size(node.memory_used_bytes), "number"],
    any("disk_free_bytes") && ["Disk free", (node) => size(node.disk_free_bytes), "number"],
    any("temperature_celsius") && ["Temperature", (node) => measure(node.temperature_celsius, "°C"), "number"],
    any("battery_ratio") && ["Battery", (node) => percent(node.battery_ratio), "number"],
    ["Version", (node) => node.version],
    any("certificate_ends_at") && ["Certificate ends", (node) => day(node.certificate_ends_at)],
    ["Labels", (node) => chips(pairs(node.labels))],
    ["Jobs", (node) => joined(node.jobs.map(jobLink))],
  ];
  return html`
    ${heading}
    <${AttentionCard} items=${items} />
    ${items.length === 0 && nodes.length > 0 && notice("Nothing needs attention.", "good")}
    ${tiles([
      ["Nodes online", `${online.length} of ${nodes.length}`, count(new Set(nodes.map((node) => node.site)).size, "site")],
      ["Active jobs", ping?.jobs_active ?? active.length, `${active.filter((job) => job.serving).length} serving`],
      ["Cores", sum("cores"), `${size(sum("memory_bytes"))} of memory`],
      any("power_watts") && ["Power", measure(sum("power_watts"), "W"), "measured or modelled"],
    ])}
    <${Card} name="Recent jobs" tools=${html`<a href="#/jobs">All jobs</a>`}>
      <${Table} rows=${[...active, ...jobs.filter(hasEnded).slice(0, 3)]} id=${(job) => job.job} columns=${JOB_COLUMNS} first=${10}
        none=${html`No job is running. To train a model, choose a data set under <a href="#/data">Data</a>, or run <code>fogctl train DATASET</code>.`} />
    <//>
    <${Card} name="Nodes" tools=${filter}>
      ${sites(shown)}
      <${Table} rows=${shown} id=${(node) => node.node} columns=${columns}
        none=${nodes.length ? "No node matches the filter." : "No node has joined yet. Press Add a node, or run `fogctl enroll NAME`."} />
    <//>`;
}
