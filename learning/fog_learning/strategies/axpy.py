"""y += a·x in one pass. numpy has no such function, but the OpenBLAS in its wheels has; other builds of numpy take two passes."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from functools import cache
from importlib import import_module

import numpy as np

from fog_learning.core.arrays import Array


def axpy(a: float, x: Array, y: Array) -> None:
    """x, y: flat, of one length; x may be overwritten. The result is the same with every build if the products are exact."""
    if len(x) == len(y) >= 4096 and x.dtype == y.dtype == np.float64 and x.flags.carray and y.flags.carray and (daxpy := _daxpy()) is not None:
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
    whole, vector = ctypes.c_int64, ctypes.POINTER(ctypes.c_double)
    daxpy.argtypes, daxpy.restype = (whole, ctypes.c_double, vector, whole, vector, whole), None
    return daxpy if threads == 1 else None
