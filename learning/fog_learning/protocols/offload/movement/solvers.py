"""Min-cost flow in whole numbers: OR-tools, or scipy's HiGHS where it is missing. (The package highspy cannot be imported beside OR-tools.)"""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from typing import Final

import numpy as np

from fog_common.errors import ConfigError, OpError
from fog_learning.protocols.offload.movement.duals import distances, shortened
from fog_learning.protocols.offload.movement.network import FlowNetwork
from fog_learning.protocols.offload.movement.problem import Floats, Integers

FlowSolver = Callable[[FlowNetwork], Integers]
"""Network -> the flow of each arc, of least cost. ConfigError if the points do not fit, OpError if the solver fails."""
TIED: Final = 6
"""Units by which the prices of the first solution may be wrong."""
TOLERANCE: Final = 1e-10
"""Smallest that HiGHS accepts."""


def flow_solver() -> FlowSolver:
    """The fastest solver that is installed. ConfigError if none is."""
    for package, solver in (("ortools", by_ortools), ("scipy", by_highs)):
        if find_spec(package) is not None:
            return solver
    raise ConfigError("planning which node processes which datapoint needs OR-tools or scipy: pip install 'foglearn[planner]'")


def by_ortools(network: FlowNetwork) -> Integers:
    """Push-relabel with cost scaling, in two steps that together take half the time of one: with rounded costs, then exactly on the arcs that are
    nearly tied at the first step's prices. The others keep their flow; if that proves wrong, all arcs are solved exactly."""
    rough = network.rounded()
    flows = _push_relabel(rough, rough.costs, rough.supplies)
    if rough.unit <= 2 * network.unit:
        return flows
    length = distances(rough, flows)
    length[np.isinf(length)] = 0
    reduced = network.costs + length[network.tails] - length[network.heads]
    tied = np.abs(reduced) <= TIED * rough.unit
    part, nodes, fixed = network.part(tied), len(length), np.flatnonzero(~tied & (flows > 0))
    left, came = (np.bincount(ends[fixed], flows[fixed], nodes).astype(np.int64) for ends in (network.tails, network.heads))
    flows[tied] = _push_relabel(part, reduced[tied], network.supplies - left + came)
    # prices at which all arcs agree with their flows prove that nothing is cheaper
    shift = shortened(np.zeros(nodes), part, flows[tied], reduced[tied])
    reduced += shift[network.tails] - shift[network.heads]
    if ((reduced >= 0) | (flows == network.capacities)).all() and ((reduced <= 0) | (flows == 0)).all():
        return flows
    return _push_relabel(network, network.costs, network.supplies)


def _push_relabel(network: FlowNetwork, costs: Floats, supplies: Integers) -> Integers:
    """The flows of least cost."""
    from ortools.graph.python import min_cost_flow

    solver = min_cost_flow.SimpleMinCostFlow()
    steps = (costs / network.unit).astype(np.int64)
    arcs = solver.add_arcs_with_capacity_and_unit_cost(network.tails, network.heads, network.capacities, steps)
    solver.set_nodes_supplies(np.arange(len(supplies), dtype=np.int32), supplies)
    status = solver.solve()
    if status == solver.INFEASIBLE:
        raise _no_room(network)
    if status != solver.OPTIMAL:
        raise OpError(f"OR-tools: {status} for {len(arcs)} arcs")
    return np.array(solver.flows(arcs), dtype=np.int64)


def by_highs(network: FlowNetwork) -> Integers:
    """Dual simplex: it ends in a corner of the polytope, and all corners are whole numbers."""
    from scipy.optimize import linprog
    from scipy.sparse import csr_array

    arcs = np.arange(len(network.tails))
    ends, ones = np.concatenate([network.tails, network.heads]), np.ones(len(arcs))
    balance = csr_array((np.concatenate([ones, -ones]), (ends, np.concatenate([arcs, arcs]))), shape=(len(network.supplies), len(arcs)))
    bounds = np.stack([np.zeros(len(arcs)), network.capacities], axis=1)
    options = {"dual_feasibility_tolerance": TOLERANCE, "primal_feasibility_tolerance": TOLERANCE}
    # one unit of cost is as small as the tolerance allows
    found = linprog(network.costs / network.unit * TOLERANCE, A_eq=balance, b_eq=network.supplies, bounds=bounds, method="highs-ds", options=options)
    if found.status == 2:
        raise _no_room(network)
    if found.x is None:
        raise OpError(f"HiGHS: {found.message}")
    return np.asarray(np.rint(found.x), dtype=np.int64)


def _no_room(network: FlowNetwork) -> ConfigError:
    return ConfigError(f"no plan for {-network.supplies[-1]} datapoints: capacities are too small, and some points may not be discarded")
