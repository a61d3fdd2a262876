"""The effects, descriptions of I/O, that the coordinator's core returns instead of doing that I/O itself.

The core holds the coordinator's state and makes its decisions. Its caller (`fog_coordinator.shell` or the simulator)
performs the effects one at a time, in order.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final, Literal

import msgspec
from msgspec import Struct, field

from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.control.messages import ControlMessage, Reply
from fog_common.wire.serving.deployment import Export, Precision, StoredFile
from fog_common.wire.topics import CONTROL

BLOCKED_MARKER: Final = "foglearn barred"
TEMPORARY_USER_PREFIX: Final = "foglearn guest "
MEMBER_PREFIX: Final = "foglearn "
"""The coordinator stores a marker with each broker user that it manages. This text says whether the user is blocked,
temporary or a regular member. See `UserChange.marker`.
"""


class JournalRow(Struct, frozen=True):
    """One row to write to the journal.

    `key` holds the table's key columns, and `body` the encoded value, usually msgpack. A body of None deletes every row
    whose key begins with `key`.
    """

    table: str
    key: tuple[str | int, ...]
    body: bytes | None


class JournalRecord(Struct, frozen=True):
    """Make these rows durable in one transaction before the next effect. Later records may share the transaction."""

    rows: tuple[JournalRow, ...]


def merge_records(records: Iterable[JournalRecord]) -> tuple[JournalRow, ...]:
    """Return rows that have the same effect as these records in sequence, with each key only once."""
    rows: dict[tuple[str, tuple[str | int, ...]], JournalRow] = {}
    for record in records:
        for row in record.rows:
            # Move the row to the end, so that it follows any deletion that came in between.
            rows.pop((row.table, row.key), None)
            rows[row.table, row.key] = row
    return tuple(rows.values())


class SendToNode(Struct, frozen=True):
    """Send a control message to the agent of a node."""

    node: str
    site: str
    message: ControlMessage
    kind: str = CONTROL
    """The last level of the MQTT topic, which says what the message carries."""


class SendReply(Struct, frozen=True):
    """Send the reply to a request to the user's session that made it."""

    user: str
    session: str
    reply: Reply


class SendToBroker(Struct, frozen=True):
    """Publish commands for the broker itself, with QoS 0."""

    topic: str
    payload: bytes

    def __repr__(self) -> str:
        """Leave out the payload, which may contain passwords."""
        return f"SendToBroker({self.topic})"


class TemporaryUser(Struct, frozen=True):
    """A broker user with which a new node enrols. It logs in with a password and may use only these topics."""

    password: str
    publish_topics: tuple[str, ...] = field(name="writes")
    subscribe_topics: tuple[str, ...] = field(name="reads")

    def __repr__(self) -> str:
        """Leave out the password."""
        return f"TemporaryUser({self.publish_topics}, {self.subscribe_topics})"

    @property
    def marker(self) -> str:
        return TEMPORARY_USER_PREFIX + hashlib.sha256(msgspec.json.encode(self)).hexdigest()[:16]


class UserChange(Struct, frozen=True):
    """The state that one user of the broker should have."""

    user: str
    marker: str
    """`TEMPORARY_USER_PREFIX` followed by a hash, `BLOCKED_MARKER`, or `MEMBER_PREFIX` followed by the kind of a
    regular user, such as "node" or "operator". An empty marker deletes the user.
    """
    temporary_user: TemporaryUser | None = None


class ChangeUsers(Struct, frozen=True):
    """Change users through the broker's management API, then list all users for `Core.on_broker_users`."""

    batch: str
    """An id that the listing repeats."""
    changes: tuple[UserChange, ...]


class ShareResult(Struct, frozen=True):
    """Put the weights of an ended job into the file store, from which operators download them."""

    job: str
    digest: str
    round: int = 0
    """The earlier round whose weights are meant, or 0 for the final weights."""


class CopyResult(Struct, frozen=True):
    """Store a job's result under the job's new id too. This must succeed before the pending rows are committed."""

    job: str
    new_id: str


class EraseResult(Struct, frozen=True):
    """Delete the stored result of a job that has been removed."""

    job: str


class EraseFiles(Struct, frozen=True):
    """Call `StoredFiles.erase`, because nothing in the journal needs these files any more."""

    names: tuple[str, ...]


class CheckModel(Struct, frozen=True):
    """Have a child process convert a model file to ONNX in float32, or verify such a conversion (an export).

    The outcome goes to `Registrar.on_checked`.
    """

    name: str
    number: int
    """The version number. It is 0 for a file that `user` has pushed, which becomes a version if it passes."""
    source: StoredFile
    card: ModelCard | None = None
    """The description of the model's architecture, inputs and outputs, if it is known."""
    claimed_export: Export | None = field(default=None, name="claimed")
    """An export that a node has made, and that is to be verified."""
    user: str = ""

    @property
    def subject(self) -> tuple[str, int, str]:
        """The (model name, version number, file digest) that is checked."""
        return self.name, self.number, self.source.digest

    @property
    def cuts_again(self) -> bool:
        """Whether `claimed_export` is a stored one that is outdated. Its whole file is then the source."""
        return self.claimed_export is not None and self.card is None and self.claimed_export.whole == self.source

    @property
    def precision(self) -> Precision:
        return "float32" if self.claimed_export is None else self.claimed_export.precision


class Notice(Struct, frozen=True):
    """One thing that a person is told. Its texts may quote what a node has sent."""

    kind: Literal["alarm", "slow", "end", "test"]
    title: str
    text: str
    at: float
    """When it happened, in Unix time."""


class Notify(Struct, frozen=True):
    """Send one message, which is a summary if it has several notices. The outcome goes to `Notifier.on_outcome`."""

    id: str
    address: str
    """A key of `Notifier.addresses`."""
    notices: tuple[Notice, ...]


Effect = (
    Notify
    | JournalRecord
    | CheckModel
    | EraseFiles
    | SendToNode
    | SendToBroker
    | ChangeUsers
    | SendReply
    | ShareResult
    | CopyResult
    | EraseResult
)

JournalTables = dict[str, list[tuple[tuple[str | int, ...], bytes]]]
"""A loaded journal. It maps the name of each table to its (key, body) rows, sorted by key."""
StoredRows = defaultdict[str, dict[Any, Any]]
"""A journal's decoded rows, by table and key. A key of one column is that column's value, and no tuple."""


class EffectQueue:
    """Collects effects in order. Rows are batched into one `JournalRecord`, which precedes the next emitted effect."""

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
