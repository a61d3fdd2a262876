"""Measures the coordinator's logic, without a broker or a disk, through the life of a job on all nodes.

The fleet runs in virtual time in this process. Its nodes are stand-in agents, which behave like real ones but do not
train. Each function returns one column of a table, for one size of the fleet and one training method.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Final

from bench.scale.agents import JOB
from bench.scale.virtual_fleet import VirtualTimeFleet
from fog_common.bus.base import Connected

STEADY_S: Final = 10.0


def measure_cpu(nodes: int, method: str) -> dict[str, float]:
    """Measure the CPU time that the coordinator spends on each kind of event, including its timers."""
    VirtualTimeFleet(2).submit(method)  # a warm-up, so that importing the method is not measured
    fleet = VirtualTimeFleet(nodes)

    def cpu_s(action: Callable[[], None]) -> float:
        gc.freeze()  # so that garbage collection of the agents' objects is not charged to the coordinator
        before = fleet.coordinator_work
        action()
        gc.unfreeze()
        return fleet.coordinator_work - before

    def heartbeat_us() -> float:
        before = fleet.counts["heartbeats"]
        return 1e6 * cpu_s(lambda: fleet.run(STEADY_S)) / (fleet.counts["heartbeats"] - before)

    def reconnect() -> None:
        for name in fleet.agents:
            fleet.deliver_to_agent(name, Connected())
        fleet.run(4.0)

    return {
        "heartbeat without a job, µs": heartbeat_us(),
        "submit, place and notify, s": cpu_s(lambda: fleet.submit(method)),
        "from then until all train, s": cpu_s(fleet.run_until_training),
        "heartbeat in the job, µs": heartbeat_us(),
        "re-announcement with its presence and heartbeat, ms": 1e3 * cpu_s(reconnect) / len(fleet.agents),
        "answer to `node list`, s": cpu_s(lambda: fleet.ask("node.list")),
        "answer to `job status`, s": cpu_s(lambda: fleet.ask("job.status", job=JOB)),
        "end of the job, s": cpu_s(fleet.finish),
    }


def measure_desired_messages(nodes: int, method: str) -> dict[str, float]:
    """Measure the bytes and the number of the `Desired` messages, which tell each node what to run."""
    fleet = VirtualTimeFleet(nodes)
    fleet.counts.clear()
    fleet.submit(method)
    fleet.run_until_training()
    startup_counts = fleet.counts.copy()
    fleet.counts.clear()
    fleet.leave_and_return(max(fleet.agents))
    return {
        "from submit until all train, MB": startup_counts["desired"] / 1e6,
        "from submit until all train, messages": startup_counts["tables"],
        "one node leaves and returns, kB": fleet.counts["desired"] / 1e3,
        "one node leaves and returns, messages": fleet.counts["tables"],
    }
