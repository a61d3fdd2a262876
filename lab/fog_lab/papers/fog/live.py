"""The live part of fog-vs-fl: a star and a tree on agents and bridged brokers of this machine."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from fog_lab.papers.base import Outcome, TableRow, held
from fog_lab.papers.fog.grid import ClusterSchedule, Workload

LIVE: Final = Workload(data="digits", hidden=64, clusters=2, batch=32, local_steps=10)
SIZE: Final = 3
ROUNDS: Final = 20


def live(outcome: Outcome, say: Callable[[str], None], on_a_fleet: Callable[[dict[str, Any], int, int], dict[str, Any]]) -> None:
    """Run fedavg and fog on agents and brokers of this machine; add rows with the bytes of the jobs' status, and findings."""
    name = f"live: {LIVE.clusters} sites of {SIZE}"
    devices = LIVE.clusters * SIZE
    statuses: dict[str, dict[str, Any]] = {}
    for method, turns in (("fedavg", 0), ("fog", 1)):
        say(f"{name}: {method}")
        spec = {**LIVE.spec(ClusterSchedule(SIZE, turns, 1), ROUNDS, 0), "nodes": {"select": {"tier": ["edge"]}}}
        statuses[method] = status = on_a_fleet(spec, devices, LIVE.clusters)
        moved, rounds = status["bytes"], status["round"]
        up = {"between layers": moved["up"] + moved["down"] + moved["cast"], "d2d": moved["d2d"], "through the cloud's broker": _crossing(status)}
        rows = [TableRow(row=name, column=f"{method} {what}", ours=count / rounds, unit="B per round") for what, count in up.items()]
        outcome.rows += [*rows, TableRow(row=name, column=f"{method} accuracy", ours=status["metrics"]["accuracy"], unit="fraction")]
    ours = {row.column: row.ours for row in outcome.rows if row.row == name and row.ours is not None}
    more = {"live": True, "cluster_size": SIZE, "devices": devices}
    saving, gap = 1 - ours["fog between layers"] / ours["fedavg between layers"], ours["fedavg accuracy"] - ours["fog accuracy"]
    outcome.rows.append(TableRow(row=name, column="between_layers_saved", ours=saving, unit="fraction", more=more, note="a broadcast counted once"))
    outcome.rows.append(TableRow(row=name, column="accuracy_gap", ours=gap, unit="fraction", more=more))
    strays = sum(status["stray_bytes"] for status in statuses.values())
    outcome.findings.append(held("live: no byte of a site's own traffic at another broker", strays == 0, f"{strays} B"))
    outcome.findings.append(held("live: fog sends less between layers than fedavg", saving > 0, f"{saving:.0%} less, gap in accuracy {gap:+.3f}"))
    outcome.simulated.append(
        f"{name}: not simulated: agents, workers and brokers of this machine, real torch; after {ROUNDS} rounds. between layers: payloads of the "
        "planes up, down and cast, as published (fedavg's broadcast counts once, so its figure is a lower bound); d2d: inside the sites."
    )


def _crossing(status: dict[str, Any]) -> int:
    """Payload bytes of the planes `to` and `cast` at the cloud's broker, including control messages of the fleet."""
    passed = status["broker_bytes"]["cloud"]
    return int(passed["to"] + passed["cast"])
