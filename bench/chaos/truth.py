"""The conditions that a job fulfils after faults. With the stand-in's whole numbers its weights follow from its history, number by number."""

from __future__ import annotations

import json
from array import array
from collections.abc import Collection, Mapping, Sequence
from functools import cache
from itertools import combinations
from typing import Any

from blake3 import blake3

from fog_common.runtime.machine import RoundRecord
from fog_lab.campaigns.oracles.base import unlike_one_process
from fog_learning.validation.job_reader import job_from
from fog_sim.local import run_local
from fog_sim.standins.integers import SIZE, StandinBackend, Value, examples, gain

Tree = tuple["int | Tree", ...]
"""Slots, and clusters whose mean is taken before that of the whole."""


def slots_of(count: float, slots: Sequence[int]) -> tuple[int, ...] | None:
    """The slots whose examples add up to `count`; None if none do. Up to three slots every sum is another one."""
    for number in range(1, len(slots) + 1):
        for chosen in combinations(slots, number):
            if sum(examples(slot) for slot in chosen) == count:
                return chosen
    return None


def mean(value: int, number: int, members: Collection[int], tree: Tree) -> tuple[int, int]:
    """(every number of the weights after round `number`, examples in them): the mean of the updates of these slots, cluster by cluster.

    value: every number of the weights before. (0, 0) without a slot of the tree.
    """
    parts = [
        mean(value, number, members, part) if isinstance(part, tuple) else (value + gain(part, number), examples(part))
        for part in tree
        if isinstance(part, tuple) or part in members
    ]
    n = sum(each for _, each in parts)
    return sum(each * trained for trained, each in parts) // max(1, n), n


def digest(value: int) -> str:
    """Digest of weights whose numbers are all `value`."""
    return str(blake3(StandinBackend.encode(Value(array("q", [value] * SIZE)))).hexdigest())


def digest_of(rounds: Sequence[tuple[int, Sequence[int]]]) -> str:
    """Digest of the final weights if exactly these slots are in the means of these rounds."""
    value = 0
    for number, slots in rounds:
        value, _ = mean(value, number, slots, tuple(slots))
    return digest(value)


def violations(status: Mapping[str, Any], rounds: int, slots: Sequence[int]) -> list[str]:
    """Of a finished job: rounds missing or out of order, a slot counted twice, weights that are not those of the history."""
    history = status["history"]
    found = _out_of_order(history, rounds)
    members = []
    for record in history:
        chosen = slots_of(record["examples"], slots)
        if chosen is None or len(chosen) != record["updates"]:
            found.append(f"round {record['round']}: {record['updates']} updates of {record['examples']} examples are no set of slots")
        else:
            members.append((record["round"], chosen))
    if not found and status["digest"] != digest_of(members):
        found.append("the final weights are not those that follow from the history")
    return found


def violations_of_sources(status: Mapping[str, Any], rounds: int, method: Mapping[str, Any], slots: Sequence[int]) -> list[str]:
    """Of a finished job with one model over several sources. method: its `method` section."""
    return _out_of_order(status["history"], rounds) or unlike_one_process(status["history"], status["digest"], method, slots)


def violations_of_team(status: Mapping[str, Any], rounds: int) -> list[str]:
    """Of an ended job of a team: rounds missing or out of order, an update or a transition counted twice, no update in the last round."""
    history, updates, transitions = status["history"], 0, 0
    found = _out_of_order(history, rounds)
    for record in history:
        updates, transitions = updates + record["updates"], transitions + record["examples"]
        if (told := (record["updates_so_far"], record["transitions_so_far"])) != (updates, transitions):
            found.append(f"round {record['round']} reports {told} updates and transitions so far, the rounds have {(updates, transitions)}")
    return found or ([] if history[-1]["updates"] else ["the last round has no update"])


def unlike_team(history: Sequence[Mapping[str, Any]], spec: Mapping[str, Any]) -> list[str]:
    """The first of these rounds whose numbers are not those of the same job in one process."""
    for record, wanted in zip(history, _undisturbed(json.dumps({**spec, "name": "team"})), strict=False):
        if (numbers := {name: record.get(name) for name in wanted.numbers}) != wanted.numbers:
            return [f"round {record['round']} has {numbers}, without faults {wanted.numbers}"]
    return []


@cache
def _undisturbed(spec: str) -> tuple[RoundRecord, ...]:
    return run_local(job_from(json.loads(spec))).history


def _out_of_order(history: Sequence[Mapping[str, Any]], rounds: int) -> list[str]:
    numbers = [record["round"] for record in history]
    return [] if numbers == list(range(1, rounds + 1)) else [f"closed rounds {numbers[:3]}…{numbers[-3:]}, expected 1 to {rounds}"]


def whole(status: Mapping[str, Any], slots: Sequence[int]) -> bool:
    """Every round held the updates of all slots."""
    return all(record["updates"] == len(slots) for record in status["history"])
