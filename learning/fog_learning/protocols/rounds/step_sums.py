"""Accumulates the loss and the examples of a round in which all nodes take several training steps together."""

from __future__ import annotations

from msgspec import Struct, field

from fog_common.runtime.machine import RoundRecord


class StepSums(Struct):
    """Sums over the finished steps of the current round."""

    weighted_loss: float = field(default=0.0, name="loss")
    """The sum of each step's loss times its examples."""
    examples: int = 0
    min_nodes: int = field(default=0, name="nodes")
    """The smallest number of nodes with data that took part in a step. It is 0 before the first step."""

    def add(self, loss: float, examples: int, nodes: int) -> None:
        """Count a step whose mean loss over its examples is `loss`."""
        self.weighted_loss += loss * examples
        self.examples += examples
        self.min_nodes = min(self.min_nodes or nodes, nodes)

    def round_record(self, round_number: int, now: float, slots: bytes = b"") -> RoundRecord:
        """Return the record of a round that closes at `now`, in seconds on the job's clock.

        Its loss is the mean over all examples, or 0.0 if there were none. `slots` is a bitmap of the numbered parts of
        the data that the round has trained on.
        """
        loss = self.weighted_loss / self.examples if self.examples else 0.0
        return RoundRecord(round_number, now, self.min_nodes, self.examples, {"loss": loss}, slots)
