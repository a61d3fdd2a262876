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
from fog_lab.campaigns.oracles.base import compare_with_one_process
from fog_learning.validation.job_reader import job_from
from fog_sim.local import run_local
from fog_sim.standins.integers import DEFAULT_SIZE, StandinBackend, Value, examples, training_increment

Tree = tuple["int | Tree", ...]
"""Slots, and clusters whose mean is taken before that of the whole."""


def slots_with_examples(example_count: float, slots: Sequence[int]) -> tuple[int, ...] | None:
    """The slots whose examples add up to `example_count`; None if none do. Up to three slots every sum is another one."""
    for subset_size in range(1, len(slots) + 1):
        for chosen in combinations(slots, subset_size):
            if sum(examples(slot) for slot in chosen) == example_count:
                return chosen
    return None


def expected_mean(value: int, round_number: int, members: Collection[int], tree: Tree) -> tuple[int, int]:
    """(every number of the weights after round `number`, examples in them): the mean of the updates of these slots, cluster by cluster.

    value: every number of the weights before. (0, 0) without a slot of the tree.
    """
    parts = [
        expected_mean(value, round_number, members, part)
        if isinstance(part, tuple)
        else (value + training_increment(part, round_number), examples(part))
        for part in tree
        if isinstance(part, tuple) or part in members
    ]
    total_examples = sum(each for _, each in parts)
    return sum(each * trained for trained, each in parts) // max(1, total_examples), total_examples


def uniform_weights_digest(value: int) -> str:
    """Digest of weights whose numbers are all `value`."""
    return str(blake3(StandinBackend.encode(Value(array("q", [value] * DEFAULT_SIZE)))).hexdigest())


def expected_digest(rounds: Sequence[tuple[int, Sequence[int]]]) -> str:
    """Digest of the final weights if exactly these slots are in the means of these rounds."""
    value = 0
    for round_number, slots in rounds:
        value, _ = expected_mean(value, round_number, slots, tuple(slots))
    return uniform_weights_digest(value)


def star_violations(status: Mapping[str, Any], rounds: int, slots: Sequence[int]) -> list[str]:
    """Of a finished job: rounds missing or out of order, a slot counted twice, weights that are not those of the history."""
    history = status["history"]
    problems = _round_order_violations(history, rounds)
    members = []
    for record in history:
        chosen = slots_with_examples(record["examples"], slots)
        if chosen is None or len(chosen) != record["updates"]:
            problems.append(
                f"round {record['round']}: "
                f"{record['updates']} updates of {record['examples']} examples are no set of slots"
            )
        else:
            members.append((record["round"], chosen))
    if not problems and status["digest"] != expected_digest(members):
        problems.append("the final weights are not those that follow from the history")
    return problems


def multi_source_violations(
    status: Mapping[str, Any], rounds: int, method: Mapping[str, Any], slots: Sequence[int]
) -> list[str]:
    """Of a finished job with one model over several sources. method: its `method` section."""
    return _round_order_violations(status["history"], rounds) or compare_with_one_process(
        status["history"], status["digest"], method, slots
    )


def team_violations(status: Mapping[str, Any], rounds: int) -> list[str]:
    """Of an ended job of a team: rounds missing or out of order, an update or a transition counted twice, no update in the last round."""
    history, updates, transitions = status["history"], 0, 0
    problems = _round_order_violations(history, rounds)
    for record in history:
        updates, transitions = updates + record["updates"], transitions + record["examples"]
        if (reported := (record["updates_so_far"], record["transitions_so_far"])) != (updates, transitions):
            problems.append(
                f"round {record['round']} reports {reported} updates and transitions so far, "
                f"the rounds have {(updates, transitions)}"
            )
    return problems or ([] if history[-1]["updates"] else ["the last round has no update"])


def team_mismatches(history: Sequence[Mapping[str, Any]], spec: Mapping[str, Any]) -> list[str]:
    """The first of these rounds whose numbers are not those of the same job in one process."""
    for record, expected in zip(history, _fault_free_history(json.dumps({**spec, "name": "team"})), strict=False):
        if (metrics := {name: record.get(name) for name in expected.numbers}) != expected.numbers:
            return [f"round {record['round']} has {metrics}, without faults {expected.numbers}"]
    return []


@cache
def _fault_free_history(spec: str) -> tuple[RoundRecord, ...]:
    return run_local(job_from(json.loads(spec))).history


def _round_order_violations(history: Sequence[Mapping[str, Any]], rounds: int) -> list[str]:
    round_numbers = [record["round"] for record in history]
    return (
        []
        if round_numbers == list(range(1, rounds + 1))
        else [f"closed rounds {round_numbers[:3]}…{round_numbers[-3:]}, expected 1 to {rounds}"]
    )


def has_all_updates(status: Mapping[str, Any], slots: Sequence[int]) -> bool:
    """Every round held the updates of all slots."""
    return all(record["updates"] == len(slots) for record in status["history"])
