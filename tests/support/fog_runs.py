"""Runs the method `fog`, which averages models in a tree of clusters, under random schedules of faults.

Stand-ins replace the ops (the named tensor computations), so that tests can check every mean. Their weights are
[parameter, share of slot 0, share of slot 1, …], where a slot is one trainer's numbered part of the data. Training
halves the parameter and adds an increment. The shares show how much each slot has contributed.
"""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Event, Finish, Peer, ReportMetric, RunOp, SaveCheckpoint
from fog_common.wire.facts import NodeLink
from fog_learning.job.sections import JobFile, Stragglers, Train
from fog_testkit.standins.shares_ops import OPS, SLOTS, examples, expected_shares, training_increment
from support.schedules import FaultRates, RandomSchedule, TaskHost
from support.trees import star


def job(rounds: int = 3, stragglers: Stragglers = Stragglers(), **method: Any) -> JobFile:
    return JobFile(
        "test", {"name": "fog", **method}, {"name": "mlp"}, train=Train(rounds=rounds), stragglers=stragglers
    )


class RoundChecker:
    """Watches each step of a run, and checks the weights of every round that the tree's root checkpoints.

    Each slot must count once, in proportion to its examples, and must have trained from the previous round's weights. A
    `tolerance` of 0 turns these checks off. In any case, no cluster's head may average the same round twice.
    """

    def __init__(self, tolerance: float = 1e-9) -> None:
        self.tolerance = tolerance
        self.errors: list[float] = []
        """The consensus errors that the tasks have reported."""
        self.rounds: dict[int, list[float]] = {0: [0.0] * (1 + SLOTS)}
        self.included_slots: dict[int, list[int]] = {}
        self.means: dict[str, list[Any]] = {}
        """The tags (ids) of the averaging ops that each running instance of a cluster's head has requested."""

    def __call__(self, schedule: RandomSchedule, host: TaskHost, event: Event, commands: list[Command]) -> None:
        for command in commands:
            if isinstance(command, ReportMetric) and command.name == "consensus_error":
                self.errors.append(command.value)
            if isinstance(command, RunOp) and command.op in ("mean", "join", "spread"):
                lineage = host.machine.head.call_state.lineage  # type: ignore[union-attr]
                instance_key = f"{host.peer.task}/{host.peer.incarnation}/{lineage}/{command.op}"
                assert command.tag not in self.means.setdefault(instance_key, []), "one round was averaged twice"
                self.means[instance_key].append(command.tag)
            if isinstance(command, SaveCheckpoint) and host.peer.task == "root" and command.label:
                blob = schedule._blob(host, host.machine.weights)  # type: ignore[union-attr]
                self.check(command.label, schedule.contents[blob.digest], host.machine)

    def check(self, round_number: int, weights: list[float], root: Any) -> None:
        slots = [slot for slot in range(SLOTS) if abs(weights[1 + slot]) > 1e-4]
        self.rounds[round_number] = weights
        self.included_slots[round_number] = slots
        if self.tolerance:
            assert weights[1:] == pytest.approx(expected_shares(slots), abs=self.tolerance)
            before = self.rounds[round_number - 1][0]
            total_examples = sum(examples(slot) for slot in slots)
            weighted_sum = sum(examples(slot) * (0.5 * before + training_increment(slot)) for slot in slots)
            assert weights[0] == pytest.approx(weighted_sum / total_examples, abs=self.tolerance)
            record = root.round_log.record(round_number)
            assert record is not None
            assert record.numbers["slots"] == len(slots)
            assert record.examples == total_examples


def run(
    peers: tuple[Peer, ...], spec: JobFile, seed: int = 0, faults: FaultRates = FaultRates(), tolerance: float = 1e-9
) -> tuple[RandomSchedule, Finish, RoundChecker]:
    """Run a job on the tasks `peers`, and return the schedule, the root's final command and the checker."""
    checker = RoundChecker(tolerance)
    schedule = RandomSchedule(spec, 0, OPS, seed, faults, checker, peers)
    return schedule, schedule.run(), checker


def weights_of(schedule: RandomSchedule, finish: Finish) -> list[float]:
    assert not finish.why, finish.why
    ref = finish.refs["weights"]
    value: list[float] = schedule.contents[ref.digest]  # type: ignore[union-attr]
    return value


def cluster_with_slow_link(bytes_s: float, byte_j: float, rtt_s: float = 0.02, members: int = 4) -> tuple[Peer, ...]:
    """Return a server and its trainers. The last trainer's link is as given, and the others' are ten times as good.

    Args:
        bytes_s: The bandwidth in bytes per second.
        byte_j: The energy per byte in joules.
        rtt_s: The round-trip time in seconds.
    """
    server, *trainers = star(members)
    links = [(10 * bytes_s, byte_j / 10, rtt_s / 10)] * (members - 1) + [(bytes_s, byte_j, rtt_s)]
    facts = [
        NodeLink(bandwidth_bytes_s=rate, byte_j=joules, rtt_s=round_trip_s) for rate, joules, round_trip_s in links
    ]
    return server, *(replace(peer, link=link) for peer, link in zip(trainers, facts, strict=True))
