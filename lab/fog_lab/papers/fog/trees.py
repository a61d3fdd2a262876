"""`topology: auto` against all trees of small random fleets, and on fleets with planted groups."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import combinations, product
from random import Random
from statistics import fmean
from typing import Final

from msgspec.structs import replace

from fog_common.energy.hardware import LTE, WIFI
from fog_common.wire.facts import Link, NodeFacts
from fog_coordinator.planning.training_cost import value
from fog_coordinator.planning.tree_cost import TreeCosts, round_work
from fog_coordinator.planning.tree_search import TreeSearch
from fog_lab.papers.base import ExperimentSettings, Outcome, held, interval, seeded_row
from fog_learning.job.node_profile import Place
from fog_learning.job.sections import Placing
from fog_learning.protocols.tree.mode_choice import LinkCosts
from fog_learning.validation.job_reader import job_from

OBJECTIVES: Final = ("latency", "energy", "bytes")
BAR: Final = 1.1
CLOUD: Final = Place("cloud-1", NodeFacts(tier="cloud", site="cloud", rtt_s=0.001, bandwidth_bytes_s=1e9))


def _costs(places: Sequence[Place], roster: Sequence[str], hidden: int) -> TreeCosts:
    job = job_from({"name": "trees", "method": {"name": "fog"}, "model": {"name": "mlp", "hidden": [hidden]}, "data": {"name": "mnist"}})
    return TreeCosts(round_work(job, len(roster))[0], places, roster, LinkCosts())


def excess(number: int, most: int, seed: int) -> tuple[float, float]:
    """Return the prices of the found tree and of the best star, each over that of the best tree. most: nodes of a fleet, the cloud included."""
    draw = Random(f"trees/{seed}/{number}")
    names, sites = [f"node-{index}" for index in range(3 + number % (most - 3))], draw.choice([["home"], ["a", "b"], ["a", "b", "c"]])
    density, links = draw.choice([0.0, 0.3, 0.6]), {name: dict[str, Link]() for name in names}
    for one, other in combinations(names, 2):
        if draw.random() < density:
            links[one][other] = links[other][one] = Link(draw.uniform(0.001, 0.02), 10 ** draw.uniform(5.5, 7.5))

    def facts(name: str) -> NodeFacts:
        rate, byte_j = 10 ** draw.uniform(4.5, 7), draw.choice([LTE, WIFI]).pair_j / 2
        site, flops = draw.choice(sites), 10 ** draw.uniform(9, 10)
        return NodeFacts(
            tier="edge", site=site, flops=flops, rtt_s=draw.uniform(0.005, 0.1), bandwidth_bytes_s=rate, byte_j=byte_j, links=links[name]
        )

    costs = _costs([CLOUD, *(Place(name, facts(name)) for name in names)], names[draw.randrange(2) :], draw.choice([16, 128, 1024]))
    roots, heads = [CLOUD.node, *(name for name in names if draw.random() < 0.3)], [name for name in names if draw.random() < 0.8]
    rules = Placing(objective=OBJECTIVES[number % len(OBJECTIVES)])
    search = TreeSearch(costs, rules, roots, heads)

    def cheapest(trees: Iterable[dict[str, str]]) -> float:
        return min(value(costs.cost(tree)[0], rules) for tree in map(costs.used, trees) if tree is not None)

    choices = ([[""] if name == root else sorted({root, *heads} - {name}) for name in costs.places] for root in roots)
    best = cheapest(dict(zip(costs.places, above, strict=True)) for each in choices for above in product(*each))
    return cheapest([search.best()]) / best, cheapest(map(search.star, roots)) / best


def excesses(fleets: int, most: int, seed: int) -> list[tuple[float, float]]:
    return [excess(number, most, seed) for number in range(fleets)]


def finds_groups(number: int, seed: int) -> tuple[bool, bool]:
    """Return whether no branch below the root mixes planted groups, and whether the branches are exactly these.

    There are 2 to 6 groups of 3 to 8 nodes, with shuffled names, one site, and a few slow links between them.
    """
    draw = Random(f"groups/{seed}/{number}")
    planted = [group for group in range(draw.randint(2, 6)) for _ in range(draw.randint(3, 8))]
    draw.shuffle(planted)
    groups = {f"node-{index}": group for index, group in enumerate(planted)}
    links = {name: dict[str, Link]() for name in groups}
    for one, other in combinations(groups, 2):
        if (near := groups[one] == groups[other]) or draw.random() < 0.1:
            links[one][other] = links[other][one] = Link(0.004, draw.uniform(0.7, 1.3) * (2e7 if near else 2e5))
    lte = NodeFacts(tier="edge", site="home", rtt_s=0.08, bandwidth_bytes_s=LTE.send_bytes_s, byte_j=LTE.pair_j / 2)
    costs = _costs([CLOUD, *(Place(name, replace(lte, links=links[name])) for name in groups)], list(groups), 128)
    branch: dict[str, str] = {}
    for name, head in TreeSearch(costs, Placing(objective="energy"), [CLOUD.node], groups).best().items():
        if head:
            branch[name] = branch.get(head, name)
    pairs, branches = len({(branch[name], group) for name, group in groups.items()}), len(set(branch.values()))
    return pairs == branches, pairs == branches == len(set(planted))


def groups_found(fleets: int, seed: int) -> list[float]:
    return [fmean(column) for column in zip(*(finds_groups(number, seed) for number in range(fleets)), strict=True)]


def run(settings: ExperimentSettings) -> Outcome:
    seeds, (fleets, most, planted) = settings.repeat(full=5, quick=1), (12, 5, 2) if settings.quick else (100, 7, 20)
    ratios = settings.by_seed({"fleets": partial(excesses, fleets, most)}, seeds, "brute force")["fleets"]
    shares = settings.by_seed({"groups": partial(groups_found, planted)}, seeds, "planted groups")["groups"]
    unmixed, found = ([each[column] for each in shares] for column in (0, 1))
    worst = [max(ours for ours, _ in each) for each in ratios]
    within = sum(ours <= BAR for each in ratios for ours, _ in each)
    return Outcome(
        rows=[
            seeded_row("price over the best tree's", "worst fleet", worst),
            seeded_row("price over the best tree's", "mean", [fmean(ours for ours, _ in each) for each in ratios]),
            seeded_row("share of fleets within 10 %", "best star", [fmean(star <= BAR for _, star in each) for each in ratios]),
            seeded_row("share of fleets", "planted groups found", found),
        ],
        setting={"fleets": fleets, "most_nodes": most, "planted_fleets": planted, "objectives": list(OBJECTIVES), "seeds": list(seeds)},
        assumptions=[
            "Rates, latencies, speeds, sites, direct links, model sizes and the rights to head or be the root are drawn at random.",
            "Planted groups have links of 20 MB/s inside and a few of 0.2 MB/s between them. All nodes have LTE, and the objective is energy.",
        ],
        simulated=["Nothing trains. All prices are the planner's own, so this tests the search and not the cost model."],
        findings=[
            held(
                "every tree is within 10 % of the best",
                max(worst) <= BAR,
                f"{within} of {fleets * len(seeds)} fleets; the worst costs {max(worst):.3f} times",
            ),
            held("from links alone, no branch mixes two planted groups", min(unmixed) == 1.0, f"share of fleets {interval(unmixed)}"),
            held("each planted group is exactly one branch", min(found) == 1.0, f"share of fleets {interval(found)}"),
        ],
    )
