// Label: a grid of the examples that the nodes have captured, or of those that the model got wrong.
import { post, session, usePoll } from "../api.js";
import { capital, commandLine, count, moment, percent } from "../format.js";
import { html, useLayoutEffect, useRef, useState } from "../preact.js";
import { Heading, empty, joined, modelLink, nodeLink, notice, pending, sentence, tiles } from "../widgets.js";
import { ExampleView } from "./example.js";
import { Sheet } from "./label_sheet.js";

const MAX_BUTTONS = 12; // with more classes there is a search field
const mayLabel = () => session.write || session.label;
const sureness = (ratio) => percent(Math.min(ratio, 0.99)); // no model is ever certain

/** The key of each class. Classes that are digits get their own digit. */
function classKeys(classes) {
  const digits = classes.filter((name) => /^\d$/.test(name));
  return new Map(digits.length ? digits.map((name) => [name, name]) : classes.slice(0, 10).map((name, at) => [name, "1234567890"[at]]));
}

function progressTiles({ version, labelled, judged, right, loop }) {
  const needed = loop?.labels_needed;
  return tiles([
    needed > 0 && ["Still needed", `about ${needed}`, "labels, on all nodes together"],
    ["Labelled", labelled, "examples on the nodes"],
    ["Right", judged ? percent(right / judged) : "–", judged ? `${right} of ${count(judged, "random example")}, version ${version}` : "not measured yet"],
  ]);
}

function loopLine({ model, loop }) {
  if (loop && loop.state !== "stopped") return loop.labels_needed && loop.state === "watching" ? "The loop retrains the model once it has enough labels." : `The loop: ${loop.line}`;
  return `No loop retrains ${model} on these labels yet. \`${commandLine(["loop", "start", model])}\` starts one.`;
}

/** One line for each reason, with the nodes that it concerns. */
function nodeProblems(nodes) {
  const byProblem = new Map();
  for (const { node, problem } of nodes) if (problem) byProblem.set(problem, [...(byProblem.get(problem) ?? []), node]);
  return [...byProblem].map(([problem, names]) => html`<p class="notice warn">${joined(names.map(nodeLink))}: ${sentence(problem)}</p>`);
}

/** What Enter does: confirm the guess, or keep the label that is there. */
const confirm = (sheet, card) => (card.chosen ?? card.guess) && sheet.choose(card, card.chosen ?? card.guess);

function ExampleCard({ sheet, card, version }) {
  const isSelected = card === sheet.selected;
  const state = card.problem ? "bad" : card.chosen === null ? "" : card.chosen !== card.label ? "busy" : card.chosen === card.guess ? "good" : "warn";
  const verdict = card.problem ? "Not saved" : card.chosen === null ? "" : card.chosen === card.guess ? `✓ ${card.chosen}` : `It is ${card.chosen}`;
  const onConfirm = (event) => {
    event.stopPropagation();
    confirm(sheet, card);
  };
  return html`
    <li class="example ${state}" aria-current=${isSelected ? "true" : null} tabindex=${isSelected ? 0 : -1} onClick=${() => sheet.select(card)}>
      <${ExampleView} example=${card} />
      <p class="guess"><b>${card.guess || "no guess"}</b><span class=${card.confidence < 0.7 ? "unsure" : "muted"}>${sureness(card.confidence)} sure</span></p>
      <p class="origin muted" title=${moment(card.at)}>${card.node} · ${moment(card.at).slice(5, 16)}${version && card.version !== version ? ` · version ${card.version}` : ""}</p>
      ${verdict ? html`<p class="verdict">${verdict}</p>` : mayLabel() && card.guess && html`<button class="verdict" tabindex="-1" onClick=${onConfirm}>Confirm</button>`}
    </li>`;
}

function ClassBar({ sheet, needed }) {
  const [text, setText] = useState("");
  const card = sheet.selected;
  const keys = classKeys(sheet.classes);
  const unsaved = sheet.cards.filter((each) => each.problem).length;
  const matches = sheet.classes.filter((name) => name.toLowerCase().includes(text.trim().toLowerCase()));
  const choose = (name) => {
    setText("");
    if (card && name !== undefined) sheet.choose(card, name);
  };
  const onKeyDown = (event) => event.key === "Enter" && text.trim() && choose(matches.find((name) => name === text.trim()) ?? matches[0]);
  return html`
    <div class="class-bar" role="group" aria-label="Classes">
      <div class="row">
        <button class="primary" disabled=${!(card?.chosen ?? card?.guess)} onClick=${() => confirm(sheet, card)}>
          <span>${card?.chosen == null ? "Confirm" : "Keep"} ${card?.chosen ?? card?.guess}</span><kbd aria-hidden="true">Enter</kbd>
        </button>
        <button onClick=${() => sheet.back()}>Back<kbd aria-hidden="true">⌫</kbd></button>
        <button disabled=${!card} onClick=${() => sheet.move(1)}>Skip<kbd aria-hidden="true">→</kbd></button>
        ${needed > 0 && html`<span class="muted needed">about ${needed} to go</span>`}
      </div>
      ${unsaved > 0 && html`<p class="row"><span class="badge bad" role="alert">${count(unsaved, "label")} not saved</span><button onClick=${() => sheet.saveAgain()}>Try again</button></p>`}
      <div class="row classes">
        ${sheet.classes.length > MAX_BUTTONS && html`<input type="search" aria-label="Find a class" placeholder="Find a class" value=${text} onInput=${(event) => setText(event.target.value)} onKeyDown=${onKeyDown} />`}
        ${matches.slice(0, MAX_BUTTONS).map(
          (name) => html`<button key=${name} disabled=${!card} onClick=${() => choose(name)}><span>${name}</span>${keys.has(name) && keys.get(name) !== name && html`<kbd aria-hidden="true">${keys.get(name)}</kbd>`}</button>`,
        )}
      </div>
    </div>`;
}

