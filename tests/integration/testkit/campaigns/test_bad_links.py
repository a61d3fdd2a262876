"""The campaign of thin and flapping links, and that each of its oracles can fail."""

from __future__ import annotations

import random

import pytest

from fog_common.bus.base import Received
from fog_learning.validation.job_reader import job_from
from fog_sim.links import LinkModel
from fog_sim.network import Connection, Packet
from fog_sim.shape import Group, nodes_of_groups
from fog_testkit.bad_link import LinkSchedule, OnOffCycle
from fog_testkit.campaigns import bad_links, chaos
from fog_testkit.campaigns.oracles.links import (
    MAX_SLOWDOWN,
    REJOIN_S,
    STEP_OVERHEAD_S,
    RepeatCounter,
    transfer_deadline,
)
from support.few import tiered_cases

LINK = LinkModel(up_bytes_s=50_000, down_bytes_s=100_000, latency_s=0.04)
STEADY = bad_links.LinkConditions(update_bytes=200_000, train_s=1.0, links={"node-1": LinkSchedule(LINK)})
BLOB = random.Random(0).randbytes(400_000)


@pytest.mark.parametrize(
    ("name", "seed"),
    tiered_cases(
        [
            ("link-star", 2),
            ("link-tree", 100),
            ("link-replicas", 5),
            ("link-root", 0),
            ("link-tree-head", 4),
            ("link-compressed", 3),
        ],
        1,
        3,
    ),
)
def test_a_job_ends_in_time_and_sends_nothing_twice(name: str, seed: int):
    (outcome,) = chaos.link_campaign(seed, 1, name)
    assert (outcome.violations, outcome.whole) == ((), True)


@pytest.mark.parametrize("seed", [27, 80_000_000], ids=["received", "sent"])
def test_a_gossip_model_crosses_the_link_once_although_its_peer_leaves_and_returns(seed: int):
    (outcome,) = chaos.link_campaign(seed, 1, "link-gossip")
    assert outcome.violations == ()


def test_a_d2d_share_crosses_the_link_once_although_the_consensus_begins_again():
    consensus = {"graph": "ring", "turns": 1, "stall_s": 30}
    job = bad_links.TREE_JOB | {"method": {"name": "fog", "mode": "d2d", "local_steps": 1, "consensus": consensus}}
    nodes = tuple(nodes_of_groups([Group("thing", 1, 3), Group("edge", 1, 1)]))
    scenario = bad_links.LinkScenario("link-d2d", job, nodes, ("thing-1",), bad_links.TrafficBound(up=4, down=4))
    outcome = bad_links.run_scenario(1, scenario, bad_links.draw_conditions(scenario, 1), False)
    assert (outcome.state, outcome.violations) == ("finished", ())


def violations_with(monkeypatch: pytest.MonkeyPatch, scenario: str, copies: int) -> list[str]:
    """The violations of a job on a steady link, in which each long message is published so many times."""
    publish = Connection.publish

    def faulty(self: Connection, topic: str, payload: bytes, qos: int = 0, retain: bool = False) -> None:
        for _ in range(copies if len(payload) > 4000 and "/bulk~" in topic else 1):
            publish(self, topic, payload, qos, retain)

    monkeypatch.setattr(Connection, "publish", faulty)
    return [
        text.split(" B")[0].rstrip("0123456789 ")
        for text in bad_links.run_scenario(0, bad_links.SCENARIOS[scenario], STEADY).violations
    ]


def test_a_correct_transport_has_no_violation(monkeypatch: pytest.MonkeyPatch):
    assert violations_with(monkeypatch, "link-star", copies=1) == []


def test_a_job_whose_chunks_never_arrive_makes_no_progress(monkeypatch: pytest.MonkeyPatch):
    (violation,) = violations_with(monkeypatch, "link-star", copies=0)
    assert violation.startswith("no progress")


@pytest.mark.parametrize("scenario", ["link-star", "link-compressed"])
def test_chunks_that_are_sent_twice_are_found_in_both_directions(monkeypatch: pytest.MonkeyPatch, scenario: str):
    assert violations_with(monkeypatch, scenario, copies=2) == [
        "bytes twice: node-1 sent",
        "bytes twice: node-1 received",
    ]


def test_the_backend_reports_a_corrupted_value():
    backend = bad_links.SizedBackend(job_from(bad_links.STAR_JOB), {}, 1, model_bytes=4000)
    content = backend.encode(backend.initial_arrays())
    backend.decode(content)
    assert backend.violations == []
    backend.decode(content[:2000] + bytes(100) + content[2100:])
    assert len(backend.violations) == 1


def send(counter: RepeatCounter, content: bytes, chunk_bytes: int, to: str = "cloud-1") -> None:
    for at in range(0, len(content), chunk_bytes):
        frame = f"head of {at} in {chunk_bytes}".encode() + content[at : at + chunk_bytes]
        counter.record(Packet(Received(f"fog/v1/sim/to/cloud/{to}/node-1/bulk~job", frame), len(frame), "to", False))


def test_the_same_bytes_are_recognised_in_chunks_of_another_size():
    counter = RepeatCounter(by_receiver=True)
    send(counter, BLOB[:300_000], 65_000)
    send(counter, BLOB, 8000, to="node-2")
    assert counter.repeated_bytes == 0, "another receiver needs them too"
    send(counter, BLOB[100_000:], 8000)
    assert 0.9 * 200_000 < counter.repeated_bytes <= 200_000


def test_only_the_time_in_which_the_link_is_usable_counts_towards_a_deadline():
    needed_s = STEP_OVERHEAD_S + MAX_SLOWDOWN * (20 + 10)
    assert transfer_deadline(LinkSchedule(LINK), 5.0, 1e6, 1e6) == 5.0 + needed_s
    flapping = LinkSchedule(LINK, (OnOffCycle(needed_s - 10, 3600.0), OnOffCycle(1.0, 100.0)))
    third_window = needed_s - 10 + 3600.0 + 1.0 + 100.0
    assert transfer_deadline(flapping, 0.0, 1e6, 1e6) == pytest.approx(
        third_window + flapping.handshake_s + REJOIN_S + 10
    )
