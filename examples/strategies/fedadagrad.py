"""FedAdagrad (Reddi et al. 2021, Algorithm 2): the server takes the mean update as a gradient, and applies Adagrad."""

import numpy as np

import foglearn


class FedAdagrad(foglearn.Strategy):
    def __init__(self, lr=0.1, beta1=0.0, tau=1e-3):
        self.lr, self.beta1, self.tau = lr, beta1, tau

    def aggregate(self, weights, updates, state):
        new = updates.mean()
        for name, old in weights.items():
            if name in updates.buffers:  # running statistics and the like keep their mean
                continue
            delta = new[name] - old
            m = state[f"m/{name}"] = self.beta1 * state.get(f"m/{name}", 0) + (1 - self.beta1) * delta
            v = state[f"v/{name}"] = state.get(f"v/{name}", self.tau**2) + delta**2
            new[name] = old + self.lr * m / (np.sqrt(v) + self.tau)
        return new
