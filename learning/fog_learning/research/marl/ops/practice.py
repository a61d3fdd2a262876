"""The updates of one round on one task: its batches, its network with the target network, and the optimiser."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from fog_common.errors import OpError
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights
from fog_learning.research.marl.ops.replay import Replay, drawn
from fog_learning.research.marl.plan import team_plan
from fog_learning.training import optimizers
from fog_learning.training.backends.tensors import TensorBackend


class Practice:
    """inputs: weights, replay; target and opt, which are missing before the first update. It changes these three in place, or its copies of them.

    numbers: round; first: the first id that all tasks hold; done: updates so far, as in Draw. untrained: names of tensors without a gradient.
    OpError if the replay lacks these ids.
    """

    def __init__(self, backend: TensorBackend, inputs: dict[str, Any], numbers: Arguments, untrained: frozenset[str] = frozenset()) -> None:
        self.plan, self.train = team_plan(backend.job), backend.job.train
        self._replay: Replay = inputs["replay"]
        first, end = int(numbers["first"]), self._replay.end
        if not self._replay.first <= first < end:
            raise OpError(f"the mixer draws transitions from {first} on, this replay has {self._replay.first} to {end - 1}")
        self._ids = drawn(backend.job.seed, int(numbers["round"]), first, end, self.plan.updates, self.train.batch_size)
        self._before = int(numbers["done"])
        self.index = 0
        """Finished updates of this round."""
        self.weights: Weights = inputs["weights"].own()
        self.target: Weights = (inputs.get("target") or Weights(self.weights, frozen=True)).own()
        self.opt = optimizers.state_of(inputs.get("opt"))
        self.trained = {name: tensor.detach().requires_grad_() for name, tensor in self.weights.items() if name not in untrained}
        """In the memory of `weights`."""

    @property
    def over(self) -> bool:
        return self.index == self.plan.updates

    @property
    def outputs(self) -> dict[str, Any]:
        return {"weights": self.weights, "target": self.target, "opt": self.opt, "practice": self}

    def batch(self) -> tuple[Tensor, Tensor, Tensor, Tensor, Tensor]:
        """(seen (B, …), following (B, …), actions (B, 1) int64, rewards (B,), discounts (B,): 0 after a terminal step) of the next update."""
        rows = self._replay.rows(self._ids[self.index])
        seen, following, rewards, goes_on = (each.astype(self.train.dtype, copy=False) for each in (*rows[:2], rows.rewards, rows.goes_on))
        tensor = torch.from_numpy
        return tensor(seen), tensor(following), tensor(rows.actions[:, None]), tensor(rewards), tensor(goes_on * self.plan.discount)

    def step(self, gradients: Iterable[Tensor | None]) -> None:
        """gradients: in the order of `trained`."""
        self.index += 1
        optimizers.update(self.trained.items(), gradients, self.opt, self.train, self.train.lr, int(self.opt[optimizers.STEPS].add_(1)))
        if (self._before + self.index) % self.plan.target_every == 0:
            for name, tensor in self.weights.items():
                self.target[name].copy_(tensor)
