"""The ops of an agent: deep Q-learning with a target network (Mnih et al. 2015). The job's model gives one value for each action.

B rows of a batch. Networks compute on the CPU, a user's own module in evaluation mode.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fog_common.errors import OpError
from fog_learning.backend.base import OpResult
from fog_learning.backend.tensors import TensorBackend
from fog_learning.data.streams import stream
from fog_learning.ops import passes
from fog_learning.ops.arrays import Array
from fog_learning.ops.row import Arguments
from fog_learning.reinforcement.errors import squared
from fog_learning.reinforcement.payloads import action_type, unpacked
from fog_learning.reinforcement.plan import TeamPlan, team_plan
from fog_learning.reinforcement.practice import Practice
from fog_learning.reinforcement.replay import Lived


def _forward(backend: TensorBackend, tensors: dict[str, Tensor], seen: Tensor) -> passes.Graph:
    module = backend.models.module()
    return passes.forward(backend, module.eval() if module.training else module, tensors, seen)


class QPractice(Practice):
    """numbers: as of Practice, and slot."""

    def __init__(self, backend: TensorBackend, inputs: dict[str, Any], numbers: Arguments) -> None:
        super().__init__(backend, inputs, numbers, backend.models.untrained)
        self._backend, self._tensors = backend, {**self.weights, **self.trained}
        self._adds_reward = not self.plan.coupled or int(numbers["slot"]) == 0
        self._chosen = torch.empty(0)
        """q (B,) of the present batch, with its graph."""

    def estimate(self) -> Array:
        """The forward passes of the next update. qmix: q and max q', (2, B); otherwise this agent's part of the error, (B,)."""
        seen, following, actions, rewards, discounts = self.batch()
        best = _forward(self._backend, self.target, following).output.amax(1)
        self._chosen = _forward(self._backend, self._tensors, seen).output.gather(1, actions)[:, 0]
        if self.plan.mix == "qmix":
            values = torch.stack([self._chosen.detach(), best])
        else:
            values = (rewards + discounts * best if self._adds_reward else discounts * best) - self._chosen.detach()
        return np.asarray(values.numpy())

    def learn(self, slopes: Array) -> None:
        """The backward pass and the optimiser's step. slopes: dloss/dq (B,)."""
        graph = passes.Graph(self._chosen, self.trained)
        self.step(passes.backward(graph, self._chosen, torch.from_numpy(slopes))[1].take().values())


def estimate(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """Begin a round's updates (QPractice). result: the values of the first one."""
    practice = QPractice(backend, inputs, numbers)
    return {**practice.outputs, "result": practice.estimate().tobytes()}, {}


def learn(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """Finish an update of `practice`, in place, with the mixer's dloss/dq in `argument`. result: the values of the next one; b"" after the last."""
    practice: QPractice = inputs["practice"]
    practice.learn(unpacked(inputs["argument"], practice.train.dtype, (practice.train.batch_size,), "the mixer's gradients"))
    return {**practice.outputs, "result": b""} if practice.over else {"result": practice.estimate().tobytes()}, {}


def learn_alone(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """All updates of a round (QPractice), by this agent's own error. loss: their mean."""
    practice, total = QPractice(backend, inputs, numbers), 0.0
    while not practice.over:
        with np.errstate(all="ignore"):
            loss, slopes = squared([practice.estimate()])
        if not np.isfinite(loss):
            raise OpError("the loss is not finite; lower train.lr, or scale the rewards")
        practice.learn(slopes)
        total += loss
    return practice.outputs, {"loss": total / practice.index}


@dataclass(slots=True, kw_only=True)
class Acting(Lived):
    plan: TeamPlan
    chance: float
    random: np.random.RandomState


def act(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """result: the best actions by `weights` for the observations in `argument`, in exploring episodes now and then a random one. Both are added to
    `lived`, in place, which `step` 0 of a `round` begins. The random numbers are a function of the job's seed, `slot` and the round."""
    job, spec, lived = backend.job, backend.models.spec, inputs["lived"]
    if not numbers["step"]:
        plan, number = team_plan(job), int(numbers["round"])
        lived = Acting(
            plan=plan, chance=plan.explore.chance(number, job.train.rounds), random=stream("explore", job.seed, int(numbers["slot"]), number)
        )
    seen = unpacked(inputs["argument"], np.float32, (lived.plan.copies, *spec.input_shape), "the world's observations")
    actions = _forward(backend, inputs["weights"], torch.from_numpy(seen).to(backend.dtype)).output.argmax(1).numpy()
    exploring = lived.plan.episodes
    random = lived.random.rand(exploring) < lived.chance
    np.copyto(actions[:exploring], lived.random.randint(spec.classes, size=exploring), where=random)
    actions = actions.astype(action_type(spec.classes))
    lived.seen.append(seen[:exploring])
    lived.actions.append(actions[:exploring])
    return {"lived": lived, "result": actions.tobytes()}, {}
