"""Finds the cheapest ways to spread a sequence of blocks over locations, exactly, by dynamic programming.

Split inference uses this to divide a model's layers between nodes. Blocks 0..n-1 are cut into segments of consecutive
blocks, which together form a chain. The segments go to stages in order. Each stage offers some locations, and may be
skipped. A segment's price may depend on its location, its blocks and the previous segment's location, so that the
transfer between them is priced exactly. A chain's price is the sum over its segments.

To find the best `keep` chains, it is enough to keep the `keep` cheapest prefixes for each (blocks placed, last
location), because the rest of a chain does not depend on how that state was reached. That takes O(n² k² keep) prices
for k locations in all. The module knows nothing of models or nodes, and does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from itertools import product
from typing import Generic, TypeVar

from msgspec import Struct

P = TypeVar("P", bound=Hashable)


class Segment(Struct, Generic[P], frozen=True):
    """The blocks `start` to `stop - 1`, on one location of a stage."""

    stage: int
    location: P
    start: int
    stop: int


class PricedChain(Struct, Generic[P], frozen=True):
    price: float
    segments: tuple[Segment[P], ...]


PriceFunction = Callable[[Segment[P], Segment[P] | None], float | None]
"""Maps (segment, previous segment) to the price that the segment adds, including the transfer, or None if impossible.

It may read only `stage`, `location` and `stop` of the previous segment, whose `start` is not decided yet.
"""


def best_chains(
    blocks: int, stages: Sequence[Sequence[P]], price: PriceFunction[P], *, keep: int = 1
) -> list[PricedChain[P]]:
    """Return the `keep` cheapest chains that place all blocks, cheapest first, or [] if there is none."""
    # For each stage, the cheapest prefixes that end there, by (blocks placed, location). A stage may extend the
    # prefixes of any earlier stage, which is how stages are skipped.
    chains_by_stage: list[dict[tuple[int, P], list[PricedChain[P]]]] = []
    for stage, locations in enumerate(stages):
        stage_chains: dict[tuple[int, P], list[PricedChain[P]]] = {}
        for location, stop in product(locations, range(1, blocks + 1)):
            first_segment = Segment(stage, location, 0, stop)
            first_price = price(first_segment, None)
            chains = [] if first_price is None else [PricedChain(first_price, (first_segment,))]
            for earlier_stage in reversed(chains_by_stage):
                for (placed_blocks, _), prefixes in earlier_stage.items():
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
                stage_chains[stop, location] = sorted(chains, key=lambda chain: chain.price)[:keep]
        chains_by_stage.append(stage_chains)
    complete_chains = [
        chain
        for stage_end in chains_by_stage
        for (placed_blocks, _), prefixes in stage_end.items()
        if placed_blocks == blocks
        for chain in prefixes
    ]
    return sorted(complete_chains, key=lambda chain: chain.price)[:keep]
