"""Work out from the trainers' measurements where their training rows should be processed.

This is the planning step of network-aware learning (Tu et al. 2020). A "flow" is the fraction of its rows that a
trainer sends to another.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import UNSET

from fog_learning.core.op import Arguments
from fog_learning.job.objectives import Prices
from fog_learning.protocols.offload.movement.costs import COST_COMPONENTS, processing_price, sending_price
from fog_learning.protocols.offload.movement.messages import RowNode

if TYPE_CHECKING:
    from fog_learning.array_type import Array
    from fog_learning.core.array_backend import ArrayBackend
    from fog_learning.core.backend import OpResult

MAX_RECEIVERS: Final = 16
"""The number of receivers that a node considers. It takes those that process a row most cheaply."""


IDLE_TIME_DECAY: Final = 0.9
"""An idle node's time per row shrinks by this factor each round, so that it eventually gets rows and is timed again."""
MIN_SAVING_FRACTION: Final = 0.1
"""The fraction of its cost that sending a row must save. Smaller differences between nodes are noise."""
MAX_SHOWN_FLOWS: Final = 5
"""The number of flows that the job's status shows."""


def plan_rows(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Output the plan `flows{slot}` for each node in the param `nodes`.

    It holds the receivers' slots in `to`, the fraction of the rows for each in `sent`, and the fraction `discarded`.
    Links between nodes that do not both consent are left out. The metrics are:

    - `saving`, the fraction of the cost without movement that the plan saves;
    - one for each of COST_COMPONENTS, with the planned mean cost of an arriving row;
    - `discard`, the price of a discarded row;
    - `partI.J` for the largest flows, the fraction of slot I's rows that go to slot J.
    """
    import numpy as np

    from fog_learning.core.arrays import Arrays

    nodes = msgspec.json.decode(str(params["nodes"]), type=list[RowNode])
    links, sent_fractions, discarded_fractions, metrics = solve_row_plan(
        nodes, params, inputs.get("may_move", lambda sender, receiver: True)
    )
    outputs = {}
    for node_index, node in enumerate(nodes):
        outgoing = [
            (nodes[receiver].report.slot, fraction)
            for (sender, receiver), fraction in zip(links, sent_fractions, strict=True)
            if sender == node_index and fraction > 0
        ]
        outputs[f"flows{node.report.slot}"] = Arrays(
            {
                "to": np.array([slot for slot, _ in outgoing], dtype=np.int64),
                "sent": np.array([fraction for _, fraction in outgoing], dtype=np.float64),
                "discarded": np.array(discarded_fractions[node_index], dtype=np.float64),
            }
        )
    largest_flows = sorted(zip(sent_fractions, links, strict=True), reverse=True)[:MAX_SHOWN_FLOWS]
    flows = {
        f"part{nodes[sender].report.slot}.{nodes[receiver].report.slot}": fraction
        for fraction, (sender, receiver) in largest_flows
        if fraction > 0
    }
    return outputs, {**metrics, **flows}


def solve_row_plan(
    nodes: list[RowNode], params: Arguments, may_move: Callable[[int, int], bool]
) -> tuple[list[tuple[int, int]], list[float], list[float], dict[str, float]]:
    """Find the cheapest plan for these nodes.

    Args:
        params: `how` is the planning method, where "theorem3" ignores capacities. With the linear error cost that is
            the paper's closed form, which needs no solver.
            `discard` is the cost of discarding a row, as a multiple of the mean cost of processing one, and `error`
            says how it prices lost accuracy. `load` is a node's capacity, as a multiple of its share of the rows by
            speed. `intervals` is the number of intervals to plan. `prices` says, in JSON, what a second, a joule and a
            megabyte cost.
        may_move: Says whether rows may move from a sender's slot to a receiver's slot.

    Returns:
        The links as pairs of indices into `nodes`, the fraction of the sender's rows on each link, the fraction of each
            node's rows that is discarded, and the metrics of `plan_rows` except for the flows.

    Raises:
        ConfigError: The problem needs a solver, and none is installed.
        ImportError: numpy is not installed.
    """
    import numpy as np

    from fog_learning.protocols.offload.movement.planning import cheapest_plan
    from fog_learning.protocols.offload.movement.problem import build_plan, movement_problem

    prices = msgspec.json.decode(str(params["prices"]), type=Prices)
    intervals = int(params["intervals"])
    rows = np.array([round(node.report.rows_per_interval) for node in nodes])
    seconds_per_row = [max(node.report.row_s * IDLE_TIME_DECAY**node.report.rounds_since_timed, 1e-9) for node in nodes]
    speed = 1.0 / np.array(seconds_per_row)
    # `node.link` describes one node's own connection, whereas `links` are the pairs between which rows may move.
    compute_cost = np.array(
        [processing_price(seconds, node.link, prices) for seconds, node in zip(seconds_per_row, nodes, strict=True)]
    )
    links = [
        (sender, receiver)
        for sender, receiver in _candidate_links(nodes, compute_cost)
        if may_move(nodes[sender].report.slot, nodes[receiver].report.slot)
    ]
    transfer_cost = [
        sending_price(nodes[sender].report.row_bytes, nodes[sender].link, nodes[receiver].link, prices)
        for sender, receiver in links
    ]
    capacity = np.maximum(np.ceil(float(params["load"]) * rows.sum() * speed / speed.sum()), 1)
    if params["how"] == "theorem3":
        capacity = np.full(len(nodes), np.inf)
    mean_compute_cost = float((compute_cost * rows).sum() / max(1.0, float(rows.sum())))
    problem = movement_problem(
        np.tile(rows, (intervals, 1)),
        links,
        compute_cost=compute_cost,
        transfer_cost=np.array(transfer_cost),
        # With the planning method "none", every node has room for at least its own rows.
        compute_capacity=np.maximum(capacity, rows if params["how"] == "none" else 0),
        error_cost=float(params["discard"]) * mean_compute_cost,
        error="sqrt" if params["error"] == "sqrt" else "linear",
    )
    no_movement_plan = build_plan(problem, np.zeros_like(problem.transfer_capacity), np.zeros_like(problem.arrivals))
    # Make sending dearer by the saving that it must bring. `compute_cost` has an extra last interval, in which the rows
    # sent last are processed and nothing is sent.
    penalised_problem = replace(
        problem, transfer_cost=problem.transfer_cost + MIN_SAVING_FRACTION * problem.compute_cost[:-1, problem.senders]
    )
    plan = cheapest_plan(penalised_problem, within=1e-4)  # at most this fraction dearer than the optimum
    plan = build_plan(problem, plan.moved, plan.discarded)  # price it without the penalty
    total_arrivals = np.maximum(problem.arrivals.sum(axis=0), 1)
    sent_fractions: list[float] = []
    if links:
        sent_fractions = (plan.moved.sum(axis=0) / total_arrivals[problem.senders]).tolist()
    costs = (plan.process_cost, plan.transfer_cost, plan.error_cost)
    metrics = {"saving": 1.0 - plan.cost / no_movement_plan.cost if no_movement_plan.cost else 0.0}
    for component, cost in zip(COST_COMPONENTS, costs, strict=True):
        metrics[component] = float(cost) / max(1, int(problem.arrivals.sum()))
    metrics["discard"] = float(params["discard"]) * mean_compute_cost
    discarded_fractions = (plan.discarded.sum(axis=0) / total_arrivals).tolist()
    return links, sent_fractions, discarded_fractions, metrics


def _candidate_links(nodes: list[RowNode], compute_cost: Array) -> list[tuple[int, int]]:
    cheapest = compute_cost.argsort(kind="stable").tolist()
    links = []
    for sender, node in enumerate(nodes):
        reachable_slots = node.report.reachable_slots
        candidates = cheapest
        if reachable_slots is not UNSET:
            candidates = [receiver for receiver in cheapest if nodes[receiver].report.slot in reachable_slots.members]
        links += [(sender, receiver) for receiver in candidates[: MAX_RECEIVERS + 1] if receiver != sender]
    return links
