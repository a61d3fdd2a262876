"""When sensors return garbage, fail or block, sampling continues, counts each joule once and reports the problem."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from fog_agent.commands.check import check_energy_source, take_first_sample
from fog_agent.daemon.node.gauges import NodeSampler
from fog_agent.shared import hardware_probes
from fog_agent.shared.config import AgentConfig
from fog_common.energy.guarded_reader import GuardedReader
from fog_common.energy.ina3221 import Ina3221
from fog_common.energy.meter import EnergyMeter
from fog_common.energy.model import EnergyConfig
from fog_common.energy.sensors import RETRY_INTERVAL_S
from fog_common.system import guarded_calls
from fog_common.telemetry.metrics import joules_counter
from fog_common.wire.control.messages import Announce, Heartbeat, decode, encode
from support.boards import battery_tree, jetson_tree, rapl_tree, write_tree

CURRENT = "sys/bus/i2c/devices/1-0040/hwmon/hwmon3/curr1_input"
ZONE = "sys/class/thermal/thermal_zone0/temp"
MODEL = EnergyConfig(idle_w=2.0, core_w=0.0)
PATIENCE_S = 60.0


def board(root: Path) -> Path:
    """A Jetson that draws 10 W at 50 °C, with all other files that the gauges read."""
    files = {
        ZONE: "50000",
        "sys/class/thermal/thermal_zone0/type": "cpu-thermal",
        "proc/meminfo": "MemTotal: 8000 kB\nMemAvailable: 6000 kB",
        "proc/stat": "cpu  100 0 100 700 100 0 0 0 0 0",
        "proc/self/cgroup": "0::/",
        "proc/sys/kernel/random/boot_id": "0123456789",
        **{f"sys/fs/cgroup/{name}": "max" for name in ("memory.max", "memory.current", "cpu.max")},
    }
    return battery_tree(
        rapl_tree(jetson_tree(write_tree(root, **files)), 1),
        "Discharging",
        capacity="80",
        charge_now="5000000",
        voltage_now="4000000",
    )


class Driver:
    """Stands between the gauges and the files: the read of a path raises an error, or blocks until an event."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.faults: dict[Path, Exception | threading.Event] = {}
        self._read = os.read
        monkeypatch.setattr(os, "read", self.read)

    def read(self, file: int, size: int) -> bytes:
        fault = self.faults.get(Path(os.readlink(f"/proc/self/fd/{file}")))
        if isinstance(fault, Exception):
            raise fault
        if fault is not None:
            fault.wait()
        return self._read(file, size)

    def mend(self) -> None:
        faults, self.faults = self.faults, {}
        for fault in faults.values():
            if isinstance(fault, threading.Event):
                fault.set()
        finish("ina3221", "temperature")


def calls(*names: str) -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name in names]


def finish(*names: str) -> None:
    for thread in calls(*names):
        thread.join(PATIENCE_S)


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Driver]:
    driver = Driver(monkeypatch)
    yield driver
    driver.mend()


@pytest.mark.parametrize("reader", ["ina3221", "rapl", "battery"])
@pytest.mark.parametrize(
    "answer", [b"", b"nan", b"inf", b"-5", b"9" * 400, b"9" * 18, b"\xff\xfe", b"MemTotal: 99999999999999999 kB", None]
)
def test_garbage_in_sensor_files_still_gives_decodable_messages(
    tmp_path: Path, reader: str, answer: bytes | None
) -> None:
    """None: each is a FIFO that nobody writes."""
    config = AgentConfig(node="pi-1", energy=EnergyConfig(reader=reader, gco2_per_kwh=400.0))
    gauges = NodeSampler.from_config(config, tmp_path, PATIENCE_S, board(tmp_path))
    gauges.sample(0.0, {})
    for path in [path for path in tmp_path.rglob("*") if path.is_file() and path.name not in {"type", "status"}]:
        path.unlink()
        os.mkfifo(path) if answer is None else path.write_bytes(answer)
    sample = [gauges.sample(now, {}) for now in (1.0, 2.0)][-1]
    assert set(sample.energy_j) <= {"modelled", "measured"} and sum(sample.energy_j.values()) < 100
    assert not {"temperature_celsius", "battery_ratio"} & set(sample.gauges) or answer == b"-5"
    profile = hardware_probes.measure_profile(config, tmp_path, (), gauges.meter.source, tmp_path, gauges.battery())
    for message in (
        Announce("pi-1", "n", profile),
        Heartbeat("pi-1", "n", gauges=sample.gauges, counters=sample.counters, energy_j=sample.energy_j),
    ):
        assert decode(encode(message)) == message
    assert hardware_probes.cpu_quota(tmp_path) is None


