// The frame around the screens: signing in, navigation, the theme, and the banner for stale figures.
import { get, session, shareToken, signIn, useAnswer, usePoll, useStaleness } from "./api.js";
import { capital, duration } from "./format.js";
import { html, render, useErrorBoundary, useLayoutEffect, useState } from "./preact.js";
import { empty, notice, pending } from "./widgets.js";

/** Route -> [its screen's file and name, its tab]. A route with a slash is followed by a name. */
const ROUTES = new Map([
  ["alarms", ["alarms", "Alarms", "Alarms"]],
  ["alarms/", ["alarms", "Alarm", "Alarms"]],
  ["machines/", ["machine", "Machine", "Alarms"]],
  ["fleet", ["fleet", "Fleet", "Fleet"]],
  ["nodes/", ["node", "Node", "Fleet"]],
  ["data", ["data", "Data", "Data"]],
  ["train/", ["train", "Train", "Data"]],
  ["models", ["models", "Models", "Models"]],
  ["models/", ["model", "Model", "Models"]],
  ["label/", ["label", "Label", "Models"]],
  ["mistakes/", ["label", "Mistakes", "Models"]],
  ["jobs", ["jobs", "Jobs", "Jobs"]],
  ["jobs/", ["job", "Job", "Jobs"]],
  ["compare/", ["jobs", "Compare", "Jobs"]],
  ["submit", ["submit", "Submit", "Submit"]],
  ["audit", ["audit", "Audit", "Audit"]],
]);
const NotFound = () => empty("There is no such page.");

/** An alarm may still be open after its model was stopped. */
async function firstRoute() {
  if (session.simulated) return "fleet";
  const [watched, open] = await Promise.all([get("machines.list"), get("alarms.list"), import("./screens/alarms.js")]);
  return watched.machines.length || open.total ? "alarms" : "fleet";
}

/** Resolves to [the screen, its tab]. Loading all screens at the start would take longer than the first one's data. */
async function loadScreen(route) {
  const [file, name, tab] = ROUTES.get(route || (await firstRoute())) ?? [];
  if (!file) return [NotFound, "Not found"];
  const screens = await import(`./screens/${file}.js`).catch((cause) => {
    throw new Error("This screen cannot be loaded. Check that `fogctl ui` is running, and reload the page.", { cause });
  });
  return [screens[name], tab];
}

const prefersDark = matchMedia("(prefers-color-scheme: dark)");
const systemTheme = () => (prefersDark.matches ? "dark" : "light");

function applyTheme() {
  document.documentElement.dataset.theme = localStorage.theme || systemTheme();
  dispatchEvent(new Event("theme"));
}

function switchTheme() {
  const other = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
  localStorage.theme = other === systemTheme() ? "" : other;
  applyTheme();
}

function Boundary({ children }) {
  const [error] = useErrorBoundary(console.error);
  return error ? notice(`This screen cannot be drawn (${error.message}). Reload the page, or use fogctl.`, "bad") : children;
}

function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

function Frame({ hash }) {
  const [, route, encodedName] = hash.match(/^#?\/?([^/]*\/?)(.*)/);
  const name = decoded(encodedName);
  // The first screen is chosen once for each visit, so that it does not change under the user's hands.
  const screen = usePoll((loaded) => loaded ?? loadScreen(route), route);
  const [Screen, tab] = screen.data ?? [() => pending(screen), ROUTES.get(route)?.at(-1) ?? "Loading"];
  const { data: ping, error } = useAnswer("ping"),
    stale = useStaleness();
  session.role = ping?.role;
  useLayoutEffect(() => {
    document.title = `${name || tab} · foglearn`;
    scrollTo(0, 0);
  }, [hash, tab]);
  const tabs = [...ROUTES].filter(([path]) => !path.endsWith("/") && !(session.simulated && ["alarms", "data", "submit"].includes(path)));
  const mode = session.simulated ? "simulated" : session.write && session.role !== "read" ? "" : session.write || session.label ? "labels only" : "read-only";
  const age = stale && (stale.seconds < 60 ? `${stale.seconds} s` : duration(stale.seconds));
  // The operator is revoked or removed, so nothing that was loaded before stays on the screen.
  if (error?.status === 403) return html`<main>${notice(capital(error.message), "bad")}</main>`;
  return html`
    <header class="top">
      <a class="brand" href="#/"><img src="icon.svg" alt="" />foglearn</a>
      <nav>${tabs.map(([path, [, text]]) => html`<a href="#/${path}" aria-current=${text === tab ? "page" : null}>${text}</a>`)}</nav>
      <div class="row who">
        <span class="muted">${session.user} · ${session.fleet}</span>${mode && html`<span class="chip">${mode}</span>`}
        <button class="theme" aria-label="Switch between light and dark" onClick=${switchTheme} />
      </div>
    </header>
    ${stale && html`<aside class="banner">${notice(`These figures are ${age} old. ${capital(stale.why || "waiting for the coordinator.")}`)}</aside>`}
    <main class=${stale ? "stale" : ""} tabindex="-1"><${Boundary} key=${hash}><${Screen} name=${name} ping=${ping} /><//></main>`;
}

function SignIn({ error, enter }) {
  const submit = (event) => {
    event.preventDefault();
    enter(event.target.token.value.trim());
  };
  return html`
    <main>
      <form class="card sign-in" onSubmit=${submit}>
        <h1 class="brand"><img src="icon.svg" alt="" />foglearn</h1>
        <p class="muted">Open the newest link that fogctl has printed. If it was started with a token file, enter that token.</p>
        <label>Token<input name="token" type="password" required pattern="[ -~]+" autocomplete="off" /></label>
        ${notice(error, "bad")}
        <button class="primary">Sign in</button>
      </form>
    </main>`;
}

function App() {
  const [{ signedIn, error }, setState] = useState({});
  const [, setHash] = useState();
  const enter = (token) =>
    signIn(token).then(
      (signedIn) => setState({ signedIn }),
      (caught) => setState({ signedIn: false, error: token && caught.status === 401 ? "This token is wrong." : capital(caught.message) }),
    );
  useLayoutEffect(() => {
    session.onSignedOut = () => setState({ signedIn: false });
    shareToken(enter);
    addEventListener("hashchange", () => {
      if (location.hash.startsWith("#code=")) enter();
      setHash(location.hash);
      document.querySelector("main").focus({ preventScroll: true });
    });
    enter();
  }, []);
  if (signedIn === undefined) return html`<main>${pending({})}</main>`;
  return signedIn ? html`<${Frame} hash=${location.hash} />` : html`<${SignIn} error=${error} enter=${enter} />`;
}

prefersDark.addEventListener("change", applyTheme);
applyTheme();
render(html`<${App} />`, document.getElementById("app"));
