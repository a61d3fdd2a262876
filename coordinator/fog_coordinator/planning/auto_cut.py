"""Chooses the cuts, their nodes and the codec of a job with `cut: auto`. It does no I/O.

Every single cut is priced on every node that may run the root. A list of cuts is chosen only if no single cut
fits, or if it is clearly cheaper than all of them, because each further node is one more that can fail.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterator, Mapping, Sequence
from math import inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.text import format_list
from fog_coordinator.planning import planner
from fog_coordinator.planning.chain_cuts import ChainFiller
from fog_coordinator.planning.free_tasks import free_tasks, with_settings
from fog_coordinator.planning.planner import PlacementPlan, PlanningResult, PlanSearch
from fog_learning.core.costs.demands import Requirements
from fog_learning.core.registry import method_of, plan_of
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.objectives import OBJECTIVES
from fog_learning.job.sections import JobFile, PlacementSection

MIN_CODEC_SPEEDUP: Final = 1.5
"""A codec that makes training inexact must speed up a step by this factor, which means that a link was the limit."""
CLEARLY_CHEAPER: Final = 0.8
STAGE_SURCHARGE: Final = 1.03
MAX_STAGES: Final = 15
MAX_MISSING_MB: Final = 1 << 20


class CutPermissions(Struct, frozen=True):
    """Where the parts of a model may run."""

    nodes_by_task: Mapping[str, Collection[str]]
    """The stages, whose number is open, go by their role."""
    usual_root: str = ""
    """The node that gets the root of a single cut if it has room, or '' if the price decides."""
    without_test_set: Collection[str] = ()
    """The nodes on which the root could not evaluate the whole model."""
    with_own_test_set: Collection[str] = ()
    """The possible roots that have a test set but do not train. Only the root of a single cut can use that set."""


def chooses_cuts(file: JobFile) -> bool:
    """Whether the job leaves its cuts to `best_cuts`."""
    return method_of(file).is_chain and planner.is_cut_automatic(file)


def best_cuts(
    file: JobFile,
    roster: Sequence[NodeProfile],
    candidates: Sequence[NodeProfile],
    blocks: planner.BlockReports,
    permissions: CutPermissions,
) -> PlanningResult:
    """Return the best plan and a runner-up, or what is missing."""
    candidates = [_with_speed_of_peers(node, (*roster, *candidates)) for node in candidates]
    try:
        search = _CutSearch(file, roster, candidates, blocks, permissions)
    except ConfigError as error:
        return PlanningResult(reason=str(error))
    data_nodes = {node.node for node in roster}
    plans = []
    if permissions.usual_root not in ("", *data_nodes):  # as by rank, the nodes with data come last
        without_data = [node for node in candidates if node.node not in data_nodes]
        if plans := _CutSearch(file, roster, without_data, blocks, permissions).plans():
            candidates = without_data
    if not (plans := plans or search.plans()):
        return PlanningResult(reason=search.describe_shortage())
    exact = plans[0]
    rates = (node.effective_facts.bandwidth_bytes_s for node in (*roster, *candidates))  # only the measured ones
    widest_bytes = max(map(search.costs.cut_bytes, search.costs.cuts))
    most_link_s = 2 * len(exact.node_by_task) * widest_bytes / min(filter(None, rates), default=inf)
    if (codec := search.costs.thin_link_settings) and most_link_s >= exact.seconds * (1 - 1 / MIN_CODEC_SPEEDUP):
        for lossy in _CutSearch(with_settings(file, codec), roster, candidates, blocks, permissions).plans()[:1]:
            if lossy.seconds * MIN_CODEC_SPEEDUP < exact.seconds and lossy.objective_value < exact.objective_value:
                plans.insert(0, replace(lossy, settings=lossy.settings | codec))
    return PlanningResult(tuple(plans[:2]))


def _with_speed_of_peers(node: NodeProfile, nodes: Sequence[NodeProfile]) -> NodeProfile:
    """A node that has never run a worker is more like the measured nodes of its tier than like the tier's default."""
    facts = node.effective_facts
    peers = (other.effective_facts for other in nodes if other.effective_facts.tier == facts.tier)
    flops = facts.flops or next((peer.flops for peer in peers if peer.flops), None)
    return node if flops == facts.flops else NodeProfile(node.node, replace(facts, flops=flops))


