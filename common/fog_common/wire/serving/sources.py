"""What a node reports about its sources, which are the cameras and sensors that feed a served model (ADR 85).

A report has names, counts and times. It never has a reading, an address or a password.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import Annotated, Final, Literal, NamedTuple

from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.ids import Id
from fog_common.wire.data.boxes import Detector
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.text import format_list, printable
from fog_common.wire.types import NonNegativeFloat, NonNegativeInt, ShortStr

MAX_SOURCES: Final = 256
MAX_MACHINES: Final = 256
MAX_MACHINE_CHARS: Final = 100
MAX_PROBLEM_CHARS: Final = 500
MAX_REPORTED_CLASSES: Final = 8
MAX_CLASS_NAME_CHARS: Final = 40
MAX_INPUT_NAME_CHARS: Final = 40
MAX_ANNOUNCED_FILTERS: Final = 4
MAX_ANNOUNCED_FILTER_CHARS: Final = 100
MACHINE_LEVEL: Final = "{machine}"
"""In a sensor's topic filter, this level matches any name, which is then that of a machine."""

SourceKind = Literal["rtsp", "device", "video", "folder", "mqtt"]
SourceStatus = Literal["connecting", "live", "silent", "failed"]
"""A source is `connecting` until it first delivers. It is `silent` if it can be reached but has stopped delivering what
the model needs, and `failed` if it cannot be opened. The node keeps trying in every state.
"""
Problem = Annotated[str, Meta(max_length=MAX_PROBLEM_CHARS)]
AnnouncedFilters = Annotated[
    tuple[Annotated[str, Meta(max_length=MAX_ANNOUNCED_FILTER_CHARS)], ...], Meta(max_length=MAX_ANNOUNCED_FILTERS)
]


class SourceTraits(NamedTuple):
    gives: Literal["readings", "photos"]
    is_video: bool = False
    """Its photos are frames, which a process of its own decodes. Only the newest counts, and the others are dropped."""


SOURCE_KINDS: Final[dict[SourceKind, SourceTraits]] = {
    "rtsp": SourceTraits("photos", is_video=True),
    "device": SourceTraits("photos", is_video=True),
    "video": SourceTraits("photos", is_video=True),
    "folder": SourceTraits("photos"),
    "mqtt": SourceTraits("readings"),
}


class SourceHealth(Struct, frozen=True, kw_only=True):
    """The state of an open source. The counts begin when it is opened."""

    state: SourceStatus = "connecting"
    problem: Problem = ""
    """Why the source is not live, with the remedy. If it is live, this says which of its machines are not, or that
    the camera may have moved.
    """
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
    skipped: NonNegativeInt | UnsetType = UNSET
    """The frames that had not changed, and so got the previous answer again. It is absent while there are none."""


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
    """The recent seconds from the arrival of a frame or reading to its answer. It is null without recent answers."""
    events: EventDelivery | None = None
    """It is null if the job publishes no events."""
    counts: Annotated[dict[ShortStr, NonNegativeInt], Meta(max_length=MAX_REPORTED_CLASSES)] | UnsetType = UNSET
    """How many objects of its most frequent classes a detector has found in the newest frame or photo. It is absent
    for other models, unless the source is live, and if the node withholds `class_counts`.
    """
    machines: NonNegativeInt | UnsetType = UNSET
    """The number of machines, if the source tells several apart."""


def can_announce(filters: Sequence[str]) -> bool:
    return len(filters) <= MAX_ANNOUNCED_FILTERS and all(len(text) <= MAX_ANNOUNCED_FILTER_CHARS for text in filters)


def filters_overlap(first: str, second: str) -> bool:
    """Whether some topic matches both filters."""
    for levels in zip_longest(first.split("/"), second.split("/")):
        if "#" in levels:
            return True
        if None in levels or (levels[0] != levels[1] and {"+", MACHINE_LEVEL}.isdisjoint(levels)):
            return False
    return True


