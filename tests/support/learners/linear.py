"""A Learner (a user's training code) for tests: linear regression in numpy, with momentum that lasts across rounds.

Its rows are random, seeded by the slot, which is the number of the node's part of the data. `base` pretends to be the
digest of a frozen, pretrained part of the model.
"""

import numpy as np

import foglearn

TRUTH = np.arange(1, 41, dtype=np.float32) / 40


class Linear(foglearn.Learner):
    def __init__(self, context, lr=0.2, momentum=0.0, width=40, base=""):
        rng = np.random.default_rng(context.slot + 100 * context.central)
        self.x = rng.normal(size=(200 + 50 * context.slot, width)).astype(np.float32)
        self.y = self.x @ TRUTH[:width]
        self.lr, self.momentum, self.base = lr, momentum, base

    def num_examples(self):
        return len(self.x)

    def initial_weights(self):
        return {
            "w": np.zeros(self.x.shape[1], np.float32),
            "bias": np.zeros((), np.float64),
            "seen": np.zeros(1, np.int64),
        }

    def base_digest(self):
        return self.base

    def errors(self, weights):
        return self.x @ weights["w"] + weights["bias"] - self.y

    def train(self, weights, round):
        for _ in range(3):
            errors = self.errors(weights)
            step = self.x.T @ errors / len(errors) + self.momentum * round.state.get("velocity", 0)
            weights["w"] -= (self.lr * step).astype(np.float32)
            weights["bias"] -= self.lr * errors.mean()
            if self.momentum:
                round.state["velocity"] = step
        weights["seen"] += 1
        return weights, {"loss": (errors**2).mean()}

    def evaluate(self, weights):
        return len(self.x), {"mae": abs(self.errors(weights)).mean()}


class Told(Linear):
    """Returns the share of a batch that it was told as its bias."""

    def min_batch_share(self):
        return 0.25

    def train(self, weights, round):
        return weights | {"bias": np.array(round.batch_share)}, {}
