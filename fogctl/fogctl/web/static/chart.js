// The curves of jobs, and those of a served model or a machine over time, drawn by uPlot.
import { duration, figure, joules, moment, short, size, title } from "./format.js";
import { html, useLayoutEffect, useRef, useState } from "./preact.js";
import { Card, empty, select } from "./widgets.js";

const AXES = { round: ["Round", String], wall_s: ["Time", duration], bytes: ["Bytes", size], joules: ["Energy", joules] };
const FONT = "12px Inter, system-ui, sans-serif";
const colour = (name) => () => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);
const BINARY = Array.from({ length: 50 }, (_, power) => 2 ** power);
const WHOLE = Array.from({ length: 30 }, (_, at) => [1, 2, 5][at % 3] * 10 ** Math.floor(at / 3));
const CLOCK_STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720, 1440, 2880, 5760].map((minutes) => 60 * minutes);
const LEAST_STEPS = 10; // a chart over time is at least this wide

function axis(format, options) {
  const incrs = format === size ? { incrs: BINARY } : format === String ? { incrs: WHOLE } : {};
  const values = (_, ticks) => ticks.map((tick) => (format === joules ? `${short(tick)} J` : format(tick)));
  return { font: FONT, stroke: colour("muted"), ticks: { show: false }, grid: { stroke: colour("line"), width: 1 }, values, ...incrs, ...options };
}

/** Without the pointer, the legend shows the newest values. */
const legend = (show) => (chart, value, series, at) => {
  const shown = at == null ? chart.data?.[series]?.findLast((each) => each != null) : value;
  return shown == null ? "–" : show(shown);
};

/** Draws `data` with uPlot's `options()`, which are read again when `kind` changes. `label` describes it to a screen reader. */
function Plot({ name, label, kind, options, data, height = 170 }) {
  const box = useRef(),
    plot = useRef();
  useLayoutEffect(() => {
    const extent = () => ({ width: box.current.clientWidth, height });
    const chosen = options();
    const chart = new uPlot(
      { ...extent(), cursor: { y: false, drag: { x: false } }, ...chosen },
      chosen.series.map(() => []),
      box.current,
    );
    const resized = new ResizeObserver(() => chart.setSize(extent()));
    const redraw = () => chart.redraw();
    resized.observe(box.current);
    addEventListener("theme", redraw);
    plot.current = chart;
    return () => {
      resized.disconnect();
      removeEventListener("theme", redraw);
      chart.destroy();
    };
  }, [kind]);
  useLayoutEffect(() => {
    plot.current.setData(data);
    plot.current.setLegend({ idx: plot.current.cursor.idx });
  }, [kind, data]);
  return html`<figure><figcaption>${name}</figcaption><div ref=${box} role="img" aria-label=${label} /></figure>`;
}

function Chart({ jobs, x, y, name, format, tick = format }) {
  const [xName, xFormat] = AXES[x];
  const line = (job, at) => ({
    label: job.job,
    stroke: colour(`series-${at % 6}`),
    fill: jobs.length === 1 ? colour("area") : null,
    width: 2,
    dash: at % 2 ? [8, 5] : [], // equal curves would hide each other
    spanGaps: true,
    points: { show: (chart) => chart.data[0].length < 4 },
    value: legend(format),
  });
  const options = () => ({
    series: [{ label: xName, value: legend(xFormat) }, ...jobs.map(line)],
    axes: [axis(xFormat, { size: 28, space: x === "round" ? 50 : 90, grid: { show: false } }), axis(tick, { size: tick === size ? 72 : 56 })],
    scales: { x: { time: false } },
  });
  const points = jobs.map((job) => job.history.filter((round) => round[x] != null && round[y] != null));
  const data = uPlot.join(points.map((rounds) => [rounds.map((round) => round[x]), rounds.map((round) => round[y])]));
  const label = `${name} over ${points.map((rounds) => rounds.length).join(" and ")} rounds`;
  return html`<${Plot} name=${name} label=${label} kind=${x} options=${options} data=${data} />`;
}

/** The indices of the values without a neighbour, which no line would show. */
const lonePoints = (values) => values.flatMap((value, at) => (value != null && values[at - 1] == null && values[at + 1] == null ? [at] : []));

/** lines: [name, a value or null for each of `times`, colour]. The lines have gaps where values are null. */
export function TimeChart({ name, times, step, lines, format, most = Infinity }) {
  const clock = (at) => moment(at).slice(11, 16);
  const tick = (at) => (clock(at) === "00:00" ? moment(at).slice(5, 10) : clock(at));
  const line = ([label, , tint], at) => ({
    label,
    stroke: colour(tint ?? `series-${at % 6}`),
    fill: lines.length === 1 ? colour("area") : null,
    width: 2,
    points: { show: false, size: 6, fill: colour(tint ?? `series-${at % 6}`), filter: (chart, series) => lonePoints(chart.data[series]) },
    value: legend(format),
  });
  // Without the pointer, the time is that of the newest values, which may be older than the chart's right edge.
  const shownTime = ({ data }, value, _, at) => {
    const time = at == null ? data?.[0]?.findLast((_, index) => data[1][index] != null) : value;
    return time == null ? "–" : moment(time).slice(step < 600 ? 11 : 5, 16);
  };
  const options = () => ({
    series: [{ label: "Time", value: shownTime }, ...lines.map(line)],
    axes: [axis(tick, { size: 28, space: 70, grid: { show: false }, incrs: CLOCK_STEPS }), axis(format, { size: 62 })],
    scales: {
      x: { range: (chart) => [Math.min(chart.data[0][0], chart.data[0].at(-1) - LEAST_STEPS * step), chart.data[0].at(-1)] },
      y: { range: (_, low, high) => [0, Math.min(most, 1.1 * high || 1)] },
    },
  });
  const newest = lines.map(([label, values]) => `${label} ${legend(format)({ data: [values] }, null, 0)}`);
  const kind = JSON.stringify([step, ...lines.map(([label]) => label)]);
  const data = [times, ...lines.map(([, values]) => values)];
  return html`<${Plot} name=${name} label="${name}: ${newest.join(", ")}" kind=${kind} options=${options} data=${data} />`;
}

