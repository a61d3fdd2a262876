"""Following a job: polls the coordinator for its status until it has ended."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Final, Protocol

from msgspec.structs import replace

from fog_common.errors import ConfigError, JobFailed, Refused, TimedOut, Unreachable
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.requests import ApiRequest, ReadJob, ReplyBody
from fog_common.wire.api.serving import ServingInfo
from fog_common.wire.api.states import CANCELLED, ENDED_STATES, FINISHED, PREPARING, QUEUED
from fog_common.wire.text import group_nodes_by_text

POLL_S: Final = 0.5
COORDINATOR_TIMEOUT_S: Final = 60.0
"""Longest silence of the coordinator during a watch; it may restart while the job goes on."""
STRAGGLER_TIMEOUT_S: Final = 15.0
"""Longest wait for the other nodes of a serving job, once one answers."""


class RequestClient(Protocol):
    """The part of a client that follow() uses."""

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
    """Poll a job until it has ended; returns its last status with the whole history.

    on_status: gets each answer, whose history begins behind the last complete round that it has seen.
    TimedOut after at_most_s. Unreachable after COORDINATOR_TIMEOUT_S of silence of the coordinator.
    """
    after_round, deadline = 0, math.inf if timeout_s is None else clock() + timeout_s
    while True:
        status = ask_with_retry(client, ReadJob(job, after_round), deadline, clock, sleep)
        after_round = max([after_round, *(entry.round for entry in status.history if entry.counted != "pending")])
        on_status(status)
        if status.state in ENDED_STATES:
            return full_status(client, job)  # late reports may have changed earlier rounds
        if clock() >= deadline:
            raise TimedOut(
                f"{status.job} is still {status.state} after {timeout_s:g} s ({status.line}); it keeps running, see `fogctl job watch {status.job}`"
            )
        sleep(POLL_S)


def wait_until_serving(
    client: RequestClient,
    job: str,
    log: Callable[[str], None],
    timeout_s: float | None = None,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> JobStatus:
    """The status of a serving job once its nodes answer. note: told what the job waits for.

    JobFailed if it ends first, Refused if all nodes that are there refuse it or fail, TimedOut after at_most_s; the last two leave it as it is.
    """
    deadline, straggler_deadline, last_logged = math.inf if timeout_s is None else clock() + timeout_s, math.inf, ""
    while True:
        status = ask_with_retry(client, ReadJob(job), deadline, clock, sleep)
        if status.state in ENDED_STATES or status.serving is None:
            raise JobFailed(f"{job}: {status.line}")
        states, reason = (
            {server.state for server in status.serving.nodes},
            "; ".join(server_notes(status.serving)[:3]) or status.line,
        )
        if "answering" in states:
            straggler_deadline = min(straggler_deadline, deadline, clock() + STRAGGLER_TIMEOUT_S)
            is_choosing_cut = any(server.cut is not None and not server.cut.settled for server in status.serving.nodes)
            if not ("starting" in states or is_choosing_cut) or clock() >= straggler_deadline:
                return status
        elif "starting" not in states and states & {"refused", "failed"}:
            raise Refused(f"no node answers: {reason}; the job waits for one that can, `fogctl job stop {job}` ends it")
        elif clock() >= deadline:
            raise TimedOut(
                f"no node answers after {timeout_s:g} s ({reason}); the job keeps running, see `fogctl job watch {job}`"
            )
        elif (
            text := "the nodes are fetching and loading the model" if "starting" in states else reason
        ) != last_logged:
            log(f"{job}: {(last_logged := text)}")
        sleep(POLL_S)


def server_notes(serving: ServingInfo) -> list[str]:
    """'pi-1, pi-2: has no onnxruntime', each text once."""
    return group_nodes_by_text((server.node, server.note) for server in serving.nodes if server.note)


def ask_with_retry(
    client: RequestClient,
    request: ApiRequest[ReplyBody],
    deadline: float = math.inf,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> ReplyBody:
    """The answer, even if broker or coordinator restarts first. Unreachable after COORDINATOR_TIMEOUT_S, or once the clock is past `deadline`."""
    deadline = min(deadline, clock() + COORDINATOR_TIMEOUT_S)
    while True:
        try:
            return client.ask(request)
        except Unreachable:
            if clock() > deadline:
                raise
            sleep(POLL_S)


def poll(client: RequestClient, request: ApiRequest[ReplyBody], is_done: Callable[[ReplyBody], bool]) -> ReplyBody:
    """The first answer that is `is_done`. Errors as of `ask_with_retry`."""
    while not is_done(body := ask_with_retry(client, request)):
        time.sleep(POLL_S)
    return body


def brief_status(client: RequestClient, job: str) -> JobStatus:
    """The job's status without its history."""
    return client.ask(ReadJob(job, after=1 << 30))


def wait_until_ended(client: RequestClient, job: str) -> JobStatus:
    """The last status, without its history, of a job that was told to end; or its present one, if it was paused and waits long for its nodes."""
    while (status := brief_status(client, job)).state not in ENDED_STATES:
        if status.state == QUEUED or (
            status.state == PREPARING and any(wait.since_s > COORDINATOR_TIMEOUT_S for wait in status.waits)
        ):
            break
        time.sleep(POLL_S)
    return status


def full_status(client: RequestClient, job: str) -> JobStatus:
    """The job's status with its whole history, which may take several requests."""
    status = client.ask(ReadJob(job))
    history = list(status.history)
    while history and (next_page := client.ask(ReadJob(job, history[-1].round)).history):
        history += next_page
    return replace(status, history=tuple(history))


def training_status(client: RequestClient, job: str) -> JobStatus:
    """As whole_status. Refused for a serving job."""
    status = full_status(client, job)
    if status.serving is not None:
        raise Refused(f"{job} is a serving job and has no rounds; `fogctl job status {job}` counts its requests")
    return status


def require_finished(status: JobStatus) -> JobStatus:
    """The status of a finished job. JobFailed if it ended otherwise, ConfigError if the nodes' preflight refused it."""
    if status.state == FINISHED:
        return status
    if not status.rounds:
        raise JobFailed(f"{status.job}: {status.line}")
    reason = status.why or "; ".join(status.problems) or "no reason is known"
    if status.state == CANCELLED:
        raise JobFailed(f"{status.job} was cancelled in round {status.round} of {status.rounds}")
    if status.refused:
        raise ConfigError(f"{status.job}: {'; '.join(status.problems) or reason}")
    when = f"in round {status.round} of {status.rounds}" if status.started_at is not None else "before its first round"
    raise JobFailed(f"{status.job} failed {when}: {reason}; see `fogctl job logs {status.job}`")
