"""The graphs, Metropolis weights and convergence rates of average consensus.

In average consensus, nodes compute the mean of their models by exchanging values only with their neighbours in a graph.

See Xiao and Boyd 2004, and Hosseinalipour et al. 2020, section IV. Each of n nodes holds a value x_i. In each
iteration, x_i <- x_i + sum_j W_ij (x_j - x_i) over the neighbours j. If W is symmetric and its rows sum to 1, the sum
of all x_i is preserved and every x_i approaches the mean. For a weighted mean, the nodes mix both parts of the pair
(y_i, m_i) = (n_i w_i, n_i), where w_i is node i's model and n_i its number of examples. m_i is called its mass, and its
estimate of the mean is y_i / m_i.

This module only does arithmetic on node indices. `member.py` exchanges the values.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Sequence
from itertools import combinations, pairwise
from typing import Literal

Graph = tuple[tuple[int, ...], ...]
"""An undirected graph without loops, as the sorted indices of each node's neighbours."""
MixingWeights = tuple[dict[int, float], ...]
"""The rows of W. Row i maps each neighbour of node i, and i itself, to its weight."""
GraphKind = Literal["full", "ring", "geometric", "small_world", "measured"]
"""The kinds of graph. `measured` is a full graph without the links that deliver nothing in the consensus."""

# -- graphs --------------------------------------------------------------------------------


def graph_from_edges(n: int, edges: set[tuple[int, int]]) -> Graph:
    """Return the graph on `n` nodes with these edges, each given in either direction.

    Raises:
        ValueError: If an edge is a loop, or has an index out of range.
    """
    neighbours: list[set[int]] = [set() for _ in range(n)]
    for a, b in edges:
        if a == b or not (0 <= a < n and 0 <= b < n):
            raise ValueError(f"no edge of a graph on {n} nodes: {(a, b)}")
        neighbours[a].add(b)
        neighbours[b].add(a)
    return tuple(tuple(sorted(node_neighbours)) for node_neighbours in neighbours)


def edges_of(graph: Graph) -> set[tuple[int, int]]:
    return {(a, b) for a, neighbours in enumerate(graph) for b in neighbours if a < b}


def full_graph(n: int) -> Graph:
    return graph_from_edges(n, set(combinations(range(n), 2)))


def ring_graph(n: int) -> Graph:
    return graph_from_edges(n, {(a, (a + 1) % n) for a in range(n) if n > 1})


def geometric_graph(n: int, radius: float, seed: int) -> Graph:
    """Return a graph of `n` random points in the unit square, linked if they are at most `radius` apart.

    Separate components are then linked by their closest points.
    """
    rng = random.Random(f"geometric/{seed}/{n}")
    points = [(rng.random(), rng.random()) for _ in range(n)]
    edges = {(a, b) for a, b in combinations(range(n), 2) if math.dist(points[a], points[b]) <= radius}
    return connect_components(graph_from_edges(n, edges), lambda a, b: math.dist(points[a], points[b]))


