"""Seconds and memory of planning, beside interior-point solvers, and their bars."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

from fog_lab.papers.network_aware.solvers import CLOSE, INTERVALS, alone
from fog_learning.protocols.offload.movement.problem import ErrorCost

BARS: Final[dict[str, tuple[str, float, str]]] = {
    "plan_linear_s": ("at most", 3.0, "plan for 100 nodes x 100 intervals, linear error cost, CPU s with building"),
    "plan_linear_gb": ("at most", 2.0, "memory of that process, GB"),
    "plan_convex_s": ("at most", 10.0, "the same with the convex error cost, proven within 0.01 %, CPU s"),
    "plan_exact_s": ("at most", 3.0, "10 nodes x 100 intervals, convex, exact, CPU s"),
    "plan_window_s": ("at most", 0.2, "20 nodes x 10 intervals, exact, the slowest of 40, CPU s"),
    "plan_linear_ratio": ("at least", 20.0, "linear: CPU s of HiGHS' interior point / ours, largest size that it finishes"),
    "plan_convex_ratio": ("at least", 20.0, "convex: CPU s of Clarabel / ours, largest size that it finishes"),
}


def measure() -> dict[str, dict[str, Any]]:
    """The figures of BARS but for the ratios, which take up to half an hour."""
    linear, window = _made("planned", "linear", 100), _made("windows")
    convex, exact = _made("planned", "sqrt", 100, INTERVALS, CLOSE), _made("planned", "sqrt", 10)
    return {
        "plan_linear_s": {"value": linear["seconds"], "points": linear["points"], "links": 9900 * INTERVALS},
        "plan_linear_gb": {"value": linear["gb"]},
        "plan_convex_s": {"value": convex["seconds"], "gb": convex["gb"]},
        "plan_exact_s": {"value": exact["seconds"]},
        "plan_window_s": {"value": window["seconds"], "median": window["median"]},
    }


def ratio(error: ErrorCost, sizes: Sequence[int], limit_s: int = 600) -> dict[str, Any]:
    """value: CPU seconds of the interior point / ours at the largest of the rising `sizes` (nodes) that it finishes within `limit_s` CPU seconds; nan
    if it finishes none. above: our cost / its cost - 1."""
    best: dict[str, Any] = {"value": math.nan}
    for nodes in sizes:
        theirs = alone("interior", error, nodes, limit_s=limit_s)
        if isinstance(theirs, str):
            return {**best, "unfinished": f"{nodes} nodes: {theirs}"}
        ours = _made("planned", error, nodes, INTERVALS, CLOSE if error == "sqrt" else 0.0)
        parts = {"nodes": nodes, "ours_s": ours["plan_s"], "interior_s": theirs["plan_s"], "above": ours["cost"] / theirs["cost"] - 1}
        best = {"value": theirs["plan_s"] / ours["plan_s"], **parts}
    return best


def _made(*arguments: object) -> dict[str, float]:
    found = alone(*arguments)
    if isinstance(found, str):
        raise RuntimeError(f"{' '.join(map(str, arguments))}: {found}")
    return found
