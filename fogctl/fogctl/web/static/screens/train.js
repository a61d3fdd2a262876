// Train: the form of `fogctl train`. It shows the job that foglearn chooses for a data set, and asks what the data does not show.
import { refusal } from "../action.js";
import { post, postPatiently, session } from "../api.js";
import { commandLine } from "../format.js";
import { html, useLayoutEffect, useRef, useState } from "../preact.js";
import { Card, Heading, joined, nodeLink, notice, select, sentence, working } from "../widgets.js";
import { PREPARING, editJobFile } from "./submit.js";

const OPTIONS = ["label", "task", "name"];
const TASKS = [
  ["", "as the data suggests"],
  ["classes", "tell classes apart"],
  ["numbers", "predict a number"],
  ["anomalies", "report what is unusual"],
  ["forecast", "forecast a time series"],
  ["boxes", "find objects in photos"],
];

/** The answer of `train.choose` to these arguments, as {chosen} or {error}; {} until it has come. */
function useChoice(options, isAllowed, attempt) {
  const key = JSON.stringify([options, attempt]);
  const [state, setState] = useState({});
  useLayoutEffect(() => {
    let isCurrent = true;
    const set = (outcome) => isCurrent && setState({ key, token: crypto.randomUUID(), ...outcome });
    if (isAllowed)
      post("train.choose", options).then(
        (chosen) => set({ chosen }),
        (error) => set({ error: error.message }),
      );
    return () => (isCurrent = false);
  }, [key, isAllowed]);
  return state.key === key ? state : {};
}

const choices = ({ question, answer }, at, choose, disabled) => html`
  <fieldset class="choices" key=${question.text} disabled=${disabled}>
    <legend>${sentence(question.text)}</legend>
    ${question.answers.map(
      (each) => html`<label><input type="radio" name="question-${at}" checked=${each === answer} onChange=${() => choose(each)} />${each.text}</label>`,
    )}
  </fieldset>`;

export function Train({ name: dataset }) {
  const [answered, setAnswered] = useState([]); // {question, answer} in the order of asking
  const [wishes, setWishes] = useState({ label: "", task: "" });
  const [name, setName] = useState("");
  const [attempt, setAttempt] = useState(0);
  const [{ busy, failure }, setProgress] = useState({});
  const isSubmitting = useRef(false); // a second click comes before the button is drawn as disabled
  const latest = (key) => answered.findLast(({ answer }) => answer[key])?.answer[key] ?? wishes[key];
  const options = { dataset, label: latest("label"), task: latest("task"), name: name.trim() };
  const refused = session.simulated ? "This is a simulated run, which has ended." : refusal("submit");
  const { chosen, error, token } = useChoice({ ...options, name: "" }, !refused, attempt);
  const isReady = chosen && !chosen.question;

  async function train(event) {
    event.preventDefault();
    if (!isReady || isSubmitting.current) return;
    isSubmitting.current = true;
    setProgress({ busy: true });
    const here = location.hash;
    try {
      const { job } = await postPatiently("train.submit", { ...options, token });
      if (location.hash === here) location.hash = `#/jobs/${job}`;
    } catch (caught) {
      isSubmitting.current = false;
      setProgress({ failure: caught.message });
    }
  }

  function wish(change) {
    setAnswered([]);
    setWishes({ ...wishes, ...change });
  }

  const otherChoice = html`
    <details key="wishes">
      <summary>Choose another task or column</summary>
      <fieldset class="wishes" disabled=${busy}>
        <label>Task${select("Task", wishes.task, (task) => wish({ task }), TASKS)}</label>
        <label>Column of a table to predict<input autocapitalize="off" onChange=${(event) => wish({ label: event.target.value.trim() })}
          onKeyDown=${(event) => event.key === "Enter" && (event.preventDefault(), event.target.blur())} /></label>
      </fieldset>
    </details>`;
  const questions = [...answered, ...(chosen?.question ? [{ question: chosen.question }] : [])];
  const ask = (each, at) => choices(each, at, (answer) => setAnswered([...answered.slice(0, at), { ...each, answer }]), busy);
  const flags = OPTIONS.flatMap((key) => (options[key] ? [`--${key}`, options[key]] : []));
  const text = isReady && (options.name ? chosen.yaml.replace(/^name: .*/m, () => `name: ${JSON.stringify(options.name)}`) : chosen.yaml);
  const edit = html`<button type="button" disabled=${busy} onClick=${() => editJobFile(text)}>Edit in Submit</button>`;
  return html`
    <${Heading} name="Train on ${dataset}" about="foglearn asks the nodes what they hold, and chooses a model that needs no tuning." />
    <div class="beside">
      <${Card} name="What will be trained">
        <form class="body" onSubmit=${train}>
          ${questions.map(ask)}
          ${!refused && !chosen && !error && working("Asking the nodes what they hold…")}
          ${isReady && html`<ul class="reasons">${chosen.reasons.map((reason) => html`<li>${sentence(reason)}</li>`)}</ul>`}
          ${isReady && chosen.nodes.length > 0 && html`<p class="muted">On ${joined(chosen.nodes.map(nodeLink))}</p>`}
          ${chosen?.warnings.map((warning) => notice(warning))}
          ${
            isReady &&
            html`<label>Name of the model
              <input value=${name} placeholder=${chosen.job.name} pattern="[a-z0-9][a-z0-9\\-]{0,31}" title="Up to 32 of a-z, 0-9 and -"
                autocapitalize="off" disabled=${busy} onInput=${(event) => setName(event.target.value)} />
            </label>`
          }
          ${!refused && otherChoice}
          <pre class="command">${commandLine(["train", dataset, ...flags])}</pre>
          ${notice(refused)}${notice(error ?? failure, "bad")}
          ${busy && working(chosen.job.model?.source ? PREPARING : "Submitting the job…")}
          <div class="row end">
            ${error && html`<button type="button" onClick=${() => setAttempt(attempt + 1)}>Try again</button>`}
            <button class="primary" disabled=${!isReady || busy}>${busy ? "Working…" : "Train"}</button>
          </div>
        </form>
      <//>
      ${isReady && html`<${Card} name="Job file" tools=${edit}><pre class="job-file">${text}</pre><//>`}
    </div>`;
}
