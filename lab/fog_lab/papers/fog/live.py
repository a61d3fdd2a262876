"""The part of the experiment `fog-vs-fl` that runs on real processes, to check the simulated savings in traffic.

It runs federated averaging (a star) and fog learning (a tree whose clusters average by device-to-device, or `d2d`,
consensus; Hosseinalipour et al. 2020) on this machine.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from fog_lab.papers.base import ExperimentOutcome, TableRow
from fog_lab.papers.fog.grid import ClusterSchedule, Workload

LIVE_WORKLOAD: Final = Workload(data="digits", hidden=64, clusters=2, batch=32, local_steps=10)
CLUSTER_SIZE: Final = 3
ROUNDS: Final = 20


def report_live_runs(
    outcome: ExperimentOutcome,
    log: Callable[[str], None],
    run_on_fleet: Callable[[dict[str, Any], int, int], dict[str, Any]],
) -> None:
    """Run both methods, and add their bytes, accuracies and verdicts to the outcome.

    `run_on_fleet(job, agents, sites)` starts that many nodes, and returns the job's final status. In it, `bytes` is
    split by route: `up` and `down` between the layers of the tree, `cast` (broadcast) and `d2d`. `stray_bytes` is a
    site's internal traffic that reached another broker.
    """
    name = f"live: {LIVE_WORKLOAD.clusters} sites of {CLUSTER_SIZE}"
    devices = LIVE_WORKLOAD.clusters * CLUSTER_SIZE
    statuses: dict[str, dict[str, Any]] = {}
    for method, iterations in (("fedavg", 0), ("fog", 1)):
        log(f"{name}: {method}")
        # One local training per round, and seed 0. Without iterations of consensus, the job is a star.
        spec = {
            **LIVE_WORKLOAD.spec(ClusterSchedule(CLUSTER_SIZE, iterations, 1), ROUNDS, 0),
            "nodes": {"select": {"tier": ["edge"]}},
        }
        statuses[method] = status = run_on_fleet(spec, devices, LIVE_WORKLOAD.clusters)
        sent_bytes = status["bytes"]
        rounds = status["round"]
        traffic = {
            "between layers": sent_bytes["up"] + sent_bytes["down"] + sent_bytes["cast"],
            "d2d": sent_bytes["d2d"],
            "through the cloud's broker": _cloud_broker_bytes(status),
        }
        rows = [TableRow(name, f"{method} {label}", count / rounds, "B per round") for label, count in traffic.items()]
        outcome.rows += [
            *rows,
            TableRow(name, f"{method} accuracy", status["metrics"]["accuracy"], "fraction"),
        ]
    measured = {row.column: row.ours for row in outcome.rows if row.row == name and row.ours is not None}
    extra_json = {"live": True, "cluster_size": CLUSTER_SIZE, "devices": devices}
    saving = 1 - measured["fog between layers"] / measured["fedavg between layers"]
    gap = measured["fedavg accuracy"] - measured["fog accuracy"]
    outcome.rows.append(
        TableRow(
            name, "between_layers_saved", saving, "fraction", extra_json=extra_json, note="a broadcast counted once"
        )
    )
    outcome.rows.append(TableRow(name, "accuracy_gap", gap, "fraction", extra_json=extra_json))
    stray_bytes = sum(status["stray_bytes"] for status in statuses.values())
    outcome.add_verdict("live: no byte of a site's own traffic at another broker", stray_bytes == 0, f"{stray_bytes} B")
    outcome.add_verdict(
        "live: fog sends less between layers than fedavg", saving > 0, f"{saving:.0%} less, gap in accuracy {gap:+.3f}"
    )
    outcome.simulated.append(
        f"{name}: nothing is simulated. Agents, workers and brokers ran on this machine, and trained with torch for "
        f"{ROUNDS} rounds. 'between layers' is the payload that was sent up or down the tree or broadcast, counted at "
        "the sender. A broadcast counts once, so fedavg's figure is a lower bound. 'd2d' is the device-to-device "
        "traffic inside the sites."
    )


def _cloud_broker_bytes(status: dict[str, Any]) -> int:
    """Return the payload bytes at the cloud's broker: direct messages (`to`) and broadcasts, control included."""
    broker_bytes = status["broker_bytes"]["cloud"]
    return int(broker_bytes["to"] + broker_bytes["cast"])
