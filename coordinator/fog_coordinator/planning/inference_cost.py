"""Models the cost of one input row in split inference, and finds the cheapest chain of nodes. Does no I/O.

This is Neurosurgeon (Kang et al. 2017), generalised to any number of segments. The model is a sequence of blocks
(groups of layers), and a segment is a run of blocks that one task computes on its node. The model is given as an
export, whose `borders` are the cut points after each block.

The latency is the sum, over the segments, of the transfer to the segment, the fixed overhead of one op, its blocks, and
the transfer of the scores back to the entry. Each term is weighted by the fraction of rows that get that far, which
early exits reduce. Energy counts busy cores (`core_w`, in watts) and the bytes at both ends of a transfer (`byte_j`, in
joules per byte), but not idle power, because the nodes are on anyway. A price is a cost reduced to one number by the
job's objective. The search itself is in `chain_search`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from itertools import accumulate, pairwise
from math import ceil
from typing import Final

from msgspec import Struct

from fog_common.wire.serving.deployment import EarlyExit, Export
from fog_common.wire.serving.split import MAX_HOPS, Hop, LinkMeasurement, SegmentChain
from fog_coordinator.planning.training_cost import links_of, objective_value, transfer_s
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.objectives import Cost
from fog_learning.job.sections import PlacementSection
from fog_learning.serving.inference.split_settings import (
    CutKeys,
    block_flops,
    blocks_memory_bytes,
    cut_bytes,
    frame_bytes,
    keeps_first_block,
)

ENVELOPE_BYTES: Final = 266
"""The overhead of one message, including its acknowledgement.

It was derived from the result `cut_bytes` of `python -m bench --only cut`: half of it, less the bytes of the scores.
"""
MAX_SEARCHED_CUTS: Final = 10
"""The search takes time in the square of the cuts that it tries, so a long model gets those that send the least."""
MAX_UTILISATION: Final = 0.95
"""Caps the queueing factor 1 / (1 - utilisation), so that a fully busy helper has a finite cost."""
LOW_BATTERY_TIE_WEIGHT: Final = 1e-6
"""If any node has a low battery, the energy of those nodes is minimised, and the job's objective has only this weight.
"""


class Segment(Struct, frozen=True):
    """The blocks `start` to `stop - 1`, on the location of a stage."""

    stage: int
    location: str
    start: int
    stop: int


class PricedChain(Struct, frozen=True):
    price: float
    segments: tuple[Segment, ...]


PriceFunction = Callable[[Segment, Segment | None], float | None]
"""Maps (segment, previous segment) to the price that the segment adds, including the transfer, or None if impossible.

It may read only `stage`, `location` and `stop` of the previous segment, whose `start` is not decided yet.
"""


def best_chains(blocks: int, locations: Sequence[str], price: PriceFunction, *, keep: int = 1) -> list[PricedChain]:
    """Return the `keep` cheapest chains that place all blocks, cheapest first, or [] if there is none.

    Split inference uses this to divide a model's layers between nodes. Blocks 0..n-1 are cut into segments of
    consecutive blocks, which together form a chain. The segments go to stages in order. Each stage is one of
    `locations`, and may be skipped. A segment's price may depend on its location, its blocks and the previous segment's
    location, so that the transfer between them is priced exactly. A chain's price is the sum over its segments.

    To find the best `keep` chains, it is enough to keep the `keep` cheapest prefixes for each (blocks placed, last
    location), because the rest of a chain does not depend on how that state was reached. That takes O(n² k² keep)
    prices for k locations in all.
    """
    # For each stage, the cheapest prefixes that end there, by the number of blocks placed. A stage may extend the
    # prefixes of any earlier stage, which is how stages are skipped.
    chains_by_stage: list[dict[int, list[PricedChain]]] = []
    for stage, location in enumerate(locations):
        stage_chains: dict[int, list[PricedChain]] = {}
        for stop in range(1, blocks + 1):
            first_segment = Segment(stage, location, 0, stop)
            first_price = price(first_segment, None)
            chains = [] if first_price is None else [PricedChain(first_price, (first_segment,))]
            for earlier_stage in reversed(chains_by_stage):
                for placed_blocks, prefixes in earlier_stage.items():
                    if placed_blocks >= stop:
                        continue
                    segment = Segment(stage, location, placed_blocks, stop)
                    # These prefixes all end at the same block and location, so one price holds for all of them.
                    added_price = price(segment, prefixes[0].segments[-1])
                    if added_price is not None:
                        chains += [
                            PricedChain(chain.price + added_price, (*chain.segments, segment)) for chain in prefixes
                        ]
            if chains:
                stage_chains[stop] = sorted(chains, key=lambda chain: chain.price)[:keep]
        chains_by_stage.append(stage_chains)
    complete_chains = [chain for stage_chains in chains_by_stage for chain in stage_chains.get(blocks, ())]
    return sorted(complete_chains, key=lambda chain: chain.price)[:keep]


class ServingTask(Struct, frozen=True):
    """What the cost model knows about the entry or one of its helpers."""

    task: str
    profile: NodeProfile
    capacity_bytes: int
    """The memory available for the model's blocks."""
    block_s: Mapping[int, float] = {}
    """The seconds of each block that the task has timed."""
    links: Mapping[str, LinkMeasurement] = {}
    """The round-trip time and bandwidth to other tasks, where it has measured them."""
    battery: float | None = None
    utilisation: float = 0.0
    """The fraction of its time that it computes for other entries."""
    may_see_inputs: bool = True
    may_see_activations: bool = True
    held_blocks: frozenset[int] = frozenset()
    """The blocks that it holds for other entries."""


