// What `fogctl watch` does with each source, and the buttons that start and stop it.
import { Action } from "../action.js";
import { get, post, postPatiently, usePoll } from "../api.js";
import { named } from "../format.js";
import { html } from "../preact.js";
import { Card, Table, badge, modelLink, notice, pending, select, sentence } from "../widgets.js";

const option = (flag, value) => (value ? [flag, value] : []);

/** The value is {source, events}. The lists have what the nodes offer, and the brokers are those of the chosen source's nodes. */
function SourceChoice({ value, set, earlier }) {
  const poll = usePoll((loaded) => loaded ?? get("watch.sources"));
  if (!poll.data) return pending(poll);
  const { sources } = poll.data;
  if (!sources.length) return notice("No node has a sensor or a camera. Add one under `sources` in a node's agent.yaml, and restart its agent.");
  const names = sources.map(({ name, nodes }) => [name, `${name}, on ${nodes.length > 1 ? `${nodes.length} nodes` : nodes[0]}`]);
  const brokers = sources.find(({ name }) => name === value.source)?.brokers ?? [];
  return html`
    <label>Sensor or camera${select("Sensor or camera", value.source, (source) => set({ source, events: "" }), [["", "Choose one"], ...names])}</label>
    <label>Broker for events${select("Broker for events", value.events, (events) => set({ ...value, events }), [["", earlier ? "as before" : "none"], ...brokers.map((name) => [name])])}</label>`;
}

/** With an `earlier` watch, it lets that go on. */
export function startWatch(earlier) {
  const fields = {
    choice: { View: SourceChoice, value: { source: earlier?.source ?? "", events: "" }, earlier },
    name: { label: "Name of the model, if not that of the source", value: earlier?.model, autocapitalize: "off", spellcheck: false },
    days: { label: "Days for which each machine is learned", placeholder: earlier ? "as before" : "7", type: "number", min: 0.0001, max: 90, step: "any" },
  };
  return html`
    <${Action} name="Watch" text=${earlier ? "Go on…" : "Watch a source…"} fields=${fields} wait="For the first camera, its base is prepared first."
      about="The nodes record it, train a model and serve that. While a machine is learned, its alarms are provisional, and each says what happens without a verdict."
      check=${({ choice }) => !choice.source && "Choose what to watch."}
      command=${({ choice: { source, events }, name, days }) => ["watch", source, ...option("--name", name), ...option("--learn", days && `${days}d`), ...option("--events", events)]}
      run=${({ choice, name, days }) => postPatiently("watch", { ...choice, name, learning_s: days ? 86400 * days : null })} />`;
}

const stopWatch = ({ model }) => html`
  <${Action} name="Stop" text="Stop…" subject="the watch ${model}" about="Its machines raise no more alarms. The model and the alarms so far stay."
    command=${() => ["watch", model, "--stop"]} run=${() => post("watch.stop", { model })} />`;

export const relearn = ({ machine }) => html`
  <${Action} name="Learn anew" text="Learn anew…" subject=${machine}
    about="Do this after a repair that has changed it. It gets a new learning period, and loses what verdicts have taught it."
    command=${() => ["alarms", "relearn", ...named(machine)]} run=${() => post("machines.relearn", { machine })} />`;

const COLUMNS = [
  ["Model", ({ model, version }) => (version ? modelLink(model) : model)],
  ["Source", ({ source }) => source],
  ["State", ({ state }) => badge(state)],
  ["Now", ({ line, notes }) => [sentence(line), notes.map((note) => html`<p class="muted">${sentence(note)}</p>`)], "text"],
  ["", (watch) => (watch.state === "stopped" ? startWatch(watch) : stopWatch(watch)), "number"],
];

export function Watches() {
  const watches = usePoll(() => get("watch.list")).data?.watches;
  if (!watches) return null;
  return html`
    <${Card} name="Watches" tools=${startWatch()}>
      ${watches.flatMap(({ model, problems }) => problems.map((problem) => notice(`${model}: ${problem}`)))}
      <${Table} rows=${watches} id=${({ model }) => model} columns=${COLUMNS} none="A watch learns what is normal for the machines of a sensor or a camera." />
    <//>`;
}
