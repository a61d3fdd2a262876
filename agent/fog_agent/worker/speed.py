"""The speed of a node, as a live worker measures it after its preflight."""

from __future__ import annotations

import contextlib
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from fog_agent.node import probes
from fog_agent.worker.checkpoint_store import save_seconds
from fog_agent.worker.frames import WorkerSetup
from fog_agent.worker.message_cost import message_seconds
from fog_common.bus.mqtt import MqttBus
from fog_common.wire import topics
from fog_learning.core.backend import Backend


def measured_speed(setup: WorkerSetup, backend: Backend, folder: Path) -> dict[str, float]:
    """Gauges for placement: the standard op, slowed by `duty` and the CPU quota, a message and a Save; {} if the backend measures nothing."""
    whole, quota = backend.speed(), probes.cpu_quota()
    if whole is None:
        return {}
    connect = partial(MqttBus, setup.broker, f"{setup.node}-{setup.job}-rally")
    speed = replace(
        whole.slowed(setup.duty * min(1.0, quota or 1.0)),
        message_s=message_seconds(connect, topics.rally(setup.fleet, setup.site, setup.node, setup.job)),
        save_s=save_seconds(folder),
    )
    with contextlib.suppress(OSError):
        probes.save_speed(Path(setup.state_dir), speed)
    return speed.gauges()
