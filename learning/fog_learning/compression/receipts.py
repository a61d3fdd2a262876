"""The server's record of which compressed updates it has counted, and which error-feedback residuals are lost.

A sender is identified by its slot, and an update by its round and its fingerprint, a short hash.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import Metrics
from fog_common.wire.control.slots import Slots
from fog_learning.compression.messages import Receipt, RoundReceipt, UpdateId

MAX_REMEMBERED_UPDATES: Final = 3
"""The number of a sender's counted updates that the server remembers, in addition to late ones.

A few are enough, because a sender gets a receipt before each update.
"""


class SenderAccount(Struct, array_like=True):
    """What the server remembers about one sender."""

    residual_start_round: int = 0
    """The round in which the sender's residual began. A new value shows that the old residual was lost."""
    residual_norm: float = 0.0
    """The norm of the residual, as reported with the sender's last update."""
    counted: list[tuple[int, int]] = field(default_factory=list)
    """The (round, fingerprint) of its latest counted updates, sorted."""
    complete_from_round: int = 0
    """`counted` may lack updates of earlier rounds."""


class ReceiptTracker(Struct):
    """Records the updates that each round has counted, and writes the senders' receipts."""

    late_rounds: int = 0
    """The number of rounds by which an update may be late and still count."""
    newest: RoundReceipt = RoundReceipt(previous_history_hash=0, history_hash=1, oldest_open_round=0, round=0)
    """The last closed round's receipt for all senders. Its `history_hash` covers all that was counted so far."""
    accounts: dict[int, SenderAccount] = field(default_factory=dict)
    lost_residual_count: int = field(default=0, name="losses")
    """The number of residuals that were lost with a disk."""
    lost_norm: float = field(default=0.0, name="lost")
    """The sum of their norms, as last reported."""

    def record_update(self, slot: int, update_id: UpdateId) -> None:
        """Note any update of a sender, whether it counts or not."""
        account = self.accounts.setdefault(slot, SenderAccount(update_id.residual_start_round))
        if update_id.residual_start_round != account.residual_start_round:
            self.record_lost_residual(account.residual_norm)
        account.residual_start_round = update_id.residual_start_round
        account.residual_norm = update_id.residual_norm

    def record_lost_residual(self, norm: float) -> None:
        if norm:
            self.lost_residual_count += 1
            self.lost_norm += norm

    def count_update(self, slot: int, update_round: int, fingerprint: int) -> None:
        """Record that the sender's update of round `update_round` has counted."""
        account = self.accounts.setdefault(slot, SenderAccount())
        account.counted = sorted([*account.counted, (update_round, fingerprint)])
        if len(account.counted) > MAX_REMEMBERED_UPDATES + self.late_rounds:
            dropped_round, _ = account.counted.pop(0)
            account.complete_from_round = max(account.complete_from_round, dropped_round + 1)

    def close_round(self, round_number: int, updates: Iterable[tuple[int, int, int]], oldest_open_round: int) -> None:
        """Record the updates that a round has counted, and make its `RoundReceipt`.

        Args:
            updates: The (slot, round, fingerprint) of each update. None of them may be from a later round.
            oldest_open_round: The oldest round whose updates may still count.
        """
        counted = sorted(updates)
        slots_by_age: dict[int, list[int]] = {}
        for slot, update_round, fingerprint in counted:
            self.count_update(slot, update_round, fingerprint)
            slots_by_age.setdefault(round_number - update_round, []).append(slot)
        history = repr((self.newest.history_hash, round_number, counted)).encode()
        history_hash = int.from_bytes(hashlib.blake2b(history, digest_size=4).digest(), "big") or 1  # 0 means unknown
        ages = range(max(slots_by_age, default=-1) + 1)
        # One bitmap of senders for the updates that were on time, one for those that were a round late, and so on.
        bitmaps = tuple(Slots.of(*slots_by_age.get(age, ())).bits() for age in ages)
        self.newest = RoundReceipt(self.newest.history_hash, history_hash, oldest_open_round, round_number, bitmaps)

    def receipt_for(self, slot: int) -> Receipt:
        account = self.accounts.get(slot, SenderAccount())
        return Receipt(
            self.newest.history_hash, self.newest.oldest_open_round, tuple(account.counted), account.complete_from_round
        )

    @property
    def round_metrics(self) -> Metrics:
        """The metrics for a round's record, so that a lost residual is still known after the job has ended."""
        return {"lost_norm": self.lost_norm} if self.lost_residual_count else {}

    def status_note(self) -> str:
        """Return a remark for the user if a residual is lost, and otherwise an empty string."""
        if not self.lost_residual_count:
            return ""
        subject = "1 residual was" if self.lost_residual_count == 1 else f"{self.lost_residual_count} residuals were"
        return f"{subject} lost with a disk or a node (total norm {self.lost_norm:.3g})"
