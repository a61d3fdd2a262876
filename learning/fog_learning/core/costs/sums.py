"""Estimates the traffic, memory and work of a model from sums (`ridge` or `kmeans`)."""

from __future__ import annotations

from math import ceil, prod
from typing import Final

from fog_learning.job.model_traits import traits_of
from fog_learning.job.pretrained import pretrained_of
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.models.sums import CENTRES, feature_count, has_patches

READER_BYTES: Final = 60_000_000
"""The memory of the libraries that read data, and of one batch."""
SAMPLING_BYTES: Final = 80_000_000
"""The memory of one part of a long recording, and of the samples that `baseline` keeps."""
RUNTIME_BYTES: Final = 120_000_000
"""The memory of ONNX Runtime and of one example's activations in a pretrained base."""
MATRIX_COPIES: Final = 11
"""The memory of a node's full matrices and their inverse, or of the server's and their decomposition, in multiples of
the exchanged values. The protocol's copies come on top.
"""


def exchanged_values(spec: ModelSpec) -> int:
    """Return about how many values a call or an update has: the weights, and the sums beside them."""
    if traits_of(spec.name).learns_machines and has_patches(spec):
        return prod(spec.input_shape) + spec.input_shape[0] ** 2  # see `empty_sums`
    if traits_of(spec.name).learns_machines:
        return 45 * spec.input_shape[0] ** 2 + 1000  # see `FleetSums.empty`
    width = feature_count(spec)
    groups = spec.classes if traits_of(spec.name).sums_by_class else spec.parameter_shapes()[CENTRES][0]
    return spec.parameters + width * (width + 1) // 2 + (groups + 1) * (width + 2)


def working_bytes(job: JobFile, spec: ModelSpec, copies: float, reads_examples: bool) -> int:
    """Return a worker's memory beyond the interpreter, if it holds the exchanged values `copies` times."""
    memory_bytes = int(copies * 8 * exchanged_values(spec))
    return memory_bytes + (reading_bytes(job) if reads_examples else 0)


def reading_bytes(job: JobFile) -> int:
    """Return the memory in which a worker without torch reads examples, and runs the job's frozen base on them."""
    pretrained = pretrained_of(job.model)
    if job.learns_machines and pretrained is None:
        return READER_BYTES + SAMPLING_BYTES
    if pretrained is None or pretrained.base is None:
        return READER_BYTES
    return READER_BYTES + RUNTIME_BYTES + pretrained.base.file.size_bytes


def sums_steps(job: JobFile, spec: ModelSpec, rows: int) -> int:
    """Return the number of training steps that would take as long as summing this many rows."""
    flops_per_row = spec.flops + feature_count(spec) ** 2
    return ceil(rows * flops_per_row / (3 * job.train.batch_size * spec.flops))
