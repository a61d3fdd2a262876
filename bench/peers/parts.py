"""The measurements ("parts") by which foglearn, Flower and FLARE are compared, with the same code for every system.

Each function takes a deployed system. `measure_rounds` and `measure_mnist` submit its job, while `measure_kill` needs
the job to be running. A round is "closed" once the server has aggregated it.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from bench.peers.apps.training import accuracy
from bench.peers.deployment import SERVER, TIMEOUT_S, Deployment
from bench.peers.network import link_bytes
from bench.peers.systems.base import System
from bench.peers.workloads import MNIST_TARGET, dataset

MIN_ROUNDS: Final = 3
MIN_DURATION_S: Final = 15.0
"""Rounds are measured for at least this long, and for at least MIN_ROUNDS."""
MEMORY_INTERVAL_S: Final = 0.25
"""The interval at which memory is sampled."""
IDLE_SAMPLES: Final = 20
RESUME_TIMEOUT_S: Final = 60.0
"""The longest wait for a round, once the restarted server side accepts connections."""
RESUME_REPORTS: Final = 3
"""How often the count of closed rounds must rise to show that a job has resumed.

The first rises after a restart may be due to rounds from before the kill.
"""


class Outcome(NamedTuple):
    """The metrics of a measurement. If the system did not achieve its goal, `note` says so in words."""

    metrics: dict[str, float]
    note: str = ""


def measure_rounds(system: System) -> Outcome:
    """Measure the idle memory, the time to the first round, and the mean cost and peak memory of later rounds."""
    deployment = system.deployment
    idle_mb = _idle_memory_mb(deployment)
    submitted_at = time.monotonic()
    system.submit()
    first = last = _wait_for_next_round(system, 0)
    started_at = time.monotonic()
    cpu_s = deployment.cpu_s()
    bytes_by_round = {first: link_bytes()}
    samples: list[dict[str, float]] = []

    def sample() -> None:
        if time.monotonic() >= started_at + len(samples) * MEMORY_INTERVAL_S:
            samples.append(deployment.memory_mb())

    while last - first < MIN_ROUNDS or time.monotonic() - started_at < MIN_DURATION_S:
        last = _wait_for_next_round(system, last, on_poll=sample)
        bytes_by_round[last] = link_bytes()
    count = last - first
    metrics = {
        "rounds": count,
        "round_s": (time.monotonic() - started_at) / count,
        "round_cpu_s": (deployment.cpu_s() - cpu_s) / count,
        # Fit a line, because a single reading includes an unknown amount of the next round's traffic, which would
        # outweigh the differences between the systems.
        "round_mb": statistics.linear_regression(list(bytes_by_round), list(bytes_by_round.values())).slope / 1e6,
        "first_round_s": started_at - submitted_at,
        "idle_node_mb": max(idle_mb[node] for node in system.nodes),
        "idle_server_mb": idle_mb[SERVER],
        "node_mb": max(memory[node] for memory in samples for node in system.nodes),
        "server_mb": max(memory[SERVER] for memory in samples),
    }
    return Outcome(metrics)


def measure_kill(system: System) -> Outcome:
    """Kill and restart the whole server side, and measure the time until rounds close again."""
    closed = system.closed_rounds()
    killed_at = time.monotonic()
    system.deployment.kill(SERVER)
    system.start_server()
    try:
        for _ in range(RESUME_REPORTS):
            closed = _wait_for_next_round(system, closed, RESUME_TIMEOUT_S)
    except TimeoutError:
        return Outcome({}, f"no round in {RESUME_TIMEOUT_S:.0f} s; job `{system.job_state()}`")
    return Outcome({"resume_s": time.monotonic() - killed_at})


def measure_mnist(system: System) -> Outcome:
    """Measure the time from submission to the last round. It counts only if the model has the target accuracy."""
    submitted_at = time.monotonic()
    cpu_s = system.deployment.cpu_s()
    closed = 0
    system.submit()
    while closed < system.workload.rounds:
        closed = _wait_for_next_round(system, closed)
    costs = {"mnist_s": time.monotonic() - submitted_at, "mnist_cpu_s": system.deployment.cpu_s() - cpu_s}
    data = dataset("mnist")
    evaluation = {"accuracy": accuracy(system.workload, system.model(), data.test_x, data.test_y)}
    if evaluation["accuracy"] >= MNIST_TARGET:
        return Outcome(evaluation | costs)
    return Outcome(evaluation, "not reached")


def _idle_memory_mb(deployment: Deployment) -> dict[str, float]:
    """Return the least memory of each machine in IDLE_SAMPLES, because a daemon may run short tasks after its start."""
    samples = []
    for _ in range(IDLE_SAMPLES):
        time.sleep(MEMORY_INTERVAL_S)
        samples.append(deployment.memory_mb())
    return {machine: min(sample[machine] for sample in samples) for machine in samples[0]}


def _wait_for_next_round(
    system: System, closed: int, timeout_s: float = TIMEOUT_S, on_poll: Callable[[], None] = lambda: None
) -> int:
    """Wait until more than `closed` rounds have closed, and return their number."""
    count = closed

    def has_risen() -> bool:
        nonlocal count
        on_poll()
        count = system.closed_rounds()
        return count > closed

    system.deployment.wait(f"round {closed + 1}", has_risen, timeout_s)
    return count


PARTS: Final[dict[str, Callable[[System], Outcome]]] = {
    "rounds": measure_rounds,
    "kill": measure_kill,
    "mnist": measure_mnist,
    "large": measure_rounds,
}
"""The function of each part. `large` differs from `rounds` only in its job, which has a larger model."""
