"""The measurements, the same code for every system. `rounds`, `large` and `mnist` submit a job; `kill` needs one that runs."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from bench.peers.apps.training import accuracy
from bench.peers.deployment import LIMIT_S, SERVER
from bench.peers.network import link_bytes
from bench.peers.systems.base import System
from bench.peers.workloads import MNIST_TARGET, dataset

LEAST_ROUNDS: Final = 3
LEAST_S: Final = 15.0
"""Rounds are measured for at least so long, and for at least LEAST_ROUNDS."""
MEMORY_S: Final = 0.25
"""The least time between two samples of memory."""
RESUME_S: Final = 60.0
"""The wait for a round once the restarted server side accepts connections."""
RESUME_REPORTS: Final = 3
"""Reports of new rounds that show a job to go on: the first ones after a restart may tell of rounds from before the kill."""


class Outcome(NamedTuple):
    figures: dict[str, float]
    note: str = ""


def rounds(system: System) -> Outcome:
    """Idle memory, the time to the first round, and the mean cost and peak memory of the rounds after it."""
    deployment = system.deployment
    idle, submitted_at = deployment.memory_mb(), time.monotonic()
    system.submit()
    first = last = _next_round(system, 0)
    began_at, cpu_s, sent = time.monotonic(), deployment.cpu_s(), {first: link_bytes()}
    samples: list[dict[str, float]] = []

    def sample() -> None:
        if time.monotonic() >= began_at + len(samples) * MEMORY_S:
            samples.append(deployment.memory_mb())

    while last - first < LEAST_ROUNDS or time.monotonic() - began_at < LEAST_S:
        last = _next_round(system, last, meanwhile=sample)
        sent[last] = link_bytes()
    count = last - first
    figures = {
        "rounds": count,
        "round_s": (time.monotonic() - began_at) / count,
        "round_cpu_s": (deployment.cpu_s() - cpu_s) / count,
        # A single reading includes an unknown part of the next round, which would outweigh the differences between the systems.
        "round_mb": statistics.linear_regression(list(sent), list(sent.values())).slope / 1e6,
        "first_round_s": began_at - submitted_at,
        "idle_node_mb": max(idle[node] for node in system.nodes),
        "idle_server_mb": idle[SERVER],
        "node_mb": max(memory[node] for memory in samples for node in system.nodes),
        "server_mb": max(memory[SERVER] for memory in samples),
    }
    return Outcome(figures)


def kill(system: System) -> Outcome:
    """The time from a kill of the whole server side, which is restarted at once, until rounds close again."""
    closed, killed_at = system.closed_rounds(), time.monotonic()
    system.deployment.kill(SERVER)
    system.start_server()
    try:
        for _ in range(RESUME_REPORTS):
            closed = _next_round(system, closed, RESUME_S)
    except TimeoutError:
        return Outcome({}, f"no round in {RESUME_S:.0f} s; job `{system.job_state()}`")
    return Outcome({"resume_s": time.monotonic() - killed_at})


def mnist(system: System) -> Outcome:
    """The time from the submit to the last round. It counts only if that round's model has the target accuracy."""
    submitted_at, cpu_s, closed = time.monotonic(), system.deployment.cpu_s(), 0
    system.submit()
    while closed < system.workload.rounds:
        closed = _next_round(system, closed)
    costs = {"mnist_s": time.monotonic() - submitted_at, "mnist_cpu_s": system.deployment.cpu_s() - cpu_s}
    data = dataset("mnist")
    rating = {"accuracy": accuracy(system.workload, system.model(), data.test_x, data.test_y)}
    return Outcome(rating | costs) if rating["accuracy"] >= MNIST_TARGET else Outcome(rating, "not reached")


def _next_round(system: System, closed: int, limit_s: float = LIMIT_S, meanwhile: Callable[[], None] = lambda: None) -> int:
    """The number of closed rounds, as soon as it exceeds `closed`."""
    count = closed

    def risen() -> bool:
        nonlocal count
        meanwhile()
        count = system.closed_rounds()
        return count > closed

    system.deployment.wait(f"round {closed + 1}", risen, limit_s)
    return count


PARTS: Final[dict[str, Callable[[System], Outcome]]] = {"rounds": rounds, "kill": kill, "mnist": mnist, "large": rounds}
