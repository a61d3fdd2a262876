"""FedAvg, and the server's weighted mean of a round's updates, which does not depend on their order.

`accumulate`, `accumulate_all` and `mean` are ops.

A running sum holds Σ n·w in float64, where w are an update's weights and n its examples, and holds Σ n under the key
`#n`. So memory does not grow with the number of updates.

The ops that make a float32 update (training and `mean`) round its weights to "the grid", the multiples of 2^-32
(`round_to_grid`). This moves a weight by at most 2^-33 ≈ 1.2e-10. Each n·w then lies on the grid too, and such numbers
add without rounding while they fit into 53 bits. The result is therefore the same for every order of arrival as long as
|Σ n·w| < 2^21. Larger sums, updates off the grid and float64 models get ordinary float64 rounding.
"""

from __future__ import annotations

import ctypes
from collections import deque
from collections.abc import Callable
from functools import cache, lru_cache, partial
from importlib import import_module
from itertools import accumulate as running_sums
from math import isfinite
from threading import get_ident
from typing import Any, Final
from weakref import finalize

import numpy as np

from fog_common.buffers import allocate, is_large, record_bytes_read
from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Array, Arrays, cast_to
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.strategies import base
from fog_learning.strategies.base import Strategy, Updates
from fog_learning.strategies.commands import accumulate_each
from fog_learning.strategies.update_checks import is_finite, require_matching_tensors


def axpy(a: float, x: Array, y: Array) -> None:
    """Compute y += a · x in place, for flat arrays of one length. `x` may be overwritten.

    If the products are exact, the result is the same with every build of numpy.
    """
    suits_blas = len(x) == len(y) >= 4096 and x.dtype == y.dtype == np.float64 and x.flags.carray and y.flags.carray
    if suits_blas and (daxpy := _daxpy()) is not None:
        daxpy(len(x), a, ctypes.c_double.from_buffer(x.data), 1, ctypes.c_double.from_buffer(y.data), 1)
    else:
        np.add(y, np.multiply(x, a, out=x), out=y)


@cache
def _daxpy() -> Callable[..., None] | None:
    """Return daxpy from numpy's OpenBLAS, or None if it is missing or would use threads (in a worker it does not)."""
    try:
        library = ctypes.CDLL(import_module("numpy._core._multiarray_umath").__file__)
        daxpy = library.scipy_cblas_daxpy64_
        threads = library.scipy_openblas_get_num_threads64_()
    except (ImportError, OSError, AttributeError):
        return None
    int64 = ctypes.c_int64
    vector = ctypes.POINTER(ctypes.c_double)
    daxpy.argtypes = (int64, ctypes.c_double, vector, int64, vector, int64)
    daxpy.restype = None
    return daxpy if threads == 1 else None


EXAMPLE_COUNT_KEY: Final = "#n"
COUNT_GRID: Final = 2.0**20
"""The grid steps per unit for example counts.

A late update is discounted, so its n is a fraction. On this grid Σ n is still exact.
"""
WEIGHT_GRID: Final = 2.0**32
"""The grid steps per unit for weights."""
BLOCK_VALUES: Final = 131_072
"""The number of values processed at a time, so that a float64 block stays in the cache between its passes.

It was chosen by measuring sizes from 16 Ki to 256 Ki.
"""


class FedAvg(Strategy):
    """Federated averaging (McMahan et al. 2017): the next model is the mean of the updates, weighted by examples."""

    def aggregate(self, weights: base.Arrays, updates: Updates, state: base.Arrays) -> base.Arrays:
        return updates.mean()


