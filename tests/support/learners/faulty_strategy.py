"""Strategies (users' own aggregation rules) for tests: one that fails on demand, and one that reads every update."""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping
from typing import Any

import numpy as np

import foglearn
from foglearn import Arrays


class Faulty(foglearn.Strategy):
    """Fails in the way that `how` names, from the round `since` on. The dry run before the job counts as round 1."""

    def __init__(self, how: str, since: int = 1) -> None:
        self.how, self.since = how, since

    def configure(self, round: int, state: Arrays) -> Mapping[str, Any]:
        return {"mask": np.ones(2)} if self.how == "config" else {}

    def aggregate(self, weights: Arrays, updates: foglearn.Updates, state: Arrays) -> Any:
        mean, how = updates.mean(), self.how if updates.round >= self.since else ""
        name = min(mean)
        if how == "raise":
            raise ValueError("no luck")
        if how == "hang":
            threading.Event().wait()
        if how == "exit":
            os._exit(3)
        if how == "write":
            weights[name] += 1
        if how == "iterate":
            list(updates)
        wrong = {
            "name": {**mean, "other": mean[name]},
            "shape": {**mean, name: np.zeros(99)},
            "nan": {**mean, name: mean[name] * np.nan},
            "none": None,
        }
        return wrong.get(how, mean)


class LastSlot(foglearn.Strategy):
    """Takes the weights of the last update, and checks that updates come in the order of their nodes' slot numbers."""

    needs_each_update = True

    def aggregate(self, weights: Arrays, updates: foglearn.Updates, state: Arrays) -> Arrays:
        assert [update.slot for update in updates] == list(range(updates.slots))
        return list(updates)[-1].weights