def small_world_graph(n: int, degree: int, rewire: float, seed: int) -> Graph:
    """Return a connected small-world graph (Watts and Strogatz 1998).

    It is a ring with links to the `degree` nearest nodes, each of which is moved with probability `rewire`.
    """
    neighbours_per_side = max(1, min(degree, n - 1) // 2)
    rng = random.Random(f"small_world/{seed}/{n}")
    pairs = ((a, (a + step) % n) for step in range(1, neighbours_per_side + 1) for a in range(n))
    edges = {(min(a, b), max(a, b)) for a, b in pairs if a != b}
    for a, b in sorted(edges):
        if rng.random() < rewire:
            unlinked_nodes = [c for c in range(n) if c != a and (min(a, c), max(a, c)) not in edges]
            if unlinked_nodes:
                c = rng.choice(unlinked_nodes)
                edges.remove((a, b))
                edges.add((min(a, c), max(a, c)))
    return connect_components(graph_from_edges(n, edges), lambda a, b: min(abs(a - b), n - abs(a - b)))


def make_graph(
    kind: GraphKind, n: int, seed: int = 0, radius: float = 0.5, degree: int = 4, rewire: float = 0.2
) -> Graph:
    """Return a connected graph of this kind on n >= 1 nodes. The same arguments give the same graph."""
    match kind:
        case "full" | "measured":
            return full_graph(n)
        case "ring":
            return ring_graph(n)
        case "geometric":
            return geometric_graph(n, radius, seed)
        case "small_world":
            return small_world_graph(n, degree, rewire, seed)


def multi_site_graph(sites: Sequence[str], make_site_graph: Callable[[int], Graph]) -> Graph:
    """Return a graph with `make_site_graph(node_count)` inside each site, and one link between adjacent sites.

    `sites` names the site of each node. The sites form a ring in the order of their names. Links inside a site are
    cheap, whereas a link between sites crosses the uplinks of both.
    """
    members = {site: [node for node, node_site in enumerate(sites) if node_site == site] for site in sorted(set(sites))}
    edges: set[tuple[int, int]] = set()
    for nodes in members.values():
        edges |= {(nodes[a], nodes[b]) for a, b in edges_of(make_site_graph(len(nodes)))}
    groups = list(members.values())
    adjacent_sites = list(pairwise(groups))
    if len(groups) > 2:  # close the ring
        adjacent_sites.append((groups[-1], groups[0]))
    edges |= {(site_nodes[-1], next_nodes[0]) for site_nodes, next_nodes in adjacent_sites}
    return graph_from_edges(len(sites), edges)


def contact_graph(
    names: Sequence[str], contacts: Mapping[str, Mapping[str, float]], now: float, needed_s: Callable[[Graph], float]
) -> Graph:
    """Return the graph of mobile nodes, which may have several components.

    A link exists only if both ends report a contact, which means that they are in range of each other. A link that
    would end before the exchange of models does is used only if no longer-lived links connect its ends.

    Args:
        names: The nodes, in the order of their indices.
        contacts: The time at which each node expects to lose each of its neighbours.
        now: The current time, on the same clock.
        needed_s: Returns how many seconds an exchange takes on a given graph.
    """
    index = {name: position for position, name in enumerate(names)}
    seconds_left: dict[tuple[int, int], float] = {}
    for one in names:
        for other, until in contacts.get(one, {}).items():
            # Take each pair once, and skip nodes that are not in `names`.
            if index[one] < index.get(other, -1):
                seconds = min(until, contacts.get(other, {}).get(one, now)) - now
                if seconds > 0:
                    seconds_left[index[one], index[other]] = seconds
    exchange_s = needed_s(graph_from_edges(len(names), set(seconds_left)))
    # Go through the links from the longest-lived to the shortest, and track which nodes they connect so far.
    edges = set()
    component_of = list(range(len(names)))
    for (a, b), seconds in sorted(seconds_left.items(), key=lambda link: (-link[1], link[0])):
        if seconds >= exchange_s or component_of[a] != component_of[b]:
            edges.add((a, b))
        if component_of[a] != component_of[b]:
            component_of = [
                component_of[a] if component == component_of[b] else component for component in component_of
            ]
    return graph_from_edges(len(names), edges)


def subgraph(graph: Graph, component: Sequence[int]) -> Graph:
    """Return one connected component as a graph, with its nodes renumbered from 0."""
    new_index = {old: index for index, old in enumerate(component)}
    return tuple(tuple(new_index[other] for other in graph[old]) for old in component)


def components(graph: Graph) -> list[tuple[int, ...]]:
    """Return the connected components, each sorted. The largest comes first, and ties go to the smaller index."""
    unvisited = set(range(len(graph)))
    parts = []
    while unvisited:
        reached = set()
        frontier = [min(unvisited)]
        while frontier:
            node = frontier.pop()
            if node not in reached:
                reached.add(node)
                frontier += graph[node]
        parts.append(tuple(sorted(reached)))
        unvisited -= reached
    return sorted(parts, key=lambda part: (-len(part), part))


def connect_components(graph: Graph, distance: Callable[[int, int], float]) -> Graph:
    """Return the graph made connected by repeatedly linking the closest pair of nodes in separate components."""
    edges = edges_of(graph)
    while len(parts := components(graph_from_edges(len(graph), edges))) > 1:
        largest = parts[0]
        other_nodes = [node for part in parts[1:] for node in part]
        edges.add(min(((a, b) for a in largest for b in other_nodes), key=lambda pair: (distance(*pair), pair)))
    return graph_from_edges(len(graph), edges)


def remove_edges(graph: Graph, broken_edges: set[tuple[int, int]]) -> Graph:
    """Return the graph without `broken_edges`, which are pairs (a, b) with a < b.

    If the graph falls apart, it is reconnected by the unbroken pairs that are closest in index. The result has several
    components only if all pairs between them are broken.
    """
    remaining = graph_from_edges(len(graph), edges_of(graph) - broken_edges)
    linked = connect_components(
        remaining, lambda a, b: math.inf if (min(a, b), max(a, b)) in broken_edges else abs(a - b)
    )
    return graph_from_edges(len(graph), edges_of(linked) - broken_edges)


# -- mixing weights and their rate of convergence ------------------------------------------


def metropolis_weights(graph: Graph, masses: Sequence[float] = ()) -> MixingWeights:
    """Return the Metropolis mixing weights for a graph whose nodes have these positive `masses`.

    On a link, W_ij = m_j / max(M_i, M_j), where M_i is the total mass of node i and its neighbours. The diagonal is
    positive and makes each row sum to 1. Since m_i W_ij = m_j W_ji, an iteration preserves sum_i m_i x_i, and all x_i
    approach the mean weighted by the masses. On a full graph, one iteration reaches it.

    Without masses, all are 1. Then W_ij = 1 / (1 + max(degree_i, degree_j)), and W is symmetric and doubly stochastic.
    """
    masses = masses or [1.0] * len(graph)
    neighbourhood_mass = [
        math.fsum([masses[i], *(masses[j] for j in neighbours)]) for i, neighbours in enumerate(graph)
    ]
    rows: list[dict[int, float]] = []
    for i, neighbours in enumerate(graph):
        row = {j: masses[j] / max(neighbourhood_mass[i], neighbourhood_mass[j]) for j in neighbours}
        row[i] = 1.0 - math.fsum(row.values())
        rows.append(row)
    return tuple(rows)


def _apply_weights(weights: MixingWeights, x: Sequence[float]) -> list[float]:
    return [math.fsum(w * x[j] for j, w in row.items()) for row in weights]


def _subtract_mean(x: Sequence[float]) -> list[float]:
    mean = math.fsum(x) / len(x)
    return [value - mean for value in x]


def second_eigenvalue(weights: MixingWeights) -> float:
    """Return the second largest absolute eigenvalue of a symmetric W, between 0 and 1.

    In the long run, each iteration shrinks the disagreement by this factor. It is found by power iteration on W^2,
    whose eigenvalues are not negative, with the mean projected out. The estimates rise towards the eigenvalue, so the
    result is accurate to about 1e-12 but is not a strict upper bound.
    """
    n = len(weights)
    if n < 2:
        return 0.0
    rng = random.Random(n)
    x = _subtract_mean([rng.gauss(0.0, 1.0) for _ in range(n)])
    estimate = 0.0
    for _ in range(20_000):
        norm = math.hypot(*x)
        if norm < 1e-150:
            return 0.0
        x = [element / norm for element in x]
        x = _subtract_mean(_apply_weights(weights, _apply_weights(weights, x)))
        previous = estimate
        estimate = math.hypot(*x)
        if abs(estimate - previous) <= 1e-12 * max(estimate, 1e-300):
            break
    return math.sqrt(min(1.0, estimate))


def iterations_needed(eigenvalue: float, tolerance: float) -> int:
    """Return the smallest k with eigenvalue^k <= tolerance, for 0 < tolerance < 1.

    Raises:
        ValueError: If the eigenvalue is 1, which means that the graph is not connected.
    """
    if eigenvalue <= 0.0:
        return 1
    if eigenvalue >= 1.0:
        raise ValueError("the graph is not connected: its nodes never agree")
    # Subtracting 1e-9 keeps a rounding error from adding an iteration when the quotient is a whole number.
    return max(1, math.ceil(math.log(tolerance) / math.log(eigenvalue) - 1e-9))
