"""The messages between an entry and its segments, and the rows in them (ADR 33). Pure.

    entry --Onward--> segment --Onward--> segment --Scores--> entry        a segment at which all rows end answers at once
    entry --LinkPing--> segment --LinkPong--> entry                                also unasked, when the segment's chains change

Each may arrive twice, late or never. A flight is one batch of the entry on its way.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final

from msgspec import Meta, Struct, field

from fog_common.runtime.machine import FrequentMessage
from fog_common.wire.serving.deployment import TensorSpec
from fog_common.wire.serving.split import ChainKeys
from fog_common.wire.types import NonNegativeInt, Text
from fog_learning.core.costs.cut_codecs import CutCodec
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES
from fog_learning.serving.inference.split_settings import Coding, row_bytes

MAX_BATCHES_IN_FLIGHT: Final = 16
"""Most flights of one entry at a time."""
MAX_PING_BYTES: Final = 64 << 10
ROW_PENDING, ROW_EXITED_EARLY, ROW_COMPLETED, ROW_FAILED, ROW_NOT_FINITE = range(5)
"""The ends of a row: none yet; at a side head; at the last block; the model fails on it; the model takes no such input."""
RowValues = Annotated[bytes, Meta(max_length=MAX_TENSOR_BYTES)]


class PackedRows(Struct, frozen=True, array_like=True, gc=False):
    """Inputs of a block, whose shape the export tells."""

    count: NonNegativeInt
    coding: Coding
    data: RowValues

    def fits(self, tensor: TensorSpec, activations: CutCodec = "float32") -> bool:
        decodable = self.coding == "plain" or tensor.datatype == "FP32"
        size_bytes = self.count * row_bytes(tensor, self.coding, activations)
        return decodable and 0 < self.count * row_bytes(tensor) <= MAX_TENSOR_BYTES and 0 < len(self.data) == size_bytes

    def __repr__(self) -> str:
        """Without the values, which no log may contain."""
        return f"PackedRows({self.count}, {self.coding})"


class RowOutcomes(Struct, frozen=True, array_like=True, gc=False):
    """ends: a byte for each row. scores: the outputs of those that are not OPEN, one after the other; zeros where there is none."""

    statuses: RowValues = b""
    scores: RowValues = b""

    @property
    def pending_count(self) -> int:
        return self.statuses.count(ROW_PENDING)

    def fits(self, score_bytes: int) -> bool:
        """score_bytes: of one row."""
        return (
            max(self.statuses, default=ROW_PENDING) <= ROW_NOT_FINITE
            and len(self.scores) == (len(self.statuses) - self.pending_count) * score_bytes
        )

    def merge(self, later: RowOutcomes, score_bytes: int) -> RowOutcomes:
        """With the ends that the open rows have found since."""
        if self.pending_count == len(self.statuses):
            return later
        statuses, scores, later_statuses, offsets = bytearray(), [], iter(later.statuses), [0, 0]
        for previous_status in self.statuses:
            statuses.append(status := previous_status or next(later_statuses))
            if status != ROW_PENDING:
                is_from_later = previous_status == ROW_PENDING
                scores.append(
                    (self, later)[is_from_later].scores[offsets[is_from_later] : offsets[is_from_later] + score_bytes]
                )
                offsets[is_from_later] += score_bytes
        return RowOutcomes(bytes(statuses), b"".join(scores))

    def split(self, row_counts: Iterable[int], score_bytes: int) -> list[RowOutcomes]:
        """In parts of so many rows."""
        parts, row, offset = [], 0, 0
        for count in row_counts:
            statuses = self.statuses[row : (row := row + count)]
            parts.append(
                RowOutcomes(
                    statuses,
                    self.scores[offset : (offset := offset + (count - statuses.count(ROW_PENDING)) * score_bytes)],
                )
            )
        return parts

    def __repr__(self) -> str:
        return f"RowEnds({len(self.statuses)}, open={self.pending_count})"


class ForwardedRows(FrequentMessage, frozen=True, tag="Onward", gc=False):
    """The open rows of a flight, for the next task of its chain. ended: of all rows that have left the entry; empty on the first hop."""

    chain_key: NonNegativeInt = field(name="chain")
    batch_id: NonNegativeInt = field(name="flight")
    rows: PackedRows
    outcomes: RowOutcomes = field(default=RowOutcomes(), name="ended")


class ChainResult(FrequentMessage, frozen=True, tag="Scores", gc=False):
    """The ends of all rows that have left the entry."""

    batch_id: NonNegativeInt = field(name="flight")
    outcomes: RowOutcomes = field(name="ended")


class BatchDeclined(Struct, frozen=True, tag="Declined", gc=False):
    """A segment does not compute a flight. why: for a person, after the segment's name."""

    batch_id: NonNegativeInt = field(name="flight")
    reason: Text = field(name="why")


class LinkPing(Struct, frozen=True, tag="LinkPing", gc=False):
    """number: 0 if its time is not taken."""

    number: NonNegativeInt = 0
    filler: Annotated[bytes, Meta(max_length=MAX_PING_BYTES)] = b""


class LinkPong(Struct, frozen=True, tag="LinkPong", gc=False):
    """number: of the LinkPing, or 0. ready: the receiver's chains that the segment can compute; the LinkPong with the highest `serial` counts."""

    number: NonNegativeInt
    serial: NonNegativeInt
    ready_chains: ChainKeys = field(default=(), name="ready")


SPLIT_MESSAGES: Final = (ForwardedRows, ChainResult, BatchDeclined, LinkPing, LinkPong)