function onKey(event, sheet, grid) {
  if (event.ctrlKey || event.altKey || event.metaKey || event.target.closest("input, dialog")) return;
  const columns = grid ? getComputedStyle(grid).gridTemplateColumns.split(" ").length : 1;
  const steps = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns }[event.key];
  const [name] = [...classKeys(sheet.classes)].find(([, key]) => key === event.key) ?? [];
  const card = mayLabel() && !event.repeat && sheet.selected; // a key that is held down must not label unseen examples
  if (steps) sheet.move(steps);
  else if (event.key === "Backspace") sheet.back();
  else if (card && name !== undefined) sheet.choose(card, name);
  else if (card && event.key === "Enter" && !event.target.closest("a, button")) confirm(sheet, card);
  else return;
  event.preventDefault();
}

function useSheet(model, mistakes, grid) {
  const [, setChanges] = useState(0);
  const [sheet] = useState(() => new Sheet(model, mistakes, () => setChanges((changes) => changes + 1)));
  useLayoutEffect(() => {
    const keyListener = (event) => onKey(event, sheet, grid.current);
    const leaveListener = (event) => sheet.hasUnsaved && event.preventDefault();
    addEventListener("keydown", keyListener);
    addEventListener("beforeunload", leaveListener);
    sheet.load();
    return () => {
      sheet.close();
      removeEventListener("keydown", keyListener);
      removeEventListener("beforeunload", leaveListener);
    };
  }, []);
  // The focus follows, or Enter would press the class button that was clicked last.
  useLayoutEffect(() => {
    const selected = grid.current?.querySelector("[aria-current]");
    (selected ?? grid.current)?.focus({ preventScroll: true });
    if (selected?.previousElementSibling || scrollY > 0) selected?.scrollIntoView({ block: "nearest" });
  }, [sheet.selected]);
  return sheet;
}

function nothingLeft(sheet) {
  if (sheet.isLoading || sheet.nodes.some((node) => node.waiting)) return "Fetching examples…";
  if (sheet.nodes.every((node) => node.problem)) return "No node shows its examples.";
  if (sheet.mistakes) return sheet.cards.length ? "These are all its mistakes." : "The model got no labelled example wrong.";
  return "Nothing is left to label. New examples appear here as the nodes capture them.";
}

function Examples({ model, mistakes }) {
  const grid = useRef();
  const sheet = useSheet(model, mistakes, grid);
  const { data: progress, error } = usePoll(() => post("examples.list", { model, count: 0 }), model);
  const about = mistakes
    ? "The labelled examples that the model got wrong, newest first. If a label is wrong, correct it."
    : "Confirm the model's guess, or choose the right class. Take the examples as they come: picking only the wrong ones skews the accuracy.";
  const path = encodeURIComponent(model);
  const unsaved = sheet.cards.filter((card) => card.problem).map(({ node, problem }) => ({ node, problem: `a label is not saved: ${problem}` }));
  const problems = [...(sheet.nodes ?? []), ...new Map(unsaved.map((each) => [each.node + each.problem, each])).values()];
  const isWide = sheet.cards.some((card) => !card.jpeg);
  return html`
    <${Heading} name=${mistakes ? `Mistakes of ${model}` : `Label ${model}`} about=${about}>
      <a href="#/${mistakes ? "label" : "mistakes"}/${path}">${mistakes ? "Label examples" : "Its mistakes"}</a><span class="label-links">${modelLink(model, "The model's page")}</span>
    <//>
    ${progress && html`<div class="label-progress">${progressTiles(progress)}${!mistakes && html`<p class="muted">${sentence(loopLine(progress))}</p>`}</div>`}
    ${notice(capital(sheet.error || (error?.status < 500 ? error.message : "")), "bad")}
    ${!mayLabel() && notice(`This page is read-only. To label, run \`${commandLine(["label", model])}\`.`, "busy")}
    ${nodeProblems(problems)}
    ${sheet.nodes === null && pending({})}
    ${sheet.cards.length > 0 &&
    html`<ul class="examples ${isWide ? "wide" : ""}" aria-label="Examples" tabindex="-1" ref=${grid}>
      ${sheet.cards.map((card) => html`<${ExampleCard} key=${card.id} sheet=${sheet} card=${card} version=${progress?.version} />`)}
    </ul>`}
    ${sheet.nodes !== null && !sheet.error && !sheet.selected && empty(nothingLeft(sheet))}
    ${sheet.selected && html`<p class="row"><button onClick=${() => sheet.load()}>Show more</button></p>`}
    ${mayLabel() && sheet.cards.length > 0 && html`<${ClassBar} sheet=${sheet} needed=${!mistakes && progress?.loop?.labels_needed} />`}`;
}

export const Label = ({ name }) => html`<${Examples} model=${decodeURIComponent(name)} mistakes=${false} />`;
export const Mistakes = ({ name }) => html`<${Examples} model=${decodeURIComponent(name)} mistakes=${true} />`;
