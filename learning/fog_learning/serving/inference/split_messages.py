"""The messages between nodes that each compute a part of one model for inference. Does no I/O.

An entry sends each run of a batch along a chain of segments, which are nodes that compute later blocks of layers. An
entry may have several alternative chains, each identified by a key.

- ForwardedRows carries a run from the entry to a segment, and on to the next.
- ChainResult returns to the entry from the segment at which the run has finished or failed.
- ForwardedRequest takes the place of ForwardedRows if one segment runs the whole model, and ForwardedAnswer returns.
- LinkPing goes from the entry to a segment, which replies with LinkPong. A segment also sends LinkPong unasked when its
  chains change.

Each message may arrive twice, late or never. `tag=` and `name=` give the names on the wire, which must not change. The
design is explained in docs/design/adr, record 33.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Annotated, Final

from msgspec import Meta, Struct, field

from fog_common.runtime.machine import PerRequestMessage
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.deployment import MAX_EXITS, CrossingTensor, Export, TensorSpec
from fog_common.wire.serving.split import ChainKeys
from fog_common.wire.types import MAX_ITEMS, Dims, NonNegativeInt, Text
from fog_learning.core.costs.cut_codecs import CutCodec
from fog_learning.data.requests.served_columns import shape_matches
from fog_learning.serving.inference.checks import data_problem
from fog_learning.serving.inference.messages import (
    MAX_TENSOR_BYTES,
    InferRefusal,
    InferTensor,
    InferTensors,
    InputWarnings,
)
from fog_learning.serving.inference.split_settings import Coding, crossing_before, packed_bytes

MAX_BATCHES_IN_FLIGHT: Final = 16
"""The most runs that one entry may have in flight at a time."""
MAX_PING_BYTES: Final = 64 << 10
RowValues = Annotated[bytes, Meta(max_length=MAX_TENSOR_BYTES)]


class PackedTensor(Struct, frozen=True, array_like=True, gc=False):
    """Its name and type are not sent, since both nodes know them from the model."""

    shape: Dims
    coding: Coding
    data: RowValues

    def fits(self, spec: TensorSpec, activations: CutCodec = "float32") -> bool:
        """Whether it decodes to such a tensor, given the job's codec for activations."""
        if len(self.shape) != len(spec.shape) or not shape_matches(self.shape, spec.shape):
            return False
        if self.coding == "plain":
            return data_problem(InferTensor(spec.name, spec.datatype, self.shape, self.data)) is None
        size_bytes = packed_bytes(spec.datatype, self.shape, self.coding, activations) if self.shape else 0
        return spec.datatype == "FP32" and 0 < len(self.data) == size_bytes and prod(self.shape) > 0

    def __repr__(self) -> str:
        """Describe the tensor without its values, which no log may contain."""
        return f"PackedTensor({list(self.shape)}, {self.coding})"


class ExitedRows(Struct, frozen=True, array_like=True, gc=False):
    """A byte for each row that has reached a side head, which is 1 if it has exited there, and the scores of those."""

    has_exited: RowValues
    scores: RowValues

    def __repr__(self) -> str:
        return f"ExitedRows({self.has_exited.count(1)} of {len(self.has_exited)})"


