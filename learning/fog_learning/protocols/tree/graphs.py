"""Average consensus: graphs, Metropolis weights, speed of agreement (Xiao and Boyd 2004; Hosseinalipour et al. 2020, section IV).

n nodes hold x_i(0). In each turn x_i <- x_i + sum_j W_ij (x_j - x_i) over the neighbours j, with W symmetric and its rows
summing to 1: the sum of all x_i stays the same, and all x_i approach the mean. A weighted mean needs the pair
(y_i, m_i) = (n_i w_i, n_i), both mixed alike; node i's estimate is y_i / m_i. This module is plain arithmetic on indices;
fog_learning.protocols.tree.consensus_member exchanges the values.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Literal

Graph = tuple[tuple[int, ...], ...]
"""Sorted indices of each node's neighbours. Undirected, without loops."""
MixingWeights = tuple[dict[int, float], ...]
"""Row i of W: neighbour (and i itself) -> weight."""
GraphKind = Literal["full", "ring", "geometric", "small_world", "measured"]
"""measured: full, less the links that turn out to be silent during the consensus."""

# -- graphs --------------------------------------------------------------------------------


def graph_from_edges(n: int, edges: set[tuple[int, int]]) -> Graph:
    """The graph on n nodes with these edges, each given once in either direction. ValueError for a loop or an index out of range."""
    neighbours: list[set[int]] = [set() for _ in range(n)]
    for a, b in edges:
        if a == b or not (0 <= a < n and 0 <= b < n):
            raise ValueError(f"no edge of a graph on {n} nodes: {(a, b)}")
        neighbours[a].add(b)
        neighbours[b].add(a)
    return tuple(tuple(sorted(each)) for each in neighbours)


def edges_of(graph: Graph) -> set[tuple[int, int]]:
    return {(a, b) for a, row in enumerate(graph) for b in row if a < b}


def full_graph(n: int) -> Graph:
    return graph_from_edges(n, {(a, b) for a in range(n) for b in range(a + 1, n)})


def ring_graph(n: int) -> Graph:
    return graph_from_edges(n, {(min(a, b), max(a, b)) for a in range(n) if (b := (a + 1) % n) != a})


def geometric_graph(n: int, radius: float, seed: int) -> Graph:
    """n points in the unit square, linked up to `radius` apart; separate parts are linked by their closest points."""
    rng = random.Random(f"geometric/{seed}/{n}")
    points = [(rng.random(), rng.random()) for _ in range(n)]
    edges = {(a, b) for a in range(n) for b in range(a + 1, n) if math.dist(points[a], points[b]) <= radius}
    return connect_components(graph_from_edges(n, edges), lambda a, b: math.dist(points[a], points[b]))