def _sent_bytes(export: Export, plan: CutKeys, byte_inputs: bool) -> list[int]:
    """Return the bytes of a row that enters each block, and last those of its scores, which are not compressed."""
    sizes = [cut_bytes(export, block, plan.activations, byte_inputs) for block in range(export.block_count + 1)]
    if export.borders:
        return sizes
    image = export.signature.accepted_image
    return [frame_bytes(image) if image else cut_bytes(export, 0), 0 if export.signature.detector else sizes[-1]]


class ChainCostModel:
    """Prices the chains that one entry could use for one model version."""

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
        """Prepare the per-block costs.

        Args:
            tasks: The entry first, then its helpers in the order in which rows may pass them.
            plan: The job's settings for cuts and for the encoding of activations.
            placement: The job's `placement` section, which has its objective.
            byte_inputs: Whether the model's inputs are integers from 0 to 255, and so can be sent as bytes.
        """
        self._version = version
        self._export = export
        self._placement = placement
        self._low_battery = plan.low_battery
        self._tasks = {task.task: task for task in tasks}
        self._entry = tasks[0]
        self._blocks = export.block_count
        self._fixed_boundaries = [0, *plan.segment_starts(export), self._blocks] if plan.cuts else []
        self._links = links_of(task.profile for task in tasks)  # the network links, for pairs without a measurement
        exit_fractions = {early_exit.block: early_exit.share for early_exit in exits}
        shares = [exit_fractions.get(name, 0.0) for name in export.borders] or [0.0]
        *exited_before, _ = accumulate(shares, initial=0.0)
        self._reach_fractions = [*(max(0.0, 1.0 - fraction) for fraction in exited_before), 0.0]
        """The fraction of rows that reach each block."""
        self._message_bytes = [ENVELOPE_BYTES + size for size in _sent_bytes(export, plan, byte_inputs)]
        """The size of the message that enters each block. The last one is that with the scores."""
        self._carries_inputs = [export.carries_inputs(block) for block in range(self._blocks)]
        self._memory_bytes = cache(
            lambda held, start, stop: blocks_memory_bytes(export, held.union(range(start, stop)))
        )
        self._cumulative_s = {task.task: list(accumulate(self._block_s(task), initial=0.0)) for task in tasks}
        """For each task, the prefix sums of its blocks' seconds."""

    def best_chain(self) -> SegmentChain | None:
        """Return the cheapest chain, or None if none satisfies the fixed cuts and the nodes' memory and policies."""
        # Each task is one stage of the search, which a chain may skip. Several of the cheapest chains are kept, because
        # the best one may have too many hops.
        bounds = sorted({*self._fixed_boundaries} or {0, *self._searched_cuts(), self._blocks})

        def in_blocks(segment: Segment) -> Segment:
            return Segment(segment.stage, segment.location, bounds[segment.start], bounds[segment.stop])

        def price(segment: Segment, previous: Segment | None) -> float | None:
            return self._allowed_price(in_blocks(segment), previous and in_blocks(previous))

        priced_chains = best_chains(len(bounds) - 1, list(self._tasks), price, keep=len(self._tasks))
        # Stage 0 is the entry, and each later segment is a hop to the helper that its `location` names.
        chains = (
            tuple(Hop(segment.location, bounds[segment.start]) for segment in priced_chain.segments if segment.stage)
            for priced_chain in priced_chains
        )
        return next(
            (SegmentChain(self._entry.task, self._version, hops) for hops in chains if len(hops) <= MAX_HOPS), None
        )

    def _searched_cuts(self) -> list[int]:
        cuts = range(1, self._blocks)
        step = ceil(len(cuts) / MAX_SEARCHED_CUTS) or 1
        return [min(cuts[at : at + step], key=self._message_bytes.__getitem__) for at in range(0, len(cuts), step)]

    def allows(self, chain: SegmentChain) -> bool:
        """Whether the chain has only this model's tasks and blocks, and suits their memory and policies."""
        if not self._tasks.keys() >= {*chain.tasks} or any(hop.first_block >= self._blocks for hop in chain.hops):
            return False
        return all(self._allowed_price(*pair) is not None for pair in self._segments(chain))

    def price(self, chain: SegmentChain) -> float:
        """Return the price of a chain of this model's tasks, in the unit of the job's objective."""
        return sum(self._price(*pair) for pair in self._segments(chain))

    def cost(self, chain: SegmentChain) -> Cost:
        costs = [self._cost(*pair)[0] for pair in self._segments(chain)]
        return Cost(
            sum(cost.seconds for cost in costs), sum(cost.joules for cost in costs), sum(cost.bytes for cost in costs)
        )

    def compute_s(self, chain: SegmentChain) -> dict[str, float]:
        """Return the seconds that each task of the chain computes for one row."""
        return {segment.location: self._compute_s(segment) for segment, _ in self._segments(chain)}

    def _block_s(self, task: ServingTask) -> list[float]:
        """Return each block's expected seconds per row. Untimed blocks are extrapolated by their FLOPs."""
        flops = block_flops(self._export)
        profiled_s = {block: seconds for block, seconds in task.block_s.items() if block < self._blocks}
        if profiled_s:
            seconds_per_flop = sum(profiled_s.values()) / max(1.0, sum(flops[block] for block in profiled_s))
        else:
            seconds_per_flop = 1 / task.profile.forward_flops
        return [
            self._reach_fractions[block] * profiled_s.get(block, flop_count * seconds_per_flop)
            for block, flop_count in enumerate(flops)
        ]

    def _segments(self, chain: SegmentChain) -> list[tuple[Segment, Segment | None]]:
        spans = [(task, chain.blocks_of(task, self._blocks)) for task in chain.tasks]
        segments = [
            Segment(stage, task, blocks.start, blocks.stop) for stage, (task, blocks) in enumerate(spans) if blocks
        ]
        return list(zip(segments, [None, *segments], strict=False))

    def _allowed_price(self, segment: Segment, previous: Segment | None) -> float | None:
        """Return the segment's price, or None if the fixed cuts, or its node's policy or memory, rule it out."""
        task = self._tasks[segment.location]
        is_helper = segment.stage > 0
        if self._fixed_boundaries:
            spans = list(pairwise(self._fixed_boundaries))
            allowed_spans = spans[1:] if is_helper else spans[:1]
            if (segment.start, segment.stop) not in allowed_spans:
                return None
        if is_helper and not self._may_receive(task, segment.start):
            return None
        if self._memory_bytes(task.held_blocks, segment.start, segment.stop) > task.capacity_bytes:
            return None
        return self._price(segment, previous)

    def _may_receive(self, task: ServingTask, block: int) -> bool:
        if not block:
            return task.may_see_inputs and not (self._export.borders and keeps_first_block(self._export))
        return task.may_see_activations and (task.may_see_inputs or not self._carries_inputs[block])

    def _price(self, segment: Segment, previous: Segment | None) -> float:
        cost, joules = self._cost(segment, previous)
        low_battery_tasks = {
            name for name, task in self._tasks.items() if task.battery is not None and task.battery < self._low_battery
        }
        price = objective_value(cost, self._placement)
        if not low_battery_tasks:
            return price
        return sum(joules.get(name, 0.0) for name in low_battery_tasks) + LOW_BATTERY_TIE_WEIGHT * price

    def _compute_s(self, segment: Segment) -> float:
        return self._cumulative_s[segment.location][segment.stop] - self._cumulative_s[segment.location][segment.start]

    def _cost(self, segment: Segment, previous: Segment | None) -> tuple[Cost, dict[str, float]]:
        """Return the cost that the segment adds, and its joules by task."""
        task = self._tasks[segment.location]
        compute_s = self._compute_s(segment)
        if task is not self._entry:  # the entry's op overhead is the same in every chain, so it is left out
            compute_s += self._reach_fractions[segment.start] * task.profile.op_s
        seconds = compute_s / (1.0 - min(task.utilisation, MAX_UTILISATION))
        sent_bytes = 0.0
        joules = {task.task: compute_s * task.profile.core_w}
        if task is not self._entry:
            sender = self._entry if previous is None else self._tasks[previous.location]
            arriving_fraction = self._reach_fractions[segment.start]
            if sender is self._entry and self._export.borders:  # the op that turns the outputs into answers
                seconds += sender.profile.op_s
            # The rows arrive from the sender, and the scores of those that finish here return to the entry.
            for other, fraction, size in (
                (sender, arriving_fraction, self._message_bytes[segment.start]),
                (self._entry, arriving_fraction - self._reach_fractions[segment.stop], self._message_bytes[-1]),
            ):
                seconds += fraction * self._transfer_s(size, other, task)
                sent_bytes += fraction * size
                for endpoint in (other, task):
                    joules[endpoint.task] = joules.get(endpoint.task, 0.0) + fraction * size * endpoint.profile.byte_j
        return Cost(seconds, sum(joules.values()), sent_bytes), joules

    def _transfer_s(self, size: float, sender: ServingTask, receiver: ServingTask) -> float:
        if (measured := sender.links.get(receiver.task)) is None:
            return transfer_s(size, sender.profile, receiver.profile, self._links)
        return measured.rtt_s / 2 + size / measured.bytes_per_s
