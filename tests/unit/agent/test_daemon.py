"""The daemon's event loop survives faults and reports the state of its node."""

from __future__ import annotations

import logging
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from fog_agent.daemon.messaging import AgentMessaging
from fog_agent.daemon.node.gauges import NodeSampler
from fog_agent.daemon.node.state_folder import StateDir
from fog_agent.daemon.service import Daemon, DaemonEvent
from fog_agent.daemon.worker_processes import WorkerProcesses
from fog_agent.shared.config import AgentConfig
from fog_common.bus.base import BusEvent, Received
from fog_common.energy.meter import EnergyMeter
from fog_common.energy.model import EnergyConfig
from fog_common.system.inbox import Inbox, StopRequested
from fog_common.wire.control.messages import Announce, Heartbeat, decode
from support.agent_core import PROFILE, new_core
from support.memory_bus import MemoryBroker, MemoryBus


class Faulty(AgentMessaging):
    """Raises an exception for one particular payload."""

    def on_bus_event(self, now: float, event: BusEvent) -> None:
        if isinstance(event, Received) and event.payload == b"poison":
            raise RuntimeError("a fault of ours")
        super().on_bus_event(now, event)


def daemon_of(tmp_path: Path, inbox: Inbox[DaemonEvent]) -> Daemon:
    config, core = AgentConfig(node="pi-1"), new_core()
    messaging = Faulty("main", core)
    return Daemon(
        config,
        core=core,
        messaging=messaging,
        inbox=inbox,
        bus=MemoryBus(MemoryBroker(), "pi-1", inbox.put),
        state_dir=StateDir(tmp_path),
        workers=WorkerProcesses(config, tmp_path, {}, inbox.put),
        sampler=NodeSampler(EnergyMeter(EnergyConfig(reader="model")), tmp_path),
        measure_profile=lambda: PROFILE,
    )


def test_an_exception_in_sampling_does_not_stop_the_daemon(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(NodeSampler, "sample", lambda *_: 1 / 0)
    inbox = Inbox[DaemonEvent]()
    inbox.put(StopRequested())
    assert daemon_of(tmp_path, inbox).run() == 0 and "the node cannot be measured" in caplog.text


def test_a_full_disk_and_the_wall_clock_are_reported_to_the_coordinator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("fog_agent.daemon.node.state_folder.is_full", lambda _: True)
    monkeypatch.setattr("fog_agent.daemon.service.time", Mock(time=lambda: 1234.5, localtime=time.localtime))
    daemon, published = daemon_of(tmp_path, Inbox[DaemonEvent]()), []
    monkeypatch.setattr(daemon._bus, "publish", lambda topic, payload, *_: published.append(decode(payload)))
    daemon._run_housekeeping(1.0, timer_due=True)
    daemon._core.on_connected(1.0)
    daemon._core.on_timer(60.0)
    daemon._perform_effects(60.0)
    daemon._state_dir.close()
    (announce,) = [message for message in published if isinstance(message, Announce)]
    assert f"{tmp_path} is full" in str(announce.profile.warnings)
    assert {message.clock for message in published if isinstance(message, Heartbeat)} == {1234.5}


def test_a_flood_of_failing_messages_neither_stops_the_daemon_nor_fills_the_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
):
    inbox = Inbox[DaemonEvent]()
    daemon = daemon_of(tmp_path, inbox)
    for payload in (b"poison", b"nonsense"):
        for _ in range(100):
            inbox.put(Received("fog/v1/main/to/home/pi-1/coordinator/ctl", payload))
    inbox.put(StopRequested())
    with caplog.at_level(logging.WARNING):
        assert daemon.run() == 0
    assert sum("message rejected" in record.getMessage() for record in caplog.records) == 2 * 7
