"""The node's policy takes precedence over the coordinator's desired state."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from fog_agent.daemon.effects import AssignWorker, Effect, StartWorker, StopWorker
from fog_agent.daemon.node.traffic_file import TrafficFile
from fog_agent.daemon.supervisor import DAY_S, AgentLimits, Supervisor
from fog_agent.shared.policy import DayLimits, Policy
from fog_common.runtime.machine import Peer
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_common.wire.data.consent import NodeAllowList, RowPolicy
from support.agent_core import ready_worker

LEARNING = "averaging"


def job(
    replica_holder: str = "",
    server: tuple[str, str] = ("cloud-1", "cloud"),
    share: bool = False,
    view: int = 1,
    name: str = "gait-1",
    arrive: bool = False,
) -> DesiredJob:
    """A job with two trainers and a server. `replica_holder` is the node that keeps replicas of the server's
    checkpoints.
    """
    peers = (
        Peer("trainer-0", "trainer", 0, "pi-1", "home", "edge"),
        Peer("trainer-1", "trainer", 1, "pi-2", "hall", "edge"),
        Peer("server", "server", -1, *server, "cloud"),
    )
    data = {"name": "gait", **({"arrive": {"intervals": 9}} if arrive else {})}
    spec: dict[str, Any] = {
        "name": name,
        "method": {"name": LEARNING},
        "data": data,
        "privacy": {"share_samples": share},
    }
    table = Placement(
        name,
        view,
        "server",
        peers,
        buddies={"server": replica_holder} if replica_holder else {},
        places={replica_holder: ("hall", "edge")} if replica_holder else {},
    )
    return DesiredJob(name, spec, table, user="ada")


class Node:
    def __init__(self, policy: Policy, name: str = "pi-1") -> None:
        self.effects: list[Effect] = []
        self.supervisor = Supervisor(AgentLimits(policy=policy), {}, Random(1), self.effects, lambda now: None, name)

    def want(self, now: float, *jobs: DesiredJob) -> list[Effect]:
        self.supervisor.on_desired({each.job: each for each in jobs}, now)
        return self.take()

    def take(self) -> list[Effect]:
        effects = [effect for effect in self.effects if isinstance(effect, StartWorker | StopWorker | AssignWorker)]
        self.effects.clear()
        return effects

    def state(self, now: float) -> tuple[str, str]:
        (state,) = self.supervisor.take_worker_states(now)
        return state.phase, "; ".join(state.problems)


@pytest.mark.parametrize(
    ("policy", "reason"),
    [
        (Policy(operators=("ben",)), "accepts no jobs from ada"),
        (Policy(jobs=("digits-*",)), "only jobs named digits-*"),
        (Policy(methods=("other",)), "only jobs with the methods other"),
        (Policy(operators=()), "operators: none"),
    ],
)
def test_a_job_that_the_policy_does_not_allow_is_refused_with_its_reason(policy: Policy, reason: str):
    node = Node(policy)
    assert node.want(0.0, job()) == []
    phase, refusal = node.state(0.0)
    assert phase == "refused"
    assert reason in refusal


@pytest.mark.parametrize(
    "policy",
    [Policy(), Policy(operators=("ada", "ben"), jobs=("gait-*",), methods=(LEARNING,), rows_to=NodeAllowList())],
)
def test_a_job_that_the_policy_allows_starts(policy: Policy):
    assert StartWorker("gait-1", 1) in Node(policy).want(0.0, job())


@pytest.mark.parametrize(
    ("node", "policy", "placed", "reason"),
    [
        ("pi-1", Policy(rows_to=NodeAllowList()), job(share=True), "may not go to cloud-1"),
        ("pi-1", Policy(rows_to=NodeAllowList(nodes=("cloud-1",))), job(share=True), None),
        ("pi-1", Policy(rows_to=NodeAllowList(sites=("cloud",))), job(share=True), None),
        ("pi-1", Policy(rows_to=NodeAllowList(sites=("cloud",))), job("pi-9", share=True), "may not go to pi-9"),
        ("pi-1", Policy(rows_to=NodeAllowList(sites=("cloud", "hall"))), job("pi-9", share=True), None),
        (
            "cloud-1",
            Policy(rows_from=NodeAllowList(sites=("home",))),
            job(share=True),
            "samples of pi-2 may not go to cloud-1: the receiver",
        ),
        ("cloud-1", Policy(rows_from=NodeAllowList(sites=("home",), nodes=("pi-2",))), job(share=True), None),
        ("cloud-1", Policy(rows_to=NodeAllowList()), job(share=True), None),
        ("pi-2", Policy(rows_from=NodeAllowList()), job(share=True), None),
        (
            "pi-1",
            Policy(datasets={"gait": RowPolicy(rows_to=NodeAllowList())}),
            job(share=True),
            "may not go to cloud-1",
        ),
        ("pi-1", Policy(datasets={"digits": RowPolicy(rows_to=NodeAllowList())}), job(share=True), None),
        (
            "pi-1",
            Policy(rows_to=NodeAllowList(), datasets={"gait": RowPolicy(rows_to=NodeAllowList(nodes=("cloud-1",)))}),
            job(share=True),
            None,
        ),
        ("pi-1", Policy(rows_to=NodeAllowList(), rows_from=NodeAllowList()), job(share=True, arrive=True), None),
    ],
)
def test_a_row_moves_only_if_sender_and_receiver_agree(
    node: str, policy: Policy, placed: DesiredJob, reason: str | None
):
    refusal = policy.refusal(node, placed)
    assert refusal is None if reason is None else reason in refusal


def test_a_worker_never_gets_a_placement_that_the_policy_forbids():
    node = Node(Policy(rows_to=NodeAllowList(nodes=("cloud-1",))))
    node.want(0.0, job(share=True))
    assert node.want(1.0, job(share=True, server=("nd", "cloud"), view=2)) == [StopWorker("gait-1")]
    node.supervisor.on_exited("gait-1", 1, 0, 2.0)
    assert node.take() == []
    assert "may not go to nd" in node.state(2.0)[1]
    placed = job(share=True, view=3)
    assert node.want(3.0, placed) == [StartWorker("gait-1", 2), AssignWorker("gait-1", placed)]


def sent(count: int) -> Any:
    return ready_worker("gait-1", 1, sent=BytesByPlane(up=count))


def test_workers_stop_when_the_days_bytes_are_used_and_go_on_the_next_day():
    node = Node(Policy(day=DayLimits(bytes=1000)))
    node.want(0.0, job())
    node.supervisor.on_worker_state("gait-1", sent(600), False, 10.0)
    assert node.take() == []
    node.supervisor.on_worker_state("gait-1", sent(1000), False, 20.0)
    assert node.take() == [StopWorker("gait-1")]
    node.supervisor.on_exited("gait-1", 1, 0, 21.0)
    phase, refusal = node.state(21.0)
    assert phase == "refused"  # its server goes elsewhere, and a job that has not begun ends with this reason
    assert "used its daily limit of 1000 bytes" in refusal
    assert node.supervisor.next_timer(True) == DAY_S
    node.supervisor.on_timer(DAY_S, True)
    assert StartWorker("gait-1", 2) in node.take()


@pytest.mark.parametrize(("off_s", "rest_s"), [(400.0, DAY_S - 420), (-9e6, DAY_S), (DAY_S, None)])
def test_a_restarted_agent_goes_on_with_its_day(tmp_path, off_s, rest_s):
    before, after = (Node(Policy(day=DayLimits(bytes=1000))) for _ in range(2))
    before.want(0.0, job())
    before.supervisor.on_worker_state("gait-1", sent(1000), False, 20.0)
    file = TrafficFile(tmp_path)
    file.usage = before.supervisor.enforcer.usage(20.0, 1.8e9)
    file.save(file.traffic)
    after.supervisor.enforcer.resume(5.0, 1.8e9 + off_s, TrafficFile(tmp_path).usage)
    assert (StartWorker("gait-1", 1) in after.want(5.0, job())) == (rest_s is None)
    assert rest_s is None or after.supervisor.next_timer(True) == 5.0 + rest_s


def test_daily_hours_stop_a_worker_and_joules_count_only_while_one_runs():
    node = Node(Policy(day=DayLimits(hours=2)))
    node.want(0.0, job())
    assert node.supervisor.next_timer(True) == 7200.0
    node.supervisor.on_timer(7200.0, True)
    assert node.take() == [StopWorker("gait-1")]

    node = Node(Policy(day=DayLimits(joules=100)))
    node.supervisor.enforcer.on_energy(5000.0)
    node.supervisor.enforcer.on_energy(9000.0)
    node.want(0.0, job())
    node.supervisor.enforcer.on_energy(9099.0)
    node.supervisor.on_timer(1.0, True)
    assert node.take() == []
    node.supervisor.enforcer.on_energy(9100.0)
    node.supervisor.on_timer(2.0, True)
    assert node.take() == [StopWorker("gait-1")]
