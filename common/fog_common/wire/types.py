"""Types of single values that may come from another node: each with its alphabet and its range. The decoder checks them.

A number without a range is a hole: msgpack carries 2^64 - 1, infinity and NaN, and any of them in a sum that only grows, in the journal or
in a comparison can stop a job or a process. Every `int`, `float` and `str` of a wire struct is therefore one of these types.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal, TypeVar

from msgspec import Meta, MsgspecError
from msgspec.msgpack import Decoder

from fog_common.errors import WireError

T = TypeVar("T")

MAX_SAFE_INTEGER: Final = 1 << 53
"""Up to here integers and floats are the same numbers in every language and database."""

NonNegativeInt = Annotated[int, Meta(ge=0, le=MAX_SAFE_INTEGER)]
"""A count, a label, a view, an incarnation, a number of bytes."""
Round = Annotated[int, Meta(ge=0, le=1 << 40)]
"""A round or step. Those that follow one that a peer told are in the range of Whole, too."""
SlotNumber = Annotated[int, Meta(ge=0, lt=10_000)]
"""A slot of a job's roster. Sets of slots are kept as bits, so that a large number would be a long string of them."""
CheckpointLabel = Annotated[int, Meta(ge=-1, le=MAX_SAFE_INTEGER)]
"""The label of a Save; -1: none."""
Finite = Annotated[float, Meta(ge=-1e300, le=1e300)]
"""Neither NaN nor infinite."""
Moment = Annotated[float, Meta(ge=-1e100, le=1e100)]
"""A mean, of which sums of squares over all rows are finite, too."""
AnyFloat = Annotated[float, Meta(description="a measurement, which may be NaN or infinite")]
"""Only for what a model gives: its reader has to look. Everything else is Finite."""
NonNegativeFloat = Annotated[float, Meta(ge=0, le=MAX_SAFE_INTEGER)]
"""Seconds, bytes, joules, FLOP/s … of which none is negative."""
Ratio = Annotated[float, Meta(ge=0, le=1)]

Digest = Annotated[str, Meta(pattern=r"^([0-9a-f]{64}|~[!-.0-~]{0,127})\Z")]
"""A blob's name: BLAKE3 in 64 hex digits, or `~…` for bytes that are sent once. Without '/', as it becomes the name of a file."""
Hash = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
"""The name of a blob that may be stored: BLAKE3 in 64 hex digits."""
Integer = Annotated[int, Meta(ge=-MAX_SAFE_INTEGER, le=MAX_SAFE_INTEGER)]
Task = Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9_-]{0,95}\Z")]
"""The id of a task: a role and a number. It becomes the name of a folder."""
Tier = Annotated[str, Meta(pattern=r"^(thing|edge|fog|cloud)\Z", description="one of thing, edge, fog, cloud")]
IdOrNone = Annotated[str, Meta(pattern=r"^([a-z0-9][a-z0-9-]{0,31})?\Z")]
"""As fog_common.ids.Id; '' for none."""
TaskOrNone = Annotated[str, Meta(pattern=r"^([a-z0-9][a-z0-9_-]{0,95})?\Z")]
HashOrNone = Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")]

CertificateBytes = Annotated[bytes, Meta(max_length=2048)]
"""X.509 as DER, unchecked; empty for none."""
CipherName = Literal["aes-gcm", "chacha20-poly1305"]
ShortBytes = Annotated[bytes, Meta(max_length=256)]
"""A public key, a signature, a mark or a wrapped key."""

ShortStr = Annotated[str, Meta(max_length=128)]
"""A name or a version."""
Text = Annotated[str, Meta(max_length=64_000)]
"""Sentences for a person; `fog_common.wire.text.printable` comes before a terminal, a log or a metric."""

MAX_ITEMS: Final = 1000
"""Most things of a kind that one process tells of itself: data sets, counters, jobs, problems."""
MAX_FLEET_ITEMS: Final = 100_000
"""Most things of a kind in a fleet or a table: nodes, tasks, columns, classes."""
ShortStrs = Annotated[tuple[ShortStr, ...], Meta(max_length=MAX_ITEMS)]
Texts = Annotated[tuple[Text, ...], Meta(max_length=MAX_ITEMS)]
Names = Annotated[tuple[Text, ...], Meta(max_length=MAX_FLEET_ITEMS)]
"""Columns or classes, as people wrote them."""
Dims = Annotated[tuple[NonNegativeInt, ...], Meta(max_length=32)]
NonNegativeInts = Annotated[tuple[NonNegativeInt, ...], Meta(max_length=MAX_FLEET_ITEMS)]
ArrivalOrder = Annotated[tuple[tuple[SlotNumber, Round, Round], ...], Meta(max_length=MAX_ITEMS)]
"""The updates of an asynchronous round as they arrived: (slot, its turn, round whose model the training began with; 0: the first weights)."""
CheckpointLabels = Annotated[tuple[CheckpointLabel, ...], Meta(max_length=MAX_ITEMS)]
"""Of Saves."""
GaugeValues = Annotated[dict[ShortStr, Finite], Meta(max_length=MAX_ITEMS)]
CounterValues = Annotated[dict[ShortStr, NonNegativeFloat], Meta(max_length=MAX_ITEMS)]
"""Counters of one process, by name."""
FleetCounters = Annotated[dict[Text, Annotated[float, Meta(ge=0, le=1e300)]], Meta(max_length=MAX_FLEET_ITEMS)]
"""Sums over many processes, by name."""
Builtins = Annotated[dict[str, Any], Meta(max_length=MAX_ITEMS)]
"""A section of a file, decoded; fog_common.config checks what is in it."""


def decode_checked(decoder: Decoder[T], content: bytes | bytearray | memoryview, subject: str) -> T:
    """Decode bytes from another node. WireError, whose text begins with `subject`, if they do not fit the decoder's type."""
    try:
        return decoder.decode(content)
    except (MsgspecError, ValueError, RecursionError) as error:
        raise WireError(f"{subject}: {error}") from None
