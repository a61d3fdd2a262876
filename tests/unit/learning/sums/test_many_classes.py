"""The sums of many classes are made in blocks."""

import tracemalloc

import numpy as np

from fog_learning.sums.guard import guarded_sums


def test_the_sums_of_many_classes_take_no_value_for_each_row_and_class():
    classes = np.arange(20_000) % 1000
    x = classes[:, None] + np.random.default_rng(0).normal(0, 0.1, (len(classes), 2))
    tracemalloc.start()
    try:
        sums = guarded_sums(x.__getitem__, classes)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert np.allclose(sums.means, np.arange(1000)[:, None], atol=0.15) and peak_bytes < 40_000_000
