"""An agent and the coordinator's side of the wire, at a broker of their own."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from fog_common.bus.base import BrokerConfig
from foglearn.fleet.broker import Broker
from support.agents import AgentProcess, FakeCoordinator


@pytest.fixture
def address(broker: Broker) -> BrokerConfig:
    return BrokerConfig(host=broker.host, port=broker.port)


@pytest.fixture
def coordinator(address: BrokerConfig) -> Iterator[FakeCoordinator]:
    with FakeCoordinator(address) as coordinator:
        yield coordinator


@pytest.fixture
def agent(tmp_path: Path, address: BrokerConfig) -> Iterator[AgentProcess]:
    with AgentProcess(tmp_path / "pi-1", address) as agent:
        yield agent
