"""Sums over the steps of one round. Pure."""

from __future__ import annotations

from msgspec import Struct, field

from fog_common.runtime.machine import RoundRecord


class StepSums(Struct):
    """Sums over the finished steps of the round that runs."""

    weighted_loss: float = field(default=0.0, name="loss")
    """Sum of loss x examples."""
    examples: int = 0
    min_nodes: int = field(default=0, name="nodes")
    """Smallest number of nodes with data that made up a step; 0 = no step yet."""

    def add(self, loss: float, examples: int, nodes: int) -> None:
        """Count a step. loss: mean over its examples."""
        self.weighted_loss += loss * examples
        self.examples += examples
        self.min_nodes = min(self.min_nodes or nodes, nodes)

    def round_record(self, round_number: int, now: float, slots: bytes = b"") -> RoundRecord:
        """The record of a round that closes now, in seconds of job time. Its loss is the mean over all examples, 0.0 without any."""
        loss = self.weighted_loss / self.examples if self.examples else 0.0
        return RoundRecord(round_number, now, self.min_nodes, self.examples, {"loss": loss}, slots)
