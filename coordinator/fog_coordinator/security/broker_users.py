"""The users that the coordinator wants at the broker: members, guests with a password, and barred users. Pure.

Level-triggered: each batch of commands ends with a list of the broker's users, and the next batch mends the differences to the wishes. Wishes are
not in the journal; their owners repeat them when a core is built. A bar ends only by `dismiss`, so that a lost journal lifts none.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final, Literal

from fog_coordinator.security.user_directories import DynamicSecurity, UserDirectory, UserListing
from fog_coordinator.state.effects import BARRED, GUEST, MEMBER, BrokerGuest, EffectQueue, UserChange

AGAIN_S: Final = 2.0
"""Time after which a batch without its effect is repeated."""
LATE_S: Final = 10.0
"""Time without a confirmation after which people are told."""


class BrokerUsers:
    """managed: the coordinator may change them; otherwise nothing is sent, and nothing is confirmed. nonce: of this core."""

    def __init__(self, managed: bool, nonce: str, out: EffectQueue, directory: UserDirectory | None = None) -> None:
        self.managed = managed
        self._directory = directory or DynamicSecurity()
        self._members: dict[str, str] = {}
        self._nonce, self._out = nonce, out
        self._guests: dict[str, BrokerGuest] = {}
        self._wanted: dict[str, str] = {}
        """User -> mark of its entry at the broker; '': no entry."""
        self._marks: dict[str, str] | None = None
        """User -> mark, by the broker's last list; None: unknown."""
        self._connected = False
        self._batches = 0
        self._waits = False
        """The last batch has no answer yet."""
        self._changed: list[str] = []
        """Users of the last batch."""
        self._due_at: float | None = None
        self._behind_since: float | None = None
        self._error: str | None = None

    def admit(self, user: str, kind: Literal["node", "device", "operator"]) -> None:
        """Give the user the topics of its kind, if this broker needs to be told. It lifts no bar."""
        if self._directory.needs_members:
            self._members[user] = MEMBER + kind
            if not self._waits:
                self._due_at = 0.0

    def invite(self, user: str, guest: BrokerGuest) -> None:
        self._want(user, guest.mark)
        self._guests[user] = guest

    def bar(self, user: str) -> None:
        """End the user's connections, and refuse it every topic, whatever its password or certificate."""
        self._want(user, BARRED)

    def dismiss(self, user: str) -> None:
        """Delete a guest, which ends its connections; or lift a bar."""
        self._want(user, "")

    def is_confirmed(self, user: str) -> bool:
        """Whether the broker has the user as it was last wished."""
        return self._marks is not None and user not in self._changed and self._marks.get(user, "") == self._goal(user)

    def earlier_bars(self) -> list[str]:
        """Users that the broker bars, and for which this core has no wish."""
        return [user for user, mark in (self._marks or {}).items() if mark == BARRED and user not in self._wanted]

    def troubles(self, now: float) -> list[str]:
        if self._behind_since is None or now < self._behind_since + LATE_S:
            return []
        return [f"the broker does not accept changes to its users ({self._error or 'no answer'}): {self._directory.remedy}"]

    def on_connected(self) -> None:
        self._connected, self._marks, self._waits, self._due_at = True, None, False, 0.0

    def on_disconnected(self) -> None:
        self._connected, self._marks, self._behind_since = False, None, None

    def next_timer(self) -> float | None:
        return self._due_at if self.managed and self._connected else None

    def on_timer(self, now: float) -> None:
        """Send the next batch, if one is due."""
        if (at := self.next_timer()) is None or now < at:
            return
        if self._waits:
            self._marks = None  # the batch may have had its effect
        self._changed = list(islice(self._differing(), self._directory.batch_size))
        if self._marks is not None and not self._changed:
            self._due_at = self._behind_since = None
            return
        self._batches += 1
        self._waits, self._due_at = True, now + self._directory.patience_s
        if self._behind_since is None:
            self._behind_since = now
        changes = tuple(UserChange(user, self._goal(user), self._guests.get(user)) for user in self._changed)
        self._out.emit(self._directory.request(self._batch, changes))

    def on_response(self, now: float, payload: bytes | UserListing) -> None:
        """Answers to other batches are ignored. Bytes are a message of mosquitto's plugin; WireError if they are not."""
        listing = payload if isinstance(payload, UserListing) else DynamicSecurity.listing(payload)
        if not self._waits or listing.batch != self._batch:
            return
        marks = self._marks = listing.marks
        self._wanted = {user: mark for user, mark in self._wanted.items() if mark or marks is None or user in marks}
        changed, self._changed, self._waits = self._changed, [], False
        if marks is None or (listing.error and not all(map(self.is_confirmed, changed))):
            self._error, self._due_at = listing.error, now + AGAIN_S
        else:
            self._error, self._behind_since, self._due_at = None, None, now

    @property
    def _batch(self) -> str:
        return f"{self._nonce}-{self._batches}"

    def _want(self, user: str, mark: str) -> None:
        self._guests.pop(user, None)
        if self.managed:
            self._wanted[user] = mark
            if not self._waits:
                self._due_at = 0.0

    def _goal(self, user: str) -> str:
        """The mark that the user should have. Guests and operators that nobody wishes for go; all others stay, in case the journal was lost."""
        if user in self._wanted:
            return self._wanted[user] or self._members.get(user, "")
        mark = (self._marks or {}).get(user, "")
        return mark if mark == BARRED else self._members.get(user, "" if mark.startswith((GUEST, f"{MEMBER}operator")) else mark)

    def _differing(self) -> Iterator[str]:
        if (marks := self._marks) is not None:
            yield from (user for user in self._wanted | self._members | marks if marks.get(user, "") != self._goal(user))
