"""Measures what moving training examples between nodes saves on an unequal fleet: `python -m bench.movement.live`.

In network-aware learning (Tu et al. 2020), examples ("rows") arrive over time, and a plan decides whether each is
processed on its node, sent to another node, or discarded. Here real agents and mosquitto run on this machine. One agent
computes for only a quarter of the time, and another reaches the broker through a slow proxy.

The arms of the experiment alternate, with the same seed and the same arrivals. The costs are those that the training
nodes measured, in seconds.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from statistics import median
from typing import Any, Final

from msgspec import Struct

from fog_common.wire.api.requests import ReadNode, SubmitJob
from fog_common.wire.api.row_movement import RowCosts, RowMovementReport
from fogctl.show.output import align_columns
from foglearn.client import Client
from foglearn.demo.unequal_fleet import DESCRIPTION, UnequalFleet
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import full_status, require_finished, wait_until_ended

NODES: Final = 4
REPEATS: Final = 3
DISCARD_COST: Final = 2.0
"""The cost of discarding an example, as a multiple of the mean cost of processing one."""
ARMS: Final[dict[str, Mapping[str, Any]]] = {
    "none": {"way": "none"},
    "optimal": {"way": "optimal", "discard": DISCARD_COST},
    "no discards": {"way": "optimal", "discard": 1e6},
}
"""The job's `method.movement` section for each arm. `way` chooses how the movement is planned."""
ROUNDS, INTERVALS = 20, 5
JOB: Final[dict[str, Any]] = {
    "model": {"name": "cnn", "channels": [8, 16], "hidden": 32},
    "data": {"name": "mnist", "train_limit": 36_000, "arrive": {"intervals": ROUNDS * INTERVALS}},
    "train": {"rounds": ROUNDS, "batch_size": 16, "lr": 0.05},
    "nodes": {"count": NODES},
    "evaluation": {"every": ROUNDS},
    "privacy": {"share_samples": True},
}


class Trial(Struct, frozen=True):
    """The result of one job."""

    moved: RowMovementReport
    accuracy: float
    wall_s: float


def run_trial(client: Client, arm: str, number: int) -> Trial:
    """Run one job of an arm. Raise JobFailed if it fails, and ConfigError if the data set is missing."""
    method = {"name": "network_aware", "local_steps": INTERVALS, "movement": ARMS[arm]}
    job = client.ask(SubmitJob({**JOB, "name": f"{arm.replace(' ', '-')}-{number}", "method": method})).job
    wait_until_ended(client, job)
    status = require_finished(full_status(client, job))
    assert status.rows_moved is not None
    return Trial(status.rows_moved, status.metrics["accuracy"], status.wall_s)


def describe_links(fleet: LocalFleet, client: Client, timeout_s: float = 60.0) -> str:
    """Wait for the link rates that the agents measure when they start, and return them as a line of text."""
    deadline = time.monotonic() + timeout_s
    while True:
        rates = {node: client.ask(ReadNode(node)).profile.bandwidth_bytes_s for node in fleet.agents}
        if all(rates.values()) or time.monotonic() > deadline:
            return ", ".join(
                f"{node} {f'{rate / 1e6:.3g} MB/s' if rate else 'nothing yet'}" for node, rate in rates.items()
            )
        time.sleep(0.2)


def format_costs(costs: RowCosts) -> tuple[str, ...]:
    return tuple(f"{cost:.1f}" for cost in (costs.total, costs.processing, costs.sending, costs.discarding))


def main() -> int:
    write = sys.stdout.write
    write(f"{NODES} nodes; {DESCRIPTION}\n")
    write(
        "unit of all costs: seconds = processing (for which a node was busy with examples, as its trainer measured)\n"
    )
    write("  + transfer (bytes of the examples sent / measured rate of the slower link) + discarded examples x f\n")
    write(f"  f = {DISCARD_COST:g} times the mean time to process an example, measured in the round before\n")
    trials: dict[str, list[Trial]] = {arm: [] for arm in ARMS}
    columns = ("arm", "cost", "processing", "transfer", "discards", "examples sent", "discarded", "accuracy", "wall")
    with (
        tempfile.TemporaryDirectory() as folder,
        UnequalFleet(Path(folder), NODES, broker="mosquitto") as fleet,
        fleet.client() as client,
    ):
        fleet.wait_for_nodes(client, NODES + 1)
        write(f"measured by the agents: {describe_links(fleet, client)}\n")
        rows: list[tuple[str, ...]] = [columns]
        for number in range(1, REPEATS + 1):
            for arm, arm_trials in trials.items():
                result = run_trial(client, arm, number)
                arm_trials.append(result)
                moved = result.moved
                rows.append(
                    (
                        arm,
                        *format_costs(moved.measured),
                        str(moved.sent),
                        str(moved.discarded),
                        f"{result.accuracy:.4f}",
                        f"{result.wall_s:.0f} s",
                    )
                )
                flows = ", ".join(f"{flow.sender} -> {flow.receiver} {flow.rows}" for flow in moved.flows[:4])
                sys.stderr.write(f"{'  '.join(rows[-1])}  {flows}\n")
    write("\n".join(align_columns(rows)) + "\n")
    costs = {arm: median(result.moved.measured.total for result in arm_trials) for arm, arm_trials in trials.items()}
    accuracies = {arm: median(result.accuracy for result in arm_trials) for arm, arm_trials in trials.items()}
    for arm in ARMS:
        change = ""
        if arm != "none":
            saving = 1 - costs[arm] / costs["none"]
            accuracy_points = 100 * (accuracies[arm] - accuracies["none"])
            change = f"; {saving:.0%} less, accuracy {accuracy_points:+.1f} points"
        write(f"median of {REPEATS}, {arm}: cost {costs[arm]:.1f} s, accuracy {accuracies[arm]:.4f}{change}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
