"""Logistic regression with scikit-learn. Nothing here imports torch, so the nodes need not have it."""

import numpy as np
from sklearn.datasets import load_digits
from sklearn.linear_model import SGDClassifier
from sklearn.metrics import log_loss

import foglearn


class Linear(foglearn.Learner):
    def __init__(self, context, data=None, features=64, classes=10, epochs=2):
        super().__init__(context)
        self.n_features, self.classes, self.epochs = features, np.arange(classes), epochs
        if data:
            with np.load(context.data(data) / "rows.npz") as file:
                x, y = file["x"], file["y"]
        else:
            x, y = load_digits(return_X_y=True)
            x, y = x[context.slot :: context.slots] / 16, y[context.slot :: context.slots]
        x, held_out = x.astype(np.float32), np.arange(len(y)) % 5 == 0
        self.x, self.y, self.test_x, self.test_y = x[~held_out], y[~held_out], x[held_out], y[held_out]

    def num_examples(self):
        return len(self.y)

    def initial_weights(self):
        rows = 1 if len(self.classes) == 2 else len(self.classes)
        return {"coef": np.zeros((rows, self.n_features), np.float32), "intercept": np.zeros(rows, np.float32)}

    def module(self, weights):  # also what is exported and served
        model = SGDClassifier(loss="log_loss", learning_rate="constant", eta0=0.05)
        model.classes_, model.coef_, model.intercept_ = self.classes, weights["coef"].copy(), weights["intercept"].copy()
        return model

    def train(self, weights, round):
        model = self.module(weights)
        for _ in range(self.epochs):
            model.partial_fit(self.x, self.y)
        loss = log_loss(self.y, model.predict_proba(self.x), labels=self.classes)
        return {"coef": model.coef_.astype(np.float32), "intercept": model.intercept_.astype(np.float32)}, {"loss": loss}

    def evaluate(self, weights):
        return len(self.test_y), foglearn.class_counts(self.test_y, self.module(weights).predict(self.test_x))

    def example_input(self):
        return self.x[:32]
