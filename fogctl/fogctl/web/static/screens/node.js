// Node: its profile, data sets, workers and their logs.
import { Action } from "../action.js";
import { post, useAnswer } from "../api.js";
import { bitRate, count, day, duration, items, measure, nodeState, pairs, percent, progress, short, size } from "../format.js";
import { html, useState } from "../preact.js";
import { Card, Heading, Table, badge, chips, facts, jobLink, notice, pending, tiles } from "../widgets.js";
import { NodeSources } from "./sources.js";
import { WorkerLog, readsWorkerLogs } from "./logs.js";

function relabel({ node, labels }) {
  const changes = (text) => {
    const wanted = new Map(items(text).map((line) => line.split(/\s*=\s*(.*)/, 2)));
    return [[...wanted].filter(([key, value]) => !value || labels[key] !== value), Object.keys(labels).filter((key) => !wanted.has(key))];
  };
  function command({ text }) {
    const [added, removed] = changes(text);
    return ["node", "set", node, ...added.flatMap((pair) => ["--label", pair.join("=")]), ...removed.flatMap((key) => ["--no-label", key])];
  }
  async function run({ text }) {
    const [added, removed] = changes(text);
    if (added.some(([, value]) => !value)) throw new Error("Write KEY=VALUE on each line, as in line=3.");
    if (added.length || removed.length) await post("node.set", { node, labels: Object.fromEntries(added), without_labels: removed });
  }
  return html`
    <${Action} name="Label" needs="admin" subject=${node} command=${command} run=${run}
      about="Jobs select nodes by their labels. A label from the node's agent.yaml can be overridden here, but not removed."
      fields=${{ text: { label: "Labels, one on each line", lines: 4, placeholder: "line=3", value: pairs(labels).join("\n") } }} />`;
}

const drain = ({ node, draining: undo }) => html`
  <${Action} name=${undo ? "Undrain" : "Drain"} needs="admin" subject=${node}
    about=${undo ? "The node takes tasks again." : "Its tasks move elsewhere, and it gets no new ones. Tasks that need its data finish their round."}
    command=${() => ["node", "drain", node, ...(undo ? ["--undo"] : [])]} run=${() => post("node.drain", { node, undo })} />`;

const linkCard = (link) => html`
  <${Card} name="Link">
    ${facts([
      link.metered && ["Kind", "metered"],
      ["Rate", `${bitRate(link.up_bytes_per_s)} up, ${bitRate(link.down_bytes_per_s)} down`],
      link.max_bytes_per_s != null && ["Cap on training and downloads", bitRate(link.max_bytes_per_s)],
      ["Shortest round trip", measure(link.rtt_s, "ms", 1000)],
      ["Reconnections", String(link.reconnections)],
      ["Today", size(link.day_bytes)],
      ["This month", size(link.month_bytes) + (link.max_month_bytes ? ` of ${size(link.max_month_bytes)}` : "")],
      link.absence && ["Last away because", link.absence],
      ...link.transfers.map((each) => [`${each.job} ${each.sending ? "sends to" : "receives from"} ${each.peer}`, progress(each)]),
    ])}
  <//>`;

export function Node({ name }) {
  const poll = useAnswer("node.show", { node: name });
  const [logged, setLogged] = useState("");
  const node = poll.data;
  if (!node) return html`<${Heading} name=${name} />${pending(poll)}`;
  const { profile } = node;
  const gauges = node.state === "online" ? node.gauges : {};
  const dataSets = node.datasets.map((each) => profile.contents.find((content) => content.name === each) ?? { name: each });
  const contents = [
    ["Name", (set) => set.name],
    ["Samples", (set) => set.rows || "–", "number"],
    ["Shape", (set) => set.shape?.join(" × ") || "–"],
    ["Classes", (set) => set.problem || chips(Object.entries(set.counts ?? {}).map((pair) => pair.join(": "))), "text"],
  ];
  const workers = [
    ["Job", (worker) => jobLink(worker.job)],
    ["Phase", (worker) => badge(worker.phase)],
    ["Tasks", (worker) => [worker.tasks.join(", "), ...worker.problems].join("; "), "text"],
    ["Memory", (worker) => size(worker.gauges.rss_bytes), "number"],
    readsWorkerLogs() && ["Log", (worker) => html`<button onClick=${() => setLogged(worker.job)}>Show log</button>`, "number"],
  ];
  return html`
    <${Heading} name=${name} state=${nodeState(node)} about="${node.tier} · ${node.site} · ${node.state} for ${duration(node.now - node.since)}">
      ${!node.revoked && [relabel(node), drain(node)]}
    <//>
    ${notice(node.note)}
    ${tiles([
      ["CPU", percent(gauges.cpu_ratio), count(node.cores, "core")],
      ["Memory used", size(gauges.memory_used_bytes), `of ${size(node.memory_bytes)}`],
      ["Disk free", size(node.disk_free_bytes), "in the state folder"],
      ["Round trip", measure(gauges.rtt_seconds, "ms", 1000), "to the broker"],
      ["Power", measure(gauges.power_watts, "W"), profile.energy_source],
      gauges.temperature_celsius != null && ["Temperature", measure(gauges.temperature_celsius, "°C")],
      gauges.battery_ratio != null && ["Battery", percent(gauges.battery_ratio)],
    ])}
    <div class="beside">
      <${Card} name="Profile">
        ${facts([
          ["Labels", pairs(node.labels).length ? chips(pairs(node.labels)) : "none"],
          ["Version", node.version || "–"],
          profile.arch && ["Platform", `${profile.arch}, Python ${profile.python}`],
          [
            "Libraries",
            Object.entries(profile.libraries)
              .map((pair) => pair.join(" "))
              .join(", ") || "–",
          ],
          node.rights && ["Rights", node.rights.join(", ") || "none"],
          ["Certificate", node.certificate_ends_at ? `until ${day(node.certificate_ends_at)}` : "none"],
          ...Object.entries(profile.sources ?? {}).map(([source, kind]) => [`Source ${source}`, kind]),
          ...(profile.event_brokers ? [["Brokers for events", profile.event_brokers.join(", ")]] : []),
          ...node.ledgers.map((each) => [
            `Privacy of ${each.data}`,
            each.problem || `ε ${short(each.epsilon_spent)} spent, budget ${short(each.budget)}`,
          ]),
        ])}
      <//>
      <${Card} name="Data sets"><${Table} rows=${dataSets} columns=${contents} none="Its agent.yaml lists no data set." /><//>
    </div>
    ${node.link && linkCard(node.link)}
    <${NodeSources} node=${node} />
    <${Card} name="Workers"><${Table} rows=${node.workers} id=${(worker) => worker.job} columns=${workers} none="No job runs here." /><//>
    ${logged && html`<${Card} name="Log of ${logged}"><${WorkerLog} job=${logged} node=${name} /><//>`}`;
}
