// The curves and photos of an alarm or a machine. They cost their node's link, so they are fetched only while in view, and not polled.
import { get } from "../api.js";
import { MachineChart } from "../chart.js";
import { moment } from "../format.js";
import { html, useLayoutEffect, useRef, useState } from "../preact.js";
import { notice } from "../widgets.js";
import { Photo } from "./example.js";
import { boxText } from "./marked_photo.js";

const MOST_AT_ONCE = 2; // a browser has six connections to the server
const underWay = new Map();

/** A node gets one request at a time, so a slow one holds up no other. */
async function inTurn(node, request) {
  while (underWay.has(node) || underWay.size >= MOST_AT_ONCE) await Promise.race(underWay.values());
  underWay.set(node, request().finally(() => underWay.delete(node)));
}

/** [the evidence, a ref for the element that shows it, a button that fetches it again]. So does a new `revision`. */
export function useEvidence(operation, query, node, revision) {
  const box = useRef(),
    asked = useRef();
  const [isInView, setInView] = useState(false);
  const [attempt, setAttempt] = useState(0);
  const [answer, setAnswer] = useState({});
  const subject = JSON.stringify(query);
  const key = `${subject} ${revision} ${attempt}`;
  useLayoutEffect(() => {
    const observer = new IntersectionObserver((entries) => setInView(entries.at(-1).isIntersecting));
    observer.observe(box.current);
    return () => observer.disconnect();
  }, []);
  useLayoutEffect(() => {
    let isWanted = isInView && asked.current !== key;
    inTurn(node, async () => {
      if (!isWanted) return;
      asked.current = key;
      setAnswer({ key, subject, evidence: await get(operation, query).catch((error) => ({ problem: error.message })) });
    });
    return () => (isWanted = false);
  }, [key, isInView]);
  const again = html`<button disabled=${answer.key !== key} onClick=${() => setAttempt(attempt + 1)}>Refresh</button>`;
  return [answer.subject === subject ? answer.evidence : null, box, again];
}

function photoView({ at, jpeg, box, caption }, boxName) {
  const [left, top, right, bottom] = box ?? [];
  const inset = [top, 1 - right, 1 - bottom, left].map((edge) => `${100 * edge}%`).join(" ");
  return html`
    <figure>
      <div class="framed ${boxName}"><${Photo} jpeg=${jpeg} />${box && html`<i role="img" aria-label="The ${boxName} is ${boxText(box)}" style=${{ inset }} />`}</div>
      <figcaption class="muted">${moment(at)} ${caption}</figcaption>
    </figure>`;
}

/** With `isBrief`, only what says most: a photo, or else the strongest cause. The charts reach at least to the time `until`. */
export function EvidenceView({ evidence, node, alarms, until, boxName, isBrief }) {
  if (!evidence) return html`<p class="empty">Asking ${node}…</p>`;
  const { problem, times, scores = [], thresholds, quantities = [], photos = [] } = evidence;
  const chart = (curves) => html`<${MachineChart} key=${curves.name} times=${times} alarms=${alarms} until=${until} height=${isBrief ? 150 : 170} ...${curves} />`;
  const score = scores.some((value) => value != null) ? [{ name: "Score, as a multiple of the learned threshold", scores, thresholds }] : [];
  const curves = isBrief ? [...quantities, ...score] : [...score, ...quantities];
  const figures = [...photos.map((photo) => photoView(photo, boxName)), ...curves.map(chart)];
  return html`
    ${notice(problem || (!figures.length && `${node} has no readings or photos of this time.`), "plain")}
    ${figures.length > 0 && html`<div class="charts">${isBrief ? figures[0] : figures}</div>`}`;
}
