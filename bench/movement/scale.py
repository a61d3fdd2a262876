"""Measures the CPU time and memory of planning data movement, and compares them with interior-point solvers.

In network-aware learning (Tu et al. 2020), a plan decides for each time interval which node processes which training
examples. Its "error cost" models the accuracy that is lost with fewer examples, and is `linear` or convex (`sqrt`).
Each measurement solves random problems on a full mesh of nodes, in a process of its own.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from fog_lab.papers.network_aware.solvers import CONVEX_TOLERANCE, INTERVALS, run_in_subprocess
from fog_learning.protocols.offload.movement.problem import ErrorCost


def measure() -> dict[str, dict[str, Any]]:
    """Return the results by name. Those of `solver_ratio` are left out, because they take up to half an hour."""
    linear = _run_isolated("planned", "linear", 100)
    window = _run_isolated("windows")
    convex = _run_isolated("planned", "sqrt", 100, INTERVALS, CONVEX_TOLERANCE)
    exact = _run_isolated("planned", "sqrt", 10)
    return {
        "plan_linear_s": {"value": linear["seconds"], "points": linear["points"], "links": 9900 * INTERVALS},
        "plan_linear_gb": {"value": linear["gb"]},
        "plan_convex_s": {"value": convex["seconds"], "gb": convex["gb"]},
        "plan_exact_s": {"value": exact["seconds"]},
        "plan_window_s": {"value": window["seconds"], "median": window["median"]},
    }


def solver_ratio(error: ErrorCost, sizes: Sequence[int], timeout_s: int = 600) -> dict[str, Any]:
    """Compare our solver with an interior-point solver on `sizes`, which are rising numbers of nodes.

    The result is that of the largest size which the other solver finishes within `timeout_s` CPU seconds. `value` is
    its CPU time divided by ours, or NaN if it finishes none. `above` is the fraction by which our plan costs more than
    its plan.
    """
    last_finished: dict[str, Any] = {"value": math.nan}
    for nodes in sizes:
        interior_point = run_in_subprocess("interior", error, nodes, limit_s=timeout_s)
        if isinstance(interior_point, str):
            return {**last_finished, "unfinished": f"{nodes} nodes: {interior_point}"}
        ours = _run_isolated("planned", error, nodes, INTERVALS, CONVEX_TOLERANCE if error == "sqrt" else 0.0)
        details = {
            "nodes": nodes,
            "ours_s": ours["plan_s"],
            "interior_s": interior_point["plan_s"],
            "above": ours["cost"] / interior_point["cost"] - 1,
        }
        last_finished = {"value": interior_point["plan_s"] / ours["plan_s"], **details}
    return last_finished


def _run_isolated(*arguments: object) -> dict[str, float]:
    """Run a measurement in a subprocess. The arguments are its name in `solvers.CASES`, followed by its own."""
    result = run_in_subprocess(*arguments)
    if isinstance(result, str):
        raise RuntimeError(f"{' '.join(map(str, arguments))}: {result}")
    return result
