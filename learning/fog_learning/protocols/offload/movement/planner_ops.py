"""The op of a planner: where rows are processed, from what the trainers measured."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import UNSET

from fog_learning.core.op import Arguments
from fog_learning.job.objectives import Prices
from fog_learning.protocols.offload.movement.costs import PARTS, processing_price, sending_price
from fog_learning.protocols.offload.movement.messages import RowNode

if TYPE_CHECKING:
    import numpy as np

    from fog_learning.core.array_backend import ArrayBackend
    from fog_learning.core.backend import OpResult

    Array = np.ndarray[Any, Any]

NEIGHBOURS: Final = 16
"""Receivers that a node considers, those that process a row most cheaply."""


HOPE: Final = 0.9
"""A node that has no rows to process counts as so much faster after each round: it gets some at last, and is measured again."""
WORTH: Final = 0.1
"""Part of its cost that a row must save to be sent: smaller differences between nodes are chance."""
SHOWN: Final = 5
"""Flows that people are told of."""


def plan_rows(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """`flows{slot}` for each node of `nodes`, as `fog_learning.protocols.offload.movement.row_ops` reads them; numbers: `saving`, the part of the cost without movement that
    the plan saves; what a row that arrives is to cost on average, by figures.PARTS; `discard`, the price of a discarded row;
    `partI.J`, the part of slot I's rows that go to slot J, of the largest flows.
    Links between nodes that do not all consent are left out."""
    import numpy as np

    from fog_learning.core.arrays import Arrays

    nodes = msgspec.json.decode(str(numbers["nodes"]), type=list[RowNode])
    links, sent, discarded, figures = planned_rows(nodes, numbers, inputs.get("may_move", lambda sender, receiver: True))
    outputs = {}
    for at, node in enumerate(nodes):
        mine = [(nodes[to].report.slot, part) for (sender, to), part in zip(links, sent, strict=True) if sender == at and part > 0]
        outputs[f"flows{node.report.slot}"] = Arrays(
            {
                "to": np.array([slot for slot, _ in mine], dtype=np.int64),
                "sent": np.array([part for _, part in mine], dtype=np.float64),
                "discarded": np.array(discarded[at], dtype=np.float64),
            }
        )
    most = sorted(zip(sent, links, strict=True), reverse=True)[:SHOWN]
    flows = {f"part{nodes[sender].report.slot}.{nodes[to].report.slot}": part for part, (sender, to) in most if part > 0}
    return outputs, {**figures, **flows}


def planned_rows(
    nodes: list[RowNode], numbers: Arguments, may_move: Callable[[int, int], bool]
) -> tuple[list[tuple[int, int]], list[float], list[float], dict[str, float]]:
    """(links by the indices of their nodes, part of the sender's rows on each, part of each node's rows that is discarded, numbers of plan_rows but
    for the flows). may_move: (sender's slot, receiver's). ConfigError without a solver where one is needed, ImportError without numpy."""
    import numpy as np

    from fog_learning.protocols.offload.movement.planning import cheapest_plan
    from fog_learning.protocols.offload.movement.problem import movement_problem, plan_of
    from fog_learning.protocols.offload.movement.theory import cheapest_ways

    prices, intervals = msgspec.json.decode(str(numbers["prices"]), type=Prices), int(numbers["intervals"])
    rows = np.array([round(node.report.arrived) for node in nodes])
    row_s = [max(node.report.row_s * HOPE**node.report.age, 1e-9) for node in nodes]
    speed = 1.0 / np.array(row_s)
    compute = np.array([processing_price(seconds, node.link, prices) for seconds, node in zip(row_s, nodes, strict=True)])
    links = [(sender, to) for sender, to in _links(nodes, compute) if may_move(nodes[sender].report.slot, nodes[to].report.slot)]
    transfer = [sending_price(nodes[sender].report.row_bytes, nodes[sender].link, nodes[to].link, prices) for sender, to in links]
    room = np.maximum(np.ceil(float(numbers["load"]) * rows.sum() * speed / speed.sum()), 1)
    mean = float((compute * rows).sum() / max(1, rows.sum()))
    problem = movement_problem(
        np.tile(rows, (intervals, 1)),
        links,
        compute_cost=compute,
        transfer_cost=np.array(transfer),
        compute_capacity=np.maximum(room, rows if numbers["how"] == "none" else 0),
        error_cost=float(numbers["discard"]) * mean,
        error="sqrt" if numbers["error"] == "sqrt" else "linear",
    )
    nothing = plan_of(problem, np.zeros_like(problem.transfer_capacity), np.zeros_like(problem.arrivals))
    chosen = replace(problem, transfer_cost=problem.transfer_cost + WORTH * problem.compute_cost[:-1, problem.senders])
    plan = cheapest_ways(chosen) if numbers["how"] == "theorem3" else cheapest_plan(chosen, within=1e-4)
    plan = plan_of(problem, plan.moved, plan.discarded)
    total = np.maximum(problem.arrivals.sum(axis=0), 1)
    sent = [float(part) for part in plan.moved.sum(axis=0) / total[problem.senders]] if links else []
    costs = (plan.process_cost, plan.transfer_cost, plan.error_cost)
    figures = {"saving": 1.0 - plan.cost / nothing.cost if nothing.cost else 0.0}
    figures |= {part: float(cost) / max(1, int(problem.arrivals.sum())) for part, cost in zip(PARTS, costs, strict=True)}
    return links, sent, [float(part) for part in plan.discarded.sum(axis=0) / total], {**figures, "discard": float(numbers["discard"]) * mean}


def _links(nodes: list[RowNode], compute: Array) -> list[tuple[int, int]]:
    cheapest, links = compute.argsort(kind="stable").tolist(), []
    for sender, node in enumerate(nodes):
        reach = node.report.reach
        near = cheapest if reach is UNSET else [to for to in cheapest if nodes[to].report.slot in reach.members]
        links += [(sender, to) for to in near[: NEIGHBOURS + 1] if to != sender]
    return links