def test_a_powered_off_thermal_zone_is_skipped_without_a_warning(tmp_path: Path, driver: Driver) -> None:
    write_tree(
        board(tmp_path),
        **{"sys/class/thermal/thermal_zone1/temp": "90000", "sys/class/thermal/thermal_zone1/type": "soc0-thermal"},
    )
    driver.faults[tmp_path / "sys/class/thermal/thermal_zone1/temp"] = BlockingIOError(
        errno.EAGAIN, "Resource temporarily unavailable"
    )
    gauges, measured = take_first_sample(AgentConfig(node="pi-1"), tmp_path)
    assert measured["temperature_celsius"] == 50.0 and not any(gauges.warnings.values())


def test_an_exception_loses_only_the_reading_of_its_sensor(tmp_path: Path, driver: Driver) -> None:
    driver.faults[board(tmp_path) / ZONE] = TypeError("odd")
    gauges, measured = take_first_sample(AgentConfig(node="pi-1"), tmp_path)
    assert (
        "temperature_celsius" not in measured
        and measured["battery_ratio"] == 0.8
        and gauges.meter.source == "measured ina3221"
    )
    assert (
        gauges.warnings["temperature"]
        == "the temperature is not reported, because its sensor cannot be read (TypeError: odd)"
    )


def test_a_lasting_fallback_to_modelled_energy_warns_until_the_sensor_recovers(tmp_path: Path) -> None:
    meter = EnergyMeter(MODEL, jetson_tree(tmp_path), wait_s=PATIENCE_S)
    meter.sample(0.0, 0.0)
    write_tree(tmp_path, **{CURRENT: "99999999999"})
    assert meter.sample(1.0, 0.0) == {"modelled": 2.0} and (meter.source, meter.warning) == ("measured ina3221", None)
    meter.sample(20.0, 0.0)
    assert meter.source == "modelled"
    assert meter.warning == (
        "energy is modelled, because the sensor ina3221 cannot be read (its readings are implausible); "
        "see `fogctl docs energy`"
    )
    jetson_tree(tmp_path)
    meter.sample(21.0, 0.0)
    assert meter.sample(22.0, 0.0) == {"modelled": 42.0, "measured": pytest.approx(10.0)}
    assert (meter.source, meter.warning) == ("measured ina3221", None)


def test_an_intermittent_sensor_measures_nothing_and_causes_a_warning(tmp_path: Path) -> None:
    meter = EnergyMeter(MODEL, jetson_tree(tmp_path), wait_s=PATIENCE_S)
    for now in range(0, 25, 5):
        write_tree(tmp_path, **{CURRENT: "" if now % 10 else "2000"})
        meter.sample(float(now), 0.0)
    assert meter.joules == {"modelled": 40.0} and meter.source == "modelled" and "it gives no reading" in meter.warning


def test_a_sensor_without_a_reading_is_reported_and_retried(tmp_path: Path) -> None:
    config = AgentConfig(node="pi-1")
    gauges, _ = take_first_sample(config, write_tree(jetson_tree(tmp_path), **{CURRENT: ""}))
    assert check_energy_source(config, gauges).startswith(
        "modelled, because the sensor ina3221 cannot be read (it gives no reading)"
    )
    jetson_tree(tmp_path)
    gauges.meter.sample(1e9 + RETRY_INTERVAL_S, 0.0)
    assert check_energy_source(config, gauges) == "measured ina3221"


