"""Reproduces Fig. 8 of network-aware learning (Tu et al. 2020): costs by topology, over LTE and over WiFi.

All costs are in milliseconds, and the unit cost is their total per point. In the paper's notation, c_i is the cost of
processing a point on node i, c_ij that of sending it to node j, and f that of discarding it (`error_cost`).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, format_verdict, verdict_above
from fog_lab.papers.network_aware.fleet import (
    LinkEnds,
    OffloadingFleet,
    PointCosts,
    hierarchy,
    mean_component,
    small_world,
)
from fog_lab.papers.network_aware.learning import MODELS
from fog_lab.papers.network_aware.runs import SYNTHETIC_COSTS_NOTE, cost_seeds, sweep_costs
from fog_learning.data.known import known_shape
from fog_learning.models import resolve_model
from fog_learning.protocols.offload.movement.planning import cheapest_plan
from fog_learning.protocols.offload.movement.problem import MovementPlan, MovementProblem, full_mesh
from fog_sim.links import PRESETS, Fleet

MEDIA: Final = {"LTE": "lte", "WiFi": "wifi"}
"""The simulator's link preset for each medium."""
TOPOLOGIES: Final = ("social", "hierarchical", "full")
REWIRE_PROBABILITY: Final = 0.1
DISCARD_COST_FACTOR: Final = 1.4
"""The cost of discarding a point divided by the mean cost of processing one. It is 0.7 / 0.5, as in Table III."""


def run(settings: ExperimentSettings, fleet: OffloadingFleet = OffloadingFleet(nodes=30)) -> ExperimentOutcome:
    outcome = ExperimentOutcome(simulated=[SYNTHETIC_COSTS_NOTE])
    processing_ms = _processing_ms(fleet.data)
    transfer_ms = {medium: _transfer_ms(PRESETS[preset], fleet.data) for medium, preset in MEDIA.items()}
    outcome.setting = {
        "nodes": fleet.nodes,
        "intervals": fleet.intervals,
        "c_i": f"{processing_ms:.2f} ms on average",
        "c_ij": ", ".join(f"{medium} {sum(up_down_ms):.2f} ms" for medium, up_down_ms in transfer_ms.items()),
        "f": f"{DISCARD_COST_FACTOR * processing_ms:.2f} ms",
        "seeds": len(cost_seeds(settings)),
    }
    outcome.assumptions = [
        "The paper's traces are not public. Links: an example's bytes up from the sender and down to the receiver, "
        "at the rates of the simulator's presets, which differ from node to node as in the simulator (see `fogctl docs "
        "simulate`). Latency is left out, because a node sends many points at once.",
        "Processing: the CNN's FLOPs on the simulator's node, a board of the Raspberry Pi's kind. "
        "A node's mean time is U(0, 2) times that, and its time in an interval is U(0.5, 1.5) times its mean. "
        f"A discarded point costs {DISCARD_COST_FACTOR} times the mean, as in table III.",
        f"{fleet.nodes} nodes. Social: Watts and Strogatz, n/5 neighbours, "
        f"{REWIRE_PROBABILITY:.0%} of the links rewired. "
        "Hierarchical: each node in the third with the lowest processing cost is linked to two of the others.",
    ]
    costs = {
        medium: sweep_costs(
            outcome,
            settings,
            "topology",
            {topology: partial(_plan_on_topology, fleet, medium, topology) for topology in TOPOLOGIES},
            f"{medium}, ms",
        )
        for medium in MEDIA
    }
    outcome.findings = _verdicts(costs)
    return outcome


def _processing_ms(data: str) -> float:
    """Milliseconds to train on one example: a forward pass, and a backward one that takes twice as long."""
    shape = known_shape(data)
    assert shape is not None
    forward_flops = float(resolve_model(MODELS["CNN"], *shape).flops)
    # The simulator's `Fleet` describes links and hardware. Only its default node is needed here.
    default_node = Fleet(link=PRESETS["lan"].link).node
    return 3 * 1000 * forward_flops / default_node.flops


