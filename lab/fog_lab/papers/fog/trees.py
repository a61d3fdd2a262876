"""An experiment that checks the coordinator's search for the cheapest aggregation tree (`topology: auto` in a job).

A tree maps each node to its head, the node that aggregates its update, and the root to "". On small random fleets the
search is compared with a brute-force search over all trees. On fleets with planted groups of well-connected nodes it
should find those groups. Nothing is trained.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import combinations, product
from random import Random
from statistics import fmean
from typing import Final

from msgspec.structs import replace

from fog_common.energy.hardware import LTE, WIFI
from fog_common.wire.facts import Link, NodeFacts
from fog_coordinator.planning.training_cost import objective_value
from fog_coordinator.planning.tree_cost import TreeCosts, round_work
from fog_coordinator.planning.tree_search import TreeSearch
from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    format_mean_interval,
    format_verdict,
    mean_row_with_interval,
)
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import PlacementSection
from fog_learning.protocols.tree.mode_choice import LinkCosts
from fog_learning.validation.job_reader import job_from

OBJECTIVES: Final = ("latency", "energy", "bytes")
MAX_COST_RATIO: Final = 1.1
CLOUD: Final = NodeProfile("cloud-1", NodeFacts(tier="cloud", site="cloud", rtt_s=0.001, bandwidth_bytes_s=1e9))


def _tree_costs(node_profiles: Sequence[NodeProfile], roster: Sequence[str], hidden: int) -> TreeCosts:
    """Return the cost model for training an MLP on these nodes."""
    job = job_from(
        {
            "name": "trees",
            "method": {"name": "fog"},
            "model": {"name": "mlp", "hidden": [hidden]},
            "data": {"name": "mnist"},
        }
    )
    # `round_work` returns the work of one round, and whether the model's size is known.
    return TreeCosts(round_work(job, len(roster))[0], node_profiles, roster, LinkCosts())


def cost_ratios(fleet_index: int, max_nodes: int, seed: int) -> tuple[float, float]:
    """Return the costs of the found tree and of the best star on one random fleet, relative to the best tree's.

    `max_nodes` limits the size of the fleet, including the cloud.
    """
    rng = Random(f"trees/{seed}/{fleet_index}")
    names = [f"node-{index}" for index in range(3 + fleet_index % (max_nodes - 3))]
    sites = rng.choice([["home"], ["a", "b"], ["a", "b", "c"]])
    density = rng.choice([0.0, 0.3, 0.6])
    links = {name: dict[str, Link]() for name in names}
    for one, other in combinations(names, 2):
        if rng.random() < density:
            links[one][other] = links[other][one] = Link(rng.uniform(0.001, 0.02), 10 ** rng.uniform(5.5, 7.5))

    def draw_facts(name: str) -> NodeFacts:
        rate = 10 ** rng.uniform(4.5, 7)
        byte_j = rng.choice([LTE, WIFI]).end_to_end_j_per_byte / 2  # the mean of sending and receiving
        site = rng.choice(sites)
        flops = 10 ** rng.uniform(9, 10)
        return NodeFacts(
            tier="edge",
            site=site,
            flops=flops,
            rtt_s=rng.uniform(0.005, 0.1),
            bandwidth_bytes_s=rate,
            byte_j=byte_j,
            links=links[name],
        )

    node_profiles = [CLOUD, *(NodeProfile(name, draw_facts(name)) for name in names)]
    data_nodes = names[rng.randrange(2) :]  # in about half of the fleets, the first node has no data
    costs = _tree_costs(node_profiles, data_nodes, hidden=rng.choice([16, 128, 1024]))
    roots = [CLOUD.node, *(name for name in names if rng.random() < 0.3)]
    heads = [name for name in names if rng.random() < 0.8]
    rules = PlacementSection(objective=OBJECTIVES[fleet_index % len(OBJECTIVES)])
    search = TreeSearch(costs, rules, roots, heads)

    def cheapest(trees: Iterable[dict[str, str]]) -> float:
        # `pruned_tree` drops unused nodes, or returns None for a cycle or a tree that is too deep. `cost` returns the
        # cost and the trainers' mean finishing time.
        return min(
            objective_value(costs.cost(tree)[0], rules) for tree in map(costs.pruned_tree, trees) if tree is not None
        )

    def all_trees() -> Iterator[dict[str, str]]:
        """Yield every assignment of heads to the nodes. `cheapest` drops those that are no valid tree."""
        for root in roots:
            head_choices = [[""] if name == root else sorted({root, *heads} - {name}) for name in costs.profiles]
            for chosen_heads in product(*head_choices):
                yield dict(zip(costs.profiles, chosen_heads, strict=True))

    best = cheapest(all_trees())
    return cheapest([search.best_tree()]) / best, cheapest(map(search.star, roots)) / best


def cost_ratios_of_fleets(fleets: int, max_nodes: int, seed: int) -> list[tuple[float, float]]:
    return [cost_ratios(fleet_index, max_nodes, seed) for fleet_index in range(fleets)]


def check_planted_groups(fleet_index: int, seed: int) -> tuple[bool, bool]:
    """Return whether no branch (a subtree below the root) mixes planted groups, and whether each group is one branch.

    There are 2 to 6 groups of 3 to 8 nodes, with shuffled names, one site, and a few slow links between them.
    """
    rng = Random(f"groups/{seed}/{fleet_index}")
    planted = [group for group in range(rng.randint(2, 6)) for _ in range(rng.randint(3, 8))]
    rng.shuffle(planted)
    groups = {f"node-{index}": group for index, group in enumerate(planted)}
    links = {name: dict[str, Link]() for name in groups}
    for one, other in combinations(groups, 2):
        same_group = groups[one] == groups[other]
        if same_group or rng.random() < 0.1:
            links[one][other] = links[other][one] = Link(0.004, rng.uniform(0.7, 1.3) * (2e7 if same_group else 2e5))
    lte = NodeFacts(
        tier="edge", site="home", rtt_s=0.08, bandwidth_bytes_s=LTE.send_bytes_s, byte_j=LTE.end_to_end_j_per_byte / 2
    )
    costs = _tree_costs(
        [CLOUD, *(NodeProfile(name, replace(lte, links=links[name])) for name in groups)], list(groups), 128
    )
    # A branch is named after its top node, a child of the root. The tree lists heads before their members.
    branch: dict[str, str] = {}
    for name, head in TreeSearch(costs, PlacementSection(objective="energy"), [CLOUD.node], groups).best_tree().items():
        if head:
            branch[name] = branch.get(head, name)
    branch_group_pairs = {(branch[name], group) for name, group in groups.items()}
    branch_count = len(set(branch.values()))
    is_unmixed = len(branch_group_pairs) == branch_count
    return is_unmixed, is_unmixed and branch_count == len(set(planted))


def planted_group_recovery(fleets: int, seed: int) -> list[float]:
    """Return the fraction of the fleets that pass each of the two checks of `check_planted_groups`."""
    checks_by_fleet = [check_planted_groups(fleet_index, seed) for fleet_index in range(fleets)]
    return [fmean(passed) for passed in zip(*checks_by_fleet, strict=True)]


def run(settings: ExperimentSettings) -> ExperimentOutcome:
    seeds = settings.seed_range(full=5, quick=1)
    fleets, max_nodes, planted = (12, 5, 2) if settings.quick else (100, 7, 20)
    brute_force_cases = {"fleets": partial(cost_ratios_of_fleets, fleets, max_nodes)}
    ratios = settings.run_per_seed(brute_force_cases, seeds, "brute force")["fleets"]
    planted_cases = {"groups": partial(planted_group_recovery, planted)}
    fractions = settings.run_per_seed(planted_cases, seeds, "planted groups")["groups"]
    unmixed = [fraction for fraction, _ in fractions]
    recovered = [fraction for _, fraction in fractions]
    worst = [max(found for found, _ in seed_ratios) for seed_ratios in ratios]
    fleets_within_limit = sum(found <= MAX_COST_RATIO for seed_ratios in ratios for found, _ in seed_ratios)
    return ExperimentOutcome(
        rows=[
            mean_row_with_interval("price over the best tree's", "worst fleet", worst),
            mean_row_with_interval(
                "price over the best tree's",
                "mean",
                [fmean(found for found, _ in seed_ratios) for seed_ratios in ratios],
            ),
            mean_row_with_interval(
                "share of fleets within 10 %",
                "best star",
                [fmean(star <= MAX_COST_RATIO for _, star in seed_ratios) for seed_ratios in ratios],
            ),
            mean_row_with_interval("share of fleets", "planted groups found", recovered),
        ],
        setting={
            "fleets": fleets,
            "most_nodes": max_nodes,
            "planted_fleets": planted,
            "objectives": list(OBJECTIVES),
            "seeds": list(seeds),
        },
        assumptions=[
            (
                "Rates, latencies, speeds, sites, direct links, "
                "model sizes, and which nodes may be a head or the root are drawn at random."
            ),
            (
                "Planted groups have links of 20 MB/s inside and a few of 0.2 MB/s between them. "
                "All nodes have LTE, and the objective is energy."
            ),
        ],
        simulated=[
            "Nothing trains. The planner's cost model prices all trees, so this tests the search and not that model."
        ],
        findings=[
            format_verdict(
                "every tree is within 10 % of the best",
                max(worst) <= MAX_COST_RATIO,
                f"{fleets_within_limit} of {fleets * len(seeds)} fleets; the worst costs {max(worst):.3f} times",
            ),
            format_verdict(
                "from links alone, no branch mixes two planted groups",
                min(unmixed) == 1.0,
                f"share of fleets {format_mean_interval(unmixed)}",
            ),
            format_verdict(
                "each planted group is exactly one branch",
                min(recovered) == 1.0,
                f"share of fleets {format_mean_interval(recovered)}",
            ),
        ],
    )
