"""Keeps the replicas of a large checkpoint within a quarter of what a link carries (ADR 8). Does no I/O.

In a cut model, the root's checkpoint can be hundreds of times larger than what a front exchanges in a round.

- A holder that runs a task of the job gets a replica only after it has exchanged three times as many bytes with the
  root. The checkpoints in between are *skipped*: they count as safe once they are on the root's disk.
- A holder without a task, a *spare*, has no other traffic to compare with. After each replica the link *rests* for
  three times as long as the transfer took. The newest checkpoint waits for that, and so do the rounds that it covers.
"""

from __future__ import annotations

import math
from collections.abc import Container
from typing import Final

from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.placement_table import PlacementTable

SMALL_REPLICA_BYTES: Final = 1 << 20
"""A replica up to this size is never skipped."""
TRAINING_PER_REPLICA: Final = 3
"""How many parts of a link's bytes or time go to training, for each part that goes to replicas."""


def rounds_per_replica(replica_bytes: float, round_bytes: float) -> int:
    """Return how many rounds lie between two replicas for a holder that exchanges `round_bytes` in each."""
    if replica_bytes <= SMALL_REPLICA_BYTES:
        return 1
    return math.ceil(TRAINING_PER_REPLICA * replica_bytes / max(1.0, round_bytes))


class ReplicaPacing:
    """Decides when the root's next replica may leave. If it is not `enabled`, every replica may leave at once."""

    def __init__(self, enabled: bool) -> None:
        self._enabled = enabled
        self._holder = ""
        self._exchanged_bytes = 0
        """The bytes of tensors that went to the holder or came from it since its last replica."""
        self._sent_at = 0.0
        self._last_transfer_s = 0.0
        self._rest_until = -math.inf
        self._is_ending = False
        self.wake_at = math.inf
        """When a replica that waits for the end of a rest may leave, or infinity if none waits."""

    def set_holder(self, holder: str) -> None:
        if holder != self._holder:
            self._holder = holder
            self._exchanged_bytes = 0
            self._last_transfer_s = 0.0
            self._rest_until = -math.inf

    def count(self, nodes: Container[str], size_bytes: int) -> None:
        """Count a task's message that was sent to these nodes, or received from one."""
        if self._holder in nodes:
            self._exchanged_bytes += size_bytes

    def skips(self, table: PlacementTable, record: CheckpointRecord) -> bool:
        """Whether the holder does not get this checkpoint. If it does, the count for the next one begins."""
        if not self._enabled or not table.has_task(self._holder):
            return False
        if rounds_per_replica(sum(blob.size for blob in record.blobs), self._exchanged_bytes) > 1:
            return True
        self._exchanged_bytes = 0
        return False

    def rests(self, now: float, table: PlacementTable) -> bool:
        """Whether a replica that is ready must wait. If so, `wake_at` says until when."""
        is_resting = (
            self._enabled and not self._is_ending and now < self._rest_until and not table.has_task(self._holder)
        )
        self.wake_at = self._rest_until if is_resting else math.inf
        return is_resting

    def on_sent(self, now: float) -> None:
        self._sent_at = now

    def on_acked(self, now: float) -> None:
        # The shorter of two transfers counts, because one may include an outage or the start of the holder's worker.
        transfer_s = now - self._sent_at
        self._rest_until = now + TRAINING_PER_REPLICA * min(transfer_s, self._last_transfer_s)
        self._last_transfer_s = transfer_s

    def on_training_ended(self, now: float) -> None:
        """Rest no more, because the result waits for the last replica and nothing else needs the link."""
        self._is_ending = True
        if self.wake_at < math.inf:
            self.wake_at = now

    def take_due(self, now: float) -> bool:
        """Whether a rest has ended for which a replica waits."""
        if now < self.wake_at:
            return False
        self.wake_at = math.inf
        return True
