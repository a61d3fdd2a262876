"""Reads facts about this node's hardware and software, without importing torch or numpy.

The node's agent reports them to the coordinator, which uses them to place jobs. A measurement that is unavailable is
None or left out, unless a function says otherwise. The argument `root` is the directory in which /proc and /sys are
looked up, and `folder` is the agent's state folder.
"""

from __future__ import annotations

import importlib.util
import os
import platform
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from blake3 import blake3

from fog_agent.shared.state_files import encode_state, read_state
from fog_common.bus.tls import is_loopback
from fog_common.compat.version import version
from fog_common.crypto.aes_support import has_aes
from fog_common.energy.battery import battery_folder
from fog_common.errors import ConfigError
from fog_common.identity.pem_files import ca_id, read_certificate_der, read_fleet_cas
from fog_common.system.memory import machine_memory
from fog_common.system.sysfs import parse_int, read_int, read_string
from fog_common.telemetry.node_speed import NodeSpeed, speed_facts
from fog_common.wire.control.messages import Profile
from fog_common.wire.serving.sources import can_announce
from fog_common.wire.serving.takeover import NamedSource

if TYPE_CHECKING:  # a worker starts sooner without it
    from fog_agent.shared.config import AgentConfig

SPEED_FILE: Final = "speed.json"
LIBRARIES: Final = ("torch", "numpy", "onnxruntime")


def measure_profile(
    config: AgentConfig,
    folder: Path,
    datasets: Iterable[str],
    energy_source: str,
    root: Path = Path("/"),
    battery: float | None = None,
) -> Profile:
    """Return the profile that the node announces to the coordinator: its hardware, software and data policies.

    The compute speed comes from an earlier worker, if there was one. The round-trip time and bandwidth are added later,
    once the node is connected. No sensor is read here: `energy_source` and `battery` come from `NodeSampler`.
    """
    speed = saved_speed(folder)
    total, free = machine_memory(root)
    limit = config.memory_mb * 1_000_000
    power = config.energy.power_model(config.tier)
    topics = {name: source.mqtt.filters for name, source in config.sources.items() if source.mqtt is not None}
    return Profile(
        tier=config.tier,
        site=config.site,
        cores=cores(),
        memory_bytes=min(total, limit) if limit and total else limit or total,
        memory_free_bytes=free,
        disk_free_bytes=disk_free_bytes(folder) or 0,
        sd_card=on_sd_card(config, folder, root),
        privacy="real",  # the secrets for secure aggregation and differential privacy are not simulated
        # The largest share of the examples in a secure aggregate that may come from this node.
        max_row_share=config.policy.max_row_share or msgspec.UNSET,
        arch=platform.machine(),
        python=platform.python_version(),
        version=version(),
        libraries={name: library_version for name in LIBRARIES if (library_version := version(name))},
        torch=can_train(config),
        onnx=can_serve(config),
        aes=has_aes(root),
        battery=battery,
        datasets=tuple(sorted(datasets)),
        energy_source=energy_source,
        labels=config.labels,
        sources={name: source.kind for name, source in config.sources.items()} or msgspec.UNSET,
        source_topics={name: filters for name, filters in topics.items() if can_announce(filters)} or msgspec.UNSET,
        named_sources=_named_sources(config, root) or msgspec.UNSET,
        event_brokers=tuple(name for name, broker in config.brokers.items() if broker.publish_under) or msgspec.UNSET,
        evidence_viewers=msgspec.UNSET if config.policy.alarms is None else config.policy.capture.labellers,
        links=dict(config.links),
        rows=config.policy.rows,  # the nodes with which this one may exchange training examples
        insecure=config.broker.insecure,
        certificate=_read_certificate(config),
        cas=_read_ca_ids(config) or msgspec.UNSET,
        **(msgspec.structs.asdict(speed) if speed else {}),
        # Lets the coordinator see which agents run on one computer, and so share its cores.
        machine=machine_id(root) if config.shares_machine else "",
        # The energy model: watts when idle, watts for each busy core, and joules for each byte sent or received.
        idle_w=None if config.energy.idle_w is None else power.board.idle_w,
        core_w=power.board.core_w,
        byte_j=power.radio.end_to_end_j_per_byte / 2,  # the mean of sending and receiving
    )


def _read_ca_ids(config: AgentConfig) -> tuple[str, ...]:
    try:
        return () if config.identity is None else tuple(map(ca_id, read_fleet_cas(config.identity.ca)))
    except ConfigError:  # the workers report it
        return ()


def _read_certificate(config: AgentConfig) -> bytes:
    if config.identity is None:
        return b""
    return read_certificate_der(config.identity.certificate, "identity.certificate")


def _named_sources(config: AgentConfig, root: Path) -> dict[str, NamedSource]:
    named = {name: NamedSource(source.machine) for name, source in config.sources.items() if source.machine}
    for name, source in config.sources.items():
        if source.mqtt is not None and source.names_machines:
            broker = config.brokers[source.mqtt.broker].connection()
            host = machine_id(root) or config.node if is_loopback(broker.host) else broker.host.lower()
            origin = msgspec.msgpack.encode((host, broker.port, sorted(source.mqtt.filters)))
            named[name] = NamedSource(origin=blake3(origin).hexdigest(6))
    return named


