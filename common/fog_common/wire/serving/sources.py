"""What a node reports about its sources, which are the cameras and sensors that feed a served model (ADR 85).

A report has names, counts and times. It never has a reading, an address or a password.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.types import NonNegativeFloat, NonNegativeInt, ShortStr

MAX_SOURCES: Final = 64
"""The most sources of one node."""
MAX_PROBLEM_CHARS: Final = 500

SourceKind = Literal["rtsp", "device", "video", "folder", "mqtt"]
SourceStatus = Literal["connecting", "live", "silent", "failed"]
"""A source is `connecting` until it first delivers. It is `silent` if it can be reached but has stopped delivering what
the model needs, and `failed` if it cannot be opened. The node keeps trying in every state.
"""
Problem = Annotated[str, Meta(max_length=MAX_PROBLEM_CHARS)]


class SourceHealth(Struct, frozen=True, kw_only=True):
    """The state of an open source. The counts begin when it is opened."""

    state: SourceStatus = "connecting"
    problem: Problem = ""
    """Why the source is not live, with the remedy. It is empty if the source is live."""
    received: NonNegativeInt = 0
    """The frames, photos or messages that have arrived."""
    dropped: NonNegativeInt = 0
    """Those that should have reached the model, but came faster than it answers. Frames beyond a camera's `rate` are
    not meant for the model, and do not count.
    """
    faults: Annotated[dict[ShortStr, NonNegativeInt], Meta(max_length=32)] = {}
    """How often each kind of fault has occurred, such as `broken_json` or `reconnected`."""
    last_fault: Problem = ""
    """The latest fault in words. It names topics and fields, but quotes no values."""


class EventDelivery(Struct, frozen=True, kw_only=True):
    """How the events of one source reach the site's broker. The counts begin when the worker starts."""

    broker: Id
    """The broker's name in the agent's configuration."""
    topic: Annotated[str, Meta(max_length=512)]
    """The topic of the events."""
    connected: bool = False
    sent: NonNegativeInt = 0
    """The events that the broker has acknowledged."""
    queued: NonNegativeInt = 0
    """The events that wait on the node's disk."""
    dropped: NonNegativeInt = 0
    """The events that were given up, because the queue was full or the broker did not take them."""
    problem: Problem = ""


class SourceState(SourceHealth, frozen=True, kw_only=True):
    """A source that feeds a served model."""

    name: Id
    kind: SourceKind
    answers: NonNegativeInt = 0
    rate: NonNegativeFloat = 0.0
    """The recent answers per second."""
    lag_s: NonNegativeFloat | None = None
    """The recent seconds from the arrival of a frame or reading to its answer. It is null before the first answer."""
    events: EventDelivery | None = None
    """It is null if the job publishes no events."""


def source_mismatch(kind: SourceKind, signature: Signature) -> str | None:
    """Return why a source of this kind cannot feed the model, worded to follow the source's name, or None if it can."""
    if kind != "mqtt":
        if signature.accepted_image:
            return None
        return "gives images, but the model takes none; train on photos, or see `fogctl docs photos-and-sound`"
    if signature.takes_media:
        return f"gives readings, but the model takes {signature.media_noun}s"
    if not signature.features:
        return "gives named readings, but the model's inputs have no names; train it on a table or a recording"
    return None
