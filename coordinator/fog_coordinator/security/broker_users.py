"""Keeps the MQTT broker's user accounts as the coordinator wants them.

There are members (nodes, devices that only send inference requests, and human operators), temporary users with a
password, and blocked users. A marker is a short text, stored with a user at the broker, that says which of these the
user is. This module does no I/O: a `UserDirectory`, the adapter for one kind of broker, turns changes into effects that
the caller carries out.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import islice
from typing import Final, Literal

from fog_coordinator.security.user_directories import DynamicSecurity, UserDirectory, UserListing
from fog_coordinator.state.effects import (
    BLOCKED_MARKER,
    MEMBER_PREFIX,
    TEMPORARY_USER_PREFIX,
    EffectQueue,
    TemporaryUser,
    UserChange,
)

RETRY_S: Final = 2.0
"""The delay before a batch that had no effect is repeated."""
WARN_AFTER_S: Final = 10.0
"""The time without a confirmation after which a problem is reported."""


class BrokerUsers:
    """Reconciles the broker's users with the desired ones.

    Each batch of commands ends by listing the broker's users, and the next batch corrects the differences that remain.
    One batch is awaited at a time. After a reconnection or a timeout the broker's state is unknown, so the next batch
    only lists.

    The desired state is not in the journal. Callers set it again whenever the coordinator reloads its state. Only
    `remove` unblocks a user, so a lost journal unblocks nobody.

    `managed` says whether the coordinator is configured to manage the broker's users. If not, nothing is sent and
    nothing is confirmed. `nonce` identifies this instance in batch ids.
    """

    def __init__(self, managed: bool, nonce: str, effects: EffectQueue, directory: UserDirectory | None = None) -> None:
        self.managed = managed
        self._directory = directory or DynamicSecurity()
        self._members: dict[str, str] = {}
        self._nonce = nonce
        self._effects = effects
        self._temporary_users: dict[str, TemporaryUser] = {}
        self._desired_markers: dict[str, str] = {}
        """The marker that each user should have at the broker. An empty one means that the user should be deleted."""
        self._broker_markers: dict[str, str] | None = None
        """Each user's marker in the broker's last listing, or None if the broker's state is unknown."""
        self.only_blocks: Collection[str] | None = None
        """If set, only these users are blocked, and no other is changed, because the journal cannot be written."""
        self._connected = False
        self._batch_count = 0
        self._awaits_response = False
        """Whether the last batch has no answer yet."""
        self._batch_users: list[str] = []
        self._due_at: float | None = None
        """When the next batch is due. 0 means at once, and None that there is nothing to do."""
        self._unconfirmed_since: float | None = None
        self._error: str | None = None

    def add_member(self, user: str, kind: Literal["node", "device", "operator"]) -> None:
        """Give the user the topics of its kind, if this broker needs that. A blocked user stays blocked."""
        if self._directory.needs_members:
            self._members[user] = MEMBER_PREFIX + kind
            if not self._awaits_response:
                self._due_at = 0.0

    def add_temporary_user(self, user: str, temporary_user: TemporaryUser) -> None:
        self._set_desired_marker(user, temporary_user.marker)
        self._temporary_users[user] = temporary_user

    def block(self, user: str) -> None:
        """End the user's connections, and refuse it every topic, whatever its password or certificate."""
        self._set_desired_marker(user, BLOCKED_MARKER)

    def remove(self, user: str) -> None:
        """Delete a temporary user, which ends its connections, or unblock a blocked one."""
        self._set_desired_marker(user, "")

    def is_confirmed(self, user: str) -> bool:
        """Whether the broker's last listing shows the user in its desired state."""
        return (
            self._broker_markers is not None
            and user not in self._batch_users
            and self._broker_markers.get(user, "") == self._target_marker(user)
        )

    @property
    def has_listing(self) -> bool:
        """Whether the broker's users are known."""
        return self._broker_markers is not None

    def untracked_blocked_users(self) -> list[str]:
        """Return the users that the broker blocks, but for which this instance has no desired state."""
        return [
            user
            for user, marker in (self._broker_markers or {}).items()
            if marker == BLOCKED_MARKER and user not in self._desired_markers
        ]

    def problems(self, now: float) -> list[str]:
        if self._unconfirmed_since is None or now < self._unconfirmed_since + WARN_AFTER_S:
            return []
        return [
            f"the broker does not accept changes to its users ({self._error or 'no answer'}): {self._directory.remedy}"
        ]

    def on_connected(self) -> None:
        self._connected = True
        self._broker_markers = None
        self._awaits_response = False
        self._due_at = 0.0

    def on_disconnected(self) -> None:
        self._connected = False
        self._broker_markers = None
        self._unconfirmed_since = None

    def next_timer(self) -> float | None:
        is_active = self.managed and self._connected and (self.only_blocks is None or bool(self.only_blocks))
        return self._due_at if is_active else None

    def on_timer(self, now: float) -> None:
        """Send the next batch, if one is due."""
        if (due_at := self.next_timer()) is None or now < due_at:
            return
        if self._awaits_response:
            self._broker_markers = None  # the batch may have had its effect
        self._batch_users = list(islice(self._users_to_change(), self._directory.batch_size))
        if self._broker_markers is not None and not self._batch_users:
            self._due_at = self._unconfirmed_since = None
            return
        self._batch_count += 1
        self._awaits_response = True
        self._due_at = now + self._directory.timeout_s
        if self._unconfirmed_since is None:
            self._unconfirmed_since = now
        changes = tuple(
            UserChange(user, self._target_marker(user), self._temporary_users.get(user)) for user in self._batch_users
        )
        self._effects.emit(self._directory.request(self._batch_id, changes))

    def on_response(self, now: float, payload: bytes | UserListing) -> None:
        """Take in the broker's answer to the last batch, and ignore answers to other batches.

        Bytes are parsed as a message of mosquitto's plugin, and raise WireError if they are not one.
        """
        listing = payload if isinstance(payload, UserListing) else DynamicSecurity.parse_listing(payload)
        if not self._awaits_response or listing.batch != self._batch_id:
            return
        markers = self._broker_markers = listing.markers
        # Forget the deletions that the listing confirms.
        self._desired_markers = {
            user: marker
            for user, marker in self._desired_markers.items()
            if marker or markers is None or user in markers
        }
        batch_users = self._batch_users
        self._batch_users = []
        self._awaits_response = False
        if markers is None or (listing.error and not all(map(self.is_confirmed, batch_users))):
            self._error = listing.error
            self._due_at = now + RETRY_S
        else:
            self._error = None
            self._unconfirmed_since = None
            self._due_at = now

    @property
    def _batch_id(self) -> str:
        return f"{self._nonce}-{self._batch_count}"

    def _set_desired_marker(self, user: str, marker: str) -> None:
        self._temporary_users.pop(user, None)
        if self.managed:
            self._desired_markers[user] = marker
            if not self._awaits_response:
                self._due_at = 0.0

    def _target_marker(self, user: str) -> str:
        """Return the marker that the user should have.

        Unknown temporary users and operators are deleted. Other unknown users stay, in case the journal was lost.
        """
        if user in self._desired_markers:
            return self._desired_markers[user] or self._members.get(user, "")
        marker = (self._broker_markers or {}).get(user, "")
        if marker == BLOCKED_MARKER:
            return marker
        if user in self._members:
            return self._members[user]
        is_temporary_or_operator = marker.startswith((TEMPORARY_USER_PREFIX, f"{MEMBER_PREFIX}operator"))
        return "" if is_temporary_or_operator else marker

    def _users_to_change(self) -> Iterator[str]:
        if (markers := self._broker_markers) is not None:
            yield from (
                user
                for user in self._desired_markers | self._members | markers
                if markers.get(user, "") != self._target_marker(user)
                and (self.only_blocks is None or user in self.only_blocks)
            )
