"""A Strategy (a user's aggregation rule) and a Learner (a user's training code) that count, for tests.

Their result shows whether each round's config, the extras (arrays that travel beside the weights) and the Strategy's
state were each passed on exactly once.
"""

import numpy as np

import foglearn


class Tally(foglearn.Strategy):
    """Sends out the sum of the round numbers so far, to which each Learner adds the current one.

    It writes that sum, its number of calls and the number of slots (the nodes' parts of the data) into the model.
    """

    def configure(self, round, state):
        return {"number": round}

    def extras(self, weights, state):
        return {"sum": state.get("sum", np.zeros(2, np.float32))}

    def aggregate(self, weights, updates, state):
        state["sum"] = updates.mean_extras()["sum"]
        state["calls"] = state.get("calls", 0) + np.ones(1, np.int64)
        return updates.mean() | {"tally": np.array([state["sum"][0], state["calls"][0], updates.slots])}


class Adder(foglearn.Learner):
    def num_examples(self):
        return 10 + self.context.slot

    def initial_weights(self):
        return {"w": np.zeros(8, np.float32), "tally": np.zeros(3, np.int64)}

    def train(self, weights, round):
        round.extras["sum"] += round.config["number"]
        weights["w"] += 1
        return weights, {}

    def evaluate(self, weights):
        assert set(weights) == {"w", "tally"}
        return 1, {"loss": 0.0, "sum": float(weights["tally"][0]), "calls": float(weights["tally"][1])}
