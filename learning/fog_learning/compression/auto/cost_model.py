"""The search for the cheapest compression scheme (a codec and its parameter) for each node of a federated job.

Stronger compression makes a round cheaper, but training needs more rounds. So the cost of a choice is the number of
rounds times the price of a round. A round lasts as long as its slowest node. The number of rounds is the geometric mean
over the nodes' schemes, weighted by the nodes' numbers of examples. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import exp, log
from typing import Final

from msgspec import Struct

from fog_common.telemetry.metrics import CodecReason
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.objectives import Prices

COST_TOLERANCE: Final = 1.03
"""Costs within this factor count as equal, because the table is no more exact. The less compressed choice then wins."""
MAX_TRIED_DURATIONS: Final = 12
"""The maximum number of round durations that are tried, in addition to one for each level."""


class CompressionLevel(Struct, frozen=True, array_like=True):
    """A scheme that a node can be given, with what it costs in bytes and in rounds."""

    scheme: Scheme
    size_bytes: float
    """The bytes that one node sends and receives in a round."""
    round_multiple: float
    """The rounds needed with this scheme, as a multiple of those needed without compression."""


class NodeCosts(Struct, frozen=True):
    """The time and energy that a node needs for a round. It answers after `fixed_s` + bytes x `byte_s` seconds."""

    fixed_s: float
    byte_s: float
    rows: float = 1.0
    idle_w: float = 0.0
    """The power of the idle node, in watts."""
    work_j: float = 0.0
    """The energy of one round's computation, in joules."""
    byte_j: float = 0.0
    """The energy of transferring one byte, in joules."""

    def response_s(self, level: CompressionLevel) -> float:
        return self.fixed_s + level.size_bytes * self.byte_s


class CostModel(Struct, frozen=True):
    """Prices choices and finds the cheapest one.

    `levels` are the available schemes, least compressed first. A "choice" holds an index into them for each of the
    nodes. There must be at least one node.
    """

    levels: Sequence[CompressionLevel]
    nodes: Sequence[NodeCosts]
    prices: Prices = Prices()
    """The prices of a second (`latency`), a joule (`energy`) and a megabyte (`bytes`)."""

    def round_s(self, choice: Sequence[int]) -> float:
        """Return the duration of a round, which is the response time of its slowest node."""
        return max(
            node.response_s(self.levels[level_index]) for node, level_index in zip(self.nodes, choice, strict=True)
        )

    def round_multiple(self, choice: Sequence[int]) -> float:
        logarithms = sum(
            node.rows * log(self.levels[level_index].round_multiple)
            for node, level_index in zip(self.nodes, choice, strict=True)
        )
        return exp(logarithms / sum(node.rows for node in self.nodes))

    @property
    def price_per_second(self) -> float:
        return self.prices.latency + self.prices.energy * sum(node.idle_w for node in self.nodes)

    def cost(self, choice: Sequence[int]) -> float:
        """Return the cost of making as much progress as one round without compression makes."""
        return self.round_multiple(choice) * self._round_price(choice, self.round_s(choice))

    def best_choice(self) -> list[int]:
        """Return the cheapest choice. If bytes have no price, it is exact for the round durations that are tried."""
        priced = [(self.cost(choice), choice) for choice in map(self.best_choice_within, self._candidate_durations())]
        min_cost = min(cost for cost, _ in priced)
        return min(
            (choice for cost, choice in priced if cost <= COST_TOLERANCE * min_cost),
            key=lambda choice: (self.round_multiple(choice), sum(choice)),
        )

    def best_choice_within(self, seconds: float) -> list[int]:
        """Return the cheapest choice for a round of this duration. A node that is too slow gets the strongest level."""
        last_level = len(self.levels) - 1
        least_compressed = [
            next(
                (level_index for level_index, level in enumerate(self.levels) if node.response_s(level) <= seconds),
                last_level,
            )
            for node in self.nodes
        ]
        if not (self.prices.energy or self.prices.bytes):
            return least_compressed
        starts = (least_compressed, [last_level] * len(least_compressed))
        return min((self._refine_choice(start, least_compressed, seconds) for start in starts), key=self.cost)

    def reasons(self, choice: Sequence[int]) -> list[CodecReason]:
        """Return, for each node, the reason why it does not use a less compressed level.

        "free" means that it does not compress, and "time" that sending more would lengthen the round. "steady" means
        that a less compressed level is cheaper, but not by enough to switch, and "price" that it would cost more.
        """
        seconds = self.round_s(choice)

        def reason(node: NodeCosts, level_index: int, cheapest: int) -> CodecReason:
            if not level_index:
                return "free"
            if node.response_s(self.levels[level_index - 1]) > seconds:
                return "time"
            return "steady" if cheapest < level_index else "price"

        return list(map(reason, self.nodes, choice, self.best_choice_within(seconds)))

    def price_per_byte(self, node: NodeCosts) -> float:
        return self.prices.energy * node.byte_j + self.prices.bytes / 1e6

    def _round_price(self, choice: Sequence[int], seconds: float) -> float:
        node_levels = zip(self.nodes, choice, strict=True)
        return self.price_per_second * seconds + sum(
            self.prices.energy * node.work_j + self.price_per_byte(node) * self.levels[level_index].size_bytes
            for node, level_index in node_levels
        )

    def _refine_choice(self, choice: list[int], least_compressed: Sequence[int], seconds: float) -> list[int]:
        """Improve a choice in three passes. Each linearises the log of the cost and minimises it node by node."""
        rows = sum(node.rows for node in self.nodes)
        for _ in range(3):
            price = self._round_price(choice, seconds)
            choice = []
            for node, first_allowed in zip(self.nodes, least_compressed, strict=True):
                round_weight = price * node.rows / rows
                byte_weight = self.price_per_byte(node)
                _, best_level = min(
                    (round_weight * log(level.round_multiple) + byte_weight * level.size_bytes, level_index)
                    for level_index, level in enumerate(self.levels)
                    if level_index >= first_allowed
                )
                choice.append(best_level)
        return choice

    def _candidate_durations(self) -> list[float]:
        """Return round durations at which some node can move to a less compressed level.

        These are the durations with all nodes at one level, and a sample of single nodes' response times. The sample
        ends where a round has grown by a larger factor than less compression could save in rounds.
        """
        uniform_durations = [max(node.response_s(level) for node in self.nodes) for level in self.levels]
        shortest = min(uniform_durations)
        longest = shortest * max(level.round_multiple for level in self.levels)
        response_times = (node.response_s(level) for node in self.nodes for level in self.levels)
        between = sorted({seconds for seconds in response_times if shortest < seconds < longest})
        stride = len(between) // MAX_TRIED_DURATIONS + 1
        return sorted({*uniform_durations, *between[::stride]})
