"""Bounded types for the values that arrive from other nodes. The decoder enforces their ranges and patterns.

An unbounded number is a vulnerability. msgpack can carry 2^64 - 1, infinity and NaN, and any of them can stop a job or
a process once it gets into a running total, the coordinator's database or a comparison. Every `int`, `float` and `str`
of a wire struct is therefore one of these types. A type that ends in `OrNone` allows the empty string to mean "none".
"""

from __future__ import annotations

import sys
from typing import Annotated, Any, Final, Literal, TypeVar

from msgspec import Meta, MsgspecError, Struct, field
from msgspec.msgpack import Decoder

from fog_common.errors import WireError

if sys.version_info >= (3, 11):
    from typing import dataclass_transform
else:

    def dataclass_transform(**options: Any) -> Any:
        return lambda decorated: decorated


T = TypeVar("T")
Key = TypeVar("Key")

MAX_SAFE_INTEGER: Final = 1 << 53
"""Integers up to this one are exact as floats, and so mean the same in every language and database."""

NonNegativeInt = Annotated[int, Meta(ge=0, le=MAX_SAFE_INTEGER)]
"""A count, a size in bytes, or a sequence number."""
Round = Annotated[int, Meta(ge=0, le=1 << 40)]
"""The number of a round or step. The limit is low, so that counting on from a peer's value stays a `NonNegativeInt`."""
SlotNumber = Annotated[int, Meta(ge=0, lt=10_000)]
"""The number of a slot. The limit is low because sets of slots are stored as bitmaps."""
CheckpointLabel = Annotated[int, Meta(ge=-1, le=MAX_SAFE_INTEGER)]
"""The number that identifies one of a task's checkpoints, or -1 for none."""
OptionalSlot = Annotated[int, Meta(ge=-1, le=MAX_SAFE_INTEGER)]
"""The number of a task's slot, or -1 if the task holds no training data."""
AxisLength = Annotated[int, Meta(ge=-1, le=MAX_SAFE_INTEGER)]
"""The length of one of a tensor's axes, or -1 if it varies."""
Finite = Annotated[float, Meta(ge=-1e300, le=1e300)]
Moment = Annotated[float, Meta(ge=-1e100, le=1e100)]
"""A statistical moment such as a mean, bounded so that sums of its squares over all rows of data stay finite."""
AnyFloat = Annotated[float, Meta(description="a measurement, which may be NaN or infinite")]
"""Only for values that a model produces, which the reader must check. Every other float is finite."""
NonNegativeFloat = Annotated[float, Meta(ge=0, le=MAX_SAFE_INTEGER)]
"""A quantity that cannot be negative, such as seconds, bytes, joules or FLOP/s."""
PositiveRatio = Annotated[float, Meta(gt=0, le=1)]
RatioBelowOne = Annotated[float, Meta(ge=0, lt=1)]
WaitSeconds = Annotated[float, Meta(gt=0, le=86_400)]
Ratio = Annotated[float, Meta(ge=0, le=1)]

Digest = Annotated[str, Meta(pattern=r"^([0-9a-f]{64}|~[!-.0-~]{0,127})\Z")]
"""The name of a blob: its BLAKE3 in 64 hex digits, or `~…` for bytes that are sent only once. It becomes a file name,
so it cannot contain '/'.
"""
Hash = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
"""The name of a blob that may be stored: BLAKE3 in 64 hex digits."""
Integer = Annotated[int, Meta(ge=-MAX_SAFE_INTEGER, le=MAX_SAFE_INTEGER)]
Task = Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9_-]{0,95}\Z")]
"""The id of a task, which is one participant of a job. It consists of the task's role, such as `trainer`, and a number.
It becomes the name of a folder.
"""
Tier = Annotated[str, Meta(pattern=r"^(thing|edge|fog|cloud)\Z", description="one of thing, edge, fog, cloud")]
"""The kind of a node, from the smallest device to a data centre."""
IdOrNone = Annotated[str, Meta(pattern=r"^([a-z0-9][a-z0-9-]{0,31})?\Z")]
"""A `fog_common.ids.Id`, or the empty string for none."""
TaskOrNone = Annotated[str, Meta(pattern=r"^([a-z0-9][a-z0-9_-]{0,95})?\Z")]
HashOrNone = Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")]

CertificateBytes = Annotated[bytes, Meta(max_length=2048)]
"""An X.509 certificate in DER that has not been verified, or empty bytes for none."""
CipherName = Literal["aes-gcm", "chacha20-poly1305"]
ShortBytes = Annotated[bytes, Meta(max_length=256)]
"""A public key, a signature, a MAC or a wrapped key."""

ShortStr = Annotated[str, Meta(max_length=128)]
"""A name or a version."""
Text = Annotated[str, Meta(max_length=64_000)]
"""Text for a person. Pass it through `fog_common.wire.text.printable` before it reaches a terminal, a log or a metric.
"""

MAX_ITEMS: Final = 1000
"""The longest list that one process may report about itself, such as its data sets, counters, jobs or problems."""
MAX_FLEET_ITEMS: Final = 100_000
"""The longest list that describes a fleet (all nodes of a coordinator) or a table, such as its nodes, tasks, columns or
classes.
"""
Items = Annotated[tuple[T, ...], Meta(max_length=MAX_ITEMS)]
ItemsBy = Annotated[dict[Key, T], Meta(max_length=MAX_ITEMS)]
FleetItems = Annotated[tuple[T, ...], Meta(max_length=MAX_FLEET_ITEMS)]
FleetItemsBy = Annotated[dict[Key, T], Meta(max_length=MAX_FLEET_ITEMS)]
ShortStrs = Items[ShortStr]
Texts = Items[Text]
Names = FleetItems[Text]
"""The names of columns or classes, as the user wrote them."""
Dims = Annotated[tuple[NonNegativeInt, ...], Meta(max_length=32)]
NonNegativeInts = FleetItems[NonNegativeInt]
ArrivalOrder = Items[tuple[SlotNumber, Round, Round]]
"""The updates of an asynchronous round in order of arrival. Each is (slot, the slot's training iteration, the round
whose model that training started from), where round 0 stands for the initial weights.
"""
CheckpointLabels = Items[CheckpointLabel]
GaugeValues = ItemsBy[ShortStr, Finite]
CounterValues = ItemsBy[ShortStr, NonNegativeFloat]
"""Counters of one process, by name."""
FleetCounters = FleetItemsBy[Text, Annotated[float, Meta(ge=0, le=1e300)]]
"""Sums over many processes, by name."""
Builtins = ItemsBy[str, Any]
"""A section of a file, decoded into built-in types. `fog_common.config` validates its contents."""


@dataclass_transform(frozen_default=True, field_specifiers=(field,))  # tells type checkers that subclasses are frozen
class StrictStruct(Struct, frozen=True, forbid_unknown_fields=True):
    """A frozen struct that refuses unknown keys, so that a misspelt one in a user's file or request is not ignored."""


def decode_checked(decoder: Decoder[T], content: bytes | bytearray | memoryview, subject: str) -> T:
    """Decode bytes from another node.

    Raises:
        WireError: The bytes do not fit the decoder's type. The message begins with `subject`.
    """
    try:
        return decoder.decode(content)
    except (MsgspecError, ValueError, RecursionError) as error:
        raise WireError(f"{subject}: {error}") from None