def machine_id(root: Path = Path("/")) -> str:
    """Return an id that all agents under the same running kernel share, or an empty string if it is unknown."""
    return (read_string(root / "proc/sys/kernel/random/boot_id") or "")[:8]


def saved_speed(folder: Path) -> NodeSpeed | None:
    """Return the speed that the last worker measured, or None if its file is missing or damaged."""
    return read_state(folder / SPEED_FILE, NodeSpeed)


def save_speed(folder: Path, speed: NodeSpeed) -> None:
    """Store the speed for the agent's next start, keeping the earlier values that it lacks.

    The file is not synced to disk. Raises OSError if the disk is full.
    """
    # The round trip through `gauges`, the metrics that a worker reports, leaves only the measured fields.
    speed = msgspec.structs.replace(saved_speed(folder) or speed, **speed_facts(speed.gauges()))
    temporary = folder / f"{SPEED_FILE}.{os.getpid()}"
    temporary.write_bytes(encode_state(speed))
    os.replace(temporary, folder / SPEED_FILE)


def cpu_quota(root: Path = Path("/")) -> float | None:
    """Return how many cores this process's control group may use, or None if there is no limit."""
    quota_text, _, period_text = (read_string(_cgroup_folder(root) / "cpu.max") or "").partition(" ")
    quota = parse_int(quota_text)
    period = parse_int(period_text)
    return quota / period if quota and period and min(quota, period) > 0 else None


def can_train(config: AgentConfig) -> bool:
    """Return whether a worker can train and evaluate here. This looks for torch without importing it.

    The backend "standin" is a fake for tests, which needs no library.
    """
    return config.backend == "standin" or importlib.util.find_spec("torch") is not None


def can_serve(config: AgentConfig) -> bool:
    """Whether a worker can run ONNX files here."""
    return config.backend == "standin" or importlib.util.find_spec("onnxruntime") is not None


def cores() -> int:
    """Return the number of cores that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def disk_free_bytes(folder: Path) -> int | None:
    """Return the free space of the file system that holds the folder, or None if it cannot be read."""
    try:
        return shutil.disk_usage(folder).free
    except OSError:
        return None


def on_sd_card(config: AgentConfig, folder: Path, root: Path = Path("/")) -> bool:
    """Return whether the folder is on an SD card or eMMC, even under LVM or encryption. `sd_card` overrides this."""
    if config.sd_card is not None:
        return config.sd_card
    try:
        device = folder.stat().st_dev
        return _is_mmc(root / f"sys/dev/block/{os.major(device)}:{os.minor(device)}")
    except OSError:
        return False


def _is_mmc(device: Path) -> bool:
    return device.resolve().name.startswith("mmcblk") or any(map(_is_mmc, device.glob("slaves/*")))


def battery_level(root: Path = Path("/")) -> float | None:
    """Return the battery's charge from 0 to 1, or None without a battery. This call may block."""
    folder = battery_folder(root)
    percent = None if folder is None else read_int(folder / "capacity")
    if percent is None or not 0 <= percent <= 110:  # a worn battery's gauge can show a little over 100
        return None
    return min(1.0, percent / 100)


def temperature_c(root: Path = Path("/")) -> float | None:
    """Return the processor's temperature in °C, or None without a thermal zone. This call may block.

    It is that of the hottest zone whose name suggests a processor, or else of the hottest zone of all.
    """
    cpu_readings: list[float] = []
    other_readings: list[float] = []
    for zone in sorted((root / "sys/class/thermal").glob("thermal_zone*")):
        millidegrees = read_int(zone / "temp")
        if millidegrees is None or not -40_000 < millidegrees < 150_000:
            continue
        zone_type = (read_string(zone / "type") or "").lower()
        if any(word in zone_type for word in ("cpu", "pkg", "soc", "core")):
            cpu_readings.append(millidegrees / 1000)
        else:
            other_readings.append(millidegrees / 1000)
    return max(cpu_readings or other_readings, default=None)


def cpu_ratio(before: tuple[float, float] | None, after: tuple[float, float] | None) -> float | None:
    """Return the CPU utilisation from 0 to 1 between two results of `cpu_times`, or None if it is unknown."""
    if before is None or after is None:
        return None
    busy_before, total_before = before
    busy_after, total_after = after
    if total_after <= total_before:
        return None
    return min(1.0, max(0.0, (busy_after - busy_before) / (total_after - total_before)))


def cpu_times(root: Path = Path("/")) -> tuple[float, float] | None:
    """Return the busy and the total clock ticks of all cores since boot, or None if they are unknown."""
    first_line = (read_string(root / "proc/stat") or "").partition("\n")[0]
    parts = first_line.split()[1:9]  # the columns from user to steal; guest time is included in user
    ticks = [tick for tick in map(parse_int, parts) if tick is not None]
    if len(ticks) != 8:
        return None
    idle, iowait = ticks[3:5]
    return sum(ticks) - idle - iowait, sum(ticks)


def _cgroup_folder(root: Path) -> Path:
    for line in (read_string(root / "proc/self/cgroup") or "").splitlines():
        if line.startswith("0::"):
            return root / "sys/fs/cgroup" / line[3:].lstrip("/")
    return root / "sys/fs/cgroup"
