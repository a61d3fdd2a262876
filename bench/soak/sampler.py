"""Measures everything that could grow: processes, state folders and the brokers' own counts."""

from __future__ import annotations

import contextlib
import os
import time
from collections import Counter, defaultdict
from pathlib import Path
from typing import Final

import psutil

from bench.soak.fleet import CLOUD_NODE, DAEMONS, LINKS, SoakFleet
from bench.soak.records import Recorder, Sample
from bench.soak.subscriber import PLANT_BROKER
from fog_common.bus.base import BrokerConfig, BusEvent, Received
from fog_common.bus.mqtt import MqttBus

BROKER_COUNTS: Final = {
    "$SYS/broker/retained messages/count": "retained messages",
    "$SYS/broker/clients/total": "sessions",
    "$SYS/broker/subscriptions/count": "subscriptions",
}


class Sampler:
    def __init__(self, fleet: SoakFleet, recorder: Recorder) -> None:
        self._fleet = fleet
        self._recorder = recorder
        self._broker_counts = _follow_counts(fleet.client.settings.broker)
        self._plant_counts = _follow_counts(PLANT_BROKER)

    def sample(self, is_quiet: bool) -> None:
        def record(subject: str, pid: int, values: dict[str, float]) -> None:
            self._recorder.add(Sample(time.time(), subject, pid, is_quiet, values))

        fleet = self._fleet
        pids = {name: fleet.daemon(name).pid for name in DAEMONS}
        for node in LINKS:
            serving, _ = fleet.workers(node)
            pids |= {f"{node} worker {number}": worker.pid for number, worker in enumerate(serving, 1)}
        for subject, pid in pids.items():
            with contextlib.suppress(psutil.Error):
                counts = self._broker_counts if subject == "broker" else {}
                record(subject, pid, _process_sizes(psutil.Process(pid)) | counts)
        record("plant's broker", 0, dict(self._plant_counts))
        for name in ("coordinator", CLOUD_NODE, *LINKS):
            record(f"{name} state", 0, _folder_sizes(fleet.folder / name))
        record("machine", 0, {"processes": len(psutil.pids()), "cpu_s": _cpu_s()})
        for shaper in fleet.shapers.values():  # a shaper records every packet, which no soak run needs
            shaper.up.packets.clear()
            shaper.down.packets.clear()


def _follow_counts(broker: BrokerConfig) -> dict[str, float]:
    """Return a dict that always has the counts that a mosquitto has last published about itself."""
    counts: dict[str, float] = {}

    def on_bus_event(event: BusEvent) -> None:
        if isinstance(event, Received):
            counts[BROKER_COUNTS[event.topic]] = float(event.payload)

    bus = MqttBus(broker, "sampler", on_bus_event)
    bus.subscribe(*BROKER_COUNTS)
    bus.start()
    return counts


def _process_sizes(process: psutil.Process) -> dict[str, float]:
    memory = process.memory_info()
    return {
        # The kernel may take back the pages of libraries, which would hide a leak.
        "memory MB": (memory.rss - memory.shared) / 1e6,
        "open files": process.num_fds(),
        "threads": process.num_threads(),
        "children": len(process.children(recursive=True)),
    }


def _folder_sizes(folder: Path) -> dict[str, float]:
    """Return the number of files, and the MB of each file or folder at the top. A rotated log counts as its log.

    The tombstones of removed model versions have a limit of their own, so they are counted apart from the other files.
    """
    sizes: dict[str, float] = defaultdict(float)
    tombstones_by_model: Counter[str] = Counter()
    for parent, _, names in os.walk(folder):
        for path in (Path(parent, name) for name in names):
            with contextlib.suppress(OSError):
                part = path.relative_to(folder).parts[0].removesuffix(".old")
                sizes[f"{part} MB"] += path.stat().st_size / 1e6
                if path.parent.name == "versions" and b'"version":null' in path.read_bytes():
                    tombstones_by_model[path.name.rsplit(".", 2)[0]] += 1
                else:
                    sizes["files"] += 1
    if tombstones_by_model:
        sizes["tombstones"] = max(tombstones_by_model.values())
    return dict(sizes)


def _cpu_s() -> float:
    """Return the CPU time of all processes of the run, including those that have ended."""
    seconds = 0.0
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            times = process.cpu_times()
            seconds += times.user + times.system + times.children_user + times.children_system
    return seconds
