"""The interface of a source, which is a camera or a sensor that the node's owner has configured."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple, Protocol, runtime_checkable

from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import SourceHealth, SourceStatus
from fog_learning.data.images.pixels import Region
from fog_learning.serving.inference.messages import InferTensors

MAX_UNUSABLE_PHOTOS: Final = 3
"""A source has failed after so many in a row."""


class Reading(NamedTuple):
    """The values of one message of a sensor, by the name of their quantity."""

    time: float
    """In seconds since 1970."""
    values: Mapping[str, float | str]
    """A boolean is 0 or 1, and a value that the sensor reports as missing is NaN."""
    machine: str = ""
    """It is empty unless the source tells several machines apart."""
    aliases: Mapping[str, str] = {}
    """The names of quantities by their place in the message, such as `values.0.v`, which job files may use."""


class Photo(NamedTuple):
    """The region of one frame or photo, as the content of an image file."""

    time: float
    """In seconds since 1970."""
    content: bytes
    suffix: str
    """The suffix for the file, such as `.jpg`."""
    size: tuple[int, int]
    """Width and height."""
    problem: str = ""
    """Why it shows nothing, if so."""


class Example(NamedTuple):
    """One input for a served model, as a request with a single row."""

    time: float
    """When the frame was taken or the window ended, in seconds since 1970."""
    arrived_at: float
    """When the frame or the last reading reached the node, by `time.monotonic`."""
    inputs: InferTensors
    details: Mapping[str, str] = {}
    """Further fields for the event, such as the `file` of a photo."""
    seen: Region | None = None
    """The part of the whole photo or frame that the inputs show."""
    size: tuple[int, int] = (0, 0)
    """The width and height of the whole upright photo or frame."""
    region: Region | None = None
    """The source's region in it."""
    problem: str = ""
    """Why the photo or frame shows nothing, if so. There are no inputs if it cannot even be decoded."""
    part: int = 0
    """The part's number, counted from 1, if the camera gives one frame for each."""
    spans_restart: bool = False
    """Whether the window bridges rows that a restart has lost. It must teach nothing."""
    is_partial: bool = False
    """Whether the machine has a long window that has not filled yet."""


class MachineHealth(NamedTuple):
    state: SourceStatus
    problem: str = ""


class SensorHealth(SourceHealth, frozen=True, kw_only=True):
    """The health of a source with several machines. An id from a message is a reading, so this stays in the site."""

    machines: dict[str, MachineHealth]


def machines_of(health: SourceHealth) -> Mapping[str, MachineHealth]:
    return health.machines if isinstance(health, SensorHealth) else {}


class Source(Protocol):
    """A source that reconnects by itself. Nothing that it receives makes a method raise, and `health` names it instead.

    One thread calls either `read` or `examples`, again and again. Any thread may call the methods after them.
    """

    def start(self) -> None:
        """Begin to connect, without blocking."""
        ...

    def read(self, timeout_s: float) -> Sequence[Reading | Photo]:
        """Wait for new readings or photos, and return them. The result is empty after `timeout_s` without any."""
        ...

    def examples(self, signature: Signature, timeout_s: float, limit: int) -> Sequence[Example]:
        """Wait for new inputs of the model with this signature, and return at most `limit` of them, oldest first.

        A camera returns only its newest frame, or its next part. The signature changes when a rollout switches the
        model's version, and it has passed `source_mismatch`.
        """
        ...

    def whole_picture(self, max_side: int, timeout_s: float) -> bytes | None:
        """Return the newest upright frame or photo, not cut to the region, as a baseline RGB JPEG without metadata.

        It takes nothing away from `read` or `examples`. The result is None for a sensor, before the first picture,
        while a camera is disconnected, and after `timeout_s`.
        """
        ...

    def health(self) -> SourceHealth: ...

    def close(self) -> None:
        """End the connection and any child process, and wake a thread that waits. Idempotent."""
        ...


@runtime_checkable
class WakeableSource(Source, Protocol):
    """A source whose `examples` also returns when its health changes, so that its timeout may be long."""

    slack_s: float
    """How long an input may wait for later ones, so that they share a request."""

    def wake(self) -> None:
        """Make the present or the next call of `examples` return."""
        ...


@runtime_checkable
class ListeningSource(Source, Protocol):
    """A source that stays open for the machines that another node watches. Its only machine has the empty name."""

    def stand_by(self, machines: Collection[str]) -> None:
        """Give no examples of these machines, and of all others again."""
        ...

    def heard(self) -> Collection[str]:
        """Return those of them from which a message has come."""
        ...

    def expect(self, machines: Collection[str]) -> None:
        """Count these as machines from their first new reading. Any other name needs several messages."""
        ...

    def forget(self, machines: Collection[str]) -> None:
        """Drop all that is held or stored of these machines. Only new readings bring one back, and no retained ones."""
        ...
