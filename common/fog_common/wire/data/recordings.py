"""The messages with which an operator has a node record a camera or a sensor into a data set on that node.

A *recording* is one stretch of time with at most one class. A *recorded data set* holds one or more recordings of one
source. A node reports only names, counts and times.
"""

from __future__ import annotations

import re
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct, msgpack
from msgspec.structs import replace

from fog_common.ids import Id
from fog_common.wire.types import (
    CertificateBytes,
    IdOrNone,
    Items,
    ItemsBy,
    NonNegativeFloat,
    NonNegativeInt,
    ShortBytes,
    ShortStr,
    ShortStrs,
)

MAX_RECORDINGS: Final = 200
MAX_DURATION_S: Final = 90 * 86_400
MAX_REASON_CHARS: Final = 500
UNUSABLE_CLASS_NAMES: Final = frozenset({"na", "nan", "nat", "null", "unavailable", "recycler", "trashbox"})
"""The readers of data sets take these for a missing value or for a folder of the system."""
ENDS_EARLY: Final = "it will end early"
"""Begins the reason of a recording that has too little room."""
HEX_SUFFIX: Final = ".hex"
"""Ends the name of a quantity that is read from hexadecimal text."""
_CLASS_NAME: Final = re.compile(r"[^\W\d_][\w-]{0,31}")

RecordingAction = Literal["start", "stop", "delete", "list"]
Reason = Annotated[str, Meta(max_length=MAX_REASON_CHARS)]
RecordingKind = Literal["camera", "sensor"]
RecordingStatus = Literal["recording", "waiting", "complete", "stopped", "failed"]
RecordingDuration = Annotated[float, Meta(ge=0, le=MAX_DURATION_S)]


def class_name_problem(name: str) -> str | None:
    """Return why the text cannot be the name of a class, which becomes a folder or a cell of a table, or None."""
    if not _CLASS_NAME.fullmatch(name):
        return f"{name[:40]!r} cannot be a class; use up to 32 letters, digits, - and _, and begin with a letter"
    if name.lower() in UNUSABLE_CLASS_NAMES:
        return f"{name!r} cannot be a class, because training would skip it; choose another name"
    return None


class RecordingOrder(Struct, frozen=True):
    """What a node is to do with its recordings."""

    token: Id
    """A random id. An order that is repeated with the same token is carried out once."""
    action: RecordingAction
    name: IdOrNone = ""
    """The data set. Only `list` may leave it empty, and then means all."""
    source: IdOrNone = ""
    class_name: ShortStr = ""
    duration_s: RecordingDuration = 0.0
    number: NonNegativeInt = 0
    """The recording to delete, or 0 for the whole data set."""

    def __post_init__(self) -> None:
        if self.action != "list" and not self.name:
            raise ValueError("name: the name of the data set is missing")
        if self.action == "start" and not (self.source and self.duration_s):
            raise ValueError("a recording needs `source` and `duration_s`")
        if self.class_name and (problem := class_name_problem(self.class_name)):
            raise ValueError(f"class_name: {problem}")


class RecordingQuery(Struct, frozen=True, tag="RecordingQuery"):
    """The coordinator's message that relays an order to an agent. It is repeated until the answer arrives."""

    user: ShortStr
    order: RecordingOrder
    is_admin: bool = False
    """Whether the user may stop and delete the recordings of others."""
    challenge: ShortBytes = b""
    """That of the node's `RecordingAnswer`. With it come the coordinator's certificate and signature."""
    certificate: CertificateBytes = b""
    signature: ShortBytes = b""

    def bytes_to_sign(self, node: str) -> bytes:
        order = replace(self.order, duration_s=float(self.order.duration_s))  # as the node decodes it
        fields = (node, self.challenge, self.user, self.is_admin, order)
        return b"foglearn recording order: " + msgpack.encode(fields)


class RecordingState(Struct, frozen=True, kw_only=True):
    """One recording on one node."""

    number: NonNegativeInt
    """It counts from 1 in each data set of each node."""
    class_name: ShortStr = ""
    user: ShortStr = ""
    state: RecordingStatus
    """`waiting` means that it has ended, but is not yet in the data set. `stopped` means that a user or a limit ended it
    early, and `failed` that nothing was recorded.
    """
    reason: Reason = ""
    """Why it ended early or waits, what is wrong with the source while it records, and what it has missed."""
    duration_s: NonNegativeFloat = 0.0
    left_s: NonNegativeFloat = 0.0
    count: NonNegativeInt | None = None
    """The number of photos, or of a sensor's values. It is null if the node's policy withholds it."""
    size_bytes: NonNegativeInt | None = None
    """It is null if `count` is."""
    has_losses: bool = False
    """Whether its source had a notable outage, or something was dropped. `reason` says more."""


class SensorOutline(Struct, frozen=True):
    """What a watch needs to know of a sensor's latest recording. Only the first readings are looked at."""

    rows: NonNegativeInt = 0
    """The readings of the busiest quantity, for an average machine."""
    period_s: Annotated[float, Meta(ge=0, le=1e12)] = 0.0
    resting: ShortStrs = ()
    """The constant quantities whose names do not speak against a measurement."""


class RecordedDataset(Struct, frozen=True, kw_only=True):
    """A recorded data set on one node."""

    name: Id
    source: Id
    kind: RecordingKind
    usable: bool = False
    """Whether jobs can read it, which they can once its first recording has ended."""
    private: bool = False
    """Whether it has inherited a privacy budget from its source. The node then names no quantities."""
    quantities: ShortStrs = ()
    """The quantities of a sensor that are worth training on."""
    other_quantities: ShortStrs = ()
    """Those that are no measurements, never changed, or are missing in a recording."""
    recordings: Items[RecordingState] = ()
    quantity_kinds: ItemsBy[ShortStr, ShortStr] = {}
    """Why a quantity is not worth training on: `counter`, `metadata`, `device`, `label`, `hexadecimal`, `text`,
    `constant`, `incomplete`, or `rare` if only some machines have it. Later releases may add more.
    """
    machines: NonNegativeInt = 0
    """The number of machines, if the source tells several apart."""
    outline: SensorOutline | None = None
    """This field is internal."""


class RecordingAnswer(Struct, frozen=True, tag="RecordingAnswer"):
    """An agent's answer to a `RecordingQuery`, with the data sets that the order names as they are afterwards."""

    node: Id
    token: Id
    datasets: Items[RecordedDataset] = ()
    refusal: Reason = ""
    challenge: ShortBytes = b""
    """If set, the node has done nothing yet, and asks for the order with a signature that covers these bytes."""
