"""The coordinator's client of mosquitto's plugin for dynamic security: guests with a password, and barred users. Pure.

Level-triggered: each batch of commands ends with a list of the broker's users, and the next batch mends the differences to the wishes. Wishes are
not in the journal; their owners repeat them when a core is built. A bar ends only by `dismiss`, so that a lost journal lifts none.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

import msgspec
from msgspec import Struct

from fog_common.errors import WireError
from fog_coordinator.state.effects import EffectQueue, TellBroker

COMMANDS: Final = "$CONTROL/dynamic-security/v1"
RESPONSES: Final = f"{COMMANDS}/response"
AGAIN_S: Final = 2.0
"""Time after which a batch without an answer, or without its effect, is repeated."""
LATE_S: Final = 10.0
"""Time without a confirmation after which people are told."""
USERS_PER_BATCH: Final = 20
"""The broker writes its whole file after each command, and moves no message meanwhile."""
BARRED: Final = "foglearn barred"
GUEST: Final = "foglearn guest "
_RIGHTS: Final = ("publishClientSend", "publishClientReceive", "subscribePattern")


class BrokerGuest(Struct, frozen=True):
    """A user with a password and these topics alone."""

    password: str
    writes: tuple[str, ...]
    reads: tuple[str, ...]

    def __repr__(self) -> str:
        """Without the password."""
        return f"BrokerGuest({self.writes}, {self.reads})"

    @property
    def mark(self) -> str:
        return GUEST + hashlib.sha256(msgspec.json.encode(self)).hexdigest()[:16]


class _Client(Struct):
    username: str
    textname: str = ""
    disabled: bool = False


class _Listing(Struct):
    clients: list[_Client] = []


class _Response(Struct, rename="camel"):
    command: str = ""
    error: str = ""
    correlation_data: str = ""
    data: _Listing | None = None


class _Responses(Struct):
    responses: list[_Response]


class BrokerUsers:
    """managed: the broker has the plugin; otherwise nothing is sent, and nothing is confirmed. nonce: of this core."""

    def __init__(self, managed: bool, nonce: str, out: EffectQueue) -> None:
        self.managed = managed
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
        self._error = ""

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
        return self._marks is not None and user not in self._changed and self._marks.get(user, "") == self._wanted.get(user, "")

    def earlier_bars(self) -> list[str]:
        """Users that the broker bars, and for which this core has no wish."""
        return [user for user, mark in (self._marks or {}).items() if mark == BARRED and user not in self._wanted]

    def troubles(self, now: float) -> list[str]:
        if self._behind_since is None or now < self._behind_since + LATE_S:
            return []
        why = self._error or "no answer"
        return [
            (
                f"the broker does not accept changes to its users ({why}): start it with the files of `fogctl broker init`, or set "
                "`dynamic_security: false`"
            )
        ]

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
        self._changed = list(islice(self._differing(), USERS_PER_BATCH))
        if self._marks is not None and not self._changed:
            self._due_at = self._behind_since = None
            return
        self._batches += 1
        self._waits, self._due_at = True, now + AGAIN_S
        if self._behind_since is None:
            self._behind_since = now
        commands = [command for user in self._changed for command in self._commands(user)]
        commands.append({"command": "listClients", "verbose": True, "correlationData": self._batch})
        self._out.emit(TellBroker(COMMANDS, msgspec.json.encode({"commands": commands})))

    def on_response(self, now: float, payload: bytes) -> None:
        """Answers to other batches are ignored. WireError for bytes that are not an answer."""
        try:
            responses = msgspec.json.decode(payload, type=_Responses).responses
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise WireError(f"not an answer of the broker's plugin: {error}", "bad_broker_answer") from None
        if not (self._waits and responses and responses[-1].correlation_data == self._batch and (listing := responses[-1].data) is not None):
            return
        self._marks = {client.username: client.textname if client.disabled == (client.textname == BARRED) else "?" for client in listing.clients}
        self._wanted = {user: mark for user, mark in self._wanted.items() if mark or user in self._marks}
        changed, self._changed, self._waits = self._changed, [], False
        errors = [each.error for each in responses if each.error and each.command.startswith("create") and "exists" not in each.error]
        if errors and not all(map(self.is_confirmed, changed)):
            self._error = ascii(errors[0][:100])
        else:
            self._error, self._behind_since, self._due_at = "", None, now

    @property
    def _batch(self) -> str:
        return f"{self._nonce}-{self._batches}"

    def _want(self, user: str, mark: str) -> None:
        self._guests.pop(user, None)
        if self.managed:
            self._wanted[user] = mark
            if not self._waits:
                self._due_at = 0.0

    def _differing(self) -> Iterator[str]:
        if self._marks is not None:
            yield from (user for user, mark in self._wanted.items() if self._marks.get(user, "") != mark)
            yield from (user for user, mark in self._marks.items() if mark.startswith(GUEST) and user not in self._wanted)

    def _commands(self, user: str) -> Iterator[dict[str, Any]]:
        """Commands that replace the user's entry; the broker handles no other message between them."""
        own_role, mark = GUEST + user, self._wanted.get(user, "")
        yield {"command": "deleteClient", "username": user}
        yield {"command": "deleteRole", "rolename": own_role}
        client = {"command": "createClient", "username": user, "textname": mark}
        if (guest := self._guests.get(user)) is not None:
            yield _role(own_role, guest.writes, guest.reads)
            yield {**client, "password": guest.password, "roles": [{"rolename": own_role}]}
        elif mark:
            yield _role(BARRED, (), ())
            yield {**client, "roles": [{"rolename": BARRED}]}
            yield {"command": "disableClient", "username": user}


def _role(name: str, writes: tuple[str, ...], reads: tuple[str, ...]) -> dict[str, Any]:
    """A role that refuses all other topics, because the plugin leaves a topic without a rule to the access list."""
    allowed = [(right, topic) for right, topics in zip(_RIGHTS, (writes, reads, reads), strict=True) for topic in topics]
    rules = [{"acltype": right, "topic": topic, "priority": 1, "allow": True} for right, topic in allowed]
    rules += [{"acltype": right, "topic": "#", "priority": 0, "allow": False} for right in _RIGHTS]
    return {"command": "createRole", "rolename": name, "acls": rules}
