"""A plain torch reference for tests of `marl`, the method for multi-agent reinforcement learning.

A team of agents learns Q-networks independently, by value decomposition (VDN, Sunehag et al. 2018), or with a mixing
network (QMIX, Rashid et al. 2018). `TeamRun` runs a job in the simulator and records it. `ReferenceTeam` then repeats
the training in one process, with ordinary modules, autograd and Adam. From the product it takes only the initial
weights, the ids of the batches, and the recorded experience.

Each agent and the mixer is a task of the job. A task appends one entry for each round to its replay log, and `seen` in
an entry holds its observations.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from copy import deepcopy
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import elu, mse_loss

from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.methods.marl.ops.mixing import initial_mixer_weights
from fog_learning.methods.marl.ops.replay import sample_batch_ids
from fog_learning.methods.marl.plan import team_settings_of
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.world import Simulation

State = dict[str, Tensor]


class TeamRun:
    """Runs a job in the simulator, and records the results of its ops (named tensor computations)."""

    def __init__(self, job: JobFile) -> None:
        self.job = job
        self.entries: dict[str, list[Arrays]] = defaultdict(list)
        """Each task's entries of the replay log, by round."""
        self.states: dict[str, list[State]] = defaultdict(list)
        """Each task's weights after each of its updates."""
        self.losses: list[float] = []
        """The loss of each update that went through the mixer."""
        self.world = Simulation(job.nodes.count or 0, PRESETS["lan"], self._open)
        self.status = self.world.run(self.world.submit(job_spec(job)), 600.0)
        assert self.status["state"] == "finished", self.status["line"]

    def _open(self, *arguments: Any) -> Any:
        backend, costs = torch_backend(*arguments)
        self.backend: Any = backend
        self._run = backend.run
        self.backend.run = self._run_and_record
        return backend, costs

    def _run_and_record(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        outputs, metrics = self._run(op, task, inputs, params)
        if op == "remember":
            self.entries[task].append(Arrays.decode(inputs["log"].read(inputs["log"].entry_numbers()[-1])))
        if op in ("learn", "learn_alone", "mix"):
            self.states[task].append(deepcopy(dict(outputs.get("weights") or inputs["practice"].weights)))
        if op in ("add_errors", "mix"):
            self.losses.append(metrics["loss"])
        return outputs, metrics


class Transitions(NamedTuple):
    """All transitions of one task. A transition's id is its index in these tensors."""

    observation: Tensor
    next_observation: Tensor
    action: Tensor
    reward: Tensor
    is_terminal: Tensor

    @classmethod
    def of(cls, entries: list[Arrays], dtype: torch.dtype) -> Transitions:
        rows = [
            (
                entry["seen"][step, episode].tolist(),
                entry["seen"][step + 1, episode].tolist(),
                [int(entry["actions"][step, episode]) if "actions" in entry else 0],
                float(entry["rewards"][step, episode]),
                bool(entry["terminal"][episode] and step + 1 == length),
            )
            for entry in entries
            for step in range(len(entry["rewards"]))
            for episode, length in enumerate(entry["lengths"])
            if step < length
        ]
        kinds = (dtype, dtype, torch.int64, dtype, torch.bool)
        return cls(
            *(torch.tensor(column, dtype=kind) for column, kind in zip(zip(*rows, strict=True), kinds, strict=True))
        )

    def select(self, ids: Tensor) -> Transitions:
        return Transitions(*(column[ids] for column in self))


class Hypernetworks(nn.Module):
    """The mixing network of QMIX. With `textbook` it uses batched matrix products, as the authors' code does."""

    def __init__(self, agents: int, state: int, width: int, textbook: bool) -> None:
        super().__init__()
        self.w1 = nn.Linear(state, agents * width)
        self.b1 = nn.Linear(state, width)
        self.w2 = nn.Linear(state, width)
        self.v1 = nn.Linear(state, width)
        self.v2 = nn.Linear(width, 1)
        self.textbook = textbook

    def forward(self, q: Tensor, state: Tensor) -> Tensor:
        hidden_weights = self.w1(state).abs().unflatten(1, (q.shape[1], -1))
        output_weights = self.w2(state).abs()
        state_value = self.v2(self.v1(state).relu())
        if self.textbook:
            hidden = elu(torch.bmm(q[:, None], hidden_weights) + self.b1(state)[:, None])
            return (torch.bmm(hidden, output_weights[..., None])[:, 0] + state_value)[:, 0]
        hidden = elu((q[..., None] * hidden_weights).sum(1) + self.b1(state))
        return (hidden * output_weights).sum(1) + state_value[:, 0]


class TeamStep(NamedTuple):
    loss: float
    """The team's loss, or the mean of the agents' losses if each learns alone."""
    states: dict[str, State]
    """Each task's weights after the update and before any averaging. The next update overwrites them."""


class ReferenceTeam:
    """Repeats the training of a recorded run.

    With `textbook`, the loss is computed as the papers write it. Otherwise its sums are in the same order as on the
    nodes, so that they round in the same way.
    """

    def __init__(self, run: TeamRun, textbook: bool) -> None:
        self.run = run
        self.plan = team_settings_of(run.job)
        self.textbook = textbook
        dtype = run.backend.dtype
        self.agents = [f"agent-{slot}" for slot in range(self.plan.slots)]
        self.transitions = {task: Transitions.of(entries, dtype) for task, entries in run.entries.items()}
        self.networks = nn.ModuleDict({task: run.backend.models.build_module() for task in self.agents})
        if self.plan.mix == "qmix":
            sizes = self.plan.agents, self.transitions["mixer"].observation.shape[1], self.plan.mixer_width
            self.networks["mixer"] = Hypernetworks(*sizes, textbook).to(dtype)
            self.networks["mixer"].load_state_dict(initial_mixer_weights(run.job.seed, *sizes, dtype))
        self.targets = deepcopy(self.networks).requires_grad_(False)

    def updates(self) -> Iterator[TeamStep]:
        job = self.run.job
        plan = self.plan
        transition_count = 0
        update_count = 0
        adam = torch.optim.Adam(self.networks.parameters(), lr=job.train.lr)
        for round_number, entry in enumerate(self.run.entries["agent-0"], 1):
            batches = ()
            if transition_count:
                oldest_id = max(0, transition_count - plan.replay)
                batches = sample_batch_ids(
                    job.seed, round_number, oldest_id, transition_count, plan.updates, job.train.batch_size
                )
            for ids in batches if transition_count >= job.train.batch_size else ():
                losses = self._losses(
                    {task: rows.select(torch.from_numpy(ids)) for task, rows in self.transitions.items()}
                )
                adam.zero_grad()
                torch.autograd.backward(losses)
                adam.step()
                update_count += 1
                if update_count % plan.target_every == 0:
                    self.targets.load_state_dict(self.networks.state_dict())
                states = {task: network.state_dict() for task, network in self.networks.items()}
                yield TeamStep(sum(loss.item() for loss in losses) / len(losses), states)
            if plan.share and update_count:
                self._average()
            transition_count += int(entry["lengths"].sum())

    def _losses(self, batch: dict[str, Transitions]) -> list[Tensor]:
        q = [
            self.networks[task](batch[task].observation).gather(1, batch[task].action).squeeze(1)
            for task in self.agents
        ]
        max_next_qs = [self.targets[task](batch[task].next_observation).max(1).values for task in self.agents]
        team = batch.get("mixer", batch["agent-0"])

        def discounted(value: Tensor) -> Tensor:
            return torch.where(team.is_terminal, 0.0, self.plan.discount * value)

        if self.plan.mix == "qmix":
            target = team.reward + discounted(self.targets["mixer"](torch.stack(max_next_qs, 1), team.next_observation))
            return [self._error(self.networks["mixer"](torch.stack(q, 1), team.observation), target)]
        if self.plan.mix != "vdn":
            return [
                self._error(agent_q, batch[task].reward + discounted(max_next_q))
                for task, agent_q, max_next_q in zip(self.agents, q, max_next_qs, strict=True)
            ]
        if self.textbook:
            return [mse_loss(torch.stack(q).sum(0), team.reward + discounted(torch.stack(max_next_qs).sum(0)))]
        error = team.reward + discounted(max_next_qs[0]) - q[0]
        for agent_q, max_next_q in zip(q[1:], max_next_qs[1:], strict=True):
            error = error + (discounted(max_next_q) - agent_q)
        return [error.square().mean()]

    def _error(self, value: Tensor, target: Tensor) -> Tensor:
        return mse_loss(value, target) if self.textbook else (target - value).square().mean()

    def _average(self) -> None:
        states = [self.networks[task].state_dict() for task in self.agents]
        mean = {name: torch.stack([state[name].double() for state in states]).mean(0) for name in states[0]}
        for task in self.agents:
            self.networks[task].load_state_dict(mean)
