"""Samples a node's load, memory, temperature, traffic and energy, for its heartbeats to the coordinator.

Counters named `ctl_…` are the daemon's own control traffic, and those named `data_…` are the workers' traffic.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from fog_agent.daemon.core import NodeSample
from fog_agent.shared import hardware_probes
from fog_agent.shared.config import AgentConfig
from fog_common.energy.meter import EnergyMeter
from fog_common.energy.model import carbon_g
from fog_common.system.child_process import process_time, resident_bytes
from fog_common.system.guarded_calls import GuardedCaller
from fog_common.system.memory import machine_memory
from fog_common.wire.byte_counters import DISK_WRITTEN_COUNTER
from fog_common.wire.control.messages import WorkerState


class _Sensor:
    """Reads a hardware sensor that may fail or block, and remembers its last value."""

    def __init__(self, name: str, read: Callable[[], float | None], wait_s: float) -> None:
        self.name = name
        self._read = read
        self._caller: GuardedCaller[float] = GuardedCaller(name, wait_s)
        self._value: float | None = None
        self.warning: str | None = None

    def start(self) -> None:
        self._caller.start(self._read)

    def value(self) -> float | None:
        if (result := self._caller.take_result()) is not None:
            self._value = result.value
            if result.failure:
                self.warning = f"the {self.name} is not reported, because its sensor cannot be read ({result.failure})"
            else:
                self.warning = None
        return self._value


class NodeSampler:
    """Measures the node, and sums the counters of the daemon and all of its workers.

    The totals include workers that have exited, so they never fall. A sensor that hangs does not stall `sample`.
    """

    def __init__(self, meter: EnergyMeter, folder: Path, root: Path = Path("/")) -> None:
        """Create a sampler. Free disk space is that of `folder`, and /proc and /sys are looked up below `root`."""
        self.meter = meter
        self._folder = folder
        self._root = root
        self._counters: dict[str, float] = {}
        self._exited_worker_totals = [0.0] * 4
        """The CPU seconds and the bytes sent, received and written to disk by workers that have exited."""
        self._live_worker_totals: dict[str, tuple[int, list[float]]] = {}
        """For each job, the incarnation (start number) of its latest worker, and the same four totals of that one."""
        self._preparing_j: dict[str, float] = {}
        """For each job, the joules that its worker has spent before it began to train."""
        self._cpu_times = hardware_probes.cpu_times(root)
        self._temperature = _Sensor("temperature", partial(hardware_probes.temperature_c, root), meter.wait_s)
        self._battery = _Sensor("battery level", partial(hardware_probes.battery_level, root), meter.wait_s)

    @classmethod
    def from_config(cls, config: AgentConfig, folder: Path, wait_s: float, root: Path = Path("/")) -> NodeSampler:
        """Create the sampler for the daemon or for `fog-agent check`. `wait_s` is the longest wait for a sensor."""
        energy = config.energy if config.metrics else replace(config.energy, reader="none")
        return cls(EnergyMeter(energy, root, tier=config.tier, wait_s=wait_s), folder, root)

    @property
    def warnings(self) -> dict[str, str | None]:
        """The problem of each sensor at the last sample, or None for a sensor that works."""
        return {
            "energy": self.meter.warning,
            **{sensor.name: sensor.warning for sensor in (self._temperature, self._battery)},
        }

    def battery(self) -> float | None:
        """Return the battery's charge from 0 to 1, or None if it is unknown."""
        self._battery.start()
        return self._battery.value()

    def increment(self, name: str, amount: float = 1.0) -> None:
        self._counters[name] = self._counters.get(name, 0.0) + amount

    def on_worker_state(self, state: WorkerState) -> bool:
        """Record a worker's counters, and return whether the node should be sampled at once.

        That is so when the worker has spent more energy on preparing its job. The node's total must go out in the same
        heartbeat, or that energy would be counted as training.
        """
        incarnation, totals = self._live_worker_totals.get(state.job, (state.incarnation, [0.0] * 4))
        if incarnation != state.incarnation:
            self._exited_worker_totals = [
                exited_total + last for exited_total, last in zip(self._exited_worker_totals, totals, strict=True)
            ]
        current_totals = [
            state.counters.get("cpu_seconds", 0.0),
            float(state.sent.payload_and_control_bytes),
            float(state.received.payload_and_control_bytes),
            state.counters.get(DISK_WRITTEN_COUNTER, 0.0),
        ]
        self._live_worker_totals[state.job] = (state.incarnation, current_totals)
        previous_preparing_j = self._preparing_j.get(state.job, 0.0)
        self._preparing_j[state.job] = state.usage.preparing_j
        return previous_preparing_j != state.usage.preparing_j

    def sample(self, now: float, rss_by_job: dict[str, int], recorders_rss_bytes: int = 0) -> NodeSample:
        """Measure the node now. `rss_by_job` holds the resident memory of each worker in bytes.

        Energy is given by source: the sensor that measured it, or the power model that estimated it.
        """
        workers_cpu_s, sent, received, written = (
            exited_total + sum(totals[i] for _, totals in self._live_worker_totals.values())
            for i, exited_total in enumerate(self._exited_worker_totals)
        )
        daemon_cpu_s = process_time()  # with that of its recorders
        daemon_usage = (
            daemon_cpu_s,
            self._counters.get("ctl_sent_bytes", 0.0),
            self._counters.get("ctl_received_bytes", 0.0),
        )
        byte_totals = {"data_sent_bytes": sent, "data_received_bytes": received, DISK_WRITTEN_COUNTER: written}
        data_counters = {name: value for name, value in byte_totals.items() if value}
        self._temperature.start()
        self._battery.start()
        joules_by_source = self.meter.sample(now, workers_cpu_s, sent, received, daemon_usage)
        previous_cpu_times = self._cpu_times
        self._cpu_times = hardware_probes.cpu_times(self._root)
        total_memory, free_memory = machine_memory(self._root)
        co2_grams = None
        if joules_by_source:
            co2_grams = carbon_g(sum(joules_by_source.values()), self.meter.config.gco2_per_kwh)
        # A reading of None is left out of the sample, and so is a resident memory of 0.
        readings = {
            "cpu_ratio": hardware_probes.cpu_ratio(previous_cpu_times, self._cpu_times),
            "memory_used_bytes": float(total_memory - free_memory) if total_memory else None,
            "memory_free_bytes": float(free_memory) if total_memory else None,
            "disk_free_bytes": hardware_probes.disk_free_bytes(self._folder),
            "temperature_celsius": self._temperature.value(),
            "battery_ratio": self._battery.value(),
            "rss_bytes": float(resident_bytes(os.getpid())) or None,
            "workers_rss_bytes": float(sum(rss_by_job.values()) + recorders_rss_bytes) or None,
            "power_watts": self.meter.watts,
            "carbon_g": co2_grams,
        }
        return NodeSample(
            gauges={name: value for name, value in readings.items() if value is not None},
            counters={
                "cpu_seconds": workers_cpu_s + daemon_cpu_s,
                **data_counters,
                **self._counters,
                **self.meter.joules_by_use,  # by what they were spent on, such as computing or sending
            },
            energy_j=joules_by_source,
        )
