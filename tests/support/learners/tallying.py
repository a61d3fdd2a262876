"""A Strategy and a Learner for tests, whose result shows whether config, extras and state made every trip exactly once."""

import numpy as np

import foglearn


class Tally(foglearn.Strategy):
    """Sends out the sum of all rounds' numbers so far, which comes back with the round's number added, and writes its state into the model."""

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