class StageOutput(Struct, frozen=True, array_like=True, gc=False):
    """A run after some blocks. It has no tensors if all its rows have exited, or if it has failed."""

    tensors: Annotated[tuple[PackedTensor, ...], Meta(max_length=MAX_ITEMS)] = ()
    exits: Annotated[tuple[ExitedRows, ...], Meta(max_length=MAX_EXITS)] = ()
    """In a message, they leave out the entry's own."""
    failure: Text = ""

    @property
    def size_bytes(self) -> int:
        return sum(len(tensor.data) for tensor in self.tensors) + sum(len(each.scores) for each in self.exits)

    @property
    def exited_rows(self) -> int:
        return sum(each.has_exited.count(1) for each in self.exits)

    def fits(self, tensors: Sequence[CrossingTensor], activations: CutCodec, max_rows: int) -> bool:
        """Whether it has these tensors, for 1 to `max_rows` rows unless that is 0."""
        if len(self.tensors) != len(tensors) or (max_rows and not any(tensor.data for tensor in self.tensors)):
            return False
        pairs = list(zip(self.tensors, tensors, strict=True))
        return sum(
            packed_bytes(each.spec.datatype, packed.shape) for packed, each in pairs
        ) <= MAX_TENSOR_BYTES and all(
            packed.fits(each.spec, activations) and not (max_rows and prod(packed.shape) > max_rows * prod(each.shape))
            for packed, each in pairs
        )

    def is_result_of(self, rows: int, export: Export) -> bool:
        """Whether it could be the model's outputs for this many rows. They are 0 for a model that takes no batches."""
        score_bytes = 4 * prod(export.signature.outputs[0].shape[1:])
        for each in self.exits:
            count = each.has_exited.count(1)
            if not 0 < count + each.has_exited.count(0) == len(each.has_exited) == rows:
                return False
            if len(each.scores) != count * score_bytes or not export.exits:
                return False
            rows -= count
        if self.exits and not rows:
            return not self.tensors
        return self.fits(crossing_before(export, export.block_count), "float32", 0) and all(
            tensor.coding == "plain" and (not rows or tensor.shape[:1] == (rows,)) for tensor in self.tensors
        )


class ForwardedRows(PerRequestMessage, frozen=True, tag="Onward", gc=False):
    chain_key: NonNegativeInt = field(name="chain")
    batch_id: NonNegativeInt = field(name="flight")
    run: StageOutput


class ChainResult(PerRequestMessage, frozen=True, tag="Scores", gc=False):
    batch_id: NonNegativeInt = field(name="flight")
    run: StageOutput


class ForwardedRequest(PerRequestMessage, frozen=True, omit_defaults=True, gc=False, tag="ForwardedRequest"):
    """The inputs of one request, which is a batch of its own."""

    chain_key: NonNegativeInt
    batch_id: NonNegativeInt
    inputs: InferTensors
    is_frame: bool = False
    """The inputs are those of `compressed_frame`. A detector answers them with boxes in fractions of its input."""
    scale: Scale | None = None
    """The entry's normalisation, for a model with `Signature.own_scale`."""


class ForwardedAnswer(PerRequestMessage, frozen=True, omit_defaults=True, gc=False, tag="ForwardedAnswer"):
    """All outputs of the model for a ForwardedRequest, or its `refusal`."""

    batch_id: NonNegativeInt
    outputs: InferTensors = ()
    warnings: InputWarnings = ()
    refusal: InferRefusal | None = None


class BatchDeclined(Struct, frozen=True, tag="Declined", gc=False):
    """A segment's refusal to compute a batch. The user is shown `reason` after the segment's name."""

    batch_id: NonNegativeInt = field(name="flight")
    reason: Text = field(name="why")


class LinkPing(Struct, frozen=True, tag="LinkPing", gc=False):
    """A probe of the link to a segment. `number` is 0 if the round trip is not timed, and `filler` sets its size."""

    number: NonNegativeInt = 0
    filler: Annotated[bytes, Meta(max_length=MAX_PING_BYTES)] = b""


class LinkPong(Struct, frozen=True, tag="LinkPong", gc=False):
    """A segment's reply to the LinkPing with this `number`, or an unasked update with number 0.

    `ready_chains` are those of the entry's chains in which the segment can compute its part. `serial` rises with each
    LinkPong that the segment sends, so that the entry can tell which is the newest.
    """

    number: NonNegativeInt
    serial: NonNegativeInt
    ready_chains: ChainKeys = field(default=(), name="ready")


SPLIT_MESSAGES: Final = (
    ForwardedRows,
    ChainResult,
    ForwardedRequest,
    ForwardedAnswer,
    BatchDeclined,
    LinkPing,
    LinkPong,
)
