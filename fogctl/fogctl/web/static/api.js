// Requests to the server, signing in, and polling.
import { useEffect, useLayoutEffect, useState } from "./preact.js";

const POLL_MS = 2000;
const STALE_MS = 6000;
const PATIENCE_MS = 240000; // browsers abandon a request after five minutes
const ROLES = ["read", "submit", "admin"];

/** The server's `about`, the operator's role, and `onSignedOut`. */
export const session = {};
export const hasRole = (role) => ROLES.indexOf(session.role || "admin") >= ROLES.indexOf(role);

async function request(name, query, options) {
  const headers = { Authorization: `Bearer ${sessionStorage.token ?? ""}` };
  const response = await fetch(`api/v1/${name}?${new URLSearchParams(query)}`, { headers, ...options }).catch((cause) => {
    throw Object.assign(new Error("`fogctl ui` does not answer; is it still running?", { cause }), { status: 503 });
  });
  if (response.ok) return response;
  const { error } = await response.json();
  if (response.status === 401 && name !== "login") {
    sessionStorage.removeItem("token");
    session.onSignedOut?.();
  }
  throw Object.assign(new Error(error.message), { status: response.status });
}

const data = async (response) => (await response.json()).data;
export const get = (name, query) => request(name, query, { signal: AbortSignal.timeout(30000) }).then(data);
export const post = (name, body) => request(name, {}, { method: "POST", body: JSON.stringify(body) }).then(data);
export const upload = (name, query, file) => request(name, query, { method: "POST", body: file }).then(data);

/** Post a request that may take many minutes. It is repeated until it is answered, so `body.token` must make it idempotent. */
export async function postPatiently(name, body) {
  for (;;) {
    try {
      return await request(name, {}, { method: "POST", body: JSON.stringify(body), signal: AbortSignal.timeout(PATIENCE_MS) }).then(data);
    } catch (error) {
      if (error.cause?.name !== "TimeoutError") throw error;
    }
  }
}

export async function download(name, query, fileName) {
  const href = URL.createObjectURL(await (await request(name, query)).blob());
  Object.assign(document.createElement("a"), { href, download: fileName }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60000);
}

// A new tab has its own sessionStorage, so it asks the open ones. Only pages of this origin can listen.
const tabs = new BroadcastChannel("token");

export function shareToken(onReceived) {
  tabs.onmessage = ({ data: token }) => {
    if (!token && sessionStorage.token) tabs.postMessage(sessionStorage.token);
    else if (token && !sessionStorage.token) onReceived(token);
  };
}

/** Resolves to whether this tab is signed in, by the given token, the code in its link, or an earlier token. */
export async function signIn(token) {
  if (token) sessionStorage.token = token;
  const [, code, screen = "/"] = location.hash.match(/^#code=([^&]+)(?:&(\/.*))?/) ?? [];
  if (code) history.replaceState(null, "", `#${screen}`);
  try {
    if (code) sessionStorage.token = (await post("login", { code })).token;
  } catch (error) {
    if (!sessionStorage.token) throw error;
  } finally {
    if (!sessionStorage.token) tabs.postMessage("");
  }
  if (sessionStorage.token) Object.assign(session, await get("about"));
  return Boolean(sessionStorage.token);
}

const polls = new Set();
export const refresh = () => polls.forEach((poll) => poll.run(true));
document.addEventListener("visibilitychange", () => document.hidden || refresh());

/** Call `load(previous)` every two seconds while the tab is visible. The last data stays while the coordinator is away. */
export function usePoll(load, key = "") {
  const [state, setState] = useState({});
  useLayoutEffect(() => {
    let last, busy, again;
    const poll = { at: Date.now(), why: "" };
    poll.run = async (urgent) => {
      again = busy && (again || urgent);
      if (busy) return;
      busy = true;
      let error;
      try {
        last = await load(last);
      } catch (caught) {
        error = caught;
      }
      const isAway = error && !(error.status < 500);
      Object.assign(poll, isAway ? { why: error.message } : { at: Date.now(), why: "" });
      if (error && !isAway) last = undefined;
      busy = false;
      if (!polls.has(poll)) return;
      setState({ key, data: last, error });
      if (again) poll.run();
    };
    polls.add(poll);
    poll.run();
    const timer = setInterval(() => document.hidden || poll.run(), POLL_MS);
    return () => {
      clearInterval(timer);
      polls.delete(poll);
    };
  }, [key]);
  return state.key === key ? state : {};
}

export const useAnswer = (name, query = {}) => usePoll(() => get(name, query), name + JSON.stringify(query));

/** Null while all figures are fresh; otherwise the age of the oldest in seconds, and the reason. */
export function useStaleness() {
  const [stale, setStale] = useState(null);
  useEffect(() => {
    const timer = setInterval(() => {
      const [oldest] = [...polls].sort((a, b) => a.at - b.at);
      const age = oldest && !document.hidden ? Date.now() - oldest.at : 0;
      setStale(age > STALE_MS ? { seconds: Math.round(age / 1000), why: oldest.why } : null);
    }, 500);
    return () => clearInterval(timer);
  }, []);
  return stale;
}

const OVERLAP = 50;

/** The rounds of a status, and those after them that did not fit into it. */
async function allRounds({ job, round, history }) {
  let last = history;
  while (last.length > 2 * OVERLAP && history.at(-1).round < round - 1) {
    // Where the second reply begins is a guess, so that two can be under way at once.
    const starts = [history.at(-1).round, history.at(-1).round + last.length].filter((after) => after < round);
    for (const [at, page] of (await Promise.all(starts.map((after) => get("job.status", { job, after })))).entries()) {
      if (starts[at] === history.at(-1).round) history = history.concat((last = page.history));
    }
  }
  return history;
}

/**
 * A job's status with its whole history, and the fields that `more(status)` resolves to.
 * Later polls read only the rounds that may still change, from a number that all tabs agree on.
 */
export async function loadJob(job, previous, more) {
  const known = previous?.history ?? [];
  const unsettled = (known.find((round) => round.counted === "pending") ?? known.at(-1))?.round ?? 0;
  const after = Math.max(0, Math.floor(unsettled / OVERLAP) - 1) * OVERLAP;
  const status = await get("job.status", { job, after });
  // At the end, and after a fall-back to a checkpoint, earlier rounds change too.
  if (after && (status.state !== previous.state || status.submitted_at !== previous.submitted_at || status.round < previous.round))
    return loadJob(job, null, more);
  const [rounds, fields] = await Promise.all([allRounds(status), more?.(status)]);
  return { ...status, ...fields, history: known.filter((round) => round.round <= after).concat(rounds) };
}
