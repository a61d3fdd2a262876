"""Accumulates a node's energy use since the agent started, from sensors or else from an estimate.

Each sensor has a reader, which returns a running total of joules. A reader covers the whole node, the board (the
machine without its GPUs), or only the GPUs ("cards"). The estimate comes from the energy model, which turns CPU time
and network traffic into joules. The meter has no timer. Its owner calls `sample` at least every `period_s`.
"""

from __future__ import annotations

from collections import defaultdict
from math import inf
from pathlib import Path
from typing import Final

from fog_common.energy.guarded_reader import GuardedReader
from fog_common.energy.model import EnergyBreakdown, EnergyConfig
from fog_common.energy.radio_tail import RadioTail
from fog_common.energy.reader import ON_MAINS, EnergyReader
from fog_common.energy.sensors import SensorDiscovery
from fog_common.system.guarded_calls import STUCK_TIMEOUT_S
from fog_common.telemetry.metrics import ENERGY_USES, UNKNOWN_USE, joules_counter

SENSOR_FAILURE_TIMEOUT_S: Final = 15.0
"""A reader that has measured nothing for this long is no longer reported as the source."""


class EnergyMeter:
    """Counts each interval between two samples once, under the best source that covered it.

    A source is `measured` (a sensor), `fitted` (a sensor with a correction) or `modelled` (an estimate from CPU time
    and traffic). A sensor of the board or the node replaces the model, and a sensor that covers only GPUs is added on
    top.

    If a sensor fails during an interval, the model is used for that interval. The totals therefore only grow, and a
    value that is unknown is absent, never zero.
    """

    def __init__(
        self,
        config: EnergyConfig,
        root: Path = Path("/"),
        readers: list[EnergyReader] | None = None,
        tier: str = "edge",
        wait_s: float = STUCK_TIMEOUT_S,
    ) -> None:
        """Create a meter.

        Args:
            config: The agent's `energy` section.
            root: The folder that contains `sys`.
            readers: Readers to use instead of detecting this machine's sensors.
            tier: The kind of node, such as `edge` or `cloud`, which selects the hardware that the model assumes.
            wait_s: The longest wait for a sensor. A slower reading is counted at a later sample.
        """
        self.config = config
        self.wait_s = wait_s
        self._model = config.power_model(tier)
        self._tail = RadioTail(self._model.radio)
        """Estimates the energy with which the radio wakes up, and stays awake after each transfer (its tail)."""
        self._discovery = SensorDiscovery(config, root, wait_s) if readers is None else None
        self._readers = self._discovery.readers() if self._discovery else readers or []
        self._counted_at: dict[str, float] = {}
        """The last time at which each reader gave a usable total."""
        self._failed_readers: dict[str, str] = {}
        """The reason, for each reader that has measured nothing for SENSOR_FAILURE_TIMEOUT_S or since the start."""
        self._last_totals: dict[str, float] = {}
        self._joules = defaultdict[str, float](float)
        self._joules_by_use = defaultdict[str, float](float)
        self._interval_start: tuple[float, ...] | None = None
        """The snapshot at the start of the current interval: the time, followed by the six counters of `sample`."""
        self._snapshot_at_request: tuple[float, ...] = ()
        """The snapshot from when the board's sensor was last asked for a reading."""
        self.watts: float | None = None
        """Mean power over the last interval; None if unknown."""

    @property
    def source(self) -> str:
        """The source as it is shown to the user, such as 'measured rapl+nvml', 'fitted pmic' or 'modelled'.

        It is empty if the energy is unknown: no sensor works, and `reader: none` or `idle_w: null` turns the model off.
        """
        if working_readers := [reader for reader in self._readers if reader.name not in self._failed_readers]:
            return f"{working_readers[0].source} {'+'.join(reader.name for reader in working_readers)}"
        return "" if self.config.reader == "none" or self.config.idle_w is None else "modelled"

    @property
    def sensor_failures(self) -> dict[str, str]:
        """The reason for each sensor that should be measuring and is not."""
        return {**(self._discovery.failures if self._discovery else {}), **self._failed_readers}

    @property
    def warning(self) -> str | None:
        """The warning that says which sensors fail and what is used instead, or None if none fails."""
        faults = [
            f"the sensor {name} cannot be read ({reason})"
            for name, reason in self.sensor_failures.items()
            if reason != ON_MAINS  # a battery measures nothing while the node is plugged in, which is no fault
        ]
        if not faults:
            return None
        return f"energy is {self.source or 'unknown'}, because {' and '.join(faults)}; see `fogctl docs energy`"

    @property
    def period_s(self) -> float:
        """The longest time that may pass between two samples."""
        return min((reader.period_s for reader in self._readers), default=30.0)

    @property
    def joules_by_use(self) -> dict[str, float]:
        """The joules so far, under keys of the form `joules/SOURCE/USE`.

        The uses are idle, compute, send, receive and tail. A board sensor's joules are split among them with the help
        of the model. Without a model their use is unknown. The joules of GPUs count as compute.
        """
        return dict(self._joules_by_use)

    def sample(
        self,
        now: float,
        cpu_seconds: float,
        sent_bytes: float = 0.0,
        received_bytes: float = 0.0,
        agent_totals: tuple[float, float, float] = (0.0, 0.0, 0.0),
    ) -> dict[str, float]:
        """Read the sensors and account for the time since the previous sample.

        All counters are running totals. One that has fallen is taken to have restarted from zero.

        Args:
            cpu_seconds: The CPU time of all workers.
            sent_bytes: The bytes that all workers have sent.
            received_bytes: The bytes that all workers have received.
            agent_totals: The same three counters for the agent itself.

        Returns:
            The joules since the first sample, by source.
        """
        if self._discovery is not None:
            self._discovery.retry_if_due(now)
            self._readers = self._discovery.readers()
        totals = [(reader, reader.read_joules(now)) for reader in self._readers]
        self._track_failures(now, totals)
        end = self._interval_end((now, cpu_seconds, sent_bytes, received_bytes, *agent_totals))
        if self._interval_start is not None and any(reader.interval_open for reader in self._readers):
            return self.joules  # a reader has no new total yet, so the interval goes on
        start, self._interval_start = self._interval_start, end
        if start is None:
            for reader, total in totals:
                self._take_reader_delta(reader, total)
            return self.joules
        started_at, *start_counters = start
        ended_at, *end_counters = end
        seconds = max(0.0, ended_at - started_at)
        breakdown = self._model_interval(started_at, seconds, list(map(_counter_delta, start_counters, end_counters)))
        interval_j = 0.0
        has_energy = False
        board_measured = False
        for reader, total in totals:
            delta_j = self._take_reader_delta(reader, total)
            if delta_j is None:
                continue
            if reader.covers == "cards":
                self._add_joules(reader.source, delta_j, EnergyBreakdown(compute=1.0))
            else:
                scaled_breakdown = None if breakdown is None else breakdown.scale_to_measurement(delta_j)
                self._add_joules(reader.source, delta_j, scaled_breakdown)
                board_measured = True
            interval_j += delta_j
            has_energy = True
        if not board_measured and breakdown is not None:
            self._add_joules("modelled", breakdown.total, breakdown)
            interval_j += breakdown.total
            has_energy = True
        self.watts = interval_j / seconds if has_energy and seconds > 0 else None
        return self.joules

    @property
    def joules(self) -> dict[str, float]:
        return dict(self._joules)

    def _interval_end(self, current_snapshot: tuple[float, ...]) -> tuple[float, ...]:
        """Return the snapshot that ends the interval.

        An interval ends when the board's sensor was asked, however late the answer arrives.
        """
        for reader in self._readers:
            if isinstance(reader, GuardedReader) and reader.covers != "cards":
                if reader.answered_late:
                    return self._snapshot_at_request
                if reader.started_reading:
                    self._snapshot_at_request = current_snapshot
        return current_snapshot

    def _track_failures(self, now: float, totals: list[tuple[EnergyReader, float | None]]) -> None:
        """Record which readers measure nothing.

        That includes a reader that answers only every other time, because a measurement needs two totals in a row.
        """
        failed = self._failed_readers
        self._failed_readers = {reader.name: failed[reader.name] for reader, _ in totals if reader.name in failed}
        for reader, total in totals:
            name = reader.name
            if total is not None and (name in self._last_totals or name not in self._counted_at):
                self._counted_at[name] = now
                self._failed_readers.pop(name, None)
            elif total is None and reader.failure_reason:
                last_counted_at = self._counted_at.setdefault(name, -inf)
                if now - last_counted_at >= SENSOR_FAILURE_TIMEOUT_S:
                    self._failed_readers[name] = reader.failure_reason

    def _model_interval(self, since: float, seconds: float, deltas: list[float]) -> EnergyBreakdown | None:
        """Estimate the joules of an interval, or return None without a model.

        `deltas` holds the growth of the six counters of `sample`. All bytes of the interval count as one transfer at
        its start.
        """
        if self.config.reader == "none" or self.config.idle_w is None:
            return None
        _, workers_sent_bytes, workers_received_bytes, _, agent_sent_bytes, agent_received_bytes = deltas
        model = self._model
        tail_before_j = self._tail.joules(since)
        sending_s = (workers_sent_bytes + agent_sent_bytes) / model.radio.send_bytes_s
        receiving_s = (workers_received_bytes + agent_received_bytes) / model.radio.receive_bytes_s
        on_air_s = sending_s + receiving_s
        if on_air_s:
            self._tail.record_transfer(since, since + min(on_air_s, seconds))
        agent_j = model.work_energy(*deltas[3:]).work
        idle_j = model.board.idle_w * seconds + agent_j  # the agent's own work belongs to no job, so it counts as idle
        workers_energy = model.work_energy(*deltas[:3])
        tail_j = max(0.0, self._tail.joules(since + seconds) - tail_before_j)
        return workers_energy + EnergyBreakdown(idle=idle_j, tail=tail_j)

    def _add_joules(self, source: str, delta_j: float, breakdown: EnergyBreakdown | None) -> None:
        """Add joules to a source, and split them among the uses in the proportions of `breakdown`."""
        self._joules[source] += delta_j
        if breakdown is not None and breakdown.total > 0:
            ratio_by_use = {use: getattr(breakdown, use) / breakdown.total for use in ENERGY_USES}
        else:
            ratio_by_use = {UNKNOWN_USE: 1.0}
        for use, ratio in ratio_by_use.items():
            if ratio:
                self._joules_by_use[joules_counter(source, use)] += delta_j * ratio

    def _take_reader_delta(self, reader: EnergyReader, total: float | None) -> float | None:
        """Return a reader's joules in this interval, or None unless it gave a total at both ends."""
        last = self._last_totals.pop(reader.name, None)
        if total is None:
            return None
        self._last_totals[reader.name] = total
        return None if last is None else max(0.0, total - last)


def _counter_delta(before: float, after: float) -> float:
    return after - before if after >= before else after
