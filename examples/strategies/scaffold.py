"""SCAFFOLD (Karimireddy et al. 2020, option II): control variates correct each node's drift. The model is a softmax regression."""

import numpy as np

import foglearn


class Scaffold(foglearn.Strategy):
    def __init__(self, lr=1.0):
        self.lr = lr

    def extras(self, weights, state):  # the server's control variate c travels beside the model
        return {name: state.get(name, np.zeros_like(x)) for name, x in weights.items()}

    def aggregate(self, weights, updates, state):
        for name, change in updates.mean_extras().items():
            state[name] = state.get(name, 0) + len(updates) / updates.slots * change
        return {name: weights[name] + self.lr * (mean - weights[name]) for name, mean in updates.mean().items()}


class ScaffoldLearner(foglearn.Learner):
    def __init__(self, context, lr=0.1, steps=10):
        self.lr, self.steps = lr, steps
        random = np.random.default_rng([context.seed, context.slot])  # made-up data: four classes, of which each node sees two
        self.labels = (context.slot + random.integers(2, size=250)) % 4
        self.rows = (2 * np.eye(4, 8)[self.labels] + random.normal(size=(250, 8))).astype(np.float32)

    def num_examples(self):
        return 1  # all nodes count alike, as in the paper

    def initial_weights(self):
        return {"weight": np.zeros((4, 8), np.float32), "bias": np.zeros(4, np.float32)}

    def gradient(self, weights, batch):
        odds = np.exp(self.rows[batch] @ weights["weight"].T + weights["bias"])
        error = odds / odds.sum(1, keepdims=True) - np.eye(4, dtype=np.float32)[self.labels[batch]]
        return {"weight": error.T @ self.rows[batch] / len(batch), "bias": error.mean(0)}

    def train(self, weights, round):
        y, c, own = dict(weights), round.extras, round.state  # c is empty in the preflight, and own in round 1
        for batch in np.random.default_rng(round.seed).integers(200, size=(self.steps, 32)):
            for name, g in self.gradient(y, batch).items():
                y[name] = y[name] - self.lr * (g - own.get(name, 0) + c.get(name, 0))
        for name, x in weights.items():
            change = (x - y[name]) / (self.steps * self.lr) - c.get(name, 0)
            own[name], round.extras[name] = own.get(name, 0) + change, change  # the change goes back in place of c
        return y, {}

    def evaluate(self, weights):
        predicted = (self.rows[200:] @ weights["weight"].T + weights["bias"]).argmax(1)
        return 50, {"accuracy": (predicted == self.labels[200:]).mean()}

    def module(self, weights):  # for loading and serving; training needs no torch
        import torch

        model = torch.nn.Linear(8, 4)
        model.load_state_dict({name: torch.tensor(array) for name, array in weights.items()})
        return model

    def example_input(self):
        return self.rows[:2]
