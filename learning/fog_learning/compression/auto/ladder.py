"""The schemes among which `up: auto` chooses, and the cheapest choice for a round's links. Pure (docs/how-to/compress.md).

The cost of a choice is rounds x the price of a round. A round lasts as long as its slowest node, and the rounds are the geometric mean, by rows, of
those of the nodes' schemes.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import exp, log
from typing import Final

from msgspec import Struct

from fog_common.telemetry.metrics import CodecReason
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.objectives import Prices

ROUNDS: Final = {
    Scheme(): 11.0,
    Scheme("quantize", 8.0): 11.0,
    Scheme("quantize", 4.0): 11.0,
    Scheme("ternary", 0.05): 15.0,
    Scheme("ternary", 0.01): 26.3,
    Scheme("ternary", 0.0025): 65.7,
}
"""Scheme, both ways -> rounds to 0.95 in the setting of the experiment `compression-auto`, as means of seeds 100 to 102; the richest first.
8 bits took 10.7, and count as dense."""
CLOSE: Final = 1.03
"""Costs within this factor count as equal, because the table is not more exact. The richer choice is taken then."""
PACES: Final = 12
"""Lengths of a round that are tried, beside one for each rung."""


class Rung(Struct, frozen=True, array_like=True):
    scheme: Scheme
    size_bytes: float
    """Of a node in a round, up and down."""
    rounds: float
    """As a multiple of those without compression."""


class NodeCosts(Struct, frozen=True):
    """A node answers after fixed_s + bytes x byte_s."""

    fixed_s: float
    byte_s: float
    rows: float = 1.0
    idle_w: float = 0.0
    work_j: float = 0.0
    """Of a round's computation."""
    byte_j: float = 0.0

    def seconds(self, rung: Rung) -> float:
        return self.fixed_s + rung.size_bytes * self.byte_s


class Pricing(Struct, frozen=True):
    """A choice is the index of a rung for each of the nodes, of which there is at least one."""

    rungs: Sequence[Rung]
    nodes: Sequence[NodeCosts]
    prices: Prices = Prices()

    def seconds(self, choice: Sequence[int]) -> float:
        """Of a round."""
        return max(node.seconds(self.rungs[at]) for node, at in zip(self.nodes, choice, strict=True))

    def rounds(self, choice: Sequence[int]) -> float:
        logarithms = sum(node.rows * log(self.rungs[at].rounds) for node, at in zip(self.nodes, choice, strict=True))
        return exp(logarithms / sum(node.rows for node in self.nodes))

    @property
    def second_price(self) -> float:
        return self.prices.latency + self.prices.energy * sum(node.idle_w for node in self.nodes)

    def cost(self, choice: Sequence[int]) -> float:
        """Of the progress that one round without compression makes."""
        return self.rounds(choice) * self._round_price(choice, self.seconds(choice))

    def best(self) -> list[int]:
        """The cheapest choice; without a price of bytes it is exact for the lengths of a round that are tried."""
        priced = [(self.cost(choice), choice) for choice in map(self.within, self._paces())]
        least = min(cost for cost, _ in priced)
        return min((choice for cost, choice in priced if cost <= CLOSE * least), key=lambda choice: (self.rounds(choice), sum(choice)))

    def within(self, seconds: float) -> list[int]:
        """The cheapest choice for a round of this length. A node that is too slow for it gets the last rung."""
        last = len(self.rungs) - 1
        richest = [next((at for at, rung in enumerate(self.rungs) if node.seconds(rung) <= seconds), last) for node in self.nodes]
        if not (self.prices.energy or self.prices.bytes):
            return richest
        starts = (richest, [last] * len(richest))
        return min((self._thrifty(start, richest, seconds) for start in starts), key=self.cost)

    def reasons(self, choice: Sequence[int]) -> list[CodecReason]:
        """For each node the reason for which it sends no more."""
        seconds = self.seconds(choice)

        def reason(node: NodeCosts, at: int, cheapest: int) -> CodecReason:
            if not at:
                return "free"
            return "time" if node.seconds(self.rungs[at - 1]) > seconds else "steady" if cheapest < at else "price"

        return list(map(reason, self.nodes, choice, self.within(seconds)))

    def byte_price(self, node: NodeCosts) -> float:
        return self.prices.energy * node.byte_j + self.prices.bytes / 1e6

    def _round_price(self, choice: Sequence[int], seconds: float) -> float:
        own = zip(self.nodes, choice, strict=True)
        return self.second_price * seconds + sum(
            self.prices.energy * node.work_j + self.byte_price(node) * self.rungs[at].size_bytes for node, at in own
        )

    def _thrifty(self, choice: list[int], richest: Sequence[int], seconds: float) -> list[int]:
        """Each pass minimises the tangent of the cost's logarithm at the last choice, node by node."""
        rows = sum(node.rows for node in self.nodes)
        for _ in range(3):
            price, choice = self._round_price(choice, seconds), []
            for node, first in zip(self.nodes, richest, strict=True):
                of_round, of_byte = price * node.rows / rows, self.byte_price(node)
                choice.append(
                    min((of_round * log(rung.rounds) + of_byte * rung.size_bytes, at) for at, rung in enumerate(self.rungs) if at >= first)[1]
                )
        return choice

    def _paces(self) -> list[float]:
        """Lengths of a round at which some node can take a richer rung."""
        alike = [max(node.seconds(rung) for node in self.nodes) for rung in self.rungs]
        longest = min(alike) * max(rung.rounds for rung in self.rungs)
        between = sorted({seconds for node in self.nodes for rung in self.rungs if min(alike) < (seconds := node.seconds(rung)) < longest})
        return sorted({*alike, *between[:: len(between) // PACES + 1]})
