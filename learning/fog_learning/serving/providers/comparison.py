"""Checks on synthetic inputs that an execution provider (an accelerator) gives the same outputs as the CPU.

A serving worker does this before it lets the provider answer requests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fog_common.wire.serving.deployment import Export, Precision, Signature
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.session import Feed

Outputs = list[NDArray[Any]]
TOLERANCE: Final[dict[Precision, float]] = {"float32": 1e-4, "float16": 1e-2, "int8": 5e-2}
"""The allowed difference, as a fraction of an output's largest value.

The float32 tolerance allows sums in another order, but rejects TF32, FP16 and BF16. With float16 a provider may compute
in the type of the weights, and with int8 an activation may be rounded to the neighbouring quantisation level.
"""


def find_disagreement(
    run_on_cpu: Callable[[Feed], Outputs],
    run_on_provider: Callable[[Feed], Outputs],
    export: Export,
    max_batch: int,
    extra_inputs: Feed,
) -> str | None:
    """Describe how the provider's outputs differ from the CPU's, or return None if they agree.

    `export` describes the ONNX file: its precision, and the signature of its inputs and outputs. `extra_inputs` are fed
    in addition to the signature's inputs. Errors of `run_on_provider` propagate.
    """
    max_magnitudes: dict[int, float] = {}
    for feed in _test_inputs(export.signature, max_batch):
        try:
            expected = run_on_cpu(feed | extra_inputs)
        except Exception:  # made-up values need not suit a model
            continue
        actual = run_on_provider(feed | extra_inputs)
        if problem := _describe_difference(expected, actual, TOLERANCE[export.precision], max_magnitudes):
            return problem
        del actual  # free it before the next run
    if not max_magnitudes:
        return "its answers cannot be compared with the CPU's, because the model refuses the made-up inputs"
    return None


def _test_inputs(signature: Signature, max_batch: int) -> Iterator[Feed]:
    """Yield the largest batch, the smallest batch, and then values as large as raw pixels.

    The first two make TensorRT build its engine for all batch sizes in between. `signature.batches` says whether the
    model takes batches at all, and `signature.trial_length` is a length that it accepts for its other dynamic axes.
    """
    rng = np.random.default_rng(0)
    largest_batch = max_batch if signature.batches else 1
    for rows, max_value in ((largest_batch, 1.0), (1, 1.0), (min(2, largest_batch), 255.0)):
        feed = {}
        for spec in signature.inputs:
            shape = spec.concrete_shape(rows, signature.trial_length)
            dtype = np.dtype(DTYPES[spec.datatype])
            # 0 and 1 are valid as indices and masks, and positive floats also for a logarithm or a division.
            min_integer = 1 if rows == 1 else 0  # a single row gets only ones
            values = rng.uniform(0.01, max_value, shape) if dtype.kind == "f" else rng.integers(min_integer, 2, shape)
            feed[spec.name] = values.astype(dtype)
        yield feed


def _describe_difference(
    expected: Sequence[NDArray[Any]], actual: Sequence[NDArray[Any]], tolerance: float, max_magnitudes: dict[int, float]
) -> str | None:
    """Describe how the outputs of one test run differ, or return None.

    `max_magnitudes` holds each output's largest value over all runs so far, and is updated here. Errors are measured
    against it, since a single value may be near 0 by chance.
    """
    if [(array.dtype, array.shape) for array in expected] != [(array.dtype, array.shape) for array in actual]:
        return "its outputs have other types or shapes than the CPU's"
    for index, output in enumerate(expected):
        finite = np.isfinite(output)
        cpu_values = output[finite].astype(np.float64)
        provider_values = actual[index][finite].astype(np.float64)
        scale = max_magnitudes[index] = max(max_magnitudes.get(index, 1e-6), float(np.abs(cpu_values).max(initial=0.0)))
        if not np.isfinite(provider_values).all():
            return "it gives NaN or infinity where the CPU does not"
        allowed = tolerance if output.dtype.kind == "f" else 0.0
        error = float(np.abs(provider_values - cpu_values).max(initial=0.0)) / scale
        if error > allowed:
            return (
                f"its answers differ from the CPU's by {100 * error:.2g} % of the largest value, "
                f"and {100 * allowed:g} % are allowed"
            )
    return None
