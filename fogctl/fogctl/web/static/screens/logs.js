// The coordinator's log of a job, and a worker's own log.
import { get, hasRole, session, useAnswer, usePoll } from "../api.js";
import { duration, moment } from "../format.js";
import { html } from "../preact.js";
import { Log, notice, pending } from "../widgets.js";

export const readsWorkerLogs = () => !session.simulated && hasRole("submit");

export function JobLog({ job }) {
  const poll = useAnswer("job.logs", { job, lines: 200 });
  const time = session.simulated ? duration : moment;
  return poll.data ? html`<${Log} lines=${poll.data.events.map((event) => `${time(event.at)}  ${event.text}`)} />` : pending(poll);
}

/** The node's answer comes with a later poll, so the last one stays meanwhile. */
export function WorkerLog({ job, node }) {
  const poll = usePoll(async (previous) => {
    const log = await get("job.worker_log", { job, node, lines: 200 });
    return log.end || log.absent ? log : previous;
  }, `${job} ${node}`);
  return poll.data ? notice(poll.data.absent) || html`<${Log} lines=${poll.data.lines} />` : pending(poll);
}
