"""The test oracle that checks multi-agent reinforcement learning after a simulation with injected faults.

Each agent is a task with a slot (its number), a network and a replay buffer. A further task may train a mixing network,
which combines the agents' values. The oracle runs the real ops (named tensor computations) of all tasks on small
networks and short episodes, which all have the same length. A crash can make a round's episodes be played more than
once, and each time is called a play. The oracle checks that:

- in all tasks, the replay buffer holds the transitions of the same play of each earlier round, and none twice;
- a network has learned from each round at most once and in order, and its optimiser has counted just those updates;
- the running totals in the history are the sums of its rounds;
- if no replay buffer and no checkpoint was lost, the history and the networks equal those of a run in a single process,
  bit for bit.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import cache
from itertools import accumulate
from typing import Any
from weakref import WeakKeyDictionary

import msgspec
import numpy as np

from fog_learning.core.arrays import Array
from fog_learning.core.backend import OpResult, open_backend
from fog_learning.job.sections import JobFile
from fog_learning.methods.marl.plan import team_settings_of
from fog_sim.local import LocalRun, run_local
from fog_testkit.campaigns.oracles.base import Verdict


@cache
def _undisturbed_run(job: bytes) -> LocalRun:
    return run_local(msgspec.json.decode(job, type=JobFile))


def _tensor_bytes(tensors: Mapping[str, Any]) -> bytes:
    return b"".join(np.asarray(tensors[name]).tobytes() for name in sorted(tensors))


class MarlTeamOracle:
    """Wraps the torch backend, and records what its ops do."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        self._backend = open_backend("torch", job, slots, roster_size, device="cpu", threads=1)
        self._job = job
        self._plan = team_settings_of(job)
        """`updates` is the number of optimiser steps in a round. With `share`, the agents' networks are averaged, and
        that one network is the job's result.
        """
        self._slots = dict(slots)
        self.violations: list[str] = []
        self._open_episodes: dict[int, tuple[int, list[Array]]] = {}
        """Identity of an open environment -> (its round, the actions so far)."""
        self._played_episodes: dict[int, list[dict[int, tuple[Array, ...]]]] = defaultdict(list)
        """The plays of each round.

        A play maps a slot, or -1 for the mixing network, to its (observations, next observations, actions, rewards).
        """
        self._consistent_episodes: dict[tuple[tuple[int, ...], int], set[int]] = {}
        """For each (cursor, round), the plays that match the replay buffers of all tasks.

        A cursor marks the end of a replay buffer: (last round, id after the last transition, that round's attempt).
        """
        self._rounds_in_training: WeakKeyDictionary[Any, tuple[int, ...]] = WeakKeyDictionary()
        """For each training in progress, the rounds that its network will have learned from."""
        self._rounds_by_optimizer: dict[bytes, tuple[int, ...]] = {b"": ()}
        """State of an optimiser -> the rounds in it."""
        self._last_checkpoints: dict[str, tuple[bytes, tuple[int, ...]]] = {}
        """The network in each task's newest checkpoint, and the rounds that it has learned from."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        # `playing` is an environment in mid-episode, `practice` a training in progress, `opt` an optimiser's state, and
        # `first` the id of the oldest transition to train on. For `step_episodes`, `argument` is the agents' actions.
        starts_training = "replay" in inputs and "first" in params
        earlier_rounds = self._rounds_by_optimizer[_tensor_bytes(inputs.get("opt", {}))] if starts_training else ()
        outputs, metrics = self._backend.run(op, task, inputs, params)
        if op == "begin_episodes":
            self._open_episodes[id(outputs["playing"])] = (int(params["round"]), [])
        if op == "step_episodes":
            self._record_step(inputs["playing"], inputs["argument"], is_last_step="transitions" in metrics)
        if starts_training:
            self._check_replay(task, inputs["replay"], int(params["first"]))
            self._rounds_in_training[outputs["practice"]] = (*earlier_rounds, int(params["round"]))
        if "practice" in outputs and outputs["practice"].is_finished:
            rounds = self._rounds_in_training[outputs["practice"]]
            self._rounds_by_optimizer[_tensor_bytes(outputs["opt"])] = rounds
            optimizer_steps = int(outputs["opt"]["#steps"])
            if list(rounds) != sorted(set(rounds)) or optimizer_steps != len(rounds) * self._plan.updates:
                self.violations.append(f"{task} has {optimizer_steps} updates of the rounds {rounds}")
        return outputs, metrics

    def on_checkpoint(self, task: str, machine: Any, blobs: Mapping[str, memoryview]) -> None:
        """Record the network in a task's checkpoint. `machine` is the task's state, and `blobs` its stored tensors."""
        weights, opt = (
            _tensor_bytes(self.decode(blobs[ref.digest])) if ref else b""
            for ref in (machine.network_state.weights, machine.network_state.opt)
        )
        self._last_checkpoints[task] = (weights, self._rounds_by_optimizer[opt])

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Check a finished job, given its status and its final weights."""
        # In the reference run, `numbers` holds a round's metrics, and `own` each agent's final network.
        history = status["history"]
        reference = _undisturbed_run(msgspec.json.encode(self._job))
        violations = [
            f"{total} is not the sum of the rounds' {per_round}"
            for total, per_round in (("updates_so_far", "updates"), ("transitions_so_far", "examples"))
            if [record[total] for record in history] != list(accumulate(record[per_round] for record in history))
        ]
        rounds = tuple(record["round"] for record in history if record["updates"])
        replay_sizes = [record["replay"] for record in history]
        expected_replay_sizes = [record.numbers["replay"] for record in reference.history]
        nothing_lost = replay_sizes == expected_replay_sizes and all(
            learned == rounds for network, learned in self._last_checkpoints.values() if network
        )
        if nothing_lost:
            if any(
                record[name] != value
                for record, expected in zip(history, reference.history, strict=True)
                for name, value in expected.numbers.items()
            ):
                violations.append("nothing was lost, and the history differs from the undisturbed run's")
            networks = [self._last_checkpoints[task][0] for task in sorted(self._slots, key=self._slots.__getitem__)]
            if networks != [_tensor_bytes(reference.own.get(slot, reference.weights)) for slot in slots]:
                violations.append("nothing was lost, and the agents' networks differ from the undisturbed run's")
        if (
            self._plan.share
            and nothing_lost
            and _tensor_bytes(self.decode(weights)) != _tensor_bytes(reference.weights)
        ):
            violations.append("nothing was lost, and the result differs from the undisturbed run's")
        return Verdict([*self.violations, *violations], nothing_lost)

    def _record_step(self, environment: Any, moves: Iterable[bytes], is_last_step: bool) -> None:
        round_number, actions = self._open_episodes[id(environment)]
        actions.append(np.stack([np.frombuffer(agent_moves, np.uint8) for agent_moves in moves], axis=1))
        if not is_last_step:
            return
        observed = [environment.first_observed, *(step.observed for step in environment.steps)]
        observations = np.stack([snapshot.observations for snapshot in observed])
        states = np.stack([snapshot.state for snapshot in observed])
        rewards = np.stack([step.team for step in environment.steps])  # the reward of the team as a whole
        all_actions = np.stack(actions)
        by_task = {slot: (observations[:, :, slot], all_actions[:, :, slot]) for slot in range(self._plan.slots)}
        by_task[-1] = (states, 0 * rewards)  # the mixing network sees the global state, and takes no actions
        play = {}
        for slot, (task_observations, task_actions) in by_task.items():
            columns = (task_observations[:-1], task_observations[1:], task_actions, rewards)
            play[slot] = tuple(np.concatenate(column[:, : self._plan.episodes]) for column in columns)
        self._played_episodes[round_number].append(play)

    def _check_replay(self, task: str, replay: Any, first: int) -> None:
        """Check that a replay buffer, from the transition `first` on, holds the same plays as those of other tasks."""
        transitions_per_round = self._plan.episodes * self._plan.environment.steps
        slot = self._slots.get(task, -1)
        last_round = replay.cursor[0]
        if replay.end_id != transitions_per_round * last_round:
            self.violations.append(f"{task} has transitions up to {replay.end_id} after round {last_round}")
            return
        for round_number in range(first // transitions_per_round + 1, last_round + 1):
            ids = np.arange(
                max(first, (round_number - 1) * transitions_per_round), round_number * transitions_per_round
            )
            rows = replay.get_transitions(ids)
            matching = {
                index
                for index, play in enumerate(self._played_episodes[round_number])
                if all(
                    np.array_equal(column[ids % transitions_per_round], stored)
                    for column, stored in zip(play[slot], rows, strict=False)
                )
            }
            key = (replay.cursor, round_number)
            consistent = matching & self._consistent_episodes.get(key, matching)
            self._consistent_episodes[key] = consistent
            if not consistent:
                self.violations.append(
                    f"{task} draws other transitions of round {round_number} than "
                    f"{'the others' if matching else 'were played'}"
                )
