"""Sums are the same bits with the OpenBLAS of numpy's wheels, which serves with one thread only, and without it."""

from __future__ import annotations

import ctypes
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import pytest

from fog_common.system.child_process import child_environment
from fog_learning.strategies import fedavg

CODE = """
import numpy as np
from fog_learning.strategies.fedavg import BLOCK_VALUES, add_multiple
for dtype, n in (("f4", 1437.0), ("f4", 2.0**31 - 1), ("f8", 1437.0)):
    total, update = np.random.default_rng(0).normal(size=(2, BLOCK_VALUES + 5001))
    expected = total + n * update.astype(dtype).astype("f8")
    add_multiple(total, update.astype(dtype), n)
    assert (total == expected).all(), (dtype, n)
"""


@pytest.mark.parametrize("threads", ["1", "2"])
def test_a_sum_equals_the_plain_formula_with_one_or_two_blas_threads(threads: str):
    subprocess.run([sys.executable, "-c", CODE], env=child_environment(OPENBLAS_NUM_THREADS=threads), check=True)


@pytest.mark.parametrize("missing", ["module", "library", "scipy_cblas_daxpy64_", "scipy_openblas_get_num_threads64_"])
def test_axpy_falls_back_to_numpy_if_a_private_blas_symbol_is_missing(missing: str, monkeypatch: pytest.MonkeyPatch):
    x, y = np.random.default_rng(0).normal(size=(2, 5000))
    expected = y + 3.0 * x
    if missing in ("module", "library"):
        monkeypatch.setitem(
            sys.modules,
            "numpy._core._multiarray_umath",
            None if missing == "module" else SimpleNamespace(__file__=__file__),
        )
    else:
        symbols = {
            name: lambda *_: 1
            for name in ("scipy_cblas_daxpy64_", "scipy_openblas_get_num_threads64_")
            if name != missing
        }
        monkeypatch.setattr(ctypes, "CDLL", lambda path: SimpleNamespace(**symbols))
    monkeypatch.setattr(fedavg, "_daxpy", fedavg._daxpy.__wrapped__)  # without its cache
    fedavg.axpy(3.0, x, y)
    assert (y == expected).all()
