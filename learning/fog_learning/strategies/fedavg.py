"""FedAvg, and the ops behind `updates.mean()`: weighted means of models, exactly the same whatever the order in which they come.

A sum holds Σ n·w in float64, and Σ n under `#n`. The ops that make a float32 update (train, mean) put its weights on a grid of 2^-32
(`round_to_grid`), so that n·w is a whole multiple of the grid. Such numbers add without rounding while they fit into 53 bits: the result is
the same for every order of arrival as long as |Σ n·w| < 2^21. Larger sums, updates off the grid and float64 models get float64's
ordinary rounding. A weight moves by at most 2^-33 ≈ 1.2e-10 on its way to the grid. Memory does not grow with the number of updates.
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
    """x, y: flat, of one length; x may be overwritten. The result is the same with every build if the products are exact."""
    if (
        len(x) == len(y) >= 4096
        and x.dtype == y.dtype == np.float64
        and x.flags.carray
        and y.flags.carray
        and (daxpy := _daxpy()) is not None
    ):
        daxpy(len(x), a, ctypes.c_double.from_buffer(x.data), 1, ctypes.c_double.from_buffer(y.data), 1)
    else:
        np.add(y, np.multiply(x, a, out=x), out=y)


@cache
def _daxpy() -> Callable[..., None] | None:
    """None without this library, and if it would start threads, which in a worker it does not."""
    try:
        library = ctypes.CDLL(import_module("numpy._core._multiarray_umath").__file__)
        daxpy, threads = library.scipy_cblas_daxpy64_, library.scipy_openblas_get_num_threads64_()
    except (ImportError, OSError, AttributeError):
        return None
    int64, vector = ctypes.c_int64, ctypes.POINTER(ctypes.c_double)
    daxpy.argtypes, daxpy.restype = (int64, ctypes.c_double, vector, int64, vector, int64), None
    return daxpy if threads == 1 else None


EXAMPLE_COUNT_KEY: Final = "#n"
COUNT_GRID: Final = 2.0**20
"""Steps per 1, for n: that of a late update is a fraction, and on this grid Σ n is exact in every order."""
WEIGHT_GRID: Final = 2.0**32
"""Steps per 1, for weights."""
BLOCK_VALUES: Final = 131_072
"""Values at a time: a block in float64 stays in the cache between its passes. Measured with 16 Ki to 256 Ki values."""


class FedAvg(Strategy):
    """Federated averaging (McMahan et al. 2017): the next model is the mean of the updates, weighted by their examples."""

    def aggregate(self, weights: base.Arrays, updates: Updates, state: base.Arrays) -> base.Arrays:
        return updates.mean()


def accumulate(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """sum += n·add, in place. sum None: a new one. add may be a sum itself (of a part of the tree); then n is not used.

    like: the weights from which another node made `update`, which must fit them (`vet`). OpError if it does not: the sum is unchanged then.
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
    total = total.own()
    for name, tensor in update.items():
        if name != EXAMPLE_COUNT_KEY:
            add_multiple(total[name], tensor, 1.0 if is_sum else n, is_first)
    total[EXAMPLE_COUNT_KEY] += n
    return {"sum": total}, {"n": float(total[EXAMPLE_COUNT_KEY])}


