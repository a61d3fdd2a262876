"""Cost of one row on a chain of nodes, and the cheapest chain (Neurosurgeon, for any number of segments). Pure.

    seconds = sum over segments of: the way to it + one op + its blocks + the way of the scores back to the entry

Each term counts by the share of the rows that get so far, which early exits lower. Joules are those of busy cores and of bytes at both ends
of a way; the nodes are on anyway. The search is fog_coordinator.planning.chain_search.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Final

from msgspec import Struct

from fog_common.wire.serving.deployment import EarlyExit, Export
from fog_common.wire.serving.split import MAX_HOPS, Hop, LinkMeasurement, SegmentChain
from fog_coordinator.planning.chain_search import Segment, best_chains
from fog_coordinator.planning.training_cost import links_of, objective_value, transfer_s
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.objectives import Cost
from fog_learning.job.sections import PlacementSection
from fog_learning.serving.inference.split_settings import (
    Coding,
    CutKeys,
    block_flops,
    blocks_memory_bytes,
    coding_before,
    row_bytes,
    tensor_before,
)

ENVELOPE_BYTES: Final = 266
"""Of a message beside its rows, with its acknowledgement: half of `cut_bytes` of `python -m bench --only cut`, without the scores."""
MAX_UTILISATION: Final = 0.95
LOW_BATTERY_TIE_WEIGHT: Final = 1e-6
"""Weight of the objective beside the joules of nodes with a low battery."""


class ServingTask(Struct, frozen=True):
    """A task of a serving job, as one entry may use it."""

    task: str
    profile: NodeProfile
    capacity_bytes: int
    """For blocks."""
    block_s: Mapping[int, float] = {}
    links: Mapping[str, LinkMeasurement] = {}
    """Both as far as the task has measured them."""
    battery: float | None = None
    utilisation: float = 0.0
    """Share of the time in which it computes for other entries."""
    may_see_inputs: bool = True
    may_see_activations: bool = True


def blocks_fit(export: Export, blocks: Sequence[int], capacity_bytes: int) -> bool:
    """The blocks must fit twice, so that those of another cut or version fit beside them."""
    return 2 * blocks_memory_bytes(export, blocks) <= capacity_bytes


class ChainCostModel:
    """The chains of one entry through one version."""

    def __init__(
        self,
        version: int,
        export: Export,
        exits: Sequence[EarlyExit],
        tasks: Sequence[ServingTask],
        *,
        plan: CutKeys,
        placement: PlacementSection,
        byte_inputs: bool,
    ) -> None:
        """tasks: the entry, then its helpers in the order in which rows may pass them."""
        self._version, self._export, self._placement, self._low_battery = version, export, placement, plan.low_battery
        self._tasks, self._entry = {each.task: each for each in tasks}, tasks[0]
        self._blocks, self._fixed_boundaries = (
            len(export.borders),
            [0, *plan.segment_starts(export), len(export.borders)] if plan.cuts else [],
        )
        self._links = links_of(each.profile for each in tasks)
        exit_fractions = {each.block: each.share for each in exits}
        *exited_before, _ = accumulate((exit_fractions.get(name, 0.0) for name in export.borders), initial=0.0)
        self._reach_fractions = [*(max(0.0, 1.0 - fraction) for fraction in exited_before), 0.0]
        """Share of the rows that get to each block."""
        codings: list[Coding] = [
            *(coding_before(export, block, plan.activations, byte_inputs) for block in range(self._blocks)),
            "plain",
        ]
        self._message_bytes = [
            ENVELOPE_BYTES + row_bytes(tensor_before(export, block), coding, plan.activations)
            for block, coding in enumerate(codings)
        ]
        self._cumulative_s = {each.task: list(accumulate(self._block_s(each), initial=0.0)) for each in tasks}
        """Task -> seconds of all blocks before each."""

    def best_chain(self) -> SegmentChain | None:
        """None if no chain fits the cut that is named, the nodes' memory and their policies."""
        priced_chains = best_chains(
            self._blocks, [[task] for task in self._tasks], self._allowed_price, keep=len(self._tasks)
        )
        chains = (
            tuple(Hop(each.location, each.start) for each in priced_chain.segments if each.stage)
            for priced_chain in priced_chains
        )
        return next(
            (SegmentChain(self._entry.task, self._version, hops) for hops in chains if len(hops) <= MAX_HOPS), None
        )

    def price(self, chain: SegmentChain) -> float:
        """In the unit of the objective. chain: of these tasks."""
        return sum(self._price(*pair) for pair in self._segments(chain))

    def cost(self, chain: SegmentChain) -> Cost:
        costs = [self._cost(*pair)[0] for pair in self._segments(chain)]
        return Cost(
            sum(each.seconds for each in costs), sum(each.joules for each in costs), sum(each.bytes for each in costs)
        )

    def compute_s(self, chain: SegmentChain) -> dict[str, float]:
        """Task -> seconds for which a row keeps it busy."""
        return {segment.location: self._compute_s(segment) for segment, _ in self._segments(chain)}

    def _block_s(self, task: ServingTask) -> list[float]:
        """A block that the task has not timed is as fast, by its FLOPs, as those that it has."""
        flops = block_flops(self._export)
        profiled_s = {block: seconds for block, seconds in task.block_s.items() if block < self._blocks}
        flop_s = (
            sum(profiled_s.values()) / max(1.0, sum(flops[block] for block in profiled_s))
            if profiled_s
            else 1 / task.profile.forward_flops
        )
        return [
            self._reach_fractions[block] * profiled_s.get(block, flop_count * flop_s)
            for block, flop_count in enumerate(flops)
        ]

    def _segments(self, chain: SegmentChain) -> list[tuple[Segment[str], Segment[str] | None]]:
        spans = [(task, chain.blocks_of(task, self._blocks)) for task in chain.tasks]
        segments = [
            Segment(stage, task, blocks.start, blocks.stop) for stage, (task, blocks) in enumerate(spans) if blocks
        ]
        return list(zip(segments, [None, *segments], strict=False))

    def _allowed_price(self, segment: Segment[str], previous: Segment[str] | None) -> float | None:
        task = self._tasks[segment.location]
        if self._fixed_boundaries:
            spans = list(pairwise(self._fixed_boundaries))
            if (segment.start, segment.stop) not in (spans[1:] if segment.stage else spans[:1]):
                return None
        if segment.stage and not (
            task.may_see_activations if segment.start else task.may_see_inputs and not self._export.signature.own_scale
        ):
            return None
        return (
            self._price(segment, previous)
            if blocks_fit(self._export, range(segment.start, segment.stop), task.capacity_bytes)
            else None
        )

    def _price(self, segment: Segment[str], previous: Segment[str] | None) -> float:
        cost, joules = self._cost(segment, previous)
        low_battery_tasks = {
            task for task, each in self._tasks.items() if each.battery is not None and each.battery < self._low_battery
        }
        return (
            sum(joules.get(task, 0.0) for task in low_battery_tasks)
            + LOW_BATTERY_TIE_WEIGHT * objective_value(cost, self._placement)
            if low_battery_tasks
            else objective_value(cost, self._placement)
        )

    def _compute_s(self, segment: Segment[str]) -> float:
        return self._cumulative_s[segment.location][segment.stop] - self._cumulative_s[segment.location][segment.start]

    def _cost(self, segment: Segment[str], previous: Segment[str] | None) -> tuple[Cost, dict[str, float]]:
        """(what the segment adds, its joules by task)"""
        task, compute_s = self._tasks[segment.location], self._compute_s(segment)
        if task is not self._entry:  # the entry has its op on every chain
            compute_s += self._reach_fractions[segment.start] * task.profile.op_s
        seconds, sent_bytes, joules = (
            compute_s / (1.0 - min(task.utilisation, MAX_UTILISATION)),
            0.0,
            {task.task: compute_s * task.profile.core_w},
        )
        if task is not self._entry:
            sender, arriving_fraction = (
                self._entry if previous is None else self._tasks[previous.location],
                self._reach_fractions[segment.start],
            )
            for other, fraction, size in (
                (sender, arriving_fraction, self._message_bytes[segment.start]),
                (self._entry, arriving_fraction - self._reach_fractions[segment.stop], self._message_bytes[-1]),
            ):
                seconds, sent_bytes = (
                    seconds + fraction * self._transfer_s(size, other, task),
                    sent_bytes + fraction * size,
                )
                for endpoint in (other, task):
                    joules[endpoint.task] = joules.get(endpoint.task, 0.0) + fraction * size * endpoint.profile.byte_j
        return Cost(seconds, sum(joules.values()), sent_bytes), joules

    def _transfer_s(self, size: float, sender: ServingTask, receiver: ServingTask) -> float:
        if (measured := sender.links.get(receiver.task)) is None:
            return transfer_s(size, sender.profile, receiver.profile, self._links)
        return measured.rtt_s / 2 + size / measured.bytes_per_s
