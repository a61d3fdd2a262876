"""A Learner (a user's training code) for tests of error reports, which fails in the way that `how` names.

Faults in training begin with the round `since`. The dry run before the job starts (`round.trial`) counts as round 0. A
slot is the number of a node's part of the data.
"""

import ctypes
import os
import subprocess
import sys

import numpy as np
from linear import Linear


class Faulty(Linear):
    def __init__(self, context, how, since=0):
        super().__init__(
            context, width=40 - context.slot * (how == "differs"), base=str(context.slot * (how == "rebases"))
        )
        self.how, self.since = how, since
        if how == "imports":
            import a_package_that_nobody_has  # noqa: F401
        if how == "reads":
            context.data("photos")

    def num_examples(self):
        return -1 if self.how == "miscounts" else super().num_examples()

    def train(self, weights, round):
        weights, metrics = super().train(weights, round)
        match self.how if (0 if round.trial else round.number) >= self.since else "":
            case "raises":
                np.zeros(2).reshape(3)
            case "exits":
                sys.exit(3)
            case "dies":
                print("going down")  # noqa: T201
                os._exit(7)
            case "crashes":
                ctypes.string_at(0)
            case "prints":
                while True:
                    print("spam" * 20)  # noqa: T201
            case "hangs":
                sum(range(10**15))
            case "renames":
                weights["v"] = weights.pop("w")
            case "reshapes":
                weights["w"] = weights["w"][:5]
            case "widens":
                weights["w"] = weights["w"].astype(np.float64)
            case "diverges":
                weights["w"][0] = np.nan
            case "nan":
                metrics["loss"] = float("nan")
            case "text":
                metrics["loss"] = "low"
            case "forgets":
                return weights
            case "spawns" if round.number == 1:
                self.helper = subprocess.Popen(["sleep", "600"])
            case "pickles":
                round.state["optimiser"] = object()
        return weights, metrics
