"""The ops of an agent: deep Q-learning with a target network (Mnih et al. 2015). The job's model gives one value for each action.

B rows of a batch. Networks compute on the CPU, a user's own module in evaluation mode.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fog_common.errors import ConfigError, OpError
from fog_learning.core.arrays import Array
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.data.random_streams import stream
from fog_learning.research import segments
from fog_learning.research.marl.ops.payloads import action_type, unpacked
from fog_learning.research.marl.ops.practice import Practice
from fog_learning.research.marl.ops.replay import Lived
from fog_learning.research.marl.ops.td_error import squared
from fog_learning.research.marl.plan import TeamPlan, team_plan
from fog_learning.training.backends.dense import DenseNetwork
from fog_learning.training.backends.tensors import TensorBackend


class QNetwork:
    """The job's model in the memory of `weights`. trained: those of them that get gradients, as leaves of a graph."""

    def __init__(self, backend: TensorBackend, weights: Mapping[str, Tensor], trained: Mapping[str, Tensor] = {}) -> None:
        self._backend, self._module = backend, backend.models.module().eval()
        self._tensors, self._trained = {**weights, **trained}, dict(trained)
        own = backend.models.tensors(self._module)
        self._names = list(own.state)
        self._dense = own.dense and DenseNetwork([weights[name] for name in self._names])
        self._values = torch.empty(0)
        self._inputs: list[Tensor] = []
        """Both of the last forward pass."""

    def values(self, seen: Tensor) -> Tensor:
        """(B, actions), without a graph."""
        if self._dense is None:
            self._values = segments.forward(self._backend, self._module, self._tensors, seen).output
            return self._values.detach()
        self._values, self._inputs = self._dense.forward(seen)
        return self._values

    def gradients(self, actions: Tensor, slopes: Tensor) -> list[Tensor | None]:
        """Of the last `values`, in the order of `trained`. slopes: dloss/dq of these actions, (B, 1) each."""
        slope = torch.zeros_like(self._values).scatter_add_(1, actions, slopes)
        if self._dense is None:
            return [*segments.backward(segments.Graph(self._values, self._trained), self._values, slope)[1].take().values()]
        by_name = dict(zip(self._names, self._dense.backward(self._inputs, slope), strict=True))
        return [by_name[name] for name in self._trained]


class QPractice(Practice):
    """numbers: as of Practice, and slot."""

    def __init__(self, backend: TensorBackend, inputs: dict[str, Any], numbers: Arguments) -> None:
        super().__init__(backend, inputs, numbers, backend.models.untrained)
        self._network, self._target = QNetwork(backend, self.weights, self.trained), QNetwork(backend, self.target)
        self._adds_reward = not self.plan.coupled or int(numbers["slot"]) == 0
        self._actions = torch.empty(0)
        """(B, 1), of the present batch."""

    def estimate(self) -> Array:
        """The forward passes of the next update. qmix: q and max q', (2, B); otherwise this agent's part of the error, (B,)."""
        seen, following, self._actions, rewards, discounts = self.batch()
        best, chosen = self._target.values(following).amax(1), self._network.values(seen).gather(1, self._actions).view(-1)
        if self.plan.mix == "qmix":
            values = torch.stack([chosen, best])
        else:
            values = (rewards + discounts * best if self._adds_reward else discounts * best) - chosen
        return np.asarray(values.numpy())

    def learn(self, slopes: Array) -> None:
        """The backward pass and the optimiser's step. slopes: dloss/dq (B,)."""
        self.step(self._network.gradients(self._actions, torch.from_numpy(slopes[:, None])))


def own_start(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: those that the node has under `name`, frozen. OpError if the file is missing or does not fit the model."""
    try:
        return {"weights": backend.models.named_weights(str(numbers["name"]))}, {}
    except ConfigError as error:
        raise OpError(str(error).replace("model.weights", "method.starts:")) from None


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
    network: QNetwork
    chance: float
    random: np.random.RandomState


def act(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """result: the best actions by `weights` for the observations in `argument`, in exploring episodes now and then a random one. Both are added to
    `lived`, in place, which `step` 0 of a `round` begins with its `weights`. The random numbers are a function of the job's seed, `slot` and the round."""
    job, spec, lived = backend.job, backend.models.spec, inputs["lived"]
    if not numbers["step"]:
        plan, number = team_plan(job), int(numbers["round"])
        lived = Acting(
            plan=plan,
            network=QNetwork(backend, inputs["weights"]),
            chance=plan.chance(number, job.train.rounds),
            random=stream("explore", job.seed, int(numbers["slot"]), number),
        )
    seen = unpacked(inputs["argument"], np.float32, (lived.plan.copies, *spec.input_shape), "the world's observations")
    actions = lived.network.values(torch.from_numpy(seen).to(backend.dtype)).argmax(1).numpy()
    exploring = lived.plan.episodes
    random = lived.random.rand(exploring) < lived.chance
    np.copyto(actions[:exploring], lived.random.randint(spec.classes, size=exploring), where=random)
    actions = actions.astype(action_type(spec.classes))
    lived.seen.append(seen[:exploring])
    lived.actions.append(actions[:exploring])
    return {"lived": lived, "result": actions.tobytes()}, {}
