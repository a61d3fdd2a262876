"""The inference request that a client sends to a serving node, and its two possible replies: an answer or a refusal.

They are the same over HTTP and over MQTT. Each may arrive twice, late or never, so a client takes the first reply that
has the id and the digest of its request. The design is explained in docs/design/adr, record 32.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final, Literal

import msgspec
from blake3 import blake3
from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.wire.serving.deployment import Datatype
from fog_common.wire.types import (
    MAX_ITEMS,
    Dims,
    HashOrNone,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
    ShortStrs,
    Text,
)

LENGTH_BYTES: Final = 4
MAX_TEXTS: Final = 100_000
"""The most strings in one input. Each becomes a Python object, and is checked on the thread that handles messages."""


def pack_texts(texts: Iterable[str]) -> bytes:
    """Encode strings as UTF-8, each after its length. Raises UnicodeError for a lone surrogate."""
    return pack_bytes(map(str.encode, texts))


def pack_bytes(values: Iterable[bytes]) -> bytes:
    return b"".join(len(value).to_bytes(LENGTH_BYTES, "little") + value for value in values)


def unpack_texts(data: bytes, count: int) -> list[str]:
    """Decode exactly `count` strings. Otherwise raise ValueError, whose message quotes no value."""
    first = data[: LENGTH_BYTES + int.from_bytes(data[:LENGTH_BYTES], "little")]
    if count > 1 and len(data) == count * len(first) and data == bytes(first) * count:  # such as a log's one machine
        return unpack_texts(first, 1) * count
    try:
        return [text.decode() for text in unpack_bytes(data, count)]
    except UnicodeError:
        raise ValueError("has a string that is not UTF-8") from None


def unpack_bytes(data: bytes, count: int) -> list[bytes]:
    """Split the data into exactly `count` length-prefixed byte strings, or raise ValueError."""
    values: list[bytes] = []
    end = 0
    while len(values) < count and end + LENGTH_BYTES <= len(data):
        start = end + LENGTH_BYTES
        end = start + int.from_bytes(data[end:start], "little")
        values.append(data[start:end])
    if len(values) != count or end != len(data):
        raise ValueError(f"does not hold {count} strings, each behind its length in {LENGTH_BYTES} bytes")
    return values


MAX_TENSOR_BYTES: Final = 32 << 20
"""The limit on all tensors of a request together, and on those of an answer. A job may set a lower one."""

RefusalReason = Literal["bad_input", "not_found", "too_large", "not_ready", "queue_full", "deadline", "failed"]
HTTP_STATUS: Final[dict[RefusalReason, int]] = {
    "bad_input": 400,
    "not_found": 404,
    "too_large": 413,
    "failed": 500,
    "not_ready": 503,
    "queue_full": 503,
    "deadline": 504,
}


class InferTensor(Struct, frozen=True, gc=False):
    """A named tensor in a request or an answer.

    `data` holds the values in row-major order, little endian. A BOOL takes one byte, and BYTES are laid out as
    `pack_texts` writes them.
    """

    name: ShortStr
    datatype: Datatype
    shape: Dims
    data: Annotated[bytes, Meta(max_length=MAX_TENSOR_BYTES)]

    def __repr__(self) -> str:
        """Describe the tensor without its values, which no log may contain."""
        return f"InferTensor({self.name!r}, {self.datatype}, {list(self.shape)})"


InferTensors = Annotated[tuple[InferTensor, ...], Meta(max_length=MAX_ITEMS)]


class InferRequest(Struct, frozen=True, tag="InferRequest", gc=False):
    """A client's request to a node that serves a model."""

    inputs: InferTensors
    id: ShortStr = ""
    """A retry with the same id and digest gets the same answer while it is cached. An empty id turns that off."""
    version: NonNegativeInt = 0
    """The version of the model to use. 0 means the one that the node currently serves by default."""
    outputs: ShortStrs = ()
    """The names of the outputs to return, in this order. If empty, all are returned."""
    deadline_s: NonNegativeFloat = 0.0
    """Seconds from arrival at the node. 0 means the serving job's deadline, which is also the maximum."""

    def digest(self) -> str:
        """Return the BLAKE3 hash of everything that determines the answer."""
        return str(blake3(msgspec.msgpack.encode((self.inputs, self.version, self.outputs))).hexdigest())


class SourceRequest(InferRequest, frozen=True, gc=False):
    """A request for a camera or a sensor of the node itself. No client can send one."""


UNKNOWN_WORD, AMBIGUOUS_NUMBER = "unknown_word", "ambiguous_number"
MAX_WARNINGS: Final = 32


class InputWarning(Struct, frozen=True, omit_defaults=True, gc=False):
    """A sign that the model has misread a request. `input_warnings.py` puts it into words."""

    kind: ShortStr
    column: Text = ""
    first_row: NonNegativeInt = 0
    rows: NonNegativeInt = 0
    """The number of rows that are affected. `first_row` is the index of the first."""


InputWarnings = Annotated[tuple[InputWarning, ...], Meta(max_length=MAX_WARNINGS)]


class WarnedOutputs(Struct, frozen=True, gc=False):
    """The outputs of a request that deserves a warning, on their way from the model to the answer."""

    outputs: InferTensors
    warnings: InputWarnings


class InferAnswer(Struct, frozen=True, tag="InferAnswer", gc=False):
    """The outputs for a request, and the `version` that computed them.

    `id` and `digest` are those of the request, and are empty if it had no id.
    """

    outputs: InferTensors
    version: NonNegativeInt
    id: ShortStr = ""
    digest: HashOrNone = ""
    queue_s: NonNegativeFloat = 0.0
    compute_s: NonNegativeFloat = 0.0
    """How long the batch ran, after the request had waited `queue_s`. Both are 0 for a cached answer."""
    warnings: InputWarnings | UnsetType = UNSET


class InferRefusal(Struct, frozen=True, tag="InferRefusal", gc=False):
    """The reply to a request that was not answered.

    `detail` (`why` on the wire) explains it to the user, and quotes no input values. `id` and `digest` identify the
    request as in InferAnswer.
    """

    reason: RefusalReason
    detail: Text = field(name="why")
    id: ShortStr = ""
    digest: HashOrNone = ""


InferReply = InferAnswer | InferRefusal
RunResult = InferTensors | WarnedOutputs | InferRefusal
"""What running the model on one request gives."""
MESSAGES: Final = (InferRequest, InferAnswer, InferRefusal)


def tensor_bytes(tensors: InferTensors) -> int:
    return sum([len(tensor.data) for tensor in tensors])  # a generator costs a request more
