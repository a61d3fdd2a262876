"""Tests of gossip on bad links: a peer keeps its training when the membership changes, and waits for a slow link."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Broadcast,
    Command,
    Delivered,
    Handle,
    Joined,
    Left,
    OpCompleted,
    Peer,
    RunOp,
    Started,
    TimerFired,
)
from fog_common.wire.facts import NodeLink
from fog_learning.job.sections import JobFile, Train
from fog_learning.methods.gossip.messages import SilentNeighbours, SyncAnnouncement
from fog_learning.methods.gossip.peer import GossipPeer
from fog_learning.validation.job_reader import resolve_method

ADA, BOB = (Peer(name, "peer", slot, name, "home", "edge", incarnation=1) for slot, name in enumerate(("ada", "bob")))
TRAINED = OpCompleted(("trained", 1), {"weights": Handle("trained")}, {"examples": 10, "loss": 1.0})


def ops(commands: list[Command]) -> list[str]:
    return [command.op for command in commands if isinstance(command, RunOp)]


def synchronise(ada: GossipPeer, now: float) -> list[Command]:
    return ada.step(Delivered("bob", SyncAnnouncement(ada.membership_id, 1, True, ada.sync_number)), now)


def training(bob: Peer = BOB) -> GossipPeer:
    """Ada, who trains a model of 1 MB in the first round."""
    job = JobFile("test", {"name": "gossip"}, {"name": "mlp"}, train=Train(rounds=3))
    method, plan = resolve_method(job)
    ada = method.build(job, plan, ADA)
    assert isinstance(ada, GossipPeer)
    ada.step(Started((ADA, bob)), 0.0)
    ada.step(OpCompleted(("init",), {"weights": Handle("first")}, {"examples": 10, "bytes": 1e6}), 0.0)
    assert ops(synchronise(ada, 0.0)) == ["train"]
    return ada


@pytest.mark.parametrize("ends_in_meeting", [False, True])
def test_a_training_outlasts_a_peer_that_leaves_and_returns(ends_in_meeting: bool):
    ada = training()
    assert ops([*ada.step(Left(BOB), 10.0), *ada.step(Joined(BOB), 50.0)]) == []
    commands = (
        [*ada.step(TRAINED, 60.0), *synchronise(ada, 61.0)]
        if ends_in_meeting
        else [*synchronise(ada, 60.0), *ada.step(TRAINED, 61.0)]
    )
    assert ops(commands) == ["pair"]


@pytest.mark.parametrize(("bytes_per_s", "complains"), [(None, True), (20_000.0, False)])
def test_a_slow_link_is_not_reported_as_silent(bytes_per_s: float | None, complains: bool):
    def is_silent(at: float) -> bool:
        return any(
            isinstance(command, Broadcast) and isinstance(command.message, SilentNeighbours)
            for command in ada.step(TimerFired(), at)
        )

    ada = training(replace(BOB, link=NodeLink(bandwidth_bytes_s=bytes_per_s)))
    (pair,) = [command for command in ada.step(TRAINED, 1.0) if isinstance(command, RunOp)]
    ada.step(OpCompleted(pair.tag, {"value": Handle("share"), "sent": Handle("share")}), 1.0)
    assert is_silent(100.0) == complains
    assert is_silent(2000.0)
