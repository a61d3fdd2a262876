"""Bytes that a method sends, by formula, shown beside the measured bytes. Each method has its own formulas (`Method.traffic`).

Only payload of tensors counts, without headers and repairs.
"""

from __future__ import annotations

from msgspec import Struct

from fog_learning.core.costs.cut_codecs import BYTES_PER_VALUE, SCALE_BYTES, CutCodec, coded_row_bytes


class Traffic(Struct, frozen=True):
    """Bytes of one step, or their mean if steps differ. cast: published once for any number of nodes."""

    up: float
    down: float
    broadcast: float

    @property
    def total(self) -> float:
        return self.up + self.down + self.broadcast


def row_bytes(value_count: int, codec: CutCodec, value_bytes: int) -> float:
    """Bytes on the wire of one row of `value_count` values, with its scales. value_bytes: of the job's dtype."""
    if codec == "float32" or not value_count:
        return value_count * value_bytes
    return (
        value_count * BYTES_PER_VALUE[codec] + SCALE_BYTES
        if isinstance(codec, str)
        else coded_row_bytes(codec.scheme, value_count)
    )


def target_bytes(outputs: int, number_bytes: int = 0) -> int:
    """Bytes on the wire of one row's target: a class, or with `number_bytes` as many numbers of that size as the model has outputs."""
    return number_bytes * outputs or (1 if outputs <= 256 else 4)


class TrafficEstimate(Struct, frozen=True):
    """Bytes of all closed rounds of a job."""

    steps: int
    formula_bytes: float
    """Bytes of this implementation."""
    paper_bytes: float | None
    """Bytes by the paper's formula: its number of values, each as wide as the job's dtype. None: it has no formula."""
    step_name: str = "step"
    """The method's word for a step."""
    comparison_bytes: dict[str, float] = {}
    """Title -> bytes of a part of `formula_bytes`, or of another way to learn. A job with these shows them in each summary."""
