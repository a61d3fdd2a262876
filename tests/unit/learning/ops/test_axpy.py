"""Sums are the same bits with the OpenBLAS of numpy's wheels, which serves with one thread only, and without it."""

from __future__ import annotations

import subprocess
import sys

import pytest

from fog_common.program.child import environment

CODE = """
import numpy as np
from fog_learning.ops.average import BLOCK, add_multiple
for dtype, n in (("f4", 1437.0), ("f4", 2.0**31 - 1), ("f8", 1437.0)):
    total, update = np.random.default_rng(0).normal(size=(2, BLOCK + 5001))
    expected = total + n * update.astype(dtype).astype("f8")
    add_multiple(total, update.astype(dtype), n)
    assert (total == expected).all(), (dtype, n)
"""


@pytest.mark.parametrize("threads", ["1", "2"])
def test_a_sum_is_the_plain_formula(threads: str):
    subprocess.run([sys.executable, "-c", CODE], env=environment(OPENBLAS_NUM_THREADS=threads), check=True)
