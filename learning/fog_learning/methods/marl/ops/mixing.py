"""The mixing network of QMIX (Rashid et al. 2018, section 4), which makes the team's value from the agents' values q.

    Q = elu(q |W1(s)| + b1(s)) · |w2(s)| + V(s)

Q is monotonic in each agent's value. s is the global state. W1, b1 and w2 are linear in it, and V has one hidden layer.
In shapes, B is the batch size, n the number of agents and S the size of a state.

`mix` trains this network on the mixer, the participant that receives all agents' values.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import elu, linear

from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights
from fog_learning.data.random_streams import stream
from fog_learning.methods.marl.ops.payloads import unpack_array
from fog_learning.methods.marl.ops.practice import UpdateSession
from fog_learning.methods.marl.plan import team_settings_of
from fog_learning.training.backends.tensors import TensorBackend


def initial_mixer_weights(seed: int, agents: int, state_size: int, width: int, dtype: torch.dtype) -> Weights:
    """Return the hypernetworks' initial weights, uniform within ±1/√inputs like those of torch's linear layers."""
    layers = {
        "w1": (agents * width, state_size),
        "b1": (width, state_size),
        "w2": (width, state_size),
        "v1": (width, state_size),
        "v2": (1, width),
    }
    rng = stream("mixer", seed)
    weights = Weights()
    for name, (outputs, inputs) in layers.items():
        for part, shape in (("weight", (outputs, inputs)), ("bias", (outputs,))):
            weights[f"{name}.{part}"] = torch.from_numpy(rng.uniform(-1, 1, shape) / inputs**0.5).to(dtype)
    return weights


def team_value(weights: Mapping[str, Tensor], values: Tensor, state: Tensor) -> Tensor:
    """Return the team's value (B,) for the agents' values (B, n) and the state (B, S)."""

    def layer(name: str, x: Tensor = state) -> Tensor:
        return linear(x, weights[f"{name}.weight"], weights[f"{name}.bias"])

    hidden = elu((values[:, :, None] * layer("w1").abs().view(*values.shape, -1)).sum(1) + layer("b1"))
    return (hidden * layer("w2").abs()).sum(1) + layer("v2", layer("v1").relu())[:, 0]


def mix(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Take one optimiser step on the mixing network in place, and report the batch's mean squared error.

    The input `argument` has an array (2, B) for each agent, in the order of their numbers (slots): the values q of its
    chosen actions, and its target network's best values for the next observations. The output `result` has each agent's
    dloss/dq, (B,). A round has several steps, numbered by the param `index`. Step 0 creates an UpdateSession, which
    holds the round's batches, the network, its target network and the optimiser. Later steps get it as the input
    `practice`.
    """
    session: UpdateSession = inputs["practice"] if params["index"] else _begin_session(backend, inputs, params)
    train = session.train
    agent_values = [
        unpack_array(content, train.dtype, (2, train.batch_size), f"the values of agent-{slot}")
        for slot, content in enumerate(inputs["argument"])
    ]
    chosen_q, max_next_q = torch.from_numpy(np.stack(agent_values, axis=2))
    state, next_state, _actions, rewards, discounts = session.next_batch()  # the discount is 0 after a terminal step
    td_target = rewards + discounts * team_value(session.target, max_next_q, next_state)
    loss = (td_target - team_value(session.trained_parameters, chosen_q.requires_grad_(), state)).square().mean()
    q_gradients, *gradients = torch.autograd.grad(loss, [chosen_q, *session.trained_parameters.values()])
    session.step(gradients)
    gradients_by_agent = tuple(agent_gradients.tobytes() for agent_gradients in q_gradients.numpy().T)
    return {**session.outputs, "result": gradients_by_agent}, {"loss": loss.item()}


def _begin_session(backend: TensorBackend, inputs: dict[str, Any], params: Arguments) -> UpdateSession:
    """Start from the input `weights`, or else from the initial ones. `replay` is the mixer's replay buffer."""
    settings = team_settings_of(backend.job)
    weights = inputs.get("weights") or initial_mixer_weights(
        backend.job.seed, settings.agents, inputs["replay"].observation_size, settings.mixer_width, backend.dtype
    )
    return UpdateSession(backend, {**inputs, "weights": weights}, params)
