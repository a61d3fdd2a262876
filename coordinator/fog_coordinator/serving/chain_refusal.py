"""Explains why an entry has no chain, by trying which further nodes or memory would give it one. Does no I/O."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from msgspec.structs import replace

from fog_common.ids import TIERS
from fog_common.wire.serving.deployment import Export
from fog_common.wire.serving.split import MAX_HOPS
from fog_common.wire.text import format_list
from fog_coordinator.placement.eligible import is_available
from fog_coordinator.planning.inference_cost import ChainCostModel, ServingTask
from fog_coordinator.planning.paced_chain import has_paced_chain
from fog_coordinator.serving.segment_nodes import HelperPool
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.problem_texts import group_by_value, merge_problems
from fog_learning.job.sections import PlacementSection
from fog_learning.serving.inference import split_settings
from fog_learning.serving.inference.split_settings import CutKeys, blocks_memory_bytes

WAITS: Final = "the chain waits for "
"""How a reason begins that may pass by itself."""
MAX_MISSING_MB: Final = 16_384


def no_chain_reason(
    pool: HelperPool, entry: Node, nodes: Iterable[Node], export: Export, plan: CutKeys, problems: Mapping[str, str]
) -> str:
    """Say what is missing, and which nodes would make up for it. `problems` has those of the helpers, by node."""
    offers: dict[str, ServingTask] = {}  # what each node offers now
    mended: dict[str, ServingTask] = {}  # and what it would offer without its obstacle
    obstacles: dict[str, tuple[bool, str]] = {}  # whether it may pass, and its text
    best = sorted(nodes, key=lambda n: (n is not entry, bool(pool.refusal(entry, n)), -n.profile.memory_bytes, n.node))
    for node in sorted(best[: 2 * MAX_HOPS], key=lambda n: (n is not entry, TIERS.index(n.profile.tier), n.node)):
        name, task = node.node, pool.serving_task(entry, node, pool.task_id_on(node))
        problem = policy = barred = None
        if node is not entry:
            problem, policy = problems.get(name) or pool.refusal(entry, node), pool.policy_refusal(entry, node, True)
            bars = (pool.topology_refusal(entry, node), None if task.may_see_activations else policy)
            barred = ", and ".join(filter(None, bars))
        offers |= {} if problem else {name: task}
        may_free = bool(node.training_jobs) or not is_available(node)
        busy = node.training_jobs and f"busy with {format_list(node.training_jobs)}"
        if text := barred or problem or busy or policy:
            rights = "".join(f" --right {right}" for right in node.missing_rights(["aggregate", "see_samples"]))
            text = text.replace("(`fogctl node set`)", f"(`fogctl node set NODES{rights}`)")
            obstacles[name] = not barred and (may_free or name in problems), text
        room = max(task.capacity_bytes, may_free * (node.profile.memory_bytes - node.serving_bytes))
        mended[name] = replace(task, capacity_bytes=room, may_see_inputs=True, may_see_activations=True)

    def fits(names: Collection[str] = (), extra_mb: int = 0) -> bool:
        tasks = [mended[name] if name in names else offers[name] for name in mended if name in names or name in offers]
        tasks = [replace(task, capacity_bytes=task.capacity_bytes + extra_mb * 10**6) for task in tasks]
        if plan.cuts:
            costs = ChainCostModel(0, export, (), tasks, plan=plan, placement=PlacementSection(), byte_inputs=False)
            return costs.best_chain() is not None
        is_ample = blocks_memory_bytes(export, range(export.block_count)) <= tasks[0].capacity_bytes
        return is_ample or has_paced_chain(export, plan, tasks[0], tasks[1:])

    needed = dict(obstacles) if fits(obstacles) else {}
    # First try to do without the nodes that the job itself leaves out, and last without those that it only waits for.
    for name in sorted(reversed(needed), key=lambda n: (obstacles[n][0], pool.includes(entry, n), n in offers)):
        if fits(needed.keys() - {name}):
            del needed[name]
    remedies = "; ".join(
        f"{format_list(names)}: {needed[names[0]][1].replace('NODES', ' '.join(names))}"
        for names in group_by_value(needed)
    )
    if needed and all(may_pass for may_pass, _ in needed.values()):
        return WAITS + remedies
    missing_mb = bisect_left(range(MAX_MISSING_MB), True, key=lambda extra_mb: fits((), extra_mb))
    return _shortage(export, plan, offers, missing_mb) + (f"; it would fit with {remedies}" if needed else "")


def _shortage(export: Export, plan: CutKeys, offers: Mapping[str, ServingTask], missing_mb: int) -> str:
    """`missing_mb` is what each of the nodes that may take part would need in addition."""
    if len(offers) <= (count := len(plan.cuts)):
        return f"the cut needs {count} node{'s' * (count > 1)} behind the entry, and has {len(offers) - 1}"
    raw = [export.carries_inputs(cut) for cut in plan.segment_starts(export) or range(1, export.block_count)]
    if any(raw) and (count or all(raw)) and not all(task.may_see_inputs for task in offers.values()):
        return f"raw inputs cross {'the' if count else 'every'} cut, and too few nodes may see them"
    largest_mb = split_settings.streaming_bytes(export) / 1e6
    lack = f"{missing_mb * len(offers)} MB are missing" + f", {missing_mb} MB on each node" * (len(offers) > 1)
    if not missing_mb:
        lack = "its helpers hold other blocks for other entries; add a node, or stop serving and start again"
    elif count:
        lack = f"a stage lacks {missing_mb} MB" if missing_mb < MAX_MISSING_MB else "policies bar these cuts"
    elif not export.borders:
        lack = f"{split_settings.no_cut_reason(export)}; it needs {largest_mb:.0f} MB"
    elif (excess_mb := largest_mb - max(task.capacity_bytes for task in offers.values()) / 1e6) > 0:
        lack = f"its largest block needs {largest_mb:.0f} MB, which is {excess_mb:.0f} MB more than any node has"
    rooms = merge_problems((name, f"{task.capacity_bytes / 1e6:.0f} MB") for name, task in offers.items())
    return f"{lack} (room for blocks on {'; '.join(rooms)})"
