// Submit: a job file, its mistakes by line, and its plan. Only a text that has been checked can be submitted.
import { Action } from "../action.js";
import { post, postPatiently } from "../api.js";
import { duration, joules, size } from "../format.js";
import { html, useState } from "../preact.js";
import { Card, Heading, Table, empty, facts, notice, pending } from "../widgets.js";

const MOST_BYTES = 256 * 1024;
const EXAMPLE = `name: digits
method: {name: fedavg, local_steps: 20}
model: {name: mlp, hidden: [64]}
data: {name: digits}
train: {rounds: 30, batch_size: 32, lr: 0.1}
`;

export const PREPARING =
  "Preparing the pretrained model. The first time it is downloaded and converted, which takes a minute or more. The job starts even if you leave this page.";

/** Open this screen with a job file. */
export function editJobFile(text) {
  sessionStorage.draft = text;
  location.hash = "#/submit";
}

/** UTF-16, UTF-8 or Windows-1252, as fogctl reads a job file. */
function decoded(bytes) {
  const wide = bytes[0] === 0xff || bytes[1] === 0 ? "utf-16le" : bytes[0] === 0xfe || bytes[0] === 0 ? "utf-16be" : "";
  try {
    return new TextDecoder(wide || "utf-8", { fatal: true }).decode(bytes);
  } catch {
    return new TextDecoder("windows-1252").decode(bytes);
  }
}

function planned(plan) {
  const { choice } = plan;
  const total = (step) => step * choice.round_steps * plan.rounds;
  const remarks = [
    plan.waits_for.length > 0 && `It would wait for ${plan.waits_for.join(", ")}.`,
    plan.unknown.length > 0 && `The coordinator has never seen ${plan.unknown.join(", ")}.`,
    plan.note,
    plan.heads_with_data,
    ...plan.rows_stay.map((stay) => `Samples of ${stay.sender} do not go to ${stay.receivers.join(", ")}: ${stay.why}`),
  ];
  return html`
    ${remarks.map((text) => notice(text))}
    ${facts([
      ["Job", `${plan.name}: ${plan.method}, ${plan.rounds} rounds`],
      choice && ["Modelled cost", `${duration(choice.total_s)}, ${size(total(choice.step_bytes))}, ${joules(total(choice.step_joules))}`],
      ...Object.entries(plan.memory_bytes).map(([role, bytes]) => [`Memory, ${role}`, size(bytes)]),
    ])}
    <${Table} rows=${plan.tasks} first=${12} columns=${["Task", "Node", "Site", "Tier"].map((name) => [name, (task) => task[name.toLowerCase()]])} />`;
}

export function Submit() {
  const [text, setText] = useState(sessionStorage.draft ?? EXAMPLE);
  const [last, setLast] = useState({});
  const { busy, problem, line, warnings = [], plan, waits, token } = last.text === text ? last : {};
  const edit = (value) => {
    setText(value);
    if (value.length <= MOST_BYTES) sessionStorage.draft = value;
  };

  async function check() {
    setLast({ text, busy: true });
    const found = await post("jobfile.check", { text }).catch((error) => ({ problem: error.message }));
    setLast({ ...found, text, token: crypto.randomUUID() });
  }

  async function open({ target }) {
    const [file] = target.files;
    if (file?.size > MOST_BYTES) setLast({ text, problem: `${file.name} is larger than 256 KiB, the limit of a job file.` });
    else if (file) edit(decoded(new Uint8Array(await file.arrayBuffer())).replace(/\r\n?/g, "\n"));
    target.value = "";
  }

  const lines = text.split("\n");
  async function submit() {
    const { job } = await postPatiently("jobfile.submit", { text, token });
    if (location.hash === "#/submit") location.hash = `#/jobs/${job}`;
  }
  const isChecked = Boolean(plan || waits);
  const tools = html`
    <button class=${isChecked ? "" : "primary"} onClick=${check}>Plan</button>
    <${Action} name="Submit" kind=${isChecked ? "primary" : ""} disabled=${!isChecked} subject=${plan?.name ?? "the job"}
      about="The job starts as soon as its nodes are free." command=${() => ["submit", "job.yaml"]} run=${submit}
      wait=${/\bsource["']?\s*:/.test(text) && PREPARING} />`;
  const about = html`Plan checks a job file and shows where it would run. To train without one, choose a data set under <a href="#/data">Data</a>.`;
  return html`
    <${Heading} name="Submit" about=${about} />
    <div class="beside">
      <${Card} name="Job file" tools=${html`<input type="file" aria-label="Open a job file" accept=".yaml,.yml,.json" onChange=${open} />`}>
        <div class="editor">
          <div aria-hidden="true">${lines.map((_, at) => html`<div class=${at + 1 === line ? "bad" : ""}>${at + 1}</div>`)}</div>
          <textarea aria-label="YAML" wrap="off" spellcheck=${false} autocapitalize="off" rows=${Math.max(16, lines.length + 1)} value=${text}
            onInput=${(event) => edit(event.target.value)} />
        </div>
      <//>
      <${Card} name="Plan" tools=${tools}>
        ${notice(line ? `Line ${line}: ${problem}` : problem, "bad")}${[...warnings, waits].map((each) => notice(each))}
        ${busy ? pending({}) : plan ? planned(plan) : !token && !problem && empty("Nothing runs until you submit.")}
      <//>
    </div>`;
}
