"""Effects of the core. Its shell (fog_coordinator.shell, the simulator) performs them one after another, in order."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec import Struct, field

from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.control.messages import ControlMessage, Reply
from fog_common.wire.serving.deployment import Export, Precision, StoredFile
from fog_common.wire.topics import CONTROL

BLOCKED_MARKER: Final = "foglearn barred"
TEMPORARY_USER_PREFIX: Final = "foglearn guest "
MEMBER_PREFIX: Final = "foglearn "
"""Marks of users at the broker; see UserChange."""


class JournalRow(Struct, frozen=True):
    """One row of the journal. key: the table's key columns; body: msgpack; None deletes every row whose key begins with `key`."""

    table: str
    key: tuple[str | int, ...]
    body: bytes | None


class JournalRecord(Struct, frozen=True):
    """Rows to make durable in one transaction before the next effect; later records may share it."""

    rows: tuple[JournalRow, ...]


def merge_records(records: Iterable[JournalRecord]) -> tuple[JournalRow, ...]:
    """Rows with the effect of these records one after another, each key once."""
    rows: dict[tuple[str, tuple[str | int, ...]], JournalRow] = {}
    for record in records:
        for row in record.rows:
            rows.pop((row.table, row.key), None)  # the row goes behind a deletion that came between
            rows[row.table, row.key] = row
    return tuple(rows.values())


class SendToNode(Struct, frozen=True):
    """A control message to the agent of a node."""

    node: str
    site: str
    message: ControlMessage
    kind: str = CONTROL
    """Of the inbox."""


class SendReply(Struct, frozen=True):
    """The reply to a request of one session of a user."""

    user: str
    session: str
    reply: Reply


class SendToBroker(Struct, frozen=True):
    """Commands for the broker itself, to publish with QoS 0."""

    topic: str
    payload: bytes

    def __repr__(self) -> str:
        """Without the payload, which may hold passwords."""
        return f"TellBroker({self.topic})"


class TemporaryUser(Struct, frozen=True):
    """A user with a password and these topics alone."""

    password: str
    publish_topics: tuple[str, ...] = field(name="writes")
    subscribe_topics: tuple[str, ...] = field(name="reads")

    def __repr__(self) -> str:
        """Without the password."""
        return f"BrokerGuest({self.publish_topics}, {self.subscribe_topics})"

    @property
    def marker(self) -> str:
        return TEMPORARY_USER_PREFIX + hashlib.sha256(msgspec.json.encode(self)).hexdigest()[:16]


class UserChange(Struct, frozen=True):
    user: str
    marker: str
    """What the user is to be: GUEST and a hash, BARRED, or MEMBER and its kind; '' deletes it."""
    temporary_user: TemporaryUser | None = None


class ChangeUsers(Struct, frozen=True):
    """Change users through the broker's management API, then list them all for Core.on_broker_users."""

    batch: str
    changes: tuple[UserChange, ...]


class ShareResult(Struct, frozen=True):
    """Put the weights of an ended job into the store of files, from which fogctl fetches them."""

    job: str
    digest: str
    round: int = 0
    """Earlier round whose weights are meant; 0: the result's."""


class EraseResult(Struct, frozen=True):
    """Delete the stored result of a job that is not remembered any more."""

    job: str


class EraseFiles(Struct, frozen=True):
    """Call StoredFiles.erase: nothing in the journal needs these stored files any more."""

    names: tuple[str, ...]


class CheckModel(Struct, frozen=True):
    """Let the child process export a file in float32, or check an export of it; its outcome goes to Registrar.on_checked."""

    name: str
    number: int
    """Of the version; 0: `user` has pushed the file, which becomes a version if it passes."""
    source: StoredFile
    card: ModelCard | None = None
    claimed_export: Export | None = field(default=None, name="claimed")
    """An export that a node has made."""
    user: str = ""

    @property
    def subject(self) -> tuple[str, int, str]:
        return self.name, self.number, self.source.digest

    @property
    def precision(self) -> Precision:
        return "float32" if self.claimed_export is None else self.claimed_export.precision


Effect = (
    JournalRecord
    | CheckModel
    | EraseFiles
    | SendToNode
    | SendToBroker
    | ChangeUsers
    | SendReply
    | ShareResult
    | EraseResult
)

JournalTables = dict[str, list[tuple[tuple[str | int, ...], bytes]]]
"""A loaded journal: table -> rows (key, body), sorted by key."""


class EffectQueue:
    """Collects effects. Written rows are recorded before the next emitted effect."""

    def __init__(self) -> None:
        self._effects: list[Effect] = []
        self._rows: dict[tuple[str, tuple[str | int, ...]], JournalRow] = {}

    def write(self, *rows: JournalRow) -> None:
        for row in rows:
            self._rows[row.table, row.key] = row

    def emit(self, effect: Effect) -> None:
        self._flush()
        self._effects.append(effect)

    def take(self) -> list[Effect]:
        self._flush()
        effects, self._effects = self._effects, []
        return effects

    def _flush(self) -> None:
        if self._rows:
            self._effects.append(JournalRecord(tuple(self._rows.values())))
            self._rows = {}
