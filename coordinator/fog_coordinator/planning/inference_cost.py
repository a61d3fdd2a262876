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
from fog_common.wire.serving.split import MOST_HOPS, Hop, LinkFigures, SegmentChain
from fog_coordinator.planning.chain_search import Segment, best_chains
from fog_coordinator.planning.training_cost import links_of, transfer_s, value
from fog_learning.job.node_profile import Place
from fog_learning.job.objectives import Cost
from fog_learning.job.sections import Placing
from fog_learning.serving.inference.split_settings import Coding, CutKeys, block_flops, blocks_bytes, coding_before, row_bytes, tensor_before

ENVELOPE_BYTES: Final = 266
"""Of a message beside its rows, with its acknowledgement: half of `cut_bytes` of `python -m bench --only cut`, without the scores."""
BUSIEST: Final = 0.95
AFTER_BATTERY: Final = 1e-6
"""Weight of the objective beside the joules of nodes with a low battery."""


class Seated(Struct, frozen=True):
    """A task of a serving job, as one entry may use it."""

    task: str
    place: Place
    room_bytes: int
    """For blocks."""
    block_s: Mapping[int, float] = {}
    links: Mapping[str, LinkFigures] = {}
    """Both as far as the task has measured them."""
    battery: float | None = None
    busy: float = 0.0
    """Share of the time in which it computes for other entries."""
    gets_inputs: bool = True
    gets_activations: bool = True


def has_room(export: Export, blocks: Sequence[int], room_bytes: int) -> bool:
    """The blocks must fit twice, so that those of another cut or version fit beside them."""
    return 2 * blocks_bytes(export, blocks) <= room_bytes


class ChainPrices:
    """The chains of one entry through one version."""

    def __init__(
        self, version: int, export: Export, exits: Sequence[EarlyExit], tasks: Sequence[Seated], *, plan: CutKeys, rules: Placing, byte_inputs: bool
    ) -> None:
        """tasks: the entry, then its helpers in the order in which rows may pass them."""
        self._version, self._export, self._rules, self._low = version, export, rules, plan.low_battery
        self._tasks, self._entry = {each.task: each for each in tasks}, tasks[0]
        self._blocks, self._bounds = len(export.borders), [0, *plan.firsts(export), len(export.borders)] if plan.cuts else []
        self._links = links_of(each.place for each in tasks)
        ending = {each.block: each.share for each in exits}
        *ended, _ = accumulate((ending.get(name, 0.0) for name in export.borders), initial=0.0)
        self._reach = [*(max(0.0, 1.0 - share) for share in ended), 0.0]
        """Share of the rows that get to each block."""
        codings: list[Coding] = [*(coding_before(export, block, plan.activations, byte_inputs) for block in range(self._blocks)), "plain"]
        self._sizes = [ENVELOPE_BYTES + row_bytes(tensor_before(export, block), coding, plan.activations) for block, coding in enumerate(codings)]
        self._until = {each.task: list(accumulate(self._block_s(each), initial=0.0)) for each in tasks}
        """Task -> seconds of all blocks before each."""

    def best(self) -> SegmentChain | None:
        """None if no chain fits the cut that is named, the nodes' memory and their policies."""
        ways = best_chains(self._blocks, [[task] for task in self._tasks], self._allowed_price, keep=len(self._tasks))
        chains = (tuple(Hop(each.place, each.first) for each in way.segments if each.stage) for way in ways)
        return next((SegmentChain(self._entry.task, self._version, hops) for hops in chains if len(hops) <= MOST_HOPS), None)

    def price(self, chain: SegmentChain) -> float:
        """In the unit of the objective. chain: of these tasks."""
        return sum(self._price(*pair) for pair in self._segments(chain))

    def cost(self, chain: SegmentChain) -> Cost:
        costs = [self._cost(*pair)[0] for pair in self._segments(chain)]
        return Cost(sum(each.seconds for each in costs), sum(each.joules for each in costs), sum(each.bytes for each in costs))

    def compute_s(self, chain: SegmentChain) -> dict[str, float]:
        """Task -> seconds for which a row keeps it busy."""
        return {segment.place: self._compute_s(segment) for segment, _ in self._segments(chain)}

    def _block_s(self, task: Seated) -> list[float]:
        """A block that the task has not timed is as fast, by its FLOPs, as those that it has."""
        flops = block_flops(self._export)
        timed = {block: seconds for block, seconds in task.block_s.items() if block < self._blocks}
        flop_s = sum(timed.values()) / max(1.0, sum(flops[block] for block in timed)) if timed else 1 / task.place.forward_flops
        return [self._reach[block] * timed.get(block, each * flop_s) for block, each in enumerate(flops)]

    def _segments(self, chain: SegmentChain) -> list[tuple[Segment[str], Segment[str] | None]]:
        spans = [(task, chain.blocks_of(task, self._blocks)) for task in chain.tasks]
        segments = [Segment(stage, task, blocks.start, blocks.stop) for stage, (task, blocks) in enumerate(spans) if blocks]
        return list(zip(segments, [None, *segments], strict=False))

    def _allowed_price(self, segment: Segment[str], before: Segment[str] | None) -> float | None:
        task = self._tasks[segment.place]
        if self._bounds:
            spans = list(pairwise(self._bounds))
            if (segment.first, segment.last) not in (spans[1:] if segment.stage else spans[:1]):
                return None
        if segment.stage and not (task.gets_activations if segment.first else task.gets_inputs and not self._export.signature.own_scale):
            return None
        return self._price(segment, before) if has_room(self._export, range(segment.first, segment.last), task.room_bytes) else None

    def _price(self, segment: Segment[str], before: Segment[str] | None) -> float:
        cost, joules = self._cost(segment, before)
        low = {task for task, each in self._tasks.items() if each.battery is not None and each.battery < self._low}
        return sum(joules.get(task, 0.0) for task in low) + AFTER_BATTERY * value(cost, self._rules) if low else value(cost, self._rules)

    def _compute_s(self, segment: Segment[str]) -> float:
        return self._until[segment.place][segment.last] - self._until[segment.place][segment.first]

    def _cost(self, segment: Segment[str], before: Segment[str] | None) -> tuple[Cost, dict[str, float]]:
        """(what the segment adds, its joules by task)"""
        task, compute_s = self._tasks[segment.place], self._compute_s(segment)
        if task is not self._entry:  # the entry has its op on every chain
            compute_s += self._reach[segment.first] * task.place.op_s
        seconds, sent, joules = compute_s / (1.0 - min(task.busy, BUSIEST)), 0.0, {task.task: compute_s * task.place.core_w}
        if task is not self._entry:
            sender, coming = self._entry if before is None else self._tasks[before.place], self._reach[segment.first]
            for other, share, size in (
                (sender, coming, self._sizes[segment.first]),
                (self._entry, coming - self._reach[segment.last], self._sizes[-1]),
            ):
                seconds, sent = seconds + share * self._way_s(size, other, task), sent + share * size
                for end in (other, task):
                    joules[end.task] = joules.get(end.task, 0.0) + share * size * end.place.byte_j
        return Cost(seconds, sum(joules.values()), sent), joules

    def _way_s(self, size: float, sender: Seated, receiver: Seated) -> float:
        if (measured := sender.links.get(receiver.task)) is None:
            return transfer_s(size, sender.place, receiver.place, self._links)
        return measured.rtt_s / 2 + size / measured.bytes_per_s
