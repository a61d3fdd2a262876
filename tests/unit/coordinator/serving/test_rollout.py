"""The rollout's state machine, with nodes that are a few lines each."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from fog_common.wire.api.rollouts import RolloutPolicy
from fog_common.wire.serving.deployment import ServingState, ShadowCounts
from fog_common.wire.types import LARGEST
from fog_coordinator.state.serving.rollout import FORWARD, IDLE_S, LOST_S, Assignment, NodeReport, Rollout
from fog_coordinator.state.serving.rollout_gates import failed_gates, pooled
from support.few import draws

GOOD = ShadowCounts(requests=200, agreed=196, active_p95_s=0.010, standby_p95_s=0.012)


class Nodes:
    """Nodes that answer with version 3, and a rollout of version 4."""

    def __init__(self, count: int = 4, **policy: Any) -> None:
        self.states = {f"n{index}": ServingState(3, (3,)) for index in range(count)}
        self.away: set[str] = set()
        self.deaf: set[str] = set()
        self.broken: set[str] = set()
        """Nodes on which version 4 does not load."""
        self.traffic: dict[str, float] = {}
        self.shadow = ShadowCounts()
        self.hung: list[str] = []
        self.now = 0.0
        self.rollout = Rollout(3, 4, RolloutPolicy(**policy), self.now)
        self.rollout.exported()

    def run(self, seconds: float = 5) -> str:
        for _ in range(int(seconds)):
            self.now += 1.0
            reports = {node: NodeReport(node not in self.away, state, self.traffic.get(node, 0.0)) for node, state in self.states.items()}
            self.hung += self.rollout.step(self.now, 1.0, reports)
            self.rollout = msgspec.msgpack.decode(msgspec.msgpack.encode(self.rollout), type=Rollout)  # as after a restart
            for node in self.states.keys() - self.away - self.deaf:
                self._obey(node, self.rollout.assignment(node))
        return self.rollout.phase

    def _obey(self, node: str, told: Assignment) -> None:
        failed = {4: "no such op\x1b[2J"} if node in self.broken and 4 in told[:2] else {}
        answering = self.states[node].answering if told.active in failed else told.active
        loaded = {answering, told.standby or answering} - failed.keys()
        shadow = self.shadow if told.shadow and not failed else ShadowCounts()
        self.states[node] = ServingState(answering, tuple(loaded), failed, self.rollout.attempt, shadow)

    @property
    def answering(self) -> list[int]:
        return [state.answering for state in self.states.values()]


@pytest.mark.parametrize(
    ("changes", "failed"),
    [
        ({}, []),
        ({"requests": 199}, None),
        ({"agreed": 195}, ["agreement"]),
        ({"standby_p95_s": 0.01201}, ["p95"]),
        ({"requests": 1000, "agreed": 980, "active_errors": 6, "standby_errors": 7}, []),
        ({"requests": 1000, "agreed": 980, "active_errors": 6, "standby_errors": 8}, ["errors"]),
        ({"active_p95_s": 4e-5, "standby_p95_s": 6e-5}, None),
        ({"active_p95_s": 4e-5, "standby_p95_s": 6e-5, "requests": 1000, "agreed": 1000}, ["p95"]),
    ],
)
def test_each_gate_holds_at_its_limit_and_fails_beyond(changes: dict[str, Any], failed: list[str] | None):
    gates = failed_gates(RolloutPolicy(), replace(GOOD, **changes))
    assert (None if gates is None else [each.gate for each in gates]) == failed


def test_canaries_count_by_their_requests():
    counts = pooled([ShadowCounts(150, 150, 0, 1, 1.0, 1.0), ShadowCounts(50, 40, 2, 0, 1.0, 3.0, 7), ShadowCounts()])
    assert counts == ShadowCounts(200, 190, 2, 1, 1.0, 1.5, 7)


@pytest.mark.parametrize(("count", "share", "canaries"), [(1, 0.1, 1), (4, 1e-9, 1), (30, 0.1, 3), (31, 0.1, 4), (100, 0.07, 7), (3, 1.0, 3)])
def test_the_share_of_canaries_is_rounded_up(count: int, share: float, canaries: int):
    nodes = Nodes(count, canary=share)
    nodes.run(2)
    assert sum(4 in state.loaded for state in nodes.states.values()) == canaries


def test_it_stays_a_canary_until_there_are_enough_requests():
    nodes = Nodes()
    nodes.shadow = replace(GOOD, requests=199)
    assert (nodes.run(300), nodes.answering) == ("canary", [3] * 4)
    nodes.shadow = GOOD
    assert (nodes.run(), nodes.answering, nodes.rollout.counts) == ("done", [4] * 4, GOOD)
    assert {state.loaded for state in nodes.states.values()} == {(4,)}


def test_the_busiest_node_is_the_canary_and_one_that_is_lost_or_idle_is_replaced():
    nodes = Nodes()
    nodes.traffic, nodes.away = {"n1": 1, "n2": 5, "n3": 9}, {"n3"}
    nodes.run(1)
    nodes.away.add("n2")
    nodes.run(LOST_S - 1)
    assert list(nodes.rollout.trials) == ["n2"]
    nodes.run(1)
    assert list(nodes.rollout.trials) == ["n1"]
    nodes.traffic = {"n0": 1}
    nodes.run(IDLE_S)
    assert list(nodes.rollout.trials) == ["n0"]


@pytest.mark.parametrize(
    ("liar", "attempt", "counts"),
    [
        ("n1", 1, GOOD),
        ("n1", 1, replace(GOOD, agreed=0)),
        ("n0", 0, GOOD),
        ("n0", 2, GOOD),
        ("n0", 1, replace(GOOD, agreed=201)),
        ("n0", 1, replace(GOOD, active_errors=201)),
        ("n0", 1, replace(GOOD, active_p95_s=1e9)),
        ("n0", 1, replace(GOOD, requests=LARGEST, agreed=LARGEST)),
    ],
)
def test_only_possible_counts_of_a_canary_in_this_attempt_count(liar: str, attempt: int, counts: ShadowCounts):
    nodes = Nodes()
    nodes.deaf, nodes.states[liar] = {liar}, ServingState(3, (3, 4), {} if (liar, attempt) == ("n0", 1) else {4: "lie"}, attempt, counts)
    assert (nodes.run(), nodes.rollout.counts.requests) == ("canary", 0)


def test_a_failure_while_switching_takes_all_back():
    nodes = Nodes(canary=0.0)
    nodes.run(1)
    nodes.broken = {"n3"}
    assert (nodes.run(1), nodes.answering) == ("switching", [4, 4, 4, 3])
    assert (nodes.run(), nodes.answering) == ("rolled_back", [3] * 4)
    assert nodes.rollout.why.startswith("n3: no such op") and nodes.rollout.why.isprintable()


def test_one_crash_is_chance_and_two_are_not():
    nodes = Nodes()
    nodes.run(1)
    for node in ("n0", "n1", "n1"):
        nodes.rollout.crashed(node, "killed by SIGSEGV")
    assert nodes.run() == "canary"
    nodes.rollout.crashed("n0", "killed by SIGSEGV")
    assert (nodes.run(), nodes.rollout.why) == ("rolled_back", "n0: its worker ended 2 times: killed by SIGSEGV")


@pytest.mark.parametrize(("loading", "hung", "cause"), [(0, [], "the file has not arrived"), (4, ["n0"], "loading does not finish")])
def test_a_worker_is_replaced_if_its_load_hangs_but_not_for_a_slow_download(loading: int, hung: list[str], cause: str):
    nodes = Nodes(load_timeout_s=10.0)
    nodes.deaf, nodes.states["n0"] = {"n0"}, ServingState(3, (3,), attempt=1, loading=loading)
    assert (nodes.run(10), nodes.run(1), nodes.hung) == ("canary", "rolling_back", hung)
    assert nodes.rollout.why.endswith(cause)


def test_a_late_node_that_fails_keeps_its_version_and_the_others_theirs():
    nodes = Nodes(canary=0.0)
    nodes.away, nodes.broken = {"n2", "n3"}, {"n3"}
    assert (nodes.run(300), nodes.rollout.assignment("n3")) == ("done", Assignment(4, 3, falls_back=True))
    nodes.away.clear()
    assert (nodes.run(), nodes.answering, nodes.rollout.assignment("n3")) == ("done", [4, 4, 4, 3], Assignment(3))
    nodes.broken.clear()
    nodes.rollout.retry(9.0)
    assert (nodes.run(), nodes.answering, nodes.rollout.behind) == ("done", [4] * 4, {})


NAMES = st.sampled_from(["n0", "n1", "n2"])
EVENTS = st.tuples(st.sampled_from([*["wait"] * 4, "away", "away", "deaf", "crash", "good", "good", "bad", "promote", "back"]), NAMES)


@settings(max_examples=draws(150))
@given(st.sets(NAMES, max_size=1), st.lists(EVENTS, min_size=8, max_size=30))
def test_whatever_happens_no_node_switches_unchecked_and_the_fleet_settles(broken: set[str], events: list[tuple[str, str]]):
    nodes, cleared = Nodes(3, load_timeout_s=4.0), False
    nodes.broken = broken
    for event, node in events:
        if event in ("away", "deaf"):
            getattr(nodes, event).symmetric_difference_update({node})
        elif event in ("good", "bad"):
            nodes.shadow = GOOD if event == "good" else replace(GOOD, agreed=0)
        elif event == "crash":
            nodes.rollout.crashed(node, "killed")
        elif event == "promote":
            nodes.rollout.promote()
        elif event == "back":
            nodes.rollout.go_back("by hand", nodes.states)
        cleared |= event in ("good", "promote")
        before, states = nodes.rollout.phase, dict(nodes.states)
        after = nodes.run(1)
        assert cleared or 4 not in nodes.answering
        assert before in FORWARD or after not in FORWARD
        if after == "switching" != before:
            assert all(4 in states[name].loaded for name in states.keys() - nodes.away)
        for name in states:
            told = nodes.rollout.assignment(name)
            assert {told.active, told.standby} - {None} <= nodes.rollout.versions() and told.active != told.standby
            assert name not in broken or told.active == 3 or told.falls_back, "a new worker would have nothing to answer with"
    nodes.away, nodes.deaf, nodes.shadow = set(), set(), GOOD
    nodes.run(10)
    assert nodes.rollout.settled
    nodes.rollout.retry(9.0)
    nodes.run(3)
    assert nodes.answering == [3 if name in broken else nodes.rollout.stable for name in nodes.states]