def reported_counts(counts: Mapping[str, int]) -> dict[str, int]:
    """Return the largest counts that are not 0, under names that are short and printable."""
    found = sorted((item for item in counts.items() if item[1]), key=lambda item: -item[1])
    reported: dict[str, int] = {}
    for name, count in found[:MAX_REPORTED_CLASSES]:
        shown = printable(name, MAX_CLASS_NAME_CHARS)
        reported[shown] = reported.get(shown, 0) + count
    return reported


def model_classes(signature: Signature) -> Sequence[str]:
    return signature.detector.classes if signature.detector else signature.classes


def chosen_classes(classes: Sequence[str], entries: Sequence[str]) -> list[str]:
    """An entry may hold several names with commas between them, unless a class has that very name."""
    names = []
    for entry in entries:
        names += [entry] if entry in classes else [name.strip() for name in entry.split(",")]
    return list(dict.fromkeys(names))


def counted_classes(detector: Detector, count_classes: Sequence[str]) -> list[str]:
    """Return the classes that the job's key `count_classes` chooses, or all if it is empty."""
    return chosen_classes(detector.classes, count_classes or detector.classes)


def alarm_mismatch(signature: Signature, alarm_classes: Sequence[str], count_classes: Sequence[str]) -> str | None:
    """Return why the job's key `alarm_classes` does not fit the model, worded to follow its name, or None."""
    if alarm_classes and not model_classes(signature):
        return "has no named classes, so serve it without method.alarm_classes (--alarm); anomalies are always alarms"
    if missing := _missing_class(model_classes(signature), alarm_classes, "alarm_classes (--alarm)"):
        return missing
    if (detector := signature.detector) and not {*chosen_classes(detector.classes, alarm_classes)}.issubset(
        counted_classes(detector, count_classes)
    ):
        return "alarms only on what it counts; name each class of --alarm with --count too"
    return None


def counting_mismatch(signature: Signature, count_classes: Sequence[str], min_score: float | None) -> str | None:
    """Return why these keys of a job do not fit the model, worded to follow its name, or None if they do."""
    if not count_classes and min_score is None:
        return None
    if not signature.detector:
        key = "count_classes (--count)" if count_classes else "min_score (--min-score)"
        return f"is not an object detector, so serve it without method.{key}"
    return _missing_class(signature.detector.classes, count_classes, "count_classes (--count)")


def _missing_class(classes: Sequence[str], entries: Sequence[str], key: str) -> str | None:
    missing = [name for name in chosen_classes(classes, entries) if name not in classes]
    if not missing:
        return None
    similar = difflib.get_close_matches(missing[0], classes, n=1)
    known = format_list([printable(name, MAX_CLASS_NAME_CHARS) for name in dict.fromkeys([*similar, *classes])])
    name = printable(missing[0], MAX_CLASS_NAME_CHARS)
    return f"has no class {name!r}, which method.{key} names; serve it with some of {known}"


def source_mismatch(kind: SourceKind, signature: Signature) -> str | None:
    """Return why a source of this kind cannot feed the model, worded to follow the source's name, or None if it can."""
    inputs = [printable(spec.name, MAX_INPUT_NAME_CHARS) for spec in signature.inputs]
    send_requests = "serve it without --source, and send all inputs in each request"
    if SOURCE_KINDS[kind].gives == "photos":
        if signature.accepted_image:
            return None
        if signature.input_features and not signature.unnamed_inputs:
            return "gives images, but the model takes readings; serve it from a sensor"
        if len(inputs) > 1 and not signature.columns:
            return f"gives one image at a time, but the model takes {format_list(inputs)} together; {send_requests}"
        return "gives images, but the model takes none; train on photos, or see `fogctl docs photos-and-sound`"
    if signature.takes_media:
        return f"gives readings, but the model takes {signature.media_noun}s"
    if not (unnamed := signature.unnamed_inputs):
        return None
    if len(inputs) == 1:
        return "gives named readings, but the model's inputs have no names; train it on a table or a recording"
    names = format_list([printable(name, MAX_INPUT_NAME_CHARS) for name in unnamed])
    return f"gives named readings, but the model names no columns for its input {names}; {send_requests}"
