"""An agent's computations in multi-agent learning: deep Q-learning with a target network (Mnih et al. 2015).

The job's model gives one value for each action. Networks compute on the CPU, and a user's custom module runs in
evaluation mode. In shapes, B is the batch size, q is the value of the chosen action, and q' are the target network's
values for the next observation.

The input `argument` is the content of a received message, and the output `result` is that of the answer.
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
from fog_learning.methods.marl.ops.payloads import action_dtype, unpack_array
from fog_learning.methods.marl.ops.practice import UpdateSession
from fog_learning.methods.marl.ops.replay import Trajectory
from fog_learning.methods.marl.ops.td_error import squared_td_error
from fog_learning.methods.marl.plan import TeamPlan, team_settings_of
from fog_learning.training import segments
from fog_learning.training.backends.dense import DenseNetwork
from fog_learning.training.backends.tensors import TensorBackend


class QNetwork:
    """The job's model, computing directly on the tensors in `weights`.

    `trained_parameters` are those among them that get gradients, as leaves of a graph. A plain stack of linear layers
    and ReLUs runs as a DenseNetwork, which computes its gradients without autograd. Any other model runs with autograd,
    through the forward and backward passes of the split-learning module `segments`.
    """

    def __init__(
        self, backend: TensorBackend, weights: Mapping[str, Tensor], trained_parameters: Mapping[str, Tensor] = {}
    ) -> None:
        self._backend = backend
        self._module = backend.models.module().eval()
        self._tensors = {**weights, **trained_parameters}
        self._trained_parameters = dict(trained_parameters)
        module_tensors = backend.models.tensors(self._module)
        self._names = list(module_tensors.state)
        self._dense = DenseNetwork([weights[name] for name in self._names]) if module_tensors.dense else None
        self._last_q_values = torch.empty(0)
        self._last_inputs: list[Tensor] = []
        """The layers' inputs in the last forward pass, whose output is `_last_q_values`."""

    def q_values(self, observations: Tensor) -> Tensor:
        """Return the values (B, actions), detached from any graph."""
        if self._dense is None:
            self._last_q_values = segments.forward(self._backend, self._module, self._tensors, observations).output
            return self._last_q_values.detach()
        self._last_q_values, self._last_inputs = self._dense.forward(observations)
        return self._last_q_values

    def gradients(self, actions: Tensor, q_gradients: Tensor) -> list[Tensor | None]:
        """Backpropagate through the last `q_values` call. Return the gradients in the order of `trained_parameters`.

        `q_gradients` is dloss/dq for the chosen `actions`. Both have the shape (B, 1).
        """
        output_gradient = torch.zeros_like(self._last_q_values).scatter_add_(1, actions, q_gradients)
        if self._dense is None:
            graph = segments.ForwardGraph(self._last_q_values, self._trained_parameters)
            _, weight_gradients = segments.backward(graph, self._last_q_values, output_gradient)
            return [*weight_gradients.compute().values()]
        by_name = dict(zip(self._names, self._dense.backward(self._last_inputs, output_gradient), strict=True))
        return [by_name[name] for name in self._trained_parameters]


class AgentUpdateSession(UpdateSession):
    """An agent's updates in one round. It takes the params of UpdateSession, and the agent's `slot`."""

    def __init__(self, backend: TensorBackend, inputs: dict[str, Any], params: Arguments) -> None:
        super().__init__(backend, inputs, params, backend.models.untrained)
        self._network = QNetwork(backend, self.weights, self.trained_parameters)
        self._target = QNetwork(backend, self.target)
        # When the mixer sums the agents' error terms, only the first one may include the team's reward.
        self._adds_reward = not self.plan.updates_via_mixer or int(params["slot"]) == 0
        self._actions = torch.empty(0)
        """The actions (B, 1) of the current batch."""

    def estimate(self) -> Array:
        """Run the forward passes of the next update.

        With QMIX, return q and max q' as (2, B). Otherwise return this agent's term (B,) of the temporal-difference
        error.
        """
        observations, next_observations, self._actions, rewards, discounts = self.next_batch()
        max_next_q = self._target.q_values(next_observations).amax(1)
        chosen_q = self._network.q_values(observations).gather(1, self._actions).view(-1)
        if self.plan.mix == "qmix":
            values = torch.stack([chosen_q, max_next_q])
        elif self._adds_reward:
            values = rewards + discounts * max_next_q - chosen_q
        else:
            values = discounts * max_next_q - chosen_q
        return np.asarray(values.numpy())

    def learn(self, q_gradients: Array) -> None:
        """Run the backward pass from dloss/dq (B,), and take the optimiser step."""
        self.step(self._network.gradients(self._actions, torch.from_numpy(q_gradients[:, None])))


