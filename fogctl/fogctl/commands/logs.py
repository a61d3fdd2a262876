"""`fogctl job logs` prints a job's events, which the coordinator records, or the log of its worker on one node.

The coordinator fetches a worker's log from the node in the background, so the request is repeated until the lines are
there. In the reply, `end` is the position at which to continue (None while the node has not answered), `absent` is the
reason why the node cannot be expected to answer, and `ended` means that no more lines will come.
"""

from __future__ import annotations

import contextlib
import time
from typing import Final

from fog_common.errors import ConfigError, TimedOut
from fog_common.wire.api.jobs import JobEvent
from fog_common.wire.api.logs import WorkerLog
from fog_common.wire.api.requests import ReadLog, ReadWorkerLog
from fogctl.commands.jobs import JobArgument
from fogctl.session import Session, option, switch
from fogctl.show.output import Output, format_timestamp, write_line, write_wrapped
from foglearn import job_polling
from foglearn.job_polling import RequestClient, ask_nodes, ask_with_retry

MAX_LINES: Final = 500


def logs(
    session: Session,
    job: JobArgument,
    node: str | None = option(
        None, "Show the log of the job's worker on this node. Only the job's owner and admins may read it.", "NODE"
    ),
    follow: bool = switch("Keep printing new lines until the job ends.", flag="--follow -f"),
    lines: int = option(100, "Number of recent lines to show.", min=1, max=MAX_LINES),
) -> None:
    """Show the events of a job, or the log of one of its workers, oldest first."""
    out = session.out
    if follow and out.json:
        raise ConfigError("--follow prints lines as they come, --json one object; leave one of them out")
    # With `watching`, a note is printed as soon as the connection to the coordinator goes silent.
    with session.client(watching=follow) as client:
        if follow:
            with contextlib.suppress(KeyboardInterrupt):  # the usual way to stop following
                if node is None:
                    follow_events(client, ReadLog(job, lines), out)
                else:
                    follow_worker_log(client, ReadWorkerLog(job, node, lines), out)
        elif node is None:
            events = client.ask(ReadLog(job, lines))
            out.result(events, [_event_line(event) for event in events.events] or [f"{job}: nothing yet"])
        else:
            log = _fetch_worker_log(client, ReadWorkerLog(job, node, lines), session.timeout)
            empty_text = f"{node} has no log of {job}: no worker has written yet, or the job ended over an hour ago"
            out.result(log, log.lines or [empty_text])


def follow_events(client: RequestClient, request: ReadLog, out: Output) -> None:
    """Print the events of a job until it has ended."""
    while True:
        log = ask_with_retry(client, request)
        if log.events:
            is_first_request = request.after < 0  # later ones hold the number of the last event that was printed
            if not is_first_request and log.events[0].number > request.after + 1:
                out.note("some events are missing here: they came too fast")
            request = ReadLog(request.job, MAX_LINES, log.events[-1].number)
        for event in log.events:
            write_wrapped(_event_line(event))
        if log.ended:
            return
        time.sleep(job_polling.POLL_S)


def follow_worker_log(client: RequestClient, request: ReadWorkerLog, out: Output) -> None:
    """Print a worker's log until both the job and the worker have ended.

    Raises TimedOut if the job has ended and the node cannot be reached.
    """
    last_absence_reason = ""
    while True:
        log = ask_with_retry(client, request)
        if log.absent and log.ended:
            raise _log_unavailable_error(log)
        if log.absent not in ("", last_absence_reason):
            out.note(f"{log.absent}; waiting for it")
        if log.gap:
            out.note(f"some lines are missing here: {log.node} has rotated its log")
        for line in log.lines:
            write_line(line)
        if log.ended:
            return
        last_absence_reason = log.absent
        request = ReadWorkerLog(request.job, request.node, request.lines, log.end or request.after)
        time.sleep(job_polling.RELAY_POLL_S if log.lines else job_polling.POLL_S)


def _fetch_worker_log(client: RequestClient, request: ReadWorkerLog, timeout_s: float) -> WorkerLog:
    log = ask_nodes(client, request, lambda log: log.end is not None or log.absent, timeout_s)
    if log.end is None:
        raise _log_unavailable_error(log)
    return log


def _log_unavailable_error(log: WorkerLog) -> TimedOut:
    reason = log.absent or f"{log.node} does not answer"
    return TimedOut(f"{reason}; the log is logs/{log.job}.log in its agent's state folder")


def _event_line(event: JobEvent) -> str:
    return f"{format_timestamp(event.at)}  {event.text}"
