"""A worker reports its problems to its daemon."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from fog_agent.shared import pipe
from fog_agent.shared.pipe_frames import StateReport, WorkerSetup
from fog_agent.worker.threads import Worker
from fog_common.bus.base import BrokerConfig, SubscriptionDenied


@pytest.fixture
def wires() -> Iterator[tuple[socket.socket, socket.socket]]:
    ours, its = socket.socketpair()
    with ours, its:
        yield ours, its


def test_a_subscription_that_the_broker_refuses_is_a_problem(
    wires: tuple[socket.socket, socket.socket], tmp_path: Path
) -> None:
    ours, its = wires
    worker = Worker(
        its, WorkerSetup("pi-1", "home", "edge", "main", BrokerConfig(username="pi-1"), str(tmp_path), "digits", 1)
    )
    worker.handle(SubscriptionDenied(("fog/v1/main/cast/all/digits~trainer/+/+",)))
    frame = pipe.receive(ours)
    assert isinstance(frame, StateReport)
    problem = (
        "the broker refuses user 'pi-1' the subscription fog/v1/main/cast/all/digits~trainer/+/+; "
        "correct its access list"
    )
    assert frame.state.problems == (problem,)
    assert frame.urgent
