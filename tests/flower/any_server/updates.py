"""Made-up training, with numpy alone."""

import numpy as np


def first_weights():
    return [np.linspace(-1, 1, 12, dtype=np.float32).reshape(3, 4), np.zeros(5, np.float32)]


def examples(slot):
    return 10 + 7 * slot


def trained(weights, slot, number):
    rng = np.random.default_rng([slot, number])
    return [(0.8 * each + rng.normal(0.3, 0.2 + 0.1 * slot, each.shape)).astype(np.float32) for each in weights]
