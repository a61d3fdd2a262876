// A model's report: how often it is right, what it confuses, and how it does on each node.
import { capital, figure, percent } from "../format.js";
import { html } from "../preact.js";
import { Card, Table, meter, nodeLink, notice, sentence } from "../widgets.js";

const MOST_COMPACT_CLASSES = 10; // a larger matrix takes the whole width, and follows a list of its largest mistakes
const MOST_LEVEL_LETTERS = 48; // if the names of all classes are longer together, they stand upright above their columns

const CLASS_COLUMNS = [
  ["Class", (each) => each.name, "name"],
  ["Samples", (each) => each.examples, "number"],
  ["Recall (share found)", (each) => figure(each.recall), "number"],
  ["Precision (share right)", (each) => figure(each.precision), "number"],
  ["F1", (each) => meter(each.f1, figure(each.f1))],
];
const OBJECT_CLASS_COLUMNS = [
  ["Class", (each) => each.name, "name"],
  ["Labelled objects", (each) => each.objects, "number"],
  ["Recall (share found)", (each) => figure(each.recall), "number"],
  ["Precision (share right)", (each) => figure(each.precision), "number"],
  ["AP50", (each) => (each.ap50 == null ? "not rated" : meter(each.ap50, figure(each.ap50)))],
];

/** The results by class of a report or of a job's status, if it has any. */
export function classesCard({ class_metrics: classifier, detection_metrics: detector }) {
  const [metrics, columns] = detector ? [detector, OBJECT_CLASS_COLUMNS] : [classifier, CLASS_COLUMNS];
  return metrics && html`<${Card} name="Classes"><${Table} rows=${metrics.classes} first=${12} columns=${columns} /><//>`;
}

/** The accuracy with its interval, above that of the baseline, on a scale from none right to all. */
function bars({ accuracy, interval, baseline }) {
  const trivial = baseline?.metric === "accuracy" && baseline.predictions[0];
  const bar = (name, ratio, kind, range) => html`
    <dt>${name}</dt>
    <dd class="bar ${kind}" aria-hidden="true">
      <i style=${{ width: `${100 * ratio}%` }} />
      ${range && html`<b style=${{ left: `${100 * range[0]}%`, right: `${100 * (1 - range[1])}%` }} />`}
    </dd>
    <dd class="number">${percent(Math.min(ratio, ratio < 1 ? 0.99 : 1))}</dd>`;
  return html`
    <dl class="bars">
      ${bar("This model", accuracy, baseline && !baseline.beaten ? "warn" : "busy", interval)}
      ${trivial && bar("Baseline", trivial.value, "")}
    </dl>`;
}

/** A row for each true class. Upright names may be cut short, so rows and columns are then numbered. */
function confusionCard({ classes, confusion }) {
  const isUpright = classes.reduce((letters, each) => letters + Math.max(6, each.name.length), 0) > MOST_LEVEL_LETTERS;
  const number = (at) => isUpright && html`<span class="muted">${at + 1}</span>`;
  const row = (truth, at) => {
    const total = confusion[at].reduce((sum, count) => sum + count, 0);
    const cell = (count, column) => html`
      <td class=${count === 0 ? "none" : column === at ? "good" : "bad"} style=${{ "--share": count / (total || 1) }}
        title="${truth.name} taken for ${classes[column].name}: ${count} of ${total}">${count}</td>`;
    return html`<tr><th scope="row"><div>${number(at)}<span>${truth.name}</span></div></th>${confusion[at].map(cell)}</tr>`;
  };
  const column = (each, at) => html`<th scope="col" title=${each.name}><span class="name">${each.name}</span>${number(at)}</th>`;
  return html`
    <${Card} name="Confusion matrix" note="Each row is a true class, and each column what the model answered. Green is right, and red is wrong.">
      <div class="scroll matrix ${isUpright ? "upright" : ""}" tabindex="0">
        <table>
          <thead><tr><td>true ↓ answered →</td>${classes.map(column)}</tr></thead>
          <tbody>${classes.map(row)}</tbody>
        </table>
      </div>
    <//>`;
}

function mistakesCard({ confused }) {
  const columns = [
    ["True class", (pair) => pair.true, "name"],
    ["Taken for", (pair) => pair.predicted, "name"],
    ["Times", (pair) => pair.count, "number"],
  ];
  return html`<${Card} name="Commonest mistakes"><${Table} rows=${confused} columns=${columns} /><//>`;
}

function nodesCard({ nodes, metric }) {
  const text = (each) => each.text || figure(each.value);
  const columns = [
    ["Node", (each) => nodeLink(each.node)],
    metric === "accuracy" ? ["Right", (each) => meter(each.value, text(each))] : [capital(metric), text],
  ];
  return html`
    <${Card} name="Results by node" note="Each node tested the model on its own held-out examples. The worst comes first.">
      <${Table} rows=${nodes} id=${(each) => each.node} first=${12} columns=${columns} />
    <//>`;
}

/** The sentences are the coordinator's, and its notes say why results are withheld. `children` go into the first card's header. */
export function Report({ report, children }) {
  if (!report) return null;
  const { summary, findings = [], notes = [], class_metrics: classes } = report;
  const matrix = classes?.confusion?.length > 0 && confusionCard(classes);
  const isCompact = matrix && classes.classes.length <= MOST_COMPACT_CLASSES;
  const mistakes = isCompact ? matrix : report.confused?.length > 0 && mistakesCard(report);
  const nodes = report.nodes?.length > 0 && nodesCard(report);
  return html`
    <${Card} name="Report" tools=${children}>
      <div class="body report">
        <p class="summary">${sentence(summary)}</p>
        ${report.accuracy != null && bars(report)}
        ${findings.map((finding) => html`<p>${sentence(finding)}</p>`)}
        ${notes.map((note) => notice(note, "plain"))}
      </div>
    <//>
    ${(mistakes || nodes) && html`<div class="beside">${mistakes}${nodes}</div>`}
    ${!isCompact && matrix}
    ${report.detection_metrics && classesCard(report)}`;
}
