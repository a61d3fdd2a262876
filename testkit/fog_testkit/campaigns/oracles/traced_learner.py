"""A Learner (a node's training code) and a Strategy (the server's aggregation) for tests under injected faults.

Each call of `train` (a training) gets an id, which the Learner appends to its state and reports as a metric. The job's
history can then be checked against the state. A node is identified by its slot, the number of its part of the data.
"""

from __future__ import annotations

import zlib

import numpy as np

from fog_learning.strategies.base import Strategy, Updates
from fog_learning.training.learner import Arrays, Learner, Round


def examples(slot: int) -> int:
    return 10 + slot


class TracedLearner(Learner):
    """Takes gradient steps with momentum towards a noisy target of the slot. It reports no loss.

    `round.state` stays on the node between rounds. `round.extras` holds tensors that travel beside the weights in both
    directions, and `round.config` the strategy's settings for the round.
    """

    def num_examples(self) -> int:
        return examples(self.context.slot)

    def initial_weights(self) -> Arrays:
        return {"w": np.random.normal(size=128).astype(np.float32)}

    def train(self, weights: Arrays, round: Round) -> tuple[Arrays, dict[str, float]]:
        slot = self.context.slot
        state = round.state
        gradient = weights["w"] - slot - np.random.normal(size=128).astype(np.float32)
        if "drift" in round.extras:
            local_gradient = gradient
            gradient = local_gradient + round.config["pull"] * round.extras["drift"]
            round.extras["drift"] = local_gradient
        state["momentum"] = 0.5 * state.get("momentum", np.zeros_like(gradient)) + gradient
        earlier_trainings = state.get("trainings", np.zeros((0, 2), np.uint32))
        training_id = zlib.crc32(
            f"{slot}/{round.number}".encode() + weights["w"].tobytes() + earlier_trainings.tobytes()
        )
        state["trainings"] = np.vstack([earlier_trainings, np.array([round.number, training_id], np.uint32)])
        # The server averages metrics over nodes. The id has a name that no other node uses, so it stays intact.
        return {"w": weights["w"] - 0.1 * state["momentum"]}, {f"slot{slot}": training_id, "slot": slot}

    def evaluate(self, weights: Arrays) -> tuple[int, dict[str, float]]:
        """Return an arbitrary number of examples, and the mean magnitude of the weights as the metric `size`."""
        return 5, {"size": float(np.abs(weights["w"]).mean())}


class TracedStrategy(Strategy):
    """Applies server momentum, and fails if its state skips or repeats a round.

    To exercise configs and extras, it sends the nodes' last mean gradient as `drift`, and its coefficient as `pull`.
    """

    def configure(self, round: int, state: Arrays) -> dict[str, float]:
        return {"pull": 1 / (1 + round)}

    def extras(self, weights: Arrays, state: Arrays) -> Arrays:
        return {"drift": state.get("drift", np.zeros_like(weights["w"]))}

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        last_aggregated_round = int(state.get("steps", 0))
        if last_aggregated_round != updates.round - 1:
            raise ValueError(f"round {updates.round} begins with the state of round {last_aggregated_round}")
        mean_gradient = updates.mean_extras()["drift"]
        state["steps"] = np.array(updates.round)
        state["drift"] = mean_gradient
        state["momentum"] = 0.5 * state.get("momentum", 0) + updates.mean()["w"] - weights["w"]
        return {"w": weights["w"] + state["momentum"]}
