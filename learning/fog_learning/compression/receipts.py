"""The root's account of compressed updates: which it has counted, and which residuals are lost."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import Metrics
from fog_common.wire.control.slots import Slots
from fog_learning.compression.messages import Receipt, RoundReceipt, UpdateId

MAX_REMEMBERED_UPDATES: Final = 3
"""Counted updates of a sender that the root remembers beside late ones; a sender takes a receipt before each update."""


class SenderAccount(Struct, array_like=True):
    residual_start_round: int = 0
    residual_norm: float = 0.0
    """These two of the last Stamp."""
    counted: list[tuple[int, int]] = field(default_factory=list)
    """(round, mark), sorted."""
    complete_from_round: int = 0


class ReceiptTracker(Struct):
    late_rounds: int = 0
    newest: RoundReceipt = RoundReceipt(0, 1, 0, 0)
    accounts: dict[int, SenderAccount] = field(default_factory=dict)
    """By slot."""
    lost_residual_count: int = field(default=0, name="losses")
    """Residuals that were lost with a disk."""
    lost_norm: float = field(default=0.0, name="lost")
    """Sum of their norms, as last told."""

    def record_update(self, slot: int, update_id: UpdateId) -> None:
        """Note any update of a sender, whether it counts or not."""
        account = self.accounts.setdefault(slot, SenderAccount(update_id.residual_start_round))
        if update_id.residual_start_round != account.residual_start_round:
            self.record_lost_residual(account.residual_norm)
        account.residual_start_round, account.residual_norm = update_id.residual_start_round, update_id.residual_norm

    def record_lost_residual(self, norm: float) -> None:
        if norm:
            self.lost_residual_count, self.lost_norm = self.lost_residual_count + 1, self.lost_norm + norm

    def count_update(self, slot: int, update_round: int, fingerprint: int) -> None:
        """The sender's update of round `update_round` counts."""
        account = self.accounts.setdefault(slot, SenderAccount())
        account.counted = sorted([*account.counted, (update_round, fingerprint)])
        if len(account.counted) > MAX_REMEMBERED_UPDATES + self.late_rounds:
            account.complete_from_round = max(account.complete_from_round, account.counted.pop(0)[0] + 1)

    def close_round(self, round_number: int, updates: Iterable[tuple[int, int, int]], oldest_open_round: int) -> None:
        """Round `round_number` has counted these updates, (slot, round, mark), none of them from a later round. open_from: as in Receipt."""
        counted = sorted(updates)
        slots_by_age: dict[int, list[int]] = {}
        for slot, update_round, fingerprint in counted:
            self.count_update(slot, update_round, fingerprint)
            slots_by_age.setdefault(round_number - update_round, []).append(slot)
        history_hash = (
            int.from_bytes(
                hashlib.blake2b(
                    repr((self.newest.history_hash, round_number, counted)).encode(), digest_size=4
                ).digest()
            )
            or 1
        )
        bits = tuple(Slots.of(*slots_by_age.get(age, ())).bits() for age in range(max(slots_by_age, default=-1) + 1))
        self.newest = RoundReceipt(self.newest.history_hash, history_hash, oldest_open_round, round_number, bits)

    def receipt_for(self, slot: int) -> Receipt:
        account = self.accounts.get(slot, SenderAccount())
        return Receipt(
            self.newest.history_hash, self.newest.oldest_open_round, tuple(account.counted), account.complete_from_round
        )

    @property
    def round_metrics(self) -> Metrics:
        """For the record of a round, so that a loss is known after the job's end."""
        return {"lost_norm": self.lost_norm} if self.lost_residual_count else {}

    def status_note(self) -> str:
        """For a person; '' if no residual is lost."""
        if not self.lost_residual_count:
            return ""
        return f"{'1 residual was' if self.lost_residual_count == 1 else f'{self.lost_residual_count} residuals were'} lost with a disk or a node (total norm {self.lost_norm:.3g})"
