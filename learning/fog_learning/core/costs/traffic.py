"""Types and helpers for estimating the bytes that a learning method sends, which are shown beside the measured bytes.

Each method has its own formulas (`Method.traffic`). Only tensor payloads count, not headers or retransmissions. A row
is one example's activations at the cut, the point where a model is split between two nodes.
"""

from __future__ import annotations

from msgspec import Struct

from fog_learning.core.costs.cut_codecs import BYTES_PER_VALUE, SCALE_BYTES, CutCodec, coded_row_bytes, int8_groups


class Traffic(Struct, frozen=True):
    """The bytes of one training step, or their mean if steps differ.

    `up` goes from the nodes with data to the server, and `down` back. A `broadcast` is published once for all
    receivers.
    """

    up: float
    down: float
    broadcast: float

    @property
    def total(self) -> float:
        return self.up + self.down + self.broadcast


def row_bytes(value_count: int, codec: CutCodec, value_bytes: int) -> float:
    """Return the encoded size of a row of values, including the scale factors of its quantisation.

    `codec` is the name of a number type, or else has a compression scheme. `value_bytes` is the size of the job's
    dtype.
    """
    if codec == "float32" or not value_count:
        return value_count * value_bytes
    if isinstance(codec, str):
        return value_count * BYTES_PER_VALUE[codec] + SCALE_BYTES * (int8_groups(value_count) if codec == "int8" else 1)
    return coded_row_bytes(codec.scheme, value_count)


def target_bytes(outputs: int, number_bytes: int = 0) -> int:
    """Return the encoded size of one row's target.

    The target is a class index or, if `number_bytes` is given, one number of that size for each output of the model.
    """
    class_index_bytes = 1 if outputs <= 256 else 4
    return number_bytes * outputs or class_index_bytes


class TrafficEstimate(Struct, frozen=True):
    """The estimated bytes of all closed rounds of a job."""

    steps: int
    formula_bytes: float
    """The bytes that this implementation should send."""
    paper_bytes: float | None
    """The bytes by the formula in the method's paper, with values as wide as the job's dtype. None if it has none."""
    step_name: str = "step"
    """The method's word for a step."""
    comparison_bytes: dict[str, float] = {}
    """The bytes of parts of `formula_bytes`, or of other ways to learn, by title. Every job summary shows them."""
