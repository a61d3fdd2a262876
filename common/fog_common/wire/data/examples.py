"""The messages with which an operator sees a node's captured examples and latest events, and labels the examples.

They travel in a *channel* between one client and the worker that serves the model, and the coordinator only relays
them. The first order opens the channel: the worker makes a secret key, and encrypts it for the operator's certificate
or, on a node without certificates, for a one-time key of the client. That key encrypts and authenticates all later
orders and answers. Orders are numbered, so none is carried out twice or after a later one.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.data.evidence import HISTORY_S, Evidence
from fog_common.wire.security.signatures import SealedEnvelope
from fog_common.wire.types import (
    CertificateBytes,
    Finite,
    Names,
    NonNegativeInt,
    Ratio,
    ShortBytes,
    ShortStr,
    StrictStruct,
    Text,
)

MAX_EXAMPLES: Final = 24
MAX_LABELS: Final = 100
MAX_SKIPPED: Final = 1000
MAX_EVENTS: Final = 10
MAX_EVENT_VALUES: Final = 24
MAX_ORDER_BYTES: Final = 64_000
MAX_ANSWER_BYTES: Final = 400_000
MAX_PHOTO_SIDE: Final = 256
MAX_SOUND_BYTES: Final = 200_000
MAX_CURVES: Final = 16
MAX_CURVE_POINTS: Final = 200
MAX_VALUES: Final = 100
MAX_VALUE_CHARS: Final = 2000

ExampleAction = Literal["open", "unlabelled", "mistakes", "label", "events", "evidence", "history", "erase"]
ShownValue = Annotated[str, Meta(max_length=MAX_VALUE_CHARS)] | bool | Finite | None
UnixTime = Annotated[float, Meta(ge=0, le=1e11)]


class ExampleOrder(Struct, frozen=True):
    """What an operator asks of one node. The broker can read all of it but `content`."""

    ticket: Id
    """The id of this order, which the client chooses at random."""
    channel: Id
    """The id of the channel. Opening it again ends its earlier key."""
    job: Id
    """The job that serves the model."""
    model: Id
    action: ExampleAction
    number: NonNegativeInt = 0
    """It rises with each order in the channel."""
    certificate: CertificateBytes = b""
    """For "open": the operator's certificate."""
    one_time_key: ShortBytes = b""
    """For "open": the public key that a node without certificates uses instead."""
    content: Annotated[bytes, Meta(max_length=MAX_ORDER_BYTES)] = b""
    """The encrypted `OrderContent`."""

    def purpose(self, direction: Literal["order", "answer"], user: str, node: str) -> tuple[str | int, ...]:
        """Return the associated data of the encryption, so that nothing opens if a part of the order was altered."""
        return ("examples", direction, user, node, self.ticket, self.channel, self.model, self.action, self.number)


class ExampleQuery(Struct, frozen=True, tag="ExampleQuery"):
    """The coordinator's message that relays an order to an agent. It is repeated until the answer arrives."""

    user: ShortStr
    order: ExampleOrder


class ExampleAnswer(Struct, frozen=True, tag="ExampleAnswer", omit_defaults=True):
    """An agent's answer to an `ExampleQuery`."""

    node: Id
    ticket: Id
    content: Annotated[bytes, Meta(max_length=MAX_ANSWER_BYTES)] | SealedEnvelope = b""
    """The encrypted `AnswerContent`, or for "open" the encrypted key of the channel."""
    labelled: Annotated[int, Meta(ge=0, le=MAX_LABELS)] = 0
    """How many labels the node has stored, for the audit log."""
    refusal: Annotated[str, Meta(max_length=1000)] = ""
    """Why there is no content, and what to do. The text reveals nothing about the data."""
    is_closed: bool = False
    """The node does not know the channel's key, as after a restart, so the client must open it again."""

    def __post_init__(self) -> None:
        if isinstance(self.content, SealedEnvelope) and len(self.content.wrapped) > MAX_ANSWER_BYTES:
            raise ValueError("the answer is too long")


class RelayedExamples(Struct, frozen=True):
    """The coordinator's reply. If both fields are empty, the client asks again."""

    answer: ExampleAnswer | None = None
    absent: Text = ""
    """Why the node will not answer."""


# -- what travels encrypted ----------------------------------------------------------------


class ExampleLabel(StrictStruct):
    key: ShortStr
    label: Text
    replace: bool = False
    """Whether to overwrite a different label that the example already has."""


class OrderContent(Struct, frozen=True, omit_defaults=True):
    count: Annotated[int, Meta(ge=0, le=MAX_EXAMPLES)] = 0
    """How many examples to send."""
    skip: Annotated[tuple[ShortStr, ...], Meta(max_length=MAX_SKIPPED)] = ()
    """The keys of the examples that the client has already."""
    labels: Annotated[tuple[ExampleLabel, ...], Meta(max_length=MAX_LABELS)] = ()
    known_events: NonNegativeInt = 0
    """The `event_count` of the last answer. If it still holds, the events are not sent again."""
    episodes: Annotated[tuple[Id, ...], Meta(max_length=MAX_LABELS)] = ()
    """Those of the alarm whose evidence is to be shown or erased."""
    machine: Text = ""
    source: ShortStr = ""
    span_s: Annotated[float, Meta(ge=0, le=HISTORY_S)] = 0.0
    """How much of the machine's history to send."""


class Curve(Struct, frozen=True):
    name: ShortStr
    values: Annotated[tuple[Finite | None, ...], Meta(max_length=MAX_CURVE_POINTS)]


class NamedValue(Struct, frozen=True):
    name: ShortStr
    value: ShownValue


class Example(Struct, frozen=True):
    """A captured example as a person sees it. Nothing in it says whether it is held out."""

    key: ShortStr
    at: UnixTime
    """When it was captured, by the node's clock."""
    version: NonNegativeInt
    """The version of the model that answered."""
    guess: Text
    confidence: Ratio
    label: Text | None = None
    jpeg: Annotated[bytes, Meta(max_length=MAX_ANSWER_BYTES)] = b""
    wav: Annotated[bytes, Meta(max_length=MAX_SOUND_BYTES)] = b""
    curves: Annotated[tuple[Curve, ...], Meta(max_length=MAX_CURVES)] = ()
    values: Annotated[tuple[NamedValue, ...], Meta(max_length=MAX_VALUES)] = ()
    """The cells of a table's row, or a text."""


class RecentEvent(Struct, frozen=True):
    """An event of a camera or sensor. If the job publishes no events, each answer counts as one."""

    source: ShortStr
    time: UnixTime
    """When the frame was taken or the window ended, by the node's clock."""
    version: NonNegativeInt
    values: Annotated[dict[ShortStr, ShownValue], Meta(max_length=MAX_EVENT_VALUES)]
    """The event's fields, such as `class` and `confidence`. A nested one has a name such as `counts.washer`."""


class AnswerContent(Struct, frozen=True, omit_defaults=True):
    classes: Names = ()
    examples: Annotated[tuple[Example, ...], Meta(max_length=MAX_EXAMPLES)] = ()
    label_problems: Annotated[tuple[Text, ...], Meta(max_length=MAX_LABELS)] = ()
    """For each label of the order, why it was not stored, or '' if it was."""
    events: Annotated[tuple[RecentEvent, ...], Meta(max_length=MAX_EVENTS)] = ()
    """The latest events, newest first."""
    event_count: NonNegativeInt = 0
    """It rises with each event. It begins at a random number, so that a restart of the worker changes it too."""
    evidence: Evidence | None = None
