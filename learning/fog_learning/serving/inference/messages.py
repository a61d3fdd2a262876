"""A request for inference and its two possible ends, the same over HTTP and over the bus (ADR 32).

Each may arrive twice, late or never: a requester takes the first end that has the id and the digest of its request.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final, Literal

import msgspec
from blake3 import blake3
from msgspec import Meta, Struct, field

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
"""Of one input. Each becomes an object, and is checked on the thread of the state machines."""


def pack_texts(texts: Iterable[str]) -> bytes:
    """UnicodeError for a lone surrogate."""
    return pack_bytes(map(str.encode, texts))


def pack_bytes(values: Iterable[bytes]) -> bytes:
    return b"".join(len(value).to_bytes(LENGTH_BYTES, "little") + value for value in values)


def unpack_texts(data: bytes, count: int) -> list[str]:
    """ValueError, without a value in it, unless the data is exactly `count` strings."""
    try:
        return [text.decode() for text in unpack_bytes(data, count)]
    except UnicodeError:
        raise ValueError("has a string that is not UTF-8") from None


def unpack_bytes(data: bytes, count: int) -> list[bytes]:
    """The same for strings of any bytes."""
    texts: list[bytes] = []
    end = 0
    while len(texts) < count and (start := end + LENGTH_BYTES) <= len(data):
        end = start + int.from_bytes(data[end:start], "little")
        texts.append(data[start:end])
    if (len(texts), end) != (count, len(data)):
        raise ValueError(f"does not hold {count} strings, each behind its length in {LENGTH_BYTES} bytes")
    return texts


MAX_TENSOR_BYTES: Final = 32 << 20
"""Of all tensors of a request, and of an answer. A job may allow less."""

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
"""Reason -> status of HTTP."""


class InferTensor(Struct, frozen=True, gc=False):
    """data: the values in row-major order, little endian; BOOL takes a byte, and BYTES is as `texts` writes it."""

    name: ShortStr
    datatype: Datatype
    shape: Dims
    data: Annotated[bytes, Meta(max_length=MAX_TENSOR_BYTES)]

    def __repr__(self) -> str:
        """Without the values, which no log may contain."""
        return f"InferTensor({self.name!r}, {self.datatype}, {list(self.shape)})"


InferTensors = Annotated[tuple[InferTensor, ...], Meta(max_length=MAX_ITEMS)]


class InferRequest(Struct, frozen=True, tag="InferRequest", gc=False):
    """Requester -> a task that serves."""

    inputs: InferTensors
    id: ShortStr = ""
    """A repeat with the same id and digest gets the same answer, while the node remembers it; '': none is remembered."""
    version: NonNegativeInt = 0
    """0: the one that answers."""
    outputs: ShortStrs = ()
    """Names of the outputs to return, in this order; (): all."""
    deadline_s: NonNegativeFloat = 0.0
    """From its arrival at the node; 0: the job's, which is also the longest."""

    def digest(self) -> str:
        """BLAKE3 of all that decides the answer."""
        return str(blake3(msgspec.msgpack.encode((self.inputs, self.version, self.outputs))).hexdigest())


class InferAnswer(Struct, frozen=True, tag="InferAnswer", gc=False):
    """id, digest: of the request; '' for one without an id. version: that computed the outputs."""

    outputs: InferTensors
    version: NonNegativeInt
    id: ShortStr = ""
    digest: HashOrNone = ""
    queue_s: NonNegativeFloat = 0.0
    compute_s: NonNegativeFloat = 0.0
    """Until its batch began, and of that batch; both 0 for a remembered answer."""


class InferRefusal(Struct, frozen=True, tag="InferRefusal", gc=False):
    """why: for a person, without values of the inputs. id, digest: as in InferAnswer."""

    reason: RefusalReason
    detail: Text = field(name="why")
    id: ShortStr = ""
    digest: HashOrNone = ""


InferReply = InferAnswer | InferRefusal
MESSAGES: Final = (InferRequest, InferAnswer, InferRefusal)


def tensor_bytes(tensors: InferTensors) -> int:
    return sum(len(tensor.data) for tensor in tensors)