def own_start(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Load the initial `weights` that the node stores under `name`, as read-only.

    Raise OpError if the file is missing or does not fit the model.
    """
    try:
        return {"weights": backend.models.load_named_weights(str(params["name"]))}, {}
    except ConfigError as error:
        raise OpError(str(error).replace("model.weights", "method.starts:")) from None


def estimate(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Begin a round's AgentUpdateSession, the output `practice`. The `result` is the estimate for the first update."""
    session = AgentUpdateSession(backend, inputs, params)
    return {**session.outputs, "result": session.estimate().tobytes()}, {}


def learn(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Finish an update of the session `practice` in place, with the mixer's dloss/dq in `argument`.

    The `result` is the estimate for the next update, and is empty after the last one.
    """
    session: AgentUpdateSession = inputs["practice"]
    session.learn(
        unpack_array(inputs["argument"], session.train.dtype, (session.train.batch_size,), "the mixer's gradients")
    )
    if session.is_finished:
        return {**session.outputs, "result": b""}, {}
    return {"result": session.estimate().tobytes()}, {}


def learn_alone(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Take all of a round's updates on this agent's error alone, and report their mean loss."""
    session = AgentUpdateSession(backend, inputs, params)
    total_loss = 0.0
    while not session.is_finished:
        with np.errstate(all="ignore"):
            loss, q_gradients = squared_td_error([session.estimate()])
        if not np.isfinite(loss):
            raise OpError("the loss is not finite; lower train.lr, or scale the rewards")
        session.learn(q_gradients)
        total_loss += loss
    return session.outputs, {"loss": total_loss / session.update_index}


@dataclass(slots=True, kw_only=True)
class ActingState(Trajectory):
    """An agent's trajectory in this round, with what it needs to choose actions."""

    plan: TeamPlan
    network: QNetwork
    epsilon: float
    rng: np.random.RandomState


def act(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Choose epsilon-greedy actions for the observations in `argument`, and return them as `result`.

    The episodes run in parallel. The first ones explore, and the others evaluate and take no random actions. The
    exploring episodes' observations and actions are appended to the trajectory, the input `lived`, in place. `step` 0
    of a round starts a new trajectory with the given `weights`. The random draws depend only on the job's seed, the
    slot and the round.
    """
    job = backend.job
    spec = backend.models.spec  # its `classes`, the number of outputs, is the number of actions
    trajectory = inputs["lived"]
    if not params["step"]:
        plan = team_settings_of(job)
        round_number = int(params["round"])
        trajectory = ActingState(
            plan=plan,
            network=QNetwork(backend, inputs["weights"]),
            epsilon=plan.epsilon(round_number, job.train.rounds),
            rng=stream("explore", job.seed, int(params["slot"]), round_number),
        )
    # The "world" is the participant that runs the environment.
    observations = unpack_array(
        inputs["argument"],
        np.float32,
        (trajectory.plan.parallel_episodes, *spec.input_shape),
        "the world's observations",
    )
    actions = trajectory.network.q_values(torch.from_numpy(observations).to(backend.dtype)).argmax(1).numpy()
    exploring_count = trajectory.plan.episodes
    is_random = trajectory.rng.rand(exploring_count) < trajectory.epsilon
    np.copyto(actions[:exploring_count], trajectory.rng.randint(spec.classes, size=exploring_count), where=is_random)
    actions = actions.astype(action_dtype(spec.classes))
    trajectory.observations.append(observations[:exploring_count])
    trajectory.actions.append(actions[:exploring_count])
    return {"lived": trajectory, "result": actions.tobytes()}, {}
