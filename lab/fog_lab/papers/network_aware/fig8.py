"""Network-aware learning, Fig. 8: costs by topology, with the links of LTE and WiFi. Costs are milliseconds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from fog_lab.papers.base import ExperimentSettings, Outcome, above, held
from fog_lab.papers.network_aware.fleet import LinkEnds, MovingFleet, PointCosts, hierarchy, mean, small_world
from fog_lab.papers.network_aware.learning import MODELS
from fog_lab.papers.network_aware.runs import SYNTHETIC, cost_seeds, sweep
from fog_learning.data.known import known_shape
from fog_learning.models import resolve_model
from fog_learning.protocols.offload.movement.planning import cheapest_plan
from fog_learning.protocols.offload.movement.problem import MovementPlan, MovementProblem, full_mesh
from fog_sim.links import PRESETS, Fleet

MEDIA: Final = {"LTE": "lte", "WiFi": "wifi"}
TOPOLOGIES: Final = ("social", "hierarchical", "full")
REWIRED: Final = 0.1
DISCARD: Final = 1.4
"""f by the mean cost of processing, as 0.7 by 0.5."""


def run(settings: ExperimentSettings, fleet: MovingFleet | None = None) -> Outcome:
    """fleet: for tests."""
    fleet = fleet or MovingFleet(nodes=30)
    outcome = Outcome(simulated=[SYNTHETIC])
    spent, sent = _processing(fleet.data), {medium: _transfer(PRESETS[preset], fleet.data) for medium, preset in MEDIA.items()}
    outcome.setting = {
        "nodes": fleet.nodes,
        "intervals": fleet.intervals,
        "c_i": f"{spent:.2f} ms on average",
        "c_ij": ", ".join(f"{medium} {sum(ways):.2f} ms" for medium, ways in sent.items()),
        "f": f"{DISCARD * spent:.2f} ms",
        "seeds": len(cost_seeds(settings)),
    }
    outcome.assumptions = [
        "The paper's traces are not public. Links: an example's bytes up from the sender and down to the receiver, at the rates of the simulator's "
        "presets, and each node's rates vary as they do there (see `fogctl docs simulate`). Latency is left out, "
        "because a node sends many points at once.",
        f"Processing: the CNN's FLOPs on the simulator's node, a board of the Raspberry Pi's kind. A node's mean is U(0, 2) times that, and varies by half "
        f"of itself from interval to interval. A discarded point costs {DISCARD} times the mean, as in table III.",
        f"{fleet.nodes} nodes. Social: Watts and Strogatz, n/5 neighbours, {REWIRED:.0%} of the links rewired. Hierarchical: the cheapest third, "
        "each with two others.",
    ]
    costs = {
        medium: sweep(
            outcome, settings, "topology", {topology: partial(_planned, fleet, medium, topology) for topology in TOPOLOGIES}, f"{medium}, ms"
        )
        for medium in MEDIA
    }
    outcome.findings = _verdicts(costs)
    return outcome


def _processing(data: str) -> float:
    """Milliseconds to train on one example: a forward pass, and a backward one that takes twice as long."""
    shape = known_shape(data)
    assert shape is not None
    return 3000 * float(resolve_model(MODELS["CNN"], *shape).flops) / Fleet(link=PRESETS["lan"].link).node.flops


def _transfer(preset: Fleet, data: str) -> tuple[float, float]:
    """Milliseconds (up, down) of an example with its label, one byte a value."""
    shape = known_shape(data)
    assert shape is not None and preset.link is not None
    size = 1000 * (1 + float(np.prod(shape[0])))
    return size / preset.link.up_bytes_s, size / preset.link.down_bytes_s


def _planned(fleet: MovingFleet, medium: str, topology: str, seed: int) -> tuple[MovementProblem, MovementPlan]:
    preset = PRESETS[MEDIA[medium]]
    up, down = _transfer(preset, fleet.data)
    dice = np.random.default_rng((seed, fleet.nodes, 8))
    usual = dice.uniform(0, 2 * _processing(fleet.data), fleet.nodes)
    speeds = dice.uniform(1 - preset.spread, 1 + preset.spread, (2, fleet.nodes))
    compute = usual * dice.uniform(0.5, 1.5, (fleet.intervals + 1, fleet.nodes))
    links = _links(topology, usual, seed)
    problem = fleet.problem(seed, links)
    transfer = up / speeds[0][links[:, 0]] + down / speeds[1][links[:, 1]]
    error = np.full_like(compute, DISCARD * _processing(fleet.data))
    problem = replace(problem, compute_cost=compute, transfer_cost=np.tile(transfer, (fleet.intervals, 1)), error_cost=error)
    return problem, cheapest_plan(problem)


def _links(topology: str, costs: np.ndarray[tuple[int], np.dtype[np.float64]], seed: int) -> LinkEnds:
    if topology == "social":
        return small_world(len(costs), len(costs) // 5, REWIRED, seed)
    return hierarchy(costs, seed) if topology == "hierarchical" else np.array(full_mesh(len(costs)))


def _verdicts(costs: Mapping[str, Mapping[str, list[PointCosts]]]) -> list[str]:
    lines = []
    for medium, part in (("LTE", "process"), ("WiFi", "transfer")):
        for topology, found in costs[medium].items():
            shares = {name: mean(found, name) for name in ("process", "transfer", "discard")}
            how = ", ".join(f"{name} {value:.2f} ms" for name, value in shares.items())
            lines.append(held(f"{medium}, {topology}: the {part} cost is the largest", shares[part] == max(shares.values()), how))
    for topology in TOPOLOGIES:
        units = {medium: [each.unit for each in costs[medium][topology]] for medium in MEDIA}
        lines.append(above(f"{topology}: WiFi costs more than LTE", units["WiFi"], units["LTE"], " ms"))
    social, tree = (mean(costs["LTE"][topology], "unit") for topology in ("social", "hierarchical"))
    lines.append(held("LTE: social and hierarchical cost the same, within 5 %", abs(tree / social - 1) <= 0.05, f"{tree / social - 1:+.0%}"))
    for part, more, less in (("transfer", "hierarchical", "social"), ("discard", "social", "hierarchical")):
        values = {topology: [getattr(each, part) for each in costs["WiFi"][topology]] for topology in (more, less)}
        lines.append(above(f"WiFi: the {part} cost is higher in the {more} topology than in the {less} one", values[more], values[less], " ms"))
    return lines
