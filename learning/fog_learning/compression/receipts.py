"""The root's account of compressed updates: which it has counted, and which residuals are lost."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import Numbers
from fog_common.wire.control.slots import Slots
from fog_learning.compression.messages import Receipt, RoundReceipt, Stamp

ACCOUNTED: Final = 3
"""Counted updates of a sender that the root remembers beside late ones; a sender takes a receipt before each update."""


class SenderAccount(Struct, array_like=True):
    life: int = 0
    left: float = 0.0
    """These two of the last Stamp."""
    counted: list[tuple[int, int]] = field(default_factory=list)
    """(round, mark), sorted."""
    complete_from: int = 0


class Receipts(Struct):
    late_rounds: int = 0
    newest: RoundReceipt = RoundReceipt(0, 1, 0, 0)
    accounts: dict[int, SenderAccount] = field(default_factory=dict)
    """By slot."""
    losses: int = 0
    """Residuals that were lost with a disk."""
    lost: float = 0.0
    """Sum of their norms, as last told."""

    def hear(self, slot: int, stamp: Stamp) -> None:
        """Note any update of a sender, whether it counts or not."""
        account = self.accounts.setdefault(slot, SenderAccount(stamp.life))
        if stamp.life != account.life:
            self.lose(account.left)
        account.life, account.left = stamp.life, stamp.left

    def lose(self, norm: float) -> None:
        if norm:
            self.losses, self.lost = self.losses + 1, self.lost + norm

    def count(self, slot: int, made: int, mark: int) -> None:
        """The sender's update of round `made` counts."""
        account = self.accounts.setdefault(slot, SenderAccount())
        account.counted = sorted([*account.counted, (made, mark)])
        if len(account.counted) > ACCOUNTED + self.late_rounds:
            account.complete_from = max(account.complete_from, account.counted.pop(0)[0] + 1)

    def close(self, number: int, updates: Iterable[tuple[int, int, int]], open_from: int) -> None:
        """Round `number` has counted these updates, (slot, round, mark), none of them from a later round. open_from: as in Receipt."""
        counted = sorted(updates)
        ages: dict[int, list[int]] = {}
        for slot, made, mark in counted:
            self.count(slot, made, mark)
            ages.setdefault(number - made, []).append(slot)
        line = int.from_bytes(hashlib.blake2b(repr((self.newest.line, number, counted)).encode(), digest_size=4).digest()) or 1
        bits = tuple(Slots.of(*ages.get(age, ())).bits() for age in range(max(ages, default=-1) + 1))
        self.newest = RoundReceipt(self.newest.line, line, open_from, number, bits)

    def of(self, slot: int) -> Receipt:
        account = self.accounts.get(slot, SenderAccount())
        return Receipt(self.newest.line, self.newest.open_from, tuple(account.counted), account.complete_from)

    @property
    def numbers(self) -> Numbers:
        """For the record of a round, so that a loss is known after the job's end."""
        return {"lost_norm": self.lost} if self.losses else {}

    def note(self) -> str:
        """For a person; '' if no residual is lost."""
        if not self.losses:
            return ""
        return f"{'1 residual was' if self.losses == 1 else f'{self.losses} residuals were'} lost with a disk or a node (total norm {self.lost:.3g})"
