"""Measures the time and memory that our solver and others need for network-aware learning (Tu et al. 2020).

In each time interval, points (training examples) arrive at the nodes. A plan says which of them a node processes, sends
to a neighbour or discards. Besides processing and transfer, it pays an error cost for lost accuracy. That is either
`linear`, f for each discarded point, or `sqrt`, f (G+1)^(-1/2) for a node that processes G points in an interval.

Each measurement runs in its own process, on one core. In array shapes, T counts intervals, n nodes and L links. Points
that are sent are processed an interval later, so some arrays have T + 1 intervals.
"""

from __future__ import annotations

import json
import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_common.system.die_with_parent import die_with_parent
from fog_learning.protocols.offload.movement.network import FlowNetwork, build_network, max_processable
from fog_learning.protocols.offload.movement.planning import cheapest_plan
from fog_learning.protocols.offload.movement.problem import ErrorCost, MovementProblem, full_mesh, movement_problem
from fog_learning.protocols.offload.movement.solvers import solve_with_highs

MODULE: Final = "fog_lab.papers.network_aware.solvers"
INTERVALS: Final = 100
MEAN_ARRIVALS: Final = 100
"""Points per node and interval. With the paper's 6, most link capacities of a large mesh would round to 0."""
ERROR_COST: Final[dict[ErrorCost, float]] = {"linear": 0.7, "sqrt": 700.0}
"""The factor f of each form of the error cost."""
CONVEX_TOLERANCE: Final = 1e-4
"""The fraction by which our solver's plan for the `sqrt` cost may exceed the optimum."""


def random_problem(error: ErrorCost, nodes: int, intervals: int = INTERVALS, seed: int = 0) -> MovementProblem:
    """Draw a full-mesh problem from the paper's distributions.

    Arrivals D are U(0, 2 MEAN_ARRIVALS). Processing costs are U(0, 1), and transfer costs U(0, 0.1). Node capacities
    are U(0, 4 max D), and link capacities U(0, 4 max D / n).
    """
    rng = np.random.default_rng(seed)
    max_arrivals = 2 * MEAN_ARRIVALS
    links = full_mesh(nodes)
    return movement_problem(
        rng.integers(0, max_arrivals + 1, (intervals, nodes)),
        links,
        compute_cost=rng.uniform(0, 1, (intervals + 1, nodes)),
        transfer_cost=rng.uniform(0, 0.1, (intervals, len(links))),
        error_cost=ERROR_COST[error],
        compute_capacity=rng.uniform(0, 4 * max_arrivals, (intervals + 1, nodes)),
        transfer_capacity=rng.uniform(0, 4 * max_arrivals / nodes, (intervals, len(links))),
        error=error,
    )


def run_in_subprocess(case: str, *arguments: object, limit_s: int = 600) -> dict[str, float] | str:
    """Run a function of CASES in its own process with one thread.

    Return its result, or the reason why it failed, such as exceeding `limit_s` CPU seconds.
    """
    single_thread_env = {name: "1" for name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "RAYON_NUM_THREADS")}
    command = [sys.executable, "-m", MODULE, str(limit_s), case, *map(str, arguments)]
    process = subprocess.run(
        command, capture_output=True, text=True, env={**os.environ, **single_thread_env}, check=False
    )
    if process.returncode == 0:
        return dict(json.loads(process.stdout))
    if process.returncode == -signal.SIGXCPU:
        return f"takes more than {limit_s} s"
    return "".join(process.stderr.strip().splitlines()[-1:]) or f"ended with {process.returncode}"


# -- cases, each run in a process of its own -----------------------------------------------


def time_our_solver(
    error: ErrorCost, nodes: str, intervals: str = str(INTERVALS), tolerance: str = "0", solver: str = ""
) -> dict[str, float]:
    """Measure our solver, excluding the time to load it. `solver` is "highs", or empty for the fastest one.

    The result has the plan's `cost`, the CPU seconds of planning (`plan_s`), the same including drawing and checking
    the problem (`seconds`), and the process's peak memory (`gb`).
    """
    chosen_solver = solve_with_highs if solver == "highs" else None
    cheapest_plan(random_problem("sqrt", 2, 2), solver=chosen_solver)
    started_at = time.process_time()
    problem = random_problem(error, int(nodes), int(intervals))
    drawn_at = time.process_time()
    plan = cheapest_plan(problem, float(tolerance), chosen_solver)
    solved_at = time.process_time()
    return {
        "seconds": solved_at - started_at,
        "plan_s": solved_at - drawn_at,
        "cost": plan.cost,
        "gb": _peak_memory_gb(),
        "points": float(problem.arrivals.sum()),
    }


