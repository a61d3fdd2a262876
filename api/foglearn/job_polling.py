"""Following a job: polls the coordinator for its status until it has ended."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Final, Protocol

from msgspec.structs import replace

from fog_common.errors import ConfigError, JobFailed, Refused, TimedOut, Unreachable
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.requests import Body, Question, ReadJob
from fog_common.wire.api.serving import ServingShown
from fog_common.wire.api.states import CANCELLED, ENDED, FINISHED, PREPARING, QUEUED
from fog_common.wire.text import by_text

POLL_S: Final = 0.5
PATIENCE_S: Final = 60.0
"""Longest silence of the coordinator during a watch; it may restart while the job goes on."""
STRAGGLE_S: Final = 15.0
"""Longest wait for the other nodes of a serving job, once one answers."""


class Asks(Protocol):
    """The part of a client that follow() uses."""

    def ask(self, question: Question[Body]) -> Body: ...


def follow(
    client: Asks,
    job: str,
    on_status: Callable[[JobStatus], None],
    *,
    at_most_s: float | None = None,
    clock: Callable[[], float] = time.monotonic,
    pause: Callable[[float], None] = time.sleep,
) -> JobStatus:
    """Poll a job until it has ended; returns its last status with the whole history.

    on_status: gets each answer, whose history begins behind the last complete round that it has seen.
    TimedOut after at_most_s. Unreachable after PATIENCE_S of silence of the coordinator.
    """
    after, until = 0, math.inf if at_most_s is None else clock() + at_most_s
    while True:
        status = insist(client, ReadJob(job, after), until, clock, pause)
        after = max([after, *(entry.round for entry in status.history if entry.counted != "pending")])
        on_status(status)
        if status.state in ENDED:
            return whole_status(client, job)  # late reports may have changed earlier rounds
        if clock() >= until:
            raise TimedOut(
                f"{status.job} is still {status.state} after {at_most_s:g} s ({status.line}); it keeps running, see `fogctl job watch {status.job}`"
            )
        pause(POLL_S)


def until_answering(
    client: Asks,
    job: str,
    note: Callable[[str], None],
    at_most_s: float | None = None,
    clock: Callable[[], float] = time.monotonic,
    pause: Callable[[float], None] = time.sleep,
) -> JobStatus:
    """The status of a serving job once its nodes answer. note: told what the job waits for.

    JobFailed if it ends first, Refused if all nodes that are there refuse it or fail, TimedOut after at_most_s; the last two leave it as it is.
    """
    until, enough, said = math.inf if at_most_s is None else clock() + at_most_s, math.inf, ""
    while True:
        status = insist(client, ReadJob(job), until, clock, pause)
        if status.state in ENDED or status.serving is None:
            raise JobFailed(f"{job}: {status.line}")
        states, why = {server.state for server in status.serving.nodes}, "; ".join(server_notes(status.serving)[:3]) or status.line
        if "answering" in states:
            enough = min(enough, until, clock() + STRAGGLE_S)
            cutting = any(server.cut is not None and not server.cut.settled for server in status.serving.nodes)
            if not ("starting" in states or cutting) or clock() >= enough:
                return status
        elif "starting" not in states and states & {"refused", "failed"}:
            raise Refused(f"no node answers: {why}; the job waits for one that can, `fogctl job stop {job}` ends it")
        elif clock() >= until:
            raise TimedOut(f"no node answers after {at_most_s:g} s ({why}); the job keeps running, see `fogctl job watch {job}`")
        elif (text := "the nodes are fetching and loading the model" if "starting" in states else why) != said:
            note(f"{job}: {(said := text)}")
        pause(POLL_S)


def server_notes(serving: ServingShown) -> list[str]:
    """'pi-1, pi-2: has no onnxruntime', each text once."""
    return by_text((server.node, server.note) for server in serving.nodes if server.note)


def insist(
    client: Asks,
    question: Question[Body],
    until: float = math.inf,
    clock: Callable[[], float] = time.monotonic,
    pause: Callable[[float], None] = time.sleep,
) -> Body:
    """The answer, even if broker or coordinator restarts first. Unreachable after PATIENCE_S, or once the clock is past `until`."""
    until = min(until, clock() + PATIENCE_S)
    while True:
        try:
            return client.ask(question)
        except Unreachable:
            if clock() > until:
                raise
            pause(POLL_S)


def poll(client: Asks, question: Question[Body], done: Callable[[Body], bool]) -> Body:
    """The first answer that is `done`. Errors as of `insist`."""
    while not done(body := insist(client, question)):
        time.sleep(POLL_S)
    return body


def brief(client: Asks, job: str) -> JobStatus:
    """The job's status without its history."""
    return client.ask(ReadJob(job, after=1 << 30))


def until_ended(client: Asks, job: str) -> JobStatus:
    """The last status, without its history, of a job that was told to end; or its present one, if it was paused and waits long for its nodes."""
    while (status := brief(client, job)).state not in ENDED:
        if status.state == QUEUED or (status.state == PREPARING and any(wait.since_s > PATIENCE_S for wait in status.waits)):
            break
        time.sleep(POLL_S)
    return status


def whole_status(client: Asks, job: str) -> JobStatus:
    """The job's status with its whole history, which may take several requests."""
    status = client.ask(ReadJob(job))
    history = list(status.history)
    while history and (more := client.ask(ReadJob(job, history[-1].round)).history):
        history += more
    return replace(status, history=tuple(history))


def with_rounds(client: Asks, job: str) -> JobStatus:
    """As whole_status. Refused for a serving job."""
    status = whole_status(client, job)
    if status.serving is not None:
        raise Refused(f"{job} is a serving job and has no rounds; `fogctl job status {job}` counts its requests")
    return status


def checked_end(status: JobStatus) -> JobStatus:
    """The status of a finished job. JobFailed if it ended otherwise, ConfigError if the nodes' preflight refused it."""
    if status.state == FINISHED:
        return status
    if not status.rounds:
        raise JobFailed(f"{status.job}: {status.line}")
    why = status.why or "; ".join(status.problems) or "no reason is known"
    if status.state == CANCELLED:
        raise JobFailed(f"{status.job} was cancelled in round {status.round} of {status.rounds}")
    if status.refused:
        raise ConfigError(f"{status.job}: {'; '.join(status.problems) or why}")
    where = f"in round {status.round} of {status.rounds}" if status.started_at is not None else "before its first round"
    raise JobFailed(f"{status.job} failed {where}: {why}; see `fogctl job logs {status.job}`")
