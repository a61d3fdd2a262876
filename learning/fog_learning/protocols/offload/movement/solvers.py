"""Integer min-cost flow solvers: OR-tools, or scipy's HiGHS where OR-tools is missing.

They solve the flow network that decides which node processes which training example ("point").

HiGHS is reached through scipy because the package highspy cannot be imported together with OR-tools.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from typing import Final

import numpy as np

from fog_common.errors import ConfigError, OpError
from fog_learning.protocols.offload.movement.duals import relax_distances, residual_distances
from fog_learning.protocols.offload.movement.network import FlowNetwork
from fog_learning.protocols.offload.movement.problem import Floats, Integers

FlowSolver = Callable[[FlowNetwork], Integers]
"""Returns the flow of each arc at minimum cost.

It raises ConfigError if the points do not fit the capacities, and OpError if the solver fails.
"""
TIE_MARGIN_UNITS: Final = 6
"""The number of rough cost units by which the dual prices of the first solution may be wrong."""
HIGHS_TOLERANCE: Final = 1e-10
"""The smallest tolerance that HiGHS accepts."""


def flow_solver() -> FlowSolver:
    """Return the fastest solver that is installed, or raise ConfigError if there is none."""
    for package, solver in (("ortools", solve_with_ortools), ("scipy", solve_with_highs)):
        if find_spec(package) is not None:
            return solver
    raise ConfigError(
        "planning which node processes which datapoint needs OR-tools or scipy: pip install 'foglearn[planner]'"
    )


def solve_with_ortools(network: FlowNetwork) -> Integers:
    """Solve by push-relabel with cost scaling, in two steps that together take half the time of one exact step.

    The first step uses rounded costs. The second solves exactly, but only on the arcs that are nearly tied at the first
    step's dual prices, while the others keep their flow. If the result proves not to be optimal, all arcs are solved
    exactly.
    """
    rough = network.with_rough_costs()
    flows = _push_relabel(rough, rough.costs, rough.supplies)
    if rough.cost_unit <= 2 * network.cost_unit:  # the rounding has lost at most one bit
        return flows
    dual_prices = residual_distances(rough, flows)
    dual_prices[np.isinf(dual_prices)] = 0
    reduced_costs = network.costs + dual_prices[network.tails] - dual_prices[network.heads]
    tied = np.abs(reduced_costs) <= TIE_MARGIN_UNITS * rough.cost_unit
    tied_network = network.subnetwork(tied)
    node_count = len(dual_prices)
    fixed_arcs = np.flatnonzero(~tied & (flows > 0))
    outflow, inflow = (
        np.bincount(ends[fixed_arcs], flows[fixed_arcs], node_count).astype(np.int64)
        for ends in (network.tails, network.heads)
    )
    flows[tied] = _push_relabel(tied_network, reduced_costs[tied], network.supplies - outflow + inflow)
    # The flows are optimal if there are dual prices at which all arcs satisfy complementary slackness.
    price_changes = relax_distances(np.zeros(node_count), tied_network, flows[tied], reduced_costs[tied])
    reduced_costs += price_changes[network.tails] - price_changes[network.heads]
    if ((reduced_costs >= 0) | (flows == network.capacities)).all() and ((reduced_costs <= 0) | (flows == 0)).all():
        return flows
    return _push_relabel(network, network.costs, network.supplies)


def _push_relabel(network: FlowNetwork, costs: Floats, supplies: Integers) -> Integers:
    from ortools.graph.python import min_cost_flow

    solver = min_cost_flow.SimpleMinCostFlow()
    integer_costs = (costs / network.cost_unit).astype(np.int64)
    arcs = solver.add_arcs_with_capacity_and_unit_cost(network.tails, network.heads, network.capacities, integer_costs)
    solver.set_nodes_supplies(np.arange(len(supplies), dtype=np.int32), supplies)
    status = solver.solve()
    if status == solver.INFEASIBLE:
        raise _infeasible_error(network)
    if status != solver.OPTIMAL:
        raise OpError(f"OR-tools: {status} for {len(arcs)} arcs")
    return np.array(solver.flows(arcs), dtype=np.int64)


def solve_with_highs(network: FlowNetwork) -> Integers:
    """Solve by dual simplex. It ends at a vertex of the polytope, and all vertices are integral."""
    from scipy.optimize import linprog
    from scipy.sparse import csr_array

    arcs = np.arange(len(network.tails))
    ends = np.concatenate([network.tails, network.heads])
    ones = np.ones(len(arcs))
    balance = csr_array(
        (np.concatenate([ones, -ones]), (ends, np.concatenate([arcs, arcs]))), shape=(len(network.supplies), len(arcs))
    )
    bounds = np.stack([np.zeros(len(arcs)), network.capacities], axis=1)
    options = {"dual_feasibility_tolerance": HIGHS_TOLERANCE, "primal_feasibility_tolerance": HIGHS_TOLERANCE}
    # Scale the costs so that one cost unit equals the solver's tolerance.
    solution = linprog(
        network.costs / network.cost_unit * HIGHS_TOLERANCE,
        A_eq=balance,
        b_eq=network.supplies,
        bounds=bounds,
        method="highs-ds",
        options=options,
    )
    if solution.status == 2:  # infeasible
        raise _infeasible_error(network)
    if solution.x is None:
        raise OpError(f"HiGHS: {solution.message}")
    return np.asarray(np.rint(solution.x), dtype=np.int64)


def _infeasible_error(network: FlowNetwork) -> ConfigError:
    # The last vertex is the sink, whose supply is minus the number of all points.
    return ConfigError(
        f"no plan for {-network.supplies[-1]} datapoints: "
        "capacities are too small, and some points may not be discarded"
    )
