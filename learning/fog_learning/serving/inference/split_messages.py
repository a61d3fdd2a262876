"""The messages between an entry and its segments, and the rows in them (ADR 33). Pure.

    entry --Onward--> segment --Onward--> segment --Scores--> entry        a segment at which all rows end answers at once
    entry --LinkPing--> segment --LinkPong--> entry                                also unasked, when the segment's chains change

Each may arrive twice, late or never. A flight is one batch of the entry on its way.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final

from msgspec import Meta, Struct

from fog_common.runtime.machine import Frequent
from fog_common.wire.serving.deployment import TensorSpec
from fog_common.wire.serving.split import ChainKeys
from fog_common.wire.types import Text, Whole
from fog_learning.core.costs.cut_codecs import CutCodec
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES
from fog_learning.serving.inference.split_settings import Coding, row_bytes

FLIGHTS: Final = 16
"""Most flights of one entry at a time."""
LONGEST_PING: Final = 64 << 10
OPEN, EARLY, WHOLE, FAILED, NOT_FINITE = range(5)
"""The ends of a row: none yet; at a side head; at the last block; the model fails on it; the model takes no such input."""
RowValues = Annotated[bytes, Meta(max_length=MAX_TENSOR_BYTES)]


class PackedRows(Struct, frozen=True, array_like=True, gc=False):
    """Inputs of a block, whose shape the export tells."""

    count: Whole
    coding: Coding
    data: RowValues

    def fits(self, tensor: TensorSpec, activations: CutCodec = "float32") -> bool:
        decodable = self.coding == "plain" or tensor.datatype == "FP32"
        size_bytes = self.count * row_bytes(tensor, self.coding, activations)
        return decodable and 0 < self.count * row_bytes(tensor) <= MAX_TENSOR_BYTES and 0 < len(self.data) == size_bytes

    def __repr__(self) -> str:
        """Without the values, which no log may contain."""
        return f"PackedRows({self.count}, {self.coding})"


class RowEnds(Struct, frozen=True, array_like=True, gc=False):
    """ends: a byte for each row. scores: the outputs of those that are not OPEN, one after the other; zeros where there is none."""

    ends: RowValues = b""
    scores: RowValues = b""

    @property
    def open(self) -> int:
        return self.ends.count(OPEN)

    def fits(self, score_bytes: int) -> bool:
        """score_bytes: of one row."""
        return max(self.ends, default=OPEN) <= NOT_FINITE and len(self.scores) == (len(self.ends) - self.open) * score_bytes

    def then(self, later: RowEnds, score_bytes: int) -> RowEnds:
        """With the ends that the open rows have found since."""
        if self.open == len(self.ends):
            return later
        ends, scores, further, taken = bytearray(), [], iter(later.ends), [0, 0]
        for before in self.ends:
            ends.append(end := before or next(further))
            if end != OPEN:
                source = before == OPEN
                scores.append((self, later)[source].scores[taken[source] : taken[source] + score_bytes])
                taken[source] += score_bytes
        return RowEnds(bytes(ends), b"".join(scores))

    def divided(self, rows: Iterable[int], score_bytes: int) -> list[RowEnds]:
        """In parts of so many rows."""
        parts, row, offset = [], 0, 0
        for count in rows:
            ends = self.ends[row : (row := row + count)]
            parts.append(RowEnds(ends, self.scores[offset : (offset := offset + (count - ends.count(OPEN)) * score_bytes)]))
        return parts

    def __repr__(self) -> str:
        return f"RowEnds({len(self.ends)}, open={self.open})"


class Onward(Frequent, frozen=True, tag="Onward", gc=False):
    """The open rows of a flight, for the next task of its chain. ended: of all rows that have left the entry; empty on the first hop."""

    chain: Whole
    flight: Whole
    rows: PackedRows
    ended: RowEnds = RowEnds()


class Scores(Frequent, frozen=True, tag="Scores", gc=False):
    """The ends of all rows that have left the entry."""

    flight: Whole
    ended: RowEnds


class Declined(Struct, frozen=True, tag="Declined", gc=False):
    """A segment does not compute a flight. why: for a person, after the segment's name."""

    flight: Whole
    why: Text


class LinkPing(Struct, frozen=True, tag="LinkPing", gc=False):
    """number: 0 if its time is not taken."""

    number: Whole = 0
    filler: Annotated[bytes, Meta(max_length=LONGEST_PING)] = b""


class LinkPong(Struct, frozen=True, tag="LinkPong", gc=False):
    """number: of the LinkPing, or 0. ready: the receiver's chains that the segment can compute; the LinkPong with the highest `serial` counts."""

    number: Whole
    serial: Whole
    ready: ChainKeys = ()


PASSED: Final = (Onward, Scores, Declined, LinkPing, LinkPong)