def accumulate(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Add n times the update `add` to `sum` in place, or to a new sum if there is none.

    `add` may itself be a running sum, such as that of a cluster of nodes, and then `n` is not used. If `like` is given,
    it is the model from which another node made the update. An update that does not match it raises OpError and leaves
    the sum unchanged.
    """
    total, update = inputs.get("sum"), inputs["add"]
    if inputs.get("like") is not None:
        require_matching_tensors(update, inputs["like"], params)
    is_sum = EXAMPLE_COUNT_KEY in update
    n = float(update[EXAMPLE_COUNT_KEY]) if is_sum else round(float(params["n"]) * COUNT_GRID) / COUNT_GRID
    if not 0 < n < 2**32:
        raise OpError(f"an update of {float(params.get('n', n)):g} examples cannot be averaged")
    is_first = total is None
    if total is None:
        total = _empty_sum({name: tensor for name, tensor in update.items() if name != EXAMPLE_COUNT_KEY})
        total[EXAMPLE_COUNT_KEY] = np.zeros(())
    require_same_shapes(total, update)
    total = total.own()  # copies it if it is read-only
    for name, tensor in update.items():
        if name != EXAMPLE_COUNT_KEY:
            add_multiple(total[name], tensor, 1.0 if is_sum else n, is_first)
    total[EXAMPLE_COUNT_KEY] += n
    return {"sum": total}, {"n": float(total[EXAMPLE_COUNT_KEY])}


def accumulate_all(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Do what `accumulate` does for a batch add0, add1 … with n0, n1 …, whose size is the param `updates`.

    The sum is unchanged if any of them is refused.
    """
    # Add the batch up in a new sum (None) first, so that a refusal leaves the running sum untouched.
    batch = accumulate_each(partial(accumulate, backend, task), None, inputs, params)
    return accumulate(backend, task, {"sum": inputs.get("sum"), "add": batch}, {})


def add_multiple(total: Array, tensor: Array, n: float, is_first: bool = False) -> None:
    """Compute total += n · tensor, or total = n · tensor if `is_first`. `total` must be contiguous float64.

    A fractional n would leave the grid, so its products are rounded back to it.
    """
    totals = total.reshape(-1)
    flat = tensor.reshape(-1)
    is_exact = tensor.dtype == np.float32 and n == int(n) < 2**29  # a 24-bit mantissa times 29 bits fits float64
    for start in range(0, len(flat), BLOCK_VALUES):
        sums = totals[start : start + BLOCK_VALUES]
        part = flat[start : start + BLOCK_VALUES]
        product = sums if is_first else _scratch_block(get_ident())[: len(part)]
        product[:] = part
        record_bytes_read(part.nbytes)  # so that the pages of a memory-mapped update are released in time
        if is_exact and not is_first:
            axpy(n, product, sums)
            continue
        if n == int(n):
            product *= n
        else:
            product *= n * WEIGHT_GRID
            _round_grid_steps(product)
        if not is_first:
            np.add(sums, product, out=sums)


def round_to_grid(weights: Arrays) -> Arrays:
    """Round the float32 tensors to the grid in place, so the caller must own them. Too large a value stays as it is."""
    for tensor in weights.values():
        if tensor.dtype != np.float32:
            continue
        for part in split_into_blocks(tensor):
            if isfinite(np.vdot(part, part)):  # so no value is above 2^64
                _round_grid_steps(np.multiply(part, WEIGHT_GRID, out=part))
            else:
                # Scaling a huge value would overflow. A float32 of 1 or more is on the grid already.
                small = np.abs(part) < 1.0
                part[small] = _round_grid_steps(part[small] * WEIGHT_GRID)
    return weights


def _round_grid_steps(steps: Array) -> Array:
    """Convert values that are counted in grid steps to the nearest grid values, in place."""
    return np.multiply(np.rint(steps, out=steps), 1.0 / WEIGHT_GRID, out=steps)


@lru_cache(maxsize=2)
def _scratch_block(thread: int) -> Array:
    """Return the scratch block of a thread that runs ops."""
    return _allocate_aligned(BLOCK_VALUES)


_reusable_sum_memory: deque[memoryview] = deque(maxlen=1)
"""The memory of the last large sum that is no longer used. Writing into fresh pages takes longer than the adding."""


def _empty_sum(template: dict[str, Array]) -> Arrays:
    """Return uninitialised float64 arrays with the template's names and shapes."""
    # Round each size up to a multiple of 8 values, which is one cache line.
    padded_sizes = ((tensor.size + 7) // 8 * 8 for tensor in template.values())
    *starts, size = running_sums(padded_sizes, initial=0)
    if not is_large(4 * size):  # the model's bytes in float32
        return Arrays({name: _allocate_aligned(tensor.size).reshape(tensor.shape) for name, tensor in template.items()})
    memory = _reusable_sum_memory.pop() if _reusable_sum_memory else memoryview(b"")
    if len(memory) != 8 * size:
        memory = allocate(8 * size)
    flat = np.frombuffer(memory, np.float64)
    finalize(flat, _reusable_sum_memory.append, memory)  # every view of the sum keeps `flat` alive
    return Arrays(
        {
            name: flat[start:][: tensor.size].reshape(tensor.shape)
            for start, (name, tensor) in zip(starts, template.items(), strict=True)
        }
    )


def _allocate_aligned(size: int) -> Array:
    """Allocate `size` float64 values. A large array starts at a cache line, so that no SIMD vector spans two."""
    if size < BLOCK_VALUES:
        return np.empty(size)
    memory = np.empty(size + 8)
    bytes_to_cache_line = -memory.ctypes.data % 64
    return memory[bytes_to_cache_line // 8 :][:size]


def split_into_blocks(tensor: Array) -> list[Array]:
    flat = tensor.reshape(-1)
    return [flat[start : start + BLOCK_VALUES] for start in range(0, len(flat), BLOCK_VALUES)]


def mean(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Output `weights` = Σ n·w / Σ n in the model's dtype, and their size as the metric `bytes`.

    Tensors that the sum lacks are taken from the model in the input `base`, if it is given. With the param `off_grid`,
    the mean is not rounded to the grid, so that the mean of a single update is that update. Raise OpError if there is
    no update or the mean of a trained tensor is not finite.
    """
    total = inputs.get("sum")
    if total is None or not float(total[EXAMPLE_COUNT_KEY]):
        raise OpError("no update to average; the method should have kept the round open")
    n = float(total[EXAMPLE_COUNT_KEY])
    numerators = {name: tensor for name, tensor in (inputs.get("base") or {}).items() if name not in total} | total
    # Packed arrays lie inside their serialised buffer, so that sending them needs no copy.
    weights = Arrays.packed(
        {
            name: (backend.dtype_of(name), tensor.shape)
            for name, tensor in numerators.items()
            if name != EXAMPLE_COUNT_KEY
        }
    )
    for name, result in weights.items():
        divisor = n if name in total else 1.0
        all_finite = _divide(numerators[name], divisor, result, use_grid=not params.get("off_grid"))
        # Buffers and frozen parameters are exempt. An attention mask, for example, may hold infinity.
        if not all_finite and name not in backend.untrained_tensors:
            raise OpError(f"the mean of {name} is not finite: an update holds NaN, infinity or values beyond 1e28")
    return {"weights": weights}, {"n": n, "bytes": float(weights.size_bytes)}


def _divide(total: Array, divisor: float, result: Array, use_grid: bool) -> bool:
    """Write total / divisor into `result`, and return whether all of it is finite.

    The quotient is rounded to the result's dtype, and to the grid as well if that is float32 and `use_grid` is set.
    """
    dtype = result.dtype
    finite = True
    for sums, part in zip(split_into_blocks(total), split_into_blocks(result), strict=True):
        if use_grid and dtype == np.float32:
            grid_steps = np.divide(sums, divisor / WEIGHT_GRID, out=part)
            if is_finite(_round_grid_steps(grid_steps)):
                continue
        part[:] = cast_to(sums / divisor, dtype)
        if use_grid:
            round_to_grid(Arrays({"part": part}))
        finite = finite and is_finite(part)
    return finite


def require_same_shapes(left: dict[str, Array], right: dict[str, Array]) -> None:
    """Raise OpError unless both models have the same tensor names and shapes."""
    for name in (*left, *right):
        if name != EXAMPLE_COUNT_KEY and not (name in left and name in right):
            raise OpError(f"the two models differ: only one of them has {name!r}")
    for name, tensor in left.items():
        if name != EXAMPLE_COUNT_KEY and tensor.shape != right[name].shape:
            raise OpError(
                f"the two models differ: {name!r} is {tuple(tensor.shape)} in one, "
                f"{tuple(right[name].shape)} in the other"
            )