def small_world_graph(n: int, degree: int, rewire: float, seed: int) -> Graph:
    """Watts and Strogatz (1998): a ring with links to the `degree` nearest nodes, each link moved with probability `rewire`. Connected."""
    half = max(1, min(degree, n - 1) // 2)
    rng = random.Random(f"small_world/{seed}/{n}")
    edges: set[tuple[int, int]] = set()
    for step in range(1, half + 1):
        for a in range(n):
            b = (a + step) % n
            if a != b:
                edges.add((min(a, b), max(a, b)))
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
    """A connected graph of this kind on n >= 1 nodes; the same for the same arguments."""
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
    """A graph `make_site_graph(members)` in each site, and one link between neighbouring sites (by name, the last beside the first).

    sites: the site of each node. Links inside a site are cheap; a link between sites crosses the uplinks of both.
    """
    members = {site: [node for node, node_site in enumerate(sites) if node_site == site] for site in sorted(set(sites))}
    edges: set[tuple[int, int]] = set()
    for nodes in members.values():
        edges |= {(nodes[a], nodes[b]) for a, b in edges_of(make_site_graph(len(nodes)))}
    groups = list(members.values())
    adjacent_sites = (
        zip(groups, groups[1:] + groups[:1], strict=True)
        if len(groups) > 2
        else [(groups[0], groups[1])]
        if len(groups) == 2
        else []
    )
    edges |= {(one[-1], other[0]) for one, other in adjacent_sites}
    return graph_from_edges(len(sites), edges)


def contact_graph(
    names: Sequence[str], contacts: Mapping[str, Mapping[str, float]], now: float, needed_s: Callable[[Graph], float]
) -> Graph:
    """The graph of nodes that move, which may have several parts. contacts: node -> neighbour -> when it expects to lose that one.

    A link needs the word of both ends. One that would end before the exchange does is used only if nothing longer connects its parts.
    """
    index = {name: position for position, name in enumerate(names)}
    seconds_left = {
        (index[one], index[other]): seconds
        for one in names
        for other, until in contacts.get(one, {}).items()
        if index[one] < index.get(other, -1)
        and (seconds := min(until, contacts.get(other, {}).get(one, now)) - now) > 0
    }
    exchange_s = needed_s(graph_from_edges(len(names), set(seconds_left)))
    edges, component_of = set(), list(range(len(names)))
    for (a, b), seconds in sorted(seconds_left.items(), key=lambda link: (-link[1], link[0])):
        if seconds >= exchange_s or component_of[a] != component_of[b]:
            edges.add((a, b))
        if component_of[a] != component_of[b]:
            component_of = [component_of[a] if each == component_of[b] else each for each in component_of]
    return graph_from_edges(len(names), edges)


def subgraph(graph: Graph, component: Sequence[int]) -> Graph:
    """One connected part, with its nodes numbered from 0."""
    new_index = {old: index for index, old in enumerate(component)}
    return tuple(tuple(new_index[other] for other in graph[old]) for old in component)


def components(graph: Graph) -> list[tuple[int, ...]]:
    """The connected parts, each sorted, the largest first (ties: the smaller index first)."""
    unvisited, parts = set(range(len(graph))), []
    while unvisited:
        reached, frontier = set(), [min(unvisited)]
        while frontier:
            node = frontier.pop()
            if node not in reached:
                reached.add(node)
                frontier += graph[node]
        parts.append(tuple(sorted(reached)))
        unvisited -= reached
    return sorted(parts, key=lambda part: (-len(part), part))


def connect_components(graph: Graph, distance: Callable[[int, int], float]) -> Graph:
    """The graph with its parts linked by their closest pairs until it is connected."""
    edges = edges_of(graph)
    while len(parts := components(graph_from_edges(len(graph), edges))) > 1:
        first, rest = parts[0], [node for part in parts[1:] for node in part]
        a, b = min(((a, b) for a in first for b in rest), key=lambda pair: (distance(*pair), pair))
        edges.add((min(a, b), max(a, b)))
    return graph_from_edges(len(graph), edges)


def remove_edges(graph: Graph, broken_edges: set[tuple[int, int]]) -> Graph:
    """The graph less these edges (a < b), its parts linked anew by unbroken pairs, the closest in index.

    The result has several parts if all pairs between them are broken.
    """
    remaining = graph_from_edges(len(graph), edges_of(graph) - broken_edges)
    linked = connect_components(
        remaining, lambda a, b: math.inf if (min(a, b), max(a, b)) in broken_edges else abs(a - b)
    )
    return graph_from_edges(len(graph), edges_of(linked) - broken_edges)


# -- weights and their speed ---------------------------------------------------------------


def metropolis_weights(graph: Graph, masses: Sequence[float] = ()) -> MixingWeights:
    """W_ij = m_j / max(M_i, M_j) on links, the rest on the diagonal, with M_i the mass of node i and its neighbours; W_ii > 0, rows sum to 1.

    m_i W_ij = m_j W_ji, so that a turn keeps sum_i m_i x_i, and all x_i approach the mean by these masses (> 0); on a full graph one turn
    reaches it. Without masses all are 1: W_ij = 1 / (1 + max(degree_i, degree_j)), symmetric, doubly stochastic.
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
    """The second largest |eigenvalue| of W, in 0 .. 1: the factor by which disagreement shrinks in a turn, in the long run.

    Power iteration on W^2 across the mean (W is symmetric, so the eigenvalues of its square are not negative). The steps rise
    to the eigenvalue from below: the result is accurate to about 1e-12, not an exact upper bound.
    """
    n = len(weights)
    if n < 2:
        return 0.0
    rng = random.Random(n)
    x = _subtract_mean([rng.gauss(0.0, 1.0) for _ in range(n)])
    value = 0.0
    for _ in range(20_000):
        norm = math.hypot(*x)
        if norm < 1e-150:
            return 0.0
        x = [each / norm for each in x]
        x = _subtract_mean(_apply_weights(weights, _apply_weights(weights, x)))
        previous, value = value, math.hypot(*x)
        if abs(value - previous) <= 1e-12 * max(value, 1e-300):
            break
    return math.sqrt(min(1.0, value))


def iterations_needed(eigenvalue: float, tolerance: float) -> int:
    """The smallest k with eigenvalue^k <= tolerance, for 0 < tolerance < 1. ValueError for eigenvalue 1: the graph is not connected."""
    if eigenvalue <= 0.0:
        return 1
    if eigenvalue >= 1.0:
        raise ValueError("the graph is not connected: its nodes never agree")
    return max(1, math.ceil(math.log(tolerance) / math.log(eigenvalue) - 1e-9))
