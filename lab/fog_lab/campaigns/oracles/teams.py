"""The book of a team that learns to act: the real ops, on small networks and short episodes of one length.

- the ids from which a round draws are, in all tasks, the transitions of one and the same playing of each earlier round: none is stored twice;
- a network has learned of each round at most once, in order, and its optimiser has counted just these updates;
- the sums in the history are those of its rounds;
- if no replay and no Save was lost, history and networks are those of an undisturbed run in one process, bit for bit.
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

from fog_lab.campaigns.oracles.base import Verdict
from fog_learning.core.arrays import Array
from fog_learning.core.backend import OpResult, open_backend
from fog_learning.job.sections import JobFile
from fog_learning.research.marl.plan import team_plan
from fog_sim.local import LocalRun, run_local


@cache
def _undisturbed(job: bytes) -> LocalRun:
    return run_local(msgspec.json.decode(job, type=JobFile))


def _bits(tensors: Mapping[str, Any]) -> bytes:
    return b"".join(np.asarray(tensors[name]).tobytes() for name in sorted(tensors))


class TeamBook:
    """Stands for the backend of torch."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        self._backend = open_backend("torch", job, slots, roster_size, device="cpu", threads=1)
        self._job, self._plan, self._slots = job, team_plan(job), dict(slots)
        self.violations: list[str] = []
        self._running: dict[int, tuple[int, list[Array]]] = {}
        """Identity of an open environment -> (its round, the actions so far)."""
        self._plays: dict[int, list[dict[int, tuple[Array, ...]]]] = defaultdict(list)
        """Round -> its playings: slot, or -1 for the mixer -> the columns of its transitions."""
        self._agreed: dict[tuple[tuple[int, ...], int], set[int]] = {}
        """(cursor, round) -> the playings that fit the replays of all tasks."""
        self._practising: WeakKeyDictionary[Any, tuple[int, ...]] = WeakKeyDictionary()
        self._learned: dict[bytes, tuple[int, ...]] = {b"": ()}
        """State of an optimiser -> the rounds in it."""
        self._last: dict[str, tuple[bytes, tuple[int, ...]]] = {}
        """Task -> (network, rounds in it) of its newest Save."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        begins = "replay" in inputs and "first" in numbers
        before = self._learned[_bits(inputs.get("opt", {}))] if begins else ()
        outputs, measured = self._backend.run(op, task, inputs, numbers)
        if op == "begin_episodes":
            self._running[id(outputs["playing"])] = (int(numbers["round"]), [])
        if op == "step_episodes":
            self._stepped(inputs["playing"], inputs["argument"], over="transitions" in measured)
        if begins:
            self._compare(task, inputs["replay"], int(numbers["first"]))
            self._practising[outputs["practice"]] = (*before, int(numbers["round"]))
        if "practice" in outputs and outputs["practice"].over:
            rounds = self._learned[_bits(outputs["opt"])] = self._practising[outputs["practice"]]
            if list(rounds) != sorted(set(rounds)) or int(outputs["opt"]["#steps"]) != len(rounds) * self._plan.updates:
                self.violations.append(f"{task} has {int(outputs['opt']['#steps'])} updates of the rounds {rounds}")
        return outputs, measured

    def saved(self, task: str, machine: Any, blobs: Mapping[str, memoryview]) -> None:
        weights, opt = (_bits(self.decode(blobs[ref.digest])) if ref else b"" for ref in (machine.learning.weights, machine.learning.opt))
        self._last[task] = (weights, self._learned[opt])

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """status: as fogctl prints it."""
        history, calm = status["history"], _undisturbed(msgspec.json.encode(self._job))
        wrong = [
            f"{total} is not the sum of the rounds' {each}"
            for total, each in (("updates_so_far", "updates"), ("transitions_so_far", "examples"))
            if [record[total] for record in history] != list(accumulate(record[each] for record in history))
        ]
        rounds = tuple(record["round"] for record in history if record["updates"])
        whole = [record["replay"] for record in history] == [record.numbers["replay"] for record in calm.history]
        whole = whole and all(learned == rounds for network, learned in self._last.values() if network)
        if whole:
            if any(record[name] != value for record, due in zip(history, calm.history, strict=True) for name, value in due.numbers.items()):
                wrong.append("nothing was lost, and the history differs from the undisturbed run's")
            networks = [self._last[task][0] for task in sorted(self._slots, key=self._slots.__getitem__)]
            if networks != [_bits(calm.own.get(slot, calm.weights)) for slot in slots]:
                wrong.append("nothing was lost, and the agents' networks differ from the undisturbed run's")
        if self._plan.share and whole and _bits(self.decode(weights)) != _bits(calm.weights):
            wrong.append("nothing was lost, and the result differs from the undisturbed run's")
        return Verdict([*self.violations, *wrong], whole)

    def _stepped(self, playing: Any, moves: Iterable[bytes], over: bool) -> None:
        number, actions = self._running[id(playing)]
        actions.append(np.stack([np.frombuffer(own, np.uint8) for own in moves], axis=1))
        if not over:
            return
        observed = [playing.first, *(step.observed for step in playing.steps)]
        seen, states = np.stack([each.observations for each in observed]), np.stack([each.state for each in observed])
        rewards, moved = np.stack([step.team for step in playing.steps]), np.stack(actions)
        by_task = {slot: (seen[:, :, slot], moved[:, :, slot]) for slot in range(self._plan.slots)} | {-1: (states, 0 * rewards)}
        self._plays[number].append(
            {
                slot: tuple(np.concatenate(column[:, : self._plan.episodes]) for column in (sights[:-1], sights[1:], done, rewards))
                for slot, (sights, done) in by_task.items()
            }
        )

    def _compare(self, task: str, replay: Any, first: int) -> None:
        each, slot = self._plan.episodes * self._plan.environment.steps, self._slots.get(task, -1)
        if replay.end != each * replay.cursor[0]:
            self.violations.append(f"{task} has transitions up to {replay.end} after round {replay.cursor[0]}")
            return
        for number in range(first // each + 1, replay.cursor[0] + 1):
            ids = np.arange(max(first, (number - 1) * each), number * each)
            rows = replay.rows(ids)
            fitting = {
                index
                for index, play in enumerate(self._plays[number])
                if all(np.array_equal(column[ids % each], held) for column, held in zip(play[slot], rows, strict=False))
            }
            agreed = self._agreed[replay.cursor, number] = fitting & self._agreed.get((replay.cursor, number), fitting)
            if not agreed:
                self.violations.append(f"{task} draws other transitions of round {number} than {'the others' if fitting else 'were played'}")
