"""The Learner of the recorded checkpoints, whose result depends on `round.state`. The recordings need this file as it is."""

import numpy as np

import foglearn


class Drifting(foglearn.Learner):
    def __init__(self, context):
        self.target = np.arange(4, dtype=np.float32) + context.slot

    def num_examples(self):
        return 10

    def initial_weights(self):
        return {"w": np.zeros(4, np.float32)}

    def train(self, weights, round):
        errors = weights["w"] - self.target
        round.state["velocity"] = errors + 0.5 * round.state.get("velocity", 0)
        return {"w": weights["w"] - 0.1 * round.state["velocity"]}, {"loss": float((errors**2).mean())}

    def evaluate(self, weights):
        return 10, {"loss": float(((weights["w"] - self.target) ** 2).mean())}