def accumulate_all(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """As `accumulate`, in place, for add0, add1 … with n0, n1 …; updates: their number. The sum is unchanged if one of them does not fit."""
    batch = accumulate_each(partial(accumulate, backend, task), None, inputs, params)
    return accumulate(backend, task, {"sum": inputs.get("sum"), "add": batch}, {})


def add_multiple(total: Array, tensor: Array, n: float, is_first: bool = False) -> None:
    """total += n · tensor; first: total = n · tensor. total: contiguous float64. A fractional n leaves the grid: its products are put back on it."""
    totals, flat = total.reshape(-1), tensor.reshape(-1)
    is_exact = tensor.dtype == np.float32 and n == int(n) < 2**29  # 24 bits times 29 fit into float64
    for start in range(0, len(flat), BLOCK_VALUES):
        sums, part = totals[start : start + BLOCK_VALUES], flat[start : start + BLOCK_VALUES]
        product = sums if is_first else _scratch_block(get_ident())[: len(part)]
        product[:] = part
        record_bytes_read(part.nbytes)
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
    """Its float32 tensors rounded to the grid, in place (the caller's own memory). A value too large for the grid stays as it is."""
    for tensor in weights.values():
        for part in split_into_blocks(tensor) if tensor.dtype == np.float32 else ():
            if isfinite(np.vdot(part, part)):  # so no value is above 2^64
                _round_grid_steps(np.multiply(part, WEIGHT_GRID, out=part))
            else:
                small = np.abs(part) < 1.0
                part[small] = _round_grid_steps(part[small] * WEIGHT_GRID)
    return weights


def _round_grid_steps(steps: Array) -> Array:
    """Numbers of grid steps become the nearest values of the grid, in place."""
    return np.multiply(np.rint(steps, out=steps), 1.0 / WEIGHT_GRID, out=steps)


@lru_cache(maxsize=2)
def _scratch_block(thread: int) -> Array:
    """One block for a thread of ops."""
    return _allocate_aligned(BLOCK_VALUES)


_reusable_sum_memory: deque[memoryview] = deque(maxlen=1)
"""The memory of the last large sum that nothing uses any more: writing into new pages takes longer than adding does."""


def _empty_sum(template: dict[str, Array]) -> Arrays:
    """Arrays of these shapes in float64, with any values."""
    *starts, size = running_sums((-(-tensor.size // 8) * 8 for tensor in template.values()), initial=0)
    if not is_large(4 * size):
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
    """Memory for so many float64; a large one begins at a cache line, so that no vector lies across two."""
    if size < BLOCK_VALUES:
        return np.empty(size)
    memory = np.empty(size + 8)
    return memory[-memory.ctypes.data % 64 // 8 :][:size]


def split_into_blocks(tensor: Array) -> list[Array]:
    flat = tensor.reshape(-1)
    return [flat[start : start + BLOCK_VALUES] for start in range(0, len(flat), BLOCK_VALUES)]


def mean(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """weights: Σ n·w / Σ n in the dtype of the model; blocks that the sum lacks come from `base`, if given. bytes: their size.

    off_grid: do not round the mean to the grid, so that the mean of a single update is that update.
    OpError if there is no update or the mean of a trained tensor is not finite.
    """
    total = inputs.get("sum")
    if total is None or not float(total[EXAMPLE_COUNT_KEY]):
        raise OpError("no update to average; the method should have kept the round open")
    n = float(total[EXAMPLE_COUNT_KEY])
    parts = {name: tensor for name, tensor in (inputs.get("base") or {}).items() if name not in total} | total
    weights = Arrays.packed(
        {name: (backend.dtype_of(name), tensor.shape) for name, tensor in parts.items() if name != EXAMPLE_COUNT_KEY}
    )
    for name, result in weights.items():
        if (
            not _divide(parts[name], n if name in total else 1.0, result, not params.get("off_grid"))
            and name not in backend.untrained_tensors
        ):
            raise OpError(f"the mean of {name} is not finite: an update holds NaN, infinity or values beyond 1e28")
    return {"weights": weights}, {"n": n, "bytes": float(weights.size_bytes)}


def _divide(total: Array, divisor: float, result: Array, use_grid: bool) -> bool:
    """result = total / by, rounded to its dtype and, as float32 with `use_grid`, to the grid. Returns whether all of it is finite."""
    dtype, finite = result.dtype, True
    for sums, part in zip(split_into_blocks(total), split_into_blocks(result), strict=True):
        if (
            use_grid
            and dtype == np.float32
            and is_finite(_round_grid_steps(np.divide(sums, divisor / WEIGHT_GRID, out=part)))
        ):
            continue
        part[:] = cast_to(sums / divisor, dtype)
        if use_grid:
            round_to_grid(Arrays({"part": part}))
        finite = finite and is_finite(part)
    return finite


def require_same_shapes(left: dict[str, Array], right: dict[str, Array]) -> None:
    """OpError unless both hold the same names and shapes."""
    missing = [name for name in left if name not in right and name != EXAMPLE_COUNT_KEY] or [
        name for name in right if name not in left and name != EXAMPLE_COUNT_KEY
    ]
    if missing:
        raise OpError(f"the two models differ: only one of them has {missing[0]!r}")
    for name, tensor in left.items():
        if name != EXAMPLE_COUNT_KEY and tensor.shape != right[name].shape:
            raise OpError(
                f"the two models differ: {name!r} is {tuple(tensor.shape)} in one, {tuple(right[name].shape)} in the other"
            )
