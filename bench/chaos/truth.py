"""Checks that a job's result is right although faults have hit it.

The training data is divided into numbered slots, one per node. Most test jobs use the stand-in backend, which computes
on integers: training adds a known increment to all weights, and each slot has a known number of examples. So the
example counts in a job's history show which slots each round has averaged, and the exact weights follow from that. Jobs
of other kinds are compared with a run in one process.
"""

from __future__ import annotations

import json
from array import array
from collections.abc import Collection, Mapping, Sequence
from functools import cache
from itertools import combinations
from typing import Any

from blake3 import blake3

from fog_common.runtime.machine import RoundRecord
from fog_learning.validation.job_reader import job_from
from fog_sim.local import run_local
from fog_testkit.campaigns.oracles.base import compare_with_one_process
from fog_testkit.standins.integers import DEFAULT_SIZE, StandinBackend, Value, examples, training_increment

Tree = tuple["int | Tree", ...]
"""Slots, and nested tuples for clusters, each of which is averaged before it enters its parent's mean."""


def slots_with_examples(example_count: float, slots: Sequence[int]) -> tuple[int, ...] | None:
    """Return the slots whose examples add up to `example_count`, or None. For up to three slots they are unique."""
    for subset_size in range(1, len(slots) + 1):
        for chosen in combinations(slots, subset_size):
            if sum(examples(slot) for slot in chosen) == example_count:
                return chosen
    return None


def expected_mean(value: int, round_number: int, members: Collection[int], tree: Tree) -> tuple[int, int]:
    """Return the value of every weight after a round, and the number of examples behind it.

    `value` is that of every weight before the round. The updates of the slots in `members` are averaged cluster by
    cluster. The result is (0, 0) if none of them is in the tree.
    """
    weighted_sum = total_examples = 0
    for child in tree:
        if isinstance(child, tuple):
            child_value, child_examples = expected_mean(value, round_number, members, child)
        elif child in members:
            child_value = value + training_increment(child, round_number)
            child_examples = examples(child)
        else:
            continue
        weighted_sum += child_examples * child_value
        total_examples += child_examples
    return weighted_sum // max(1, total_examples), total_examples


def uniform_weights_digest(value: int) -> str:
    """Return the digest of a stand-in model whose weights all equal `value`."""
    return str(blake3(StandinBackend.encode(Value(array("q", [value] * DEFAULT_SIZE)))).hexdigest())


def expected_digest(rounds: Sequence[tuple[int, Sequence[int]]]) -> str:
    """Return the digest of the final weights, given each round's number and the slots that it averaged."""
    value = 0
    for round_number, slots in rounds:
        value, _ = expected_mean(value, round_number, slots, tuple(slots))
    return uniform_weights_digest(value)


def star_violations(status: Mapping[str, Any], rounds: int, slots: Sequence[int]) -> list[str]:
    """Check a finished FedAvg job for missing or misordered rounds, slots counted twice, and wrong weights."""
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
    """Check a finished job that trains one model on the features of several nodes. `method` is its method section."""
    return _round_order_violations(status["history"], rounds) or compare_with_one_process(
        status["history"], status["digest"], method, slots
    )


def team_violations(status: Mapping[str, Any], rounds: int) -> list[str]:
    """Check an ended job of multi-agent reinforcement learning.

    Its rounds must be complete and in order, no update or transition may count twice, and the last round must have an
    update.
    """
    history = status["history"]
    updates = 0
    transitions = 0
    problems = _round_order_violations(history, rounds)
    for record in history:
        updates += record["updates"]
        transitions += record["examples"]
        reported = (record["updates_so_far"], record["transitions_so_far"])
        if reported != (updates, transitions):
            problems.append(
                f"round {record['round']} reports {reported} updates and transitions so far, "
                f"the rounds have {(updates, transitions)}"
            )
    return problems or ([] if history[-1]["updates"] else ["the last round has no update"])


def team_mismatches(history: Sequence[Mapping[str, Any]], spec: Mapping[str, Any]) -> list[str]:
    """Describe the first round whose metrics differ from those of the same job in one process, if there is one."""
    for record, expected in zip(history, _fault_free_history(json.dumps({**spec, "name": "team"})), strict=False):
        expected_metrics = expected.numbers
        metrics = {name: record.get(name) for name in expected_metrics}
        if metrics != expected_metrics:
            return [f"round {record['round']} has {metrics}, without faults {expected_metrics}"]
    return []


@cache
def _fault_free_history(spec: str) -> tuple[RoundRecord, ...]:
    return run_local(job_from(json.loads(spec))).history


def _round_order_violations(history: Sequence[Mapping[str, Any]], rounds: int) -> list[str]:
    round_numbers = [record["round"] for record in history]
    if round_numbers != list(range(1, rounds + 1)):
        return [f"closed rounds {round_numbers[:3]}…{round_numbers[-3:]}, expected 1 to {rounds}"]
    return []


def has_all_updates(status: Mapping[str, Any], slots: Sequence[int]) -> bool:
    """Return whether every round included the updates of all slots."""
    return all(record["updates"] == len(slots) for record in status["history"])
