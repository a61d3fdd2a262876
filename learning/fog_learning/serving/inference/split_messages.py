"""The messages between nodes that each compute a part of one model for inference. Does no I/O.

The entry is the node that receives requests. It sends each batch of rows (examples) along a chain of segments, which
are nodes that compute later blocks of layers. A row may finish before the last block at a side head, a small classifier
for early exit. An entry may have several alternative chains, each identified by a key.

- ForwardedRows carries a batch from the entry to a segment, and on to the next.
- ChainResult returns to the entry from the first segment at which all rows have finished.
- ForwardedRequest takes the place of ForwardedRows if one segment runs the whole model, and ForwardedAnswer returns.
- LinkPing goes from the entry to a segment, which replies with LinkPong. A segment also sends LinkPong unasked when its
  chains change.

Each message may arrive twice, late or never. `tag=` and `name=` give the names on the wire, which must not change. The
design is explained in docs/design/adr, record 33.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final

from msgspec import Meta, Struct, field

from fog_common.runtime.machine import PerRequestMessage
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.deployment import TensorSpec
from fog_common.wire.serving.split import ChainKeys
from fog_common.wire.types import NonNegativeInt, Text
from fog_learning.core.costs.cut_codecs import CutCodec
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES, InferRefusal, InferTensors, InputWarnings
from fog_learning.serving.inference.split_settings import Coding, row_bytes

MAX_BATCHES_IN_FLIGHT: Final = 16
"""The most batches that one entry may have in flight at a time."""
MAX_PING_BYTES: Final = 64 << 10
ROW_PENDING, ROW_EXITED_EARLY, ROW_COMPLETED, ROW_FAILED, ROW_NOT_FINITE = range(5)
"""A row is unfinished, exited at a side head, passed the last block, made the model fail, or had invalid values."""
RowValues = Annotated[bytes, Meta(max_length=MAX_TENSOR_BYTES)]


class PackedRows(Struct, frozen=True, array_like=True, gc=False):
    """Encoded input rows for a block. The shape of a row is not sent, since both nodes know it from the model."""

    count: NonNegativeInt
    coding: Coding
    data: RowValues

    def fits(self, tensor: TensorSpec, activations: CutCodec = "float32") -> bool:
        """Whether the data is the right size for `count` rows of this tensor, given the job's codec for activations."""
        # "plain" sends values in their own type. The other codings are only for float32.
        decodable = self.coding == "plain" or tensor.datatype == "FP32"
        size_bytes = self.count * row_bytes(tensor, self.coding, activations)
        return (
            decodable
            and 0 < self.count * row_bytes(tensor) <= MAX_TENSOR_BYTES  # the size after decoding
            and len(self.data) > 0
            and len(self.data) == size_bytes
        )

    def __repr__(self) -> str:
        """Describe the rows without their values, which no log may contain."""
        return f"PackedRows({self.count}, {self.coding})"


class RowOutcomes(Struct, frozen=True, array_like=True, gc=False):
    """The status of each row in a batch, and the scores (model outputs) of the rows that have finished.

    `statuses` has one byte per row. `scores` concatenates the outputs of all rows that are not ROW_PENDING, with zeros
    for a row that has no output.
    """

    statuses: RowValues = b""
    scores: RowValues = b""

    @property
    def pending_count(self) -> int:
        return self.statuses.count(ROW_PENDING)

    def fits(self, score_bytes: int) -> bool:
        """Whether the statuses are valid and `scores` has `score_bytes` for each finished row."""
        return (
            max(self.statuses, default=ROW_PENDING) <= ROW_NOT_FINITE
            and len(self.scores) == (len(self.statuses) - self.pending_count) * score_bytes
        )

    def merge(self, later: RowOutcomes, score_bytes: int) -> RowOutcomes:
        """Return these outcomes with the pending rows filled in from `later`, which covers only those rows."""
        if self.pending_count == len(self.statuses):
            return later
        statuses = bytearray()
        scores = []
        later_statuses = iter(later.statuses)
        earlier_offset = later_offset = 0
        for status in self.statuses:
            if status != ROW_PENDING:
                statuses.append(status)
                scores.append(self.scores[earlier_offset : earlier_offset + score_bytes])
                earlier_offset += score_bytes
                continue
            later_status = next(later_statuses)
            statuses.append(later_status)
            if later_status != ROW_PENDING:
                scores.append(later.scores[later_offset : later_offset + score_bytes])
                later_offset += score_bytes
        return RowOutcomes(bytes(statuses), b"".join(scores))

    def split(self, row_counts: Iterable[int], score_bytes: int) -> list[RowOutcomes]:
        """Split the outcomes into consecutive parts with these numbers of rows."""
        parts = []
        row = offset = 0
        for count in row_counts:
            statuses = self.statuses[row : row + count]
            finished_count = count - statuses.count(ROW_PENDING)
            end = offset + finished_count * score_bytes
            parts.append(RowOutcomes(statuses, self.scores[offset:end]))
            row += count
            offset = end
        return parts

    def __repr__(self) -> str:
        return f"RowOutcomes({len(self.statuses)}, open={self.pending_count})"


class ForwardedRows(PerRequestMessage, frozen=True, tag="Onward", gc=False):
    """The pending rows of a batch, sent to the next segment in its chain.

    `outcomes` covers all rows that have left the entry, and is empty on the first hop.
    """

    chain_key: NonNegativeInt = field(name="chain")
    batch_id: NonNegativeInt = field(name="flight")
    rows: PackedRows
    outcomes: RowOutcomes = field(default=RowOutcomes(), name="ended")


class ChainResult(PerRequestMessage, frozen=True, tag="Scores", gc=False):
    """The final outcomes of all rows of a batch that have left the entry."""

    batch_id: NonNegativeInt = field(name="flight")
    outcomes: RowOutcomes = field(name="ended")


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