def test_a_blocked_sensor_holds_one_thread_and_its_late_reading_is_not_counted_twice(
    tmp_path: Path, driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    meter = EnergyMeter(MODEL, jetson_tree(tmp_path), wait_s=0.0)

    def sample(now: float) -> dict[str, float]:
        """The sensor answers between two samples, unless it is blocked."""
        if not driver.faults:
            finish("pmic", "ina3221")
        return meter.sample(now, 0.0)

    now = 0.0
    while "measured" not in sample(now):
        now += 1.0
        assert now < 20
    finish("ina3221")
    driver.faults[tmp_path / CURRENT] = threading.Event()
    monkeypatch.setattr(guarded_calls, "STUCK_TIMEOUT_S", float("inf"))
    sample(now + 1)
    before = sample(now + 2)
    assert sample(now + 3) == before, "a slow sensor holds the interval open"
    monkeypatch.setattr(guarded_calls, "STUCK_TIMEOUT_S", 0.0)
    sample(now + 4)
    stuck = [sample(now + second) for second in range(5, 101)][-1]
    assert stuck["measured"] == before["measured"] and stuck["modelled"] >= 2.0 * 96 and len(calls("ina3221")) == 1
    assert meter.source == "modelled" and "no answer within" in meter.warning
    driver.mend()
    monkeypatch.setattr(guarded_calls, "STUCK_TIMEOUT_S", float("inf"))
    after = [sample(now + second) for second in range(101, 107)][-1]
    assert 0 < after["measured"] - stuck["measured"] <= 10.0 * 6 and meter.source == "measured ina3221"


def test_a_sensor_that_is_slow_to_be_found_joins_later(
    tmp_path: Path, driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guarded_calls, "STUCK_TIMEOUT_S", 0.0)
    for path in (CURRENT, ZONE):
        driver.faults[board(tmp_path) / path] = threading.Event()
    gauges = NodeSampler(EnergyMeter(EnergyConfig(reader="ina3221"), tmp_path, wait_s=0.0), tmp_path, tmp_path)
    assert "temperature_celsius" not in gauges.sample(0.0, {}).gauges and gauges.meter.source == "modelled"
    assert all("no answer within" in gauges.warnings[subject] for subject in ("energy", "temperature"))
    driver.mend()
    monkeypatch.setattr(guarded_calls, "STUCK_TIMEOUT_S", float("inf"))
    gauges.sample(1.0, {})
    finish("temperature")
    assert gauges.sample(2.0, {}).gauges["temperature_celsius"] == 50.0 and gauges.meter.source == "measured ina3221"
    assert not gauges.warnings["energy"] and not gauges.warnings["temperature"]


def test_a_late_reading_counts_for_the_time_of_its_request(
    tmp_path: Path, driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The board rests at 10 W, so none of its joules are a job's."""
    monkeypatch.setattr(guarded_calls, "STUCK_TIMEOUT_S", float("inf"))
    reader = GuardedReader(Ina3221.detect(MODEL, jetson_tree(tmp_path)), PATIENCE_S)
    meter, watts = EnergyMeter(EnergyConfig(idle_w=10.0, core_w=0.0), readers=[reader]), []
    for now in range(0, 45, 5):
        late = now == 10
        monkeypatch.setattr(reader._caller, "_wait_s", 0.0 if late else PATIENCE_S)
        if late:
            driver.faults[tmp_path / CURRENT] = threading.Event()
        meter.sample(float(now), 0.0)
        driver.mend()
        watts.append(meter.watts)
    assert watts[1:] == pytest.approx([10.0] * 8)
    assert meter.joules == {"measured": pytest.approx(400.0)} and meter.joules_by_use[
        joules_counter("measured", "idle")
    ] == pytest.approx(400.0)
