"""The buffer of a large sum is reused in the next round, but only once nothing refers to it."""

import numpy as np

from fog_common import buffers
from fog_learning.core.arrays import Arrays
from fog_learning.strategies.fedavg import accumulate


def sum_of(value):
    update = Arrays(
        {"a": np.full((3, 5), value, np.float32), "count": np.array(value), "none": np.zeros(0, np.float32)}
    )
    return accumulate(None, "", {"add": update}, {"n": 2})[0]["sum"]


def test_a_sum_is_reused_only_after_its_last_view_is_gone(monkeypatch):
    monkeypatch.setattr(buffers, "LARGE_BYTES", 0)
    row = sum_of(1)["a"][0]
    second, place = sum_of(5), row.ctypes.data
    assert (row == 2).all()
    del row
    third = sum_of(7)
    assert (
        third["a"].ctypes.data == place
        and (third["a"] == 14).all()
        and third["count"] == 14
        and (second["a"] == 10).all()
    )