class _CutSearch:
    """The search with one codec."""

    def __init__(
        self,
        file: JobFile,
        roster: Sequence[NodeProfile],
        candidates: Sequence[NodeProfile],
        blocks: planner.BlockReports,
        permissions: CutPermissions,
    ) -> None:
        self.file, self.roster, self.permissions = file, roster, permissions
        self.placement = file.placement or PlacementSection()
        method, settings = plan_of(file)
        assert method.segments is not None and method.segments.costs is not None
        spec = planner.model_spec_of(file, blocks)
        self.costs = method.segments.costs(file, settings, spec, len(roster), planner.count_test_examples(file))
        allowed = dict(permissions.nodes_by_task)
        roots = allowed.pop(method.root)
        self.roots = [node for node in candidates if node.node in (permissions.with_own_test_set or roots)]
        self.stages = [node for node in candidates if any(node.node in names for names in allowed.values())]

    def plans(self) -> list[PlacementPlan]:
        """Return the plans, best first."""
        usual = self._single_cuts([node for node in self.roots if node.node == self.permissions.usual_root])
        others = self._single_cuts([node for node in self.roots if node.node != self.permissions.usual_root])
        limit = CLEARLY_CHEAPER * min((plan.objective_value for plan in (*usual, *others)), default=inf)
        data_nodes = {node.node for node in self.roster}

        def price(plan: PlacementPlan) -> float:
            """A part that takes turns with a front on its node must be clearly better, and any part must gain a little."""
            discount = 1.0 if data_nodes.isdisjoint(plan.node_by_task.values()) else CLEARLY_CHEAPER
            return plan.objective_value * STAGE_SURCHARGE ** len(plan.node_by_task) / discount

        return sorted((plan for plan in self._chains() if plan.objective_value < limit), key=price) + (usual or others)

    def _search(
        self, options: Sequence[Requirements], nodes: Sequence[NodeProfile], is_ordered: bool = False
    ) -> PlanSearch:
        file = with_settings(self.file, options[0].settings)
        method = method_of(file)
        pairs = zip(free_tasks(file, method), nodes, strict=True) if is_ordered else ()
        return PlanSearch(file, method, options, self.roster, nodes, {task.task: (node.node,) for task, node in pairs})

    def _single_cuts(self, nodes: Sequence[NodeProfile]) -> list[PlacementPlan]:
        """In a list of one cut, the nodes with data evaluate the model."""
        plans = []
        for is_list in (False, True):
            if self.costs.first_cuts and (
                group := [node for node in nodes if (node.node in self.permissions.without_test_set) == is_list]
            ):
                options = [self.costs.requirements((cut,) if is_list else cut) for cut in self.costs.first_cuts]
                plans += self._search(options, group).plans_for_one_task(2)
        return sorted(plans, key=lambda plan: plan.objective_value)

    def _chains(self) -> Iterator[PlacementPlan]:
        proposals = {
            (chain.cuts, chain.nodes): None
            for order in self._orders()
            for chain in ChainFiller(self.costs, self.roster, order).balanced_chains()
        }
        for cuts, nodes in proposals:
            yield from self._search([self.costs.requirements(cuts)], nodes, is_ordered=True).plans_for_many_tasks(1)

    def _orders(self) -> list[tuple[NodeProfile, ...]]:
        """Return a root with the nodes for stages, best first by each criterion, without and with the data nodes."""
        if self.permissions.with_own_test_set:
            return []
        keys = (*OBJECTIVES[self.placement.objective].shortlist_keys[:2], lambda node: -(node.memory_bytes or inf))
        orders = []
        for excluded in ({node.node for node in self.roster}, set()):
            for key in keys:
                roots, stages = (
                    sorted((node for node in nodes if node.node not in excluded), key=key)
                    for nodes in (self.roots, self.stages)
                )
                for root in roots[:1]:
                    orders.append((root, *[node for node in stages if node != root][:MAX_STAGES]))
        return list(dict.fromkeys(orders))

    def describe_shortage(self) -> str:
        orders = self._orders()

        def fits_with(extra_mb: int) -> bool:
            return any(ChainFiller(self.costs, self.roster, order, extra_mb * 10**6).fill(inf) for order in orders)

        if not orders or not self.stages or self.file.resources.memory_mb:
            options = [self.costs.requirements(cut) for cut in self.costs.first_cuts]
            shortage = self._search(options, self.roots).describe_shortage()
            if names := sorted(self.permissions.with_own_test_set):
                shortage += (
                    f"; a chain of more nodes cannot use the test set on {format_list(names, 4)}, so allow one with "
                    "`evaluation: {where: federated}`, which tests on the nodes with data"
                )
            return shortage
        names = sorted({node.node for node in (*self.roster, *self.roots, *self.stages)})
        return (
            f"the model needs {max(1, bisect_left(range(MAX_MISSING_MB), True, key=fits_with))} MB more on each of "
            f"{format_list(names, 6)}, wherever it is cut; lower train.batch_size, or add a node with the rights "
            "aggregate and see_samples"
        )
