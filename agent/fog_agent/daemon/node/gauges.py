"""Measurements of the daemon between heartbeats: load, memory, temperature, bytes, energy. The owner calls sample(), which no sensor stalls."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from fog_agent.daemon.core import Sample
from fog_agent.shared import hardware_probes
from fog_agent.shared.config import AgentConfig
from fog_common.energy.meter import Meter
from fog_common.energy.model import carbon_g
from fog_common.system.child_process import resident_bytes
from fog_common.system.guarded_calls import Errand
from fog_common.wire.byte_counters import WRITTEN
from fog_common.wire.control.messages import WorkerState


class _Probe:
    """The last value of a probe that reads a device, which may fail or block."""

    def __init__(self, name: str, read: Callable[[], float | None], wait_s: float) -> None:
        self.name, self._read = name, read
        self._errand: Errand[float] = Errand(name, wait_s)
        self._value: float | None = None
        self.warning: str | None = None

    def start(self) -> None:
        self._errand.start(self._read)

    def value(self) -> float | None:
        if (answer := self._errand.answer()) is not None:
            self._value = answer.value
            self.warning = f"the {self.name} is not reported, because its sensor cannot be read ({answer.failure})" if answer.failure else None
        return self._value


class Gauges:
    """Totals of the daemon and of all its workers, including ended ones; totals never fall."""

    def __init__(self, meter: Meter, folder: Path, root: Path = Path("/")) -> None:
        self.meter, self._folder, self._root = meter, folder, root
        self._counters: dict[str, float] = {}
        self._past = [0.0] * 4
        """CPU seconds, bytes sent, received and written of workers that have ended."""
        self._live: dict[str, tuple[int, list[float]]] = {}
        self._preparing_j: dict[str, float] = {}
        self._ticks = hardware_probes.cpu_times(root)
        self._temperature = _Probe("temperature", partial(hardware_probes.temperature_c, root), meter.wait_s)
        self._battery = _Probe("battery level", partial(hardware_probes.battery_level, root), meter.wait_s)

    @classmethod
    def of(cls, config: AgentConfig, folder: Path, wait_s: float, root: Path = Path("/")) -> Gauges:
        """The gauges of an agent, for the daemon and for `fog-agent check`. wait_s: longest wait for a sensor."""
        energy = config.energy if config.metrics else replace(config.energy, reader="none")
        return cls(Meter(energy, root, tier=config.tier, wait_s=wait_s), folder, root)

    @property
    def warnings(self) -> dict[str, str | None]:
        """Subject -> what is wrong with its sensor, as of the last sample; None if nothing is."""
        return {"energy": self.meter.warning, **{probe.name: probe.warning for probe in (self._temperature, self._battery)}}

    def battery(self) -> float | None:
        """Charge from 0 to 1; None if it is unknown."""
        self._battery.start()
        return self._battery.value()

    def count(self, name: str, by: float = 1.0) -> None:
        self._counters[name] = self._counters.get(name, 0.0) + by

    def on_worker(self, state: WorkerState) -> bool:
        """Take a worker's sums. True: it was preparing, and these joules must leave with the same heartbeat, or they would count as training."""
        incarnation, totals = self._live.get(state.job, (state.incarnation, [0.0] * 4))
        if incarnation != state.incarnation:
            self._past = [past + last for past, last in zip(self._past, totals, strict=True)]
        now = [
            state.counters.get("cpu_seconds", 0.0),
            float(state.sent.with_control),
            float(state.received.with_control),
            state.counters.get(WRITTEN, 0.0),
        ]
        self._live[state.job] = (state.incarnation, now)
        before, self._preparing_j[state.job] = self._preparing_j.get(state.job, 0.0), state.usage.preparing_j
        return before != state.usage.preparing_j

    def sample(self, now: float, workers: dict[str, int]) -> Sample:
        """Measure now. workers: resident bytes by job."""
        cpu, sent, received, written = (past + sum(totals[i] for _, totals in self._live.values()) for i, past in enumerate(self._past))
        own = (time.process_time(), self._counters.get("ctl_sent_bytes", 0.0), self._counters.get("ctl_received_bytes", 0.0))
        data = {name: value for name, value in (("data_sent_bytes", sent), ("data_received_bytes", received), (WRITTEN, written)) if value}
        self._temperature.start()
        self._battery.start()
        used = self.meter.sample(now, cpu, sent, received, own)
        before, self._ticks = self._ticks, hardware_probes.cpu_times(self._root)
        total, free = hardware_probes.memory_bytes(self._root)
        grams = carbon_g(sum(used.values()), self.meter.config.gco2_per_kwh) if used else None
        known = {
            "cpu_ratio": hardware_probes.cpu_ratio(before, self._ticks),
            "memory_used_bytes": float(total - free) if total else None,
            "memory_free_bytes": float(free) if total else None,
            "disk_free_bytes": hardware_probes.disk_free_bytes(self._folder),
            "temperature_celsius": self._temperature.value(),
            "battery_ratio": self._battery.value(),
            "rss_bytes": float(resident_bytes(os.getpid())) or None,
            "workers_rss_bytes": float(sum(workers.values())) or None,
            "power_watts": self.meter.watts,
            "carbon_g": grams,
        }
        return Sample(
            gauges={name: value for name, value in known.items() if value is not None},
            counters={"cpu_seconds": cpu + own[0], **data, **self._counters, **self.meter.uses},
            energy_j=used,
        )
