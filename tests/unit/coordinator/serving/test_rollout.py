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
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_coordinator.state.serving.rollout import (
    CANARY_IDLE_AFTER_S,
    CANARY_LOST_AFTER_S,
    FORWARD_PHASES,
    NodeReport,
    Rollout,
    VersionAssignment,
)
from fog_coordinator.state.serving.rollout_gates import failed_gates, sum_shadow_counts
from support.few import example_count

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
        self.rollout.on_exported()

    def run(self, seconds: float = 5) -> str:
        for _ in range(int(seconds)):
            self.now += 1.0
            reports = {
                node: NodeReport(node not in self.away, state, self.traffic.get(node, 0.0))
                for node, state in self.states.items()
            }
            self.hung += self.rollout.step(self.now, 1.0, reports)
            self.rollout = msgspec.msgpack.decode(
                msgspec.msgpack.encode(self.rollout), type=Rollout
            )  # as after a restart
            for node in self.states.keys() - self.away - self.deaf:
                self._obey(node, self.rollout.versions_for(node))
        return self.rollout.phase

    def _obey(self, node: str, assignment: VersionAssignment) -> None:
        failed = {4: "no such op\x1b[2J"} if node in self.broken and 4 in assignment[:2] else {}
        answering = self.states[node].active_version if assignment.active in failed else assignment.active
        loaded = {answering, assignment.standby or answering} - failed.keys()
        shadow = self.shadow if assignment.shadow and not failed else ShadowCounts()
        self.states[node] = ServingState(answering, tuple(loaded), failed, self.rollout.attempt, shadow)

    @property
    def answering(self) -> list[int]:
        return [state.active_version for state in self.states.values()]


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


def test_canary_counts_are_weighted_by_their_requests():
    counts = sum_shadow_counts(
        [ShadowCounts(150, 150, 0, 1, 1.0, 1.0), ShadowCounts(50, 40, 2, 0, 1.0, 3.0, 7), ShadowCounts()]
    )
    assert counts == ShadowCounts(200, 190, 2, 1, 1.0, 1.5, 7)


@pytest.mark.parametrize(
    ("count", "share", "canaries"), [(1, 0.1, 1), (4, 1e-9, 1), (30, 0.1, 3), (31, 0.1, 4), (100, 0.07, 7), (3, 1.0, 3)]
)
def test_the_share_of_canaries_is_rounded_up(count: int, share: float, canaries: int):
    nodes = Nodes(count, canary=share)
    nodes.run(2)
    assert sum(4 in state.loaded_versions for state in nodes.states.values()) == canaries


def test_a_rollout_stays_in_canary_until_there_are_enough_requests():
    nodes = Nodes()
    nodes.shadow = replace(GOOD, requests=199)
    assert (nodes.run(300), nodes.answering) == ("canary", [3] * 4)
    nodes.shadow = GOOD
    assert (nodes.run(), nodes.answering, nodes.rollout.shadow_counts) == ("done", [4] * 4, GOOD)
    assert {state.loaded_versions for state in nodes.states.values()} == {(4,)}


def test_the_busiest_node_is_the_canary_and_one_that_is_lost_or_idle_is_replaced():
    nodes = Nodes()
    nodes.traffic, nodes.away = {"n1": 1, "n2": 5, "n3": 9}, {"n3"}
    nodes.run(1)
    nodes.away.add("n2")
    nodes.run(CANARY_LOST_AFTER_S - 1)
    assert list(nodes.rollout.transitions) == ["n2"]
    nodes.run(1)
    assert list(nodes.rollout.transitions) == ["n1"]
    nodes.traffic = {"n0": 1}
    nodes.run(CANARY_IDLE_AFTER_S)
    assert list(nodes.rollout.transitions) == ["n0"]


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
        ("n0", 1, replace(GOOD, requests=MAX_SAFE_INTEGER, agreed=MAX_SAFE_INTEGER)),
    ],
)
def test_only_plausible_counts_from_a_canary_of_this_attempt_are_used(liar: str, attempt: int, counts: ShadowCounts):
    nodes = Nodes()
    nodes.deaf, nodes.states[liar] = (
        {liar},
        ServingState(3, (3, 4), {} if (liar, attempt) == ("n0", 1) else {4: "lie"}, attempt, counts),
    )
    assert (nodes.run(), nodes.rollout.shadow_counts.requests) == ("canary", 0)


