// Figures as fogctl prints them (fogctl/show/output.py).
const known =
  (format) =>
  (value, ...rest) =>
    value == null ? "–" : format(value, ...rest);

export const size = known((bytes) => {
  const power = Math.max(0, Math.min(4, Math.floor(Math.log2(bytes) / 10)));
  return `${(bytes / 1024 ** power).toFixed(power ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
});

export const duration = known((seconds) => {
  const whole = Math.round(seconds),
    minutes = Math.floor(whole / 60),
    hours = Math.floor(minutes / 60);
  if (seconds < 60) return `${seconds.toFixed(1)} s`;
  return hours >= 48 ? `${Math.floor(hours / 24)} days` : hours ? `${hours} h ${minutes % 60} min` : `${minutes} min ${whole % 60} s`;
});

export const short = known((value) => (typeof value === "number" ? String(Number(value.toPrecision(4))) : String(value)));
const decimals = (value) => (Math.abs(value) >= 1e-6 && Math.abs(value) < 0.01 ? value.toPrecision(3) : value.toFixed(4));
export const figure = known((value, unit) =>
  !unit ? decimals(value) : unit === "B" ? size(value) : unit === "s" ? duration(value) : `${short(value)} ${unit}`,
);
export const errorBar = (metrics, name) =>
  name === "accuracy" && metrics.accuracy_error_bar != null ? ` ± ${metrics.accuracy_error_bar.toFixed(4)}` : "";
export const metric = (metrics, { name, unit }) => figure(metrics[name], unit) + errorBar(metrics, name);
export const joules = known((value) => (value >= 1e4 ? `${(value / 1e3).toFixed(1)} kJ` : `${value.toFixed(1)} J`));
export const percent = known((ratio) => `${(100 * ratio).toFixed(0)} %`);
export const measure = known((value, unit, factor = 1) => `${(value * factor).toFixed(1)} ${unit}`);
export const bitRate = known((bytes) => (bytes < 125e3 ? `${(bytes / 125).toFixed(0)} kbit/s` : `${(bytes / 125e3).toFixed(1)} Mbit/s`));
export const progress = ({ done_bytes: done, size_bytes: all, left_s: left }) =>
  `${size(done)} of ${size(all)}${left == null ? "" : `, about ${duration(left)} left`}`;
/** The guarantee of a private job or version together with its ancestors; "" without any. */
export function lineageText({ lineage, unit }) {
  if (!lineage) return "";
  const { epsilon, delta, jobs, unprotected, public: assumed } = lineage;
  const some = (names) => names.join(", ") + (names.length >= 4 ? " and maybe others" : "");
  const bound = `ε at most ${epsilon} per ${unit} (δ ${delta}) over the ${jobs} private jobs of its lineage`;
  return [
    unprotected.length > 0 && `there is no guarantee for the rows seen by ${some(unprotected)}`,
    epsilon == null && `there is no ε for the ${jobs} jobs of its lineage, since some protect rows and others nodes`,
    epsilon != null && jobs > 1 && `${unprotected.length ? "otherwise" : "the model has"} ${bound}`,
    assumed.length > 0 && `the weights ${some(assumed)} count as public`,
  ]
    .filter(Boolean)
    .join("; ");
}
export const moment = known((at) => new Date(at * 1000).toLocaleString("sv")); // Swedish dates are ISO dates
export const day = (at) => moment(at).slice(0, 10);
/** To the minute, and without the date if that is today. */
export const when = (at) => moment(at).slice(day(at) === day(Date.now() / 1000) ? 11 : 0, 16);
export const byName = new Intl.Collator("en", { numeric: true }).compare;
export const count = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const title = (headline) => capital(headline.title.startsWith(headline.name) ? headline.name : headline.title);
export const pairs = (labels) =>
  Object.entries(labels)
    .map(([key, value]) => `${key}=${value}`)
    .sort();
export const items = (text) =>
  text
    .split(/\s*\n\s*/)
    .map((line) => line.trim())
    .filter(Boolean);
export const nodeState = (node) =>
  node.revoked ? "revoked" : node.stopped ? "stopped" : node.draining && node.state === "online" ? "draining" : node.state;
export const hasEnded = (job) => ["finished", "failed", "cancelled"].includes(job.state);

/** A name and the options that go with it, in an order in which a name such as `-a` is not taken for an option. */
export const named = (name, ...options) => (name.startsWith("-") ? [...options, "--", name] : [name, ...options]);

/** A fogctl line that is safe to paste into a shell. */
export const commandLine = (words) =>
  ["fogctl", ...words].map((word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`)).join(" ");