/** Tint the spans of time, each [from, to]. Even the shortest stays visible. */
function shade(chart, spans) {
  const { ctx, bbox } = chart;
  ctx.save();
  Object.assign(ctx, { fillStyle: colour("bad")(), globalAlpha: 0.16 });
  for (const [from, to] of spans) {
    const [start, end] = [Math.max(from, chart.scales.x.min), Math.min(to, chart.scales.x.max)].map((at) => chart.valToPos(at, "x", true));
    if (start <= end) ctx.fillRect(start - 1, bbox.top, end - start + 2, bbox.height);
  }
  ctx.restore();
}

/** A quantity as a band from `low` to `high`, or else `scores` and `thresholds`, in front of the times of the alarms. */
export function MachineChart({ name, times, low, high, scores, thresholds, alarms, until = 0, height }) {
  const spans = useRef(),
    end = useRef();
  end.current = Math.max(until, times.at(-1));
  spans.current = alarms.map((alarm) => [alarm.started_at, alarm.ended_at ?? Infinity]);
  const line = (label, tint, more) => ({
    label,
    stroke: colour(tint),
    width: 1.5,
    paths: uPlot.paths.stepped({ align: 1 }), // a point holds until the next
    points: { show: false, size: 5, fill: colour(tint), filter: (chart, series) => lonePoints(chart.data[series]) },
    value: legend(short),
    ...more,
  });
  const tick = (at) => (moment(at).endsWith("00:00:00") ? moment(at).slice(5, 10) : moment(at).slice(11, at % 60 ? 19 : 16));
  // The scale of the scores is nearly logarithmic, since a high peak would press the threshold onto the axis.
  const scoreScale = { distr: 4, range: (_, least, most) => [0, 1.3 * most || 1] };
  const scoreTicks = (_, __, least, most) => [0, ...(most < 100 ? WHOLE : WHOLE.filter((_, at) => at % 3 === 0))].filter((value) => value <= most);
  const options = () => ({
    series: [
      { label: "Time", value: legend((at) => moment(at).slice(5)) },
      ...(scores ? [line("Score", "series-0"), line("Threshold", "bad", { dash: [6, 4] })] : [line("Lowest", "series-0"), line("Highest", "series-0")]),
    ],
    bands: scores ? [] : [{ series: [2, 1], fill: colour("edge") }],
    axes: [
      axis(tick, { size: 28, space: 70, grid: { show: false }, incrs: [10, 30, ...CLOCK_STEPS] }),
      axis(short, { size: 52, space: 24, ...(scores && { splits: scoreTicks, filter: (_, ticks) => ticks }) }),
    ],
    scales: { x: { range: ({ data: [all] }) => [Math.min(all[0], end.current - 30), end.current] }, y: scores ? scoreScale : {} },
    hooks: { drawAxes: [(chart) => shade(chart, spans.current)] },
  });
  const known = (scores ?? [...low, ...high]).filter((value) => value != null);
  const label = `${name}: ${known.length ? `${short(Math.min(...known))} to ${short(Math.max(...known))}` : "no values"}`;
  return html`<${Plot} name=${name} label=${label} height=${height} options=${options} data=${[times, scores ?? low, thresholds ?? high]} />`;
}

export function Curves({ jobs }) {
  const [x, setX] = useState("round");
  const headlines = new Map(jobs.flatMap((job) => job.headline).map((each) => [each.name, each]));
  const charts = [
    ...[...headlines.values()].map((each) => ({ y: each.name, name: title(each), format: (value) => figure(value, each.unit), tick: short })),
    { y: "bytes", name: "Bytes so far", format: size },
    { y: "joules", name: "Energy so far", format: joules },
  ].filter(({ y }) => y !== x && jobs.some((job) => job.history.some((round) => round[y] != null)));
  const tools = select(
    "Horizontal axis",
    x,
    setX,
    Object.entries(AXES).map(([key, [name]]) => [key, `by ${name.toLowerCase()}`]),
  );
  return html`
    <${Card} name="Curves" tools=${tools}>
      ${
        charts.length
          ? html`<div class="charts">${charts.map((chart) => html`<${Chart} key=${chart.y} jobs=${jobs} x=${x} ...${chart} />`)}</div>`
          : empty("No round has ended yet.")
      }
    <//>`;
}
