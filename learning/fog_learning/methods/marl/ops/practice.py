"""The state that a learner in multi-agent Q-learning keeps while it takes a round's optimiser steps (updates).

A learner is an agent or, with QMIX, the mixer that combines the agents' values. A transition has the same id in the
replay buffers of all learners, so that all draw the same batches. Each update may be a separate op, and the session
carries the state from one to the next.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from fog_common.errors import OpError
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights
from fog_learning.methods.marl.ops.replay import ReplayBuffer, sample_batch_ids
from fog_learning.methods.marl.plan import team_settings_of
from fog_learning.training import optimizers
from fog_learning.training.backends.tensors import TensorBackend


class UpdateSession:
    """One round's updates: their batches, the network, its target network and the optimiser.

    Ops pass the session on under the name `practice`.

    Args:
        backend: The job and its model on this node.
        inputs: `weights`, `replay` and, after the first update, `target` and `opt`. The session changes the weights,
            the target and the optimiser state in place. Read-only ones are copied first, by their method `own`.
        params: The `round`, the `first` transition id that all learners hold, and the number of updates `done` so far.
        untrained: The names of the tensors that get no gradient.

    Raises:
        OpError: The replay buffer does not hold these transitions.
    """

    def __init__(
        self, backend: TensorBackend, inputs: dict[str, Any], params: Arguments, untrained: frozenset[str] = frozenset()
    ) -> None:
        self.plan = team_settings_of(backend.job)
        """`updates` is the number of optimiser steps in a round."""
        self.train = backend.job.train
        self._replay: ReplayBuffer = inputs["replay"]
        first_id = int(params["first"])
        end_id = self._replay.end_id
        if not self._replay.first_id <= first_id < end_id:
            raise OpError(
                f"the mixer draws transitions from {first_id} on, "
                f"this replay has {self._replay.first_id} to {end_id - 1}"
            )
        self._batch_ids = sample_batch_ids(
            backend.job.seed, int(params["round"]), first_id, end_id, self.plan.updates, self.train.batch_size
        )
        self._earlier_updates = int(params["done"])
        self.update_index = 0
        """The number of finished updates in this round."""
        self.weights: Weights = inputs["weights"].own()
        # The first target is a copy of the weights: marking them read-only (`frozen`) makes `own` copy them.
        self.target: Weights = (inputs.get("target") or Weights(self.weights, frozen=True)).own()
        self.opt = optimizers.prepare_optimizer_state(inputs.get("opt"))
        self.trained_parameters = {
            name: tensor.detach().requires_grad_() for name, tensor in self.weights.items() if name not in untrained
        }
        """The tensors that get gradients. They share their memory with `weights`."""

    @property
    def is_finished(self) -> bool:
        return self.update_index == self.plan.updates

    @property
    def outputs(self) -> dict[str, Any]:
        return {"weights": self.weights, "target": self.target, "opt": self.opt, "practice": self}

    def next_batch(self) -> tuple[Tensor, Tensor, Tensor, Tensor, Tensor]:
        """Return the observations, next observations, actions, rewards and discounts for the next update.

        With the batch size B, actions are int64 (B, 1), and rewards and discounts are (B,). The discount is 0 after a
        terminal step.
        """
        batch = self._replay.get_transitions(self._batch_ids[self.update_index])
        observations, next_observations, rewards, not_terminal = (
            column.astype(self.train.dtype, copy=False)
            for column in (batch.observations, batch.next_observations, batch.rewards, batch.not_terminal)
        )
        return (
            torch.from_numpy(observations),
            torch.from_numpy(next_observations),
            torch.from_numpy(batch.actions[:, None]),
            torch.from_numpy(rewards),
            torch.from_numpy(not_terminal * self.plan.discount),
        )

    def step(self, gradients: Iterable[Tensor | None]) -> None:
        """Apply `gradients`, given in the order of `trained_parameters`, and refresh the target network when due."""
        self.update_index += 1
        step_count = int(self.opt[optimizers.STEP_COUNT_KEY].add_(1))
        optimizers.optimizer_step(
            self.trained_parameters.items(), gradients, self.opt, self.train, self.train.lr, step_count
        )
        if (self._earlier_updates + self.update_index) % self.plan.target_every == 0:
            for name, tensor in self.weights.items():
                self.target[name].copy_(tensor)