def _transfer_ms(preset: Fleet, data: str) -> tuple[float, float]:
    """Return the milliseconds to upload and to download an example with its label, at one byte per value."""
    shape = known_shape(data)
    assert shape is not None and preset.link is not None
    input_shape = shape[0]
    example_bytes = 1 + float(np.prod(input_shape))
    return 1000 * example_bytes / preset.link.up_bytes_s, 1000 * example_bytes / preset.link.down_bytes_s


def _plan_on_topology(
    fleet: OffloadingFleet, medium: str, topology: str, seed: int
) -> tuple[MovementProblem, MovementPlan]:
    """Draw a problem whose costs are the times on this medium and topology, and return it with its cheapest plan."""
    preset = PRESETS[MEDIA[medium]]
    up_ms, down_ms = _transfer_ms(preset, fleet.data)
    rng = np.random.default_rng((seed, fleet.nodes, 8))  # any constant that sets this stream apart
    mean_compute_ms = rng.uniform(0, 2 * _processing_ms(fleet.data), fleet.nodes)
    # Factors on the preset's link rates, by which the nodes differ.
    up_speeds, down_speeds = rng.uniform(1 - preset.spread, 1 + preset.spread, (2, fleet.nodes))
    # The extra interval processes the points that were sent in the last one.
    compute_ms = mean_compute_ms * rng.uniform(0.5, 1.5, (fleet.intervals + 1, fleet.nodes))
    links = _topology_links(topology, mean_compute_ms, seed)  # (sender, receiver) for each edge of the graph
    problem = fleet.draw_problem(seed, links)
    senders = links[:, 0]
    receivers = links[:, 1]
    transfer_ms = up_ms / up_speeds[senders] + down_ms / down_speeds[receivers]
    discard_ms = np.full_like(compute_ms, DISCARD_COST_FACTOR * _processing_ms(fleet.data))
    problem = replace(
        problem,
        compute_cost=compute_ms,
        transfer_cost=np.tile(transfer_ms, (fleet.intervals, 1)),
        error_cost=discard_ms,
    )
    return problem, cheapest_plan(problem)


def _topology_links(topology: str, costs: np.ndarray[tuple[int], np.dtype[np.float64]], seed: int) -> LinkEnds:
    if topology == "social":
        return small_world(len(costs), len(costs) // 5, REWIRE_PROBABILITY, seed)
    return hierarchy(costs, seed) if topology == "hierarchical" else np.array(full_mesh(len(costs)))


def _verdicts(costs: Mapping[str, Mapping[str, list[PointCosts]]]) -> list[str]:
    """Judge the paper's claims. `costs` has one value per seed for each medium and topology."""
    lines = []
    for medium, component in (("LTE", "process"), ("WiFi", "transfer")):
        for topology, seed_costs in costs[medium].items():
            mean_ms = {name: mean_component(seed_costs, name) for name in ("process", "transfer", "discard")}
            evidence = ", ".join(f"{name} {value:.2f} ms" for name, value in mean_ms.items())
            lines.append(
                format_verdict(
                    f"{medium}, {topology}: the {component} cost is the largest",
                    mean_ms[component] == max(mean_ms.values()),
                    evidence,
                )
            )
    for topology in TOPOLOGIES:
        unit_costs = {medium: [each.unit for each in costs[medium][topology]] for medium in MEDIA}
        lines.append(
            verdict_above(f"{topology}: WiFi costs more than LTE", unit_costs["WiFi"], unit_costs["LTE"], " ms")
        )
    social, hierarchical = (mean_component(costs["LTE"][topology], "unit") for topology in ("social", "hierarchical"))
    lines.append(
        format_verdict(
            "LTE: social and hierarchical cost the same, within 5 %",
            abs(hierarchical / social - 1) <= 0.05,
            f"{hierarchical / social - 1:+.0%}",
        )
    )
    for component, costlier, cheaper in (("transfer", "hierarchical", "social"), ("discard", "social", "hierarchical")):
        values = {
            topology: [getattr(each, component) for each in costs["WiFi"][topology]] for topology in (costlier, cheaper)
        }
        lines.append(
            verdict_above(
                f"WiFi: the {component} cost is higher in the {costlier} topology than in the {cheaper} one",
                values[costlier],
                values[cheaper],
                " ms",
            )
        )
    return lines
