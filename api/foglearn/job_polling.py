"""Follows a training or serving job by polling the coordinator for its status, for the CLI and the Python API."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

from msgspec.structs import replace

from fog_common.errors import ConfigError, JobFailed, Refused, TimedOut, Unreachable
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.recordings import RecordingReport
from fog_common.wire.api.requests import ApiRequest, ListJobs, ReadJob, ReplyBody
from fog_common.wire.api.serving import ServingInfo
from fog_common.wire.api.states import CANCELLED, ENDED_STATES, FINISHED, PREPARING, QUEUED
from fog_common.wire.text import group_nodes_by_text
from foglearn.long_work import Log

POLL_S: Final = 0.5
RELAY_POLL_S: Final = 0.1
COORDINATOR_TIMEOUT_S: Final = 60.0
"""Seconds for which the coordinator may be silent while a job is followed. It can restart while the job runs."""
STRAGGLER_TIMEOUT_S: Final = 15.0
"""Seconds to wait for the remaining nodes of a serving job, once the first one answers."""
_AFTER_ALL_ROUNDS: Final = 1 << 30


class RequestClient(Protocol):
    """The part of a client that this module uses."""

    def ask(self, request: ApiRequest[ReplyBody]) -> ReplyBody: ...


def follow_job(
    client: RequestClient,
    job: str,
    on_status: Callable[[JobStatus], None],
    *,
    timeout_s: float | None = None,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> JobStatus:
    """Poll a job until it has ended, and return its final status with the full history.

    `on_status` receives each status, whose history starts after the last complete round that it has already seen.

    Raises:
        TimedOut: The job has not ended after `timeout_s`.
        Unreachable: The coordinator was silent for COORDINATOR_TIMEOUT_S.
    """
    after_round = 0
    deadline = math.inf if timeout_s is None else clock() + timeout_s
    status: JobStatus | None = None
    while True:
        if status is not None and status.started_at is None:
            status = _read_unstarted_job(client, status, deadline, clock, sleep)
            job = status.job
        else:
            status = ask_with_retry(client, ReadJob(job, after_round), deadline, clock, sleep)
        complete_rounds = [entry.round for entry in status.history if entry.counted != "pending"]
        after_round = max([after_round, *complete_rounds])
        on_status(status)
        if status.state in ENDED_STATES:
            return full_status(client, job)  # late reports may have changed earlier rounds
        if clock() >= deadline:
            raise TimedOut(
                f"{status.job} is still {status.state} after {timeout_s:g} s ({status.line}); "
                f"it keeps running, see `fogctl job watch {status.job}`"
            )
        sleep(POLL_S)


def _read_unstarted_job(
    client: RequestClient, last: JobStatus, deadline: float, clock: Callable[[], float], sleep: Callable[[float], None]
) -> JobStatus:
    """Return the next status of a job that had not begun, even if the job has another id by now.

    The coordinator renames such a job if nodes return with a job of the same id that was lost with its journal.
    """
    with suppress(ConfigError):  # no job has the id
        status = ask_with_retry(client, ReadJob(last.job), deadline, clock, sleep)
        if status.submitted_at == last.submitted_at:
            return status
    jobs = ask_with_retry(client, ListJobs(), deadline, clock, sleep).jobs
    job_id = next((job.job for job in jobs if (job.name, job.submitted_at) == (last.name, last.submitted_at)), last.job)
    return ask_with_retry(client, ReadJob(job_id), deadline, clock, sleep)


def wait_until_serving(
    client: RequestClient,
    job: str,
    log: Log,
    timeout_s: float | None = None,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> JobStatus:
    """Wait until the nodes of a serving job answer, and return its status. `log` receives what it is waiting for.

    Raises:
        JobFailed: The job ended first.
        Refused: All available nodes refuse the job or have failed. The job is not stopped.
        TimedOut: No node answers after `timeout_s`. The job is not stopped.
    """
    deadline = math.inf if timeout_s is None else clock() + timeout_s
    straggler_deadline = math.inf
    last_logged = ""
    while True:
        status = ask_with_retry(client, ReadJob(job), deadline, clock, sleep)
        if status.state in ENDED_STATES or status.serving is None:
            raise JobFailed(f"{job}: {status.line}")
        servers = status.serving.nodes
        states = {server.state for server in servers}
        reason = "; ".join(server_notes(status.serving)[:3]) or status.line
        stages = {word.strip(",") for each in servers if each.cut for word in each.cut.taken.split()}
        if "answering" in states and not any(s.state == "starting" and s.node in stages for s in servers):
            straggler_deadline = min(straggler_deadline, deadline, clock() + STRAGGLER_TIMEOUT_S)
            # If the model is split between nodes, they first measure at which layer to cut it.
            is_choosing_cut = any(server.cut is not None and not server.cut.settled for server in servers)
            has_stragglers = "starting" in states or is_choosing_cut or _is_opening_sources(status.serving)
            if not has_stragglers or clock() >= straggler_deadline:
                return status
        elif "starting" not in states and states & {"refused", "failed"}:
            raise Refused(f"no node answers: {reason}; the job waits for one that can, `fogctl job stop {job}` ends it")
        elif clock() >= deadline:
            raise TimedOut(
                f"no node answers after {timeout_s:g} s ({reason}); the job keeps running, see `fogctl job watch {job}`"
            )
        else:
            text = "the nodes are fetching and loading the model" if "starting" in states else reason
            if text != last_logged:
                last_logged = text
                log(f"{job}: {text}")
        sleep(POLL_S)


def _is_opening_sources(serving: ServingInfo) -> bool:
    """Whether a node that answers has yet to find out if its cameras, sensors and broker for events work."""
    answering = [server for server in serving.nodes if server.state == "answering"]
    sources = [source for server in answering for source in server.sources]
    deliveries = [source.events for source in sources if source.events is not None]
    return (
        any(server.unreported_sources for server in answering)
        or any(source.state == "connecting" for source in sources)
        or any(not events.connected and not events.problem for events in deliveries)
    )


def server_notes(serving: ServingInfo) -> list[str]:
    """Return each distinct note with the nodes that report it, such as 'pi-1, pi-2: has no onnxruntime'."""
    return group_nodes_by_text((server.node, server.note) for server in serving.nodes if server.note)


def serving_warnings(status: JobStatus) -> list[str]:
    """Return the warnings of a serving job, and one for each of its sources that is not live."""
    not_live = [
        f"{server.node}: the source {source.name} is not live: {source.problem or source.state}"
        for server in (status.serving.nodes if status.serving is not None else ())
        for source in server.sources
        if source.state != "live"
    ]
    return [*status.warnings, *not_live]


def ask_with_retry(
    client: RequestClient,
    request: ApiRequest[ReplyBody],
    deadline: float = math.inf,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> ReplyBody:
    """Send a request, and keep retrying while the broker or the coordinator restarts.

    Raises the last error after COORDINATOR_TIMEOUT_S, or once the clock has passed `deadline`.
    """
    deadline = min(deadline, clock() + COORDINATOR_TIMEOUT_S)
    while True:
        try:
            return client.ask(request)
        except (Unreachable, Refused) as error:
            if clock() > deadline or (isinstance(error, Refused) and not error.may_pass):
                raise
            sleep(POLL_S)


def poll(client: RequestClient, request: ApiRequest[ReplyBody], is_done: Callable[[ReplyBody], bool]) -> ReplyBody:
    """Repeat a request until `is_done` accepts the answer, and return it. Raises the errors of `ask_with_retry`."""
    while not is_done(body := ask_with_retry(client, request)):
        time.sleep(POLL_S)
    return body


def ask_nodes(
    client: RequestClient,
    request: ApiRequest[ReplyBody],
    is_done: Callable[[ReplyBody], object],
    wait_s: float = math.inf,
) -> ReplyBody:
    """Repeat a request that the coordinator relays to nodes, until `is_done` accepts the reply or the time is up."""
    deadline = time.monotonic() + wait_s
    while not is_done(reply := client.ask(request)) and time.monotonic() < deadline:
        time.sleep(RELAY_POLL_S)
    return reply


def ask_recorders(client: RequestClient, request: ApiRequest[RecordingReport]) -> RecordingReport:
    """Wait until every node has answered, or the coordinator has given up on it."""
    return ask_nodes(client, request, lambda report: not report.pending)


def brief_status(client: RequestClient, job: str) -> JobStatus:
    """Return the job's status without its history."""
    return client.ask(ReadJob(job, after=_AFTER_ALL_ROUNDS))