def _peak_memory_gb() -> float:
    """Return the peak memory of this process. Linux's `ru_maxrss` would be that of the parent, if that is higher."""
    _, _, after_key = Path("/proc/self/status").read_text().partition("VmHWM:")
    return int(after_key.split()[0]) * 1024 / 1e9


def time_rolling_windows() -> dict[str, float]:
    """Return the longest and the median time to plan a window of 10 intervals, as a running job does repeatedly.

    Both error costs are measured, with the solver already loaded.
    """
    cheapest_plan(random_problem("sqrt", 2, 2))
    seconds = []
    for seed in range(20):
        for error in ERROR_COST:
            problem = random_problem(error, 20, 10, seed)
            started_at = time.process_time()
            cheapest_plan(problem)
            seconds.append(time.process_time() - started_at)
    return {"seconds": max(seconds), "median": float(np.median(seconds))}


def time_interior_point(error: ErrorCost, nodes: str, intervals: str = str(INTERVALS)) -> dict[str, float]:
    """Measure an interior-point solver: HiGHS for the linear error cost, or Clarabel for the convex one."""
    solve = _solve_with_highs if error == "linear" else _solve_with_clarabel
    solve(random_problem(error, 2, 2))
    problem = random_problem(error, int(nodes), int(intervals))
    started_at = time.process_time()
    cost = solve(problem)
    return {"plan_s": time.process_time() - started_at, "cost": cost, "gb": _peak_memory_gb()}


def _solve_with_highs(problem: MovementProblem) -> float:
    """Solve the problem with the linear error cost as a linear program, and return its cost.

    The variables are the points kept [T, n], moved [T, L] and discarded [T, n]. The equalities say that these add up to
    the arrivals, and the inequalities that kept plus received points fit a node's capacity.
    """
    from scipy.optimize import linprog
    from scipy.sparse import block_array, csr_array, eye_array

    arrivals = problem.arrivals
    transfer_cost = problem.transfer_cost
    nodes = problem.nodes
    interval, link = np.indices(transfer_cost.shape).reshape(2, -1)
    ones = np.ones(transfer_cost.size)
    node_intervals = arrivals.size
    links = np.arange(transfer_cost.size)
    outflow = csr_array(
        (ones, (interval * nodes + problem.senders[link], links)), shape=(node_intervals, transfer_cost.size)
    )
    inflow = csr_array(
        (ones, ((interval + 1) * nodes + problem.receivers[link], links)),
        shape=(node_intervals + nodes, transfer_cost.size),
    )
    identity = eye_array(node_intervals, format="csr")
    zeros = csr_array((node_intervals + nodes, node_intervals))
    keep_costs = problem.compute_cost[:-1].ravel()
    discard_costs = problem.error_cost[:-1].ravel()
    solution = linprog(
        np.concatenate(
            [keep_costs, (transfer_cost + problem.compute_cost[1:, problem.receivers]).ravel(), discard_costs]
        ),
        A_eq=block_array([[identity, outflow, identity]]),
        b_eq=arrivals.ravel(),
        A_ub=block_array([[eye_array(node_intervals + nodes, node_intervals, format="csr"), inflow, zeros]]),
        b_ub=problem.free_capacity().ravel(),
        bounds=np.stack(
            [
                np.zeros(2 * node_intervals + transfer_cost.size),
                np.concatenate([arrivals.ravel(), problem.transfer_capacity.ravel(), arrivals.ravel()]),
            ],
            axis=1,
        ),
        method="highs-ipm",
    )
    if solution.status != 0:
        raise RuntimeError(solution.message)
    return float(solution.fun)


