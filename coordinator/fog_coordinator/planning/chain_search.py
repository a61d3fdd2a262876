"""Which place gets which segment of a chain of blocks: exact, by dynamic programming. Pure; knows nothing of models or nodes.

Blocks 0..n-1 are cut into segments of neighbours; segment after segment goes to stage after stage, a stage offers places, and a
stage may be left out. The price of a segment may depend on its place, its blocks, and the place of the segment before it (so that a
transfer between the two is priced exactly); the prices of a plan add up.

The best `keep` plans, not only the first: for each (blocks placed, place of the last segment) the `keep` cheapest ways to get there
are enough, because what comes behind does not depend on the way. O(n² k² keep) prices for k places in all.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from itertools import product
from typing import Generic, TypeVar

from msgspec import Struct

P = TypeVar("P", bound=Hashable)


class Segment(Struct, Generic[P], frozen=True):
    """Blocks first..last-1 on a place of this stage."""

    stage: int
    location: P
    start: int
    stop: int


class PricedChain(Struct, Generic[P], frozen=True):
    price: float
    segments: tuple[Segment[P], ...]


PriceFunction = Callable[[Segment[P], Segment[P] | None], float | None]
"""(segment, the one before it) -> what it adds, transfer from the one before included; None: not possible. Of the one before only
stage, place and last may be asked: its first block is not decided yet."""


def best_chains(
    blocks: int, stages: Sequence[Sequence[P]], price: PriceFunction[P], *, keep: int = 1
) -> list[PricedChain[P]]:
    """The `keep` cheapest ways to place all blocks, cheapest first; [] if there is none."""
    # ways that end with stage s: (blocks placed, place) -> the cheapest; each is closed, so a later stage may follow any earlier one
    chains_by_stage: list[dict[tuple[int, P], list[PricedChain[P]]]] = []
    for stage, locations in enumerate(stages):
        stage_chains: dict[tuple[int, P], list[PricedChain[P]]] = {}
        for location, stop in product(locations, range(1, blocks + 1)):
            first_segment = Segment(stage, location, 0, stop)
            chains = (
                []
                if (first_price := price(first_segment, None)) is None
                else [PricedChain(first_price, (first_segment,))]
            )
            for earlier_stage in reversed(chains_by_stage):
                for (placed_blocks, _), prefixes in earlier_stage.items():
                    if (
                        placed_blocks < stop
                        and (
                            added_price := price(
                                segment := Segment(stage, location, placed_blocks, stop), prefixes[0].segments[-1]
                            )
                        )
                        is not None
                    ):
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
