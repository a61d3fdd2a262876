"""Softmax regression on drawn clusters of points, with numpy alone."""

import numpy as np

FEATURES, CLASSES = 8, 4


def first_weights():
    return [np.zeros((FEATURES, CLASSES), np.float32), np.zeros(CLASSES, np.float32)]


def load_data(partition, held_out=False):
    centres = np.random.default_rng(0).normal(size=(CLASSES, FEATURES))
    random = np.random.default_rng([partition, held_out])
    y = random.integers(CLASSES, size=100 + 50 * partition)
    return (centres[y] + random.normal(size=(len(y), FEATURES))).astype(np.float32), y


def forward(weights, x, y):
    """Return the class probabilities and the mean loss."""
    logits = x @ weights[0] + weights[1]
    p = np.exp(logits - logits.max(axis=1, keepdims=True))
    p /= p.sum(axis=1, keepdims=True)
    return p, float(-np.log(p[np.arange(len(y)), y]).mean())


def train(weights, velocity, x, y, steps, lr):
    """Descend with momentum; return the weights, the velocity and the last loss."""
    for _ in range(steps):
        error, loss = forward(weights, x, y)
        error[np.arange(len(y)), y] -= 1
        velocity = [0.5 * v + g for v, g in zip(velocity, (x.T @ error / len(y), error.mean(axis=0)), strict=True)]
        weights = [w - lr * v for w, v in zip(weights, velocity, strict=True)]
    return weights, velocity, loss
