// The curves of one job or of several, drawn by uPlot.
import { duration, figure, joules, short, size, title } from "./format.js";
import { html, useLayoutEffect, useRef, useState } from "./preact.js";
import { Card, empty, select } from "./widgets.js";

const AXES = { round: ["Round", String], wall_s: ["Time", duration], bytes: ["Bytes", size], joules: ["Energy", joules] };
const FONT = "12px Inter, system-ui, sans-serif";
const colour = (name) => () => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);
const BINARY = Array.from({ length: 50 }, (_, power) => 2 ** power);
const WHOLE = Array.from({ length: 30 }, (_, at) => [1, 2, 5][at % 3] * 10 ** Math.floor(at / 3));

function axis(format, options) {
  const incrs = format === size ? { incrs: BINARY } : format === String ? { incrs: WHOLE } : {};
  const values = (_, ticks) => ticks.map((tick) => (format === joules ? `${short(tick)} J` : format(tick)));
  return { font: FONT, stroke: colour("muted"), ticks: { show: false }, grid: { stroke: colour("line"), width: 1 }, values, ...incrs, ...options };
}

function Chart({ jobs, x, y, name, format, tick = format }) {
  const box = useRef(),
    plot = useRef();
  const [xName, xFormat] = AXES[x];
  useLayoutEffect(() => {
    const extent = () => ({ width: box.current.clientWidth, height: 170 });
    // Without the pointer, the legend shows the newest values.
    const legend = (show) => (chart, value, series, at) => {
      const shown = at == null ? chart.data?.[series]?.findLast((each) => each != null) : value;
      return shown == null ? "–" : show(shown);
    };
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
    const series = [{ label: xName, value: legend(xFormat) }, ...jobs.map(line)];
    const axes = [axis(xFormat, { size: 28, space: x === "round" ? 50 : 90, grid: { show: false } }), axis(tick, { size: tick === size ? 72 : 56 })];
    const chart = new uPlot(
      { ...extent(), series, axes, scales: { x: { time: false } }, cursor: { y: false, drag: { x: false } } },
      series.map(() => []),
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
  }, [x]);
  useLayoutEffect(() => {
    const points = jobs.map((job) => job.history.filter((round) => round[x] != null && round[y] != null));
    plot.current.setData(uPlot.join(points.map((rounds) => [rounds.map((round) => round[x]), rounds.map((round) => round[y])])));
    plot.current.setLegend({ idx: plot.current.cursor.idx });
    box.current.ariaLabel = `${name} over ${points.map((rounds) => rounds.length).join(" and ")} rounds`;
  }, [x, ...jobs]);
  return html`<figure><figcaption>${name}</figcaption><div ref=${box} role="img" /></figure>`;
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