def poll_brief_status(client: RequestClient, job: str, is_done: Callable[[JobStatus], bool]) -> JobStatus:
    """Poll the job's status, without its history, until `is_done` accepts it."""
    return poll(client, ReadJob(job, after=_AFTER_ALL_ROUNDS), is_done)


def wait_until_ended(client: RequestClient, job: str) -> JobStatus:
    """Wait for a job that was told to end, and return its status without the history.

    A job that was paused may have to get its nodes back before it can end. If it is queued, or has waited for something
    longer than COORDINATOR_TIMEOUT_S while preparing, its current status is returned instead.
    """
    while (status := brief_status(client, job)).state not in ENDED_STATES:
        if status.state == QUEUED:
            break
        if status.state == PREPARING and any(wait.since_s > COORDINATOR_TIMEOUT_S for wait in status.waits):
            break
        time.sleep(POLL_S)
    return status


def full_status(client: RequestClient, job: str) -> JobStatus:
    """Return the job's status with its full history, which may take several requests."""
    status = client.ask(ReadJob(job))
    history = list(status.history)
    # A running job may close rounds faster than they can be fetched, so stop at the round that its status shows.
    last_round = math.inf if status.state in ENDED_STATES else status.round
    while history and history[-1].round < last_round:
        next_page = client.ask(ReadJob(job, history[-1].round)).history
        if not next_page:
            break
        history += next_page
    return replace(status, history=tuple(history))


def training_status(client: RequestClient, job: str) -> JobStatus:
    """Return the `full_status` of a training job. Raise Refused for a serving job."""
    status = full_status(client, job)
    if status.serving is not None:
        raise Refused(f"{job} is a serving job and has no rounds; `fogctl job status {job}` counts its requests")
    return status


def require_finished(status: JobStatus) -> JobStatus:
    """Return the status if the job has finished.

    Raises ConfigError if the nodes refused the job when they checked its data, code and resources before the start,
    and JobFailed if it ended in any other way.
    """
    if status.state == FINISHED:
        return status
    if not status.rounds:  # a serving job has no rounds
        raise JobFailed(f"{status.job}: {status.line}")
    reason = status.why or "; ".join(status.problems) or "no reason is known"
    if status.state == CANCELLED:
        raise JobFailed(f"{status.job} was cancelled in round {status.round} of {status.rounds}")
    if status.refused:
        raise ConfigError(f"{status.job}: {'; '.join(status.problems) or reason}")
    failed_round = status.round
    if named_round := re.match(r"round (\d+): ", reason):
        failed_round, reason = int(named_round[1]), reason[named_round.end() :]
    when = f"in round {failed_round} of {status.rounds}" if status.started_at is not None else "before its first round"
    raise JobFailed(f"{status.job} failed {when}: {reason}; see `fogctl job logs {status.job}`")