def test_a_failure_while_switching_rolls_all_nodes_back():
    nodes = Nodes(canary=0.0)
    nodes.run(1)
    nodes.broken = {"n3"}
    assert (nodes.run(1), nodes.answering) == ("switching", [4, 4, 4, 3])
    assert (nodes.run(), nodes.answering) == ("rolled_back", [3] * 4)
    assert nodes.rollout.reason.startswith("n3: no such op") and nodes.rollout.reason.isprintable()


def test_a_second_crash_of_a_canary_rolls_the_rollout_back():
    nodes = Nodes()
    nodes.run(1)
    for node in ("n0", "n1", "n1"):
        nodes.rollout.on_worker_crashed(node, "killed by SIGSEGV")
    assert nodes.run() == "canary"
    nodes.rollout.on_worker_crashed("n0", "killed by SIGSEGV")
    assert (nodes.run(), nodes.rollout.reason) == ("rolled_back", "n0: its worker ended 2 times: killed by SIGSEGV")


@pytest.mark.parametrize(
    ("loading", "hung", "cause"), [(0, [], "the file has not arrived"), (4, ["n0"], "loading does not finish")]
)
def test_a_worker_is_replaced_if_its_load_hangs_but_not_for_a_slow_download(loading: int, hung: list[str], cause: str):
    nodes = Nodes(load_timeout_s=10.0)
    nodes.deaf, nodes.states["n0"] = {"n0"}, ServingState(3, (3,), attempt=1, loading_version=loading)
    assert (nodes.run(10), nodes.run(1), nodes.hung) == ("canary", "rolling_back", hung)
    assert nodes.rollout.reason.endswith(cause)


def test_a_late_node_that_fails_keeps_the_old_version_without_a_rollback():
    nodes = Nodes(canary=0.0)
    nodes.away, nodes.broken = {"n2", "n3"}, {"n3"}
    assert (nodes.run(300), nodes.rollout.versions_for("n3")) == ("done", VersionAssignment(4, 3, falls_back=True))
    nodes.away.clear()
    assert (nodes.run(), nodes.answering, nodes.rollout.versions_for("n3")) == (
        "done",
        [4, 4, 4, 3],
        VersionAssignment(3),
    )
    nodes.broken.clear()
    nodes.rollout.retry(9.0)
    assert (nodes.run(), nodes.answering, nodes.rollout.lagging) == ("done", [4] * 4, {})


NAMES = st.sampled_from(["n0", "n1", "n2"])
EVENTS = st.tuples(
    st.sampled_from([*["wait"] * 4, "away", "away", "deaf", "crash", "good", "good", "bad", "promote", "back"]), NAMES
)


@settings(max_examples=example_count(150))
@given(st.sets(NAMES, max_size=1), st.lists(EVENTS, min_size=8, max_size=30))
def test_whatever_happens_no_node_switches_unchecked_and_the_fleet_settles(
    broken: set[str], events: list[tuple[str, str]]
):
    nodes, cleared = Nodes(3, load_timeout_s=4.0), False
    nodes.broken = broken
    for event, node in events:
        if event in ("away", "deaf"):
            getattr(nodes, event).symmetric_difference_update({node})
        elif event in ("good", "bad"):
            nodes.shadow = GOOD if event == "good" else replace(GOOD, agreed=0)
        elif event == "crash":
            nodes.rollout.on_worker_crashed(node, "killed")
        elif event == "promote":
            nodes.rollout.promote()
        elif event == "back":
            nodes.rollout.roll_back("by hand", nodes.states)
        cleared |= event in ("good", "promote")
        before, states = nodes.rollout.phase, dict(nodes.states)
        after = nodes.run(1)
        assert cleared or 4 not in nodes.answering
        assert before in FORWARD_PHASES or after not in FORWARD_PHASES
        if after == "switching" != before:
            assert all(4 in states[name].loaded_versions for name in states.keys() - nodes.away)
        for name in states:
            assignment = nodes.rollout.versions_for(name)
            assert {assignment.active, assignment.standby} - {
                None
            } <= nodes.rollout.needed_versions() and assignment.active != assignment.standby
            assert name not in broken or assignment.active == 3 or assignment.falls_back, (
                "a new worker would have nothing to answer with"
            )
    nodes.away, nodes.deaf, nodes.shadow = set(), set(), GOOD
    nodes.run(10)
    assert nodes.rollout.settled
    nodes.rollout.retry(9.0)
    nodes.run(3)
    assert nodes.answering == [3 if name in broken else nodes.rollout.stable_version for name in nodes.states]
