"""Decides which operators a node refuses, from the signed lists that the coordinator sends. It does no I/O."""

from __future__ import annotations

from msgspec import Struct

from fog_agent.daemon.effects import CheckRevocations, Effect, Log, StoreRevocations
from fog_common.wire.security.revoked_operators import RevokedOperators
from fog_common.wire.text import format_list


class RevocationsChecked(Struct, frozen=True):
    """The outcome of `CheckRevocations`."""

    genuine: bool | None
    """Whether the coordinator has signed the list, or None if the check could not be made."""


class RevokedOperatorTracker:
    """The revoked operators that this node knows of.

    A list's names are refused at once, while its signature is still being checked. A forged list thus denies service
    for a moment, which the broker could do anyway. No list takes away a name that a genuine one has had.
    """

    def __init__(self, effects: list[Effect]) -> None:
        self._effects = effects
        self.stored: RevokedOperators | None = None
        """The list on the node's disk. Announcements carry it, for a coordinator that has lost its journal."""
        self._names: set[str] = set()
        self._unchecked: list[RevokedOperators] = []
        """The list that is being checked, and the newest one that waits for that."""

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self._names)

    def refusal(self, user: str) -> str | None:
        """Return the reason to refuse a query of this user, or None."""
        if user in self._names or any(user in revoked.revoked_by for revoked in self._unchecked):
            return f"operator {user} is revoked"
        return None

    def restore(self, stored: RevokedOperators | None) -> None:
        """Take the list from the disk. It is checked again, because the node may have joined another fleet."""
        self.stored = stored
        if stored is not None:
            self._check(stored)

    def knows_more_than(self, revoked: RevokedOperators | None) -> bool:
        """Whether the stored list has a name that this one lacks."""
        names = revoked.revoked_by if revoked is not None else {}
        return self.stored is not None and any(name not in names for name in self.stored.revoked_by)

    def on_list(self, revoked: RevokedOperators) -> None:
        """Take a list from the coordinator. Each start of a coordinator signs the same names anew."""
        known_lists = (*self._unchecked, self.stored)
        is_known = any(
            known is not None and (known.revoked_by, known.certificate) == (revoked.revoked_by, revoked.certificate)
            for known in known_lists
        )
        if not is_known:
            self._check(revoked)

    def on_checked(self, genuine: bool | None) -> None:
        revoked = self._unchecked.pop(0)
        if genuine is False:
            self._effects.append(Log("a list of revoked operators is not signed by the coordinator", warning=True))
            if revoked is self.stored:
                self.stored = None
        elif new_names := sorted(revoked.revoked_by.keys() - self._names):
            self._names.update(new_names)
            self._effects.append(Log(f"this node refuses the revoked operators {format_list(new_names)}"))
        if genuine and revoked is not self.stored and not self.knows_more_than(revoked):
            self.stored = revoked
            self._effects.append(StoreRevocations(revoked))
        if self._unchecked:
            self._effects.append(CheckRevocations(self._unchecked[0]))

    def _check(self, revoked: RevokedOperators) -> None:
        if not self._unchecked:
            self._effects.append(CheckRevocations(revoked))
        self._unchecked[1:] = [revoked]
