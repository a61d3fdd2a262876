"""Sums over the steps of one round. Pure."""

from __future__ import annotations

from msgspec import Struct

from fog_common.runtime.machine import RoundRecord


class Sums(Struct):
    """Sums over the finished steps of the round that runs."""

    loss: float = 0.0
    """Sum of loss x examples."""
    examples: int = 0
    nodes: int = 0
    """Smallest number of nodes with data that made up a step; 0 = no step yet."""

    def add(self, loss: float, examples: int, nodes: int) -> None:
        """Count a step. loss: mean over its examples."""
        self.loss += loss * examples
        self.examples += examples
        self.nodes = min(self.nodes or nodes, nodes)

    def record(self, number: int, now: float, slots: bytes = b"") -> RoundRecord:
        """The record of a round that closes now, in seconds of job time. Its loss is the mean over all examples, 0.0 without any."""
        loss = self.loss / self.examples if self.examples else 0.0
        return RoundRecord(number, now, self.nodes, self.examples, {"loss": loss}, slots)