def _incidence_matrix(network: FlowNetwork) -> Any:
    """Return the vertex-arc matrix without the sink's row: 1 where an arc leaves a vertex, and -1 where it arrives."""
    from scipy.sparse import csc_array

    arcs = np.arange(len(network.tails))
    signs = np.concatenate([np.ones(len(arcs)), -np.ones(len(arcs))])
    ends = np.concatenate([network.tails, network.heads])
    return csc_array((signs, (ends, np.concatenate([arcs, arcs]))), shape=(len(network.supplies), len(arcs)))[:-1]


def _solve_with_clarabel(problem: MovementProblem) -> float:
    """Solve the convex problem as a cone program on our solver's flow network, and return its cost.

    The variables are each arc's flow, and then e and u for each node that processes G points. The constraints e u >= 1
    and u^2 <= G+1 imply e >= (G+1)^(-1/2). They are written as the second-order cones (e+u, 2, e-u) and (G+2, 2u, G).
    """
    import clarabel
    from scipy.sparse import csc_array, csc_matrix, eye_array, hstack, vstack

    max_processed = max_processable(problem)
    network = build_network(problem, np.stack([np.zeros_like(max_processed), max_processed], axis=-1))
    arc_count = len(network.tails)
    # A load is the G of one node in one interval. It is the flow on a "process arc", which leads from that node's
    # vertex to the sink. These arcs come last, and `segment_starts` has one entry for each.
    load_count = len(network.segment_starts)
    # Each load's position in a flattened [T + 1, n] array. The vertices of the arrivals come before those of the loads.
    load_positions = network.tails[network.first_process_arc :] - problem.arrivals.size
    error_factors = problem.error_cost.ravel()
    compute_costs = problem.compute_cost.ravel()[load_positions]
    costs = np.concatenate(
        [network.costs[: network.first_process_arc], compute_costs, error_factors[load_positions], np.zeros(load_count)]
    )
    # The columns of the variables G, e and u of each load.
    load_index = np.arange(load_count)
    g = network.first_process_arc + load_index
    e = arc_count + load_index
    u = arc_count + load_count + load_index
    # Each load has six rows, three for each cone. An entry is (row among the six, columns, coefficient). The signs are
    # reversed, because Clarabel requires `limits - matrix @ variables` to lie in the cones.
    entries = ((0, e, -1), (0, u, -1), (2, e, -1), (2, u, 1), (3, g, -1), (4, u, -2), (5, g, -1))
    coordinates = (
        np.concatenate([6 * load_index + offset for offset, _, _ in entries]),
        np.concatenate([columns for _, columns, _ in entries]),
    )
    cones = csc_array(
        (np.repeat([float(factor) for _, _, factor in entries], load_count), coordinates),
        shape=(6 * load_count, len(costs)),
    )
    flows = hstack([eye_array(arc_count), csc_array((arc_count, 2 * load_count))])
    balance = hstack([_incidence_matrix(network), csc_array((len(network.supplies) - 1, 2 * load_count))])
    limits = np.concatenate(
        [network.supplies[:-1], network.capacities, np.zeros(arc_count), np.tile([0.0, 2, 0, 2, 0, 0], load_count)]
    )
    cone_types = [
        clarabel.ZeroConeT(len(network.supplies) - 1),
        clarabel.NonnegativeConeT(2 * arc_count),
        *[clarabel.SecondOrderConeT(3)] * (2 * load_count),
    ]
    settings = clarabel.DefaultSettings()
    settings.verbose = False
    quadratic_term = csc_matrix((len(costs), len(costs)))
    matrix = csc_matrix(vstack([balance, flows, -flows, cones]))
    solution = clarabel.DefaultSolver(quadratic_term, costs, matrix, limits, cone_types, settings).solve()
    if str(solution.status) != "Solved":
        raise RuntimeError(str(solution.status))
    # A node without a process arc has G = 0, and so pays the whole factor f.
    return float(solution.obj_val + np.delete(error_factors, load_positions).sum())


CASES: Final[dict[str, Callable[..., dict[str, float]]]] = {
    "planned": time_our_solver,
    "windows": time_rolling_windows,
    "interior": time_interior_point,
}

if __name__ == "__main__":
    die_with_parent(os.getppid())
    limit, name, *rest = sys.argv[1:]
    resource.setrlimit(resource.RLIMIT_CPU, (int(limit), resource.RLIM_INFINITY))
    sys.stdout.write(json.dumps(CASES[name](*rest)))
