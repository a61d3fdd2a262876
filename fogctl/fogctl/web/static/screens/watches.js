// What `fogctl watch` does with each source, and the buttons that start and stop it.
import { Action } from "../action.js";
import { get, post, postPatiently, usePoll } from "../api.js";
import { html } from "../preact.js";
import { Card, Table, badge, modelLink, notice, sentence } from "../widgets.js";

const option = (flag, value) => (value ? [flag, value] : []);

/** With an `earlier` watch, it lets that go on. */
export function startWatch(earlier) {
  const text = { autocapitalize: "off", spellcheck: false };
  const fields = {
    source: { label: "Sensor or camera, by its name under sources in agent.yaml", value: earlier?.source, placeholder: "pump", required: true, ...text },
    name: { label: "Name of the model, if not that of the source", value: earlier?.model, ...text },
    days: { label: "Days for which each machine is learned", placeholder: earlier ? "as before" : "7", type: "number", min: 0.0001, max: 90, step: "any" },
    events: { label: "Broker for events, by its name under brokers in agent.yaml", placeholder: earlier ? "as before" : "none", ...text },
  };
  return html`
    <${Action} name="Watch" text=${earlier ? "Go on…" : "Watch a source…"} fields=${fields} wait="For the first camera, its base is prepared first."
      about="The nodes record it, train a model and serve that. While a machine is learned, everything counts as normal unless you call it a fault or expected."
      command=${({ source, name, days, events }) => ["watch", source || "SOURCE", ...option("--name", name), ...option("--learn", days && `${days}d`), ...option("--events", events)]}
      run=${({ source, name, days, events }) => postPatiently("watch", { source, name, events, learning_s: days ? 86400 * days : null })} />`;
}

const stopWatch = ({ model }) => html`
  <${Action} name="Stop" text="Stop…" subject="the watch ${model}" about="Its machines raise no more alarms. The model and the alarms so far stay."
    command=${() => ["watch", model, "--stop"]} run=${() => post("watch.stop", { model })} />`;

export const relearn = ({ machine }) => html`
  <${Action} name="Learn anew" text="Learn anew…" subject=${machine}
    about="Do this after a repair that has changed it. It gets a new learning period, and loses what verdicts have taught it."
    command=${() => ["alarms", "relearn", machine]} run=${() => post("machines.relearn", { machine })} />`;

const COLUMNS = [
  ["Model", ({ model, version }) => (version ? modelLink(model) : model)],
  ["Source", ({ source }) => source],
  ["State", ({ state }) => badge(state)],
  ["Now", ({ line, notes }) => [sentence(line), notes.map((note) => html`<p class="muted">${note}</p>`)], "text"],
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
