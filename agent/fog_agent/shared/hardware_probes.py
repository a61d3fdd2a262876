"""Facts of this node, measured now. An unknown fact is absent (None, or left out), never zero. Imports neither torch nor numpy."""

from __future__ import annotations

import importlib.util
import os
import platform
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from fog_agent.shared.state_files import encode_state, read_state
from fog_common.compat.version import version
from fog_common.crypto.aes_support import has_aes
from fog_common.energy.battery import battery_folder
from fog_common.identity.pem_files import read_certificate_der
from fog_common.system.sysfs import parse_int, read_int, read_string
from fog_common.telemetry.node_speed import NodeSpeed, speed_facts
from fog_common.wire.control.messages import Profile
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_common.wire.versions import MIN_PEER_VERSION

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
    """The node's profile. FLOP/s come from an earlier worker, if there was one; round trip and bandwidth follow later, from the bus.

    It reads no sensor: energy_source and battery are those of `NodeSampler`.
    """
    speed = saved_speed(folder)
    total, free = memory_bytes(root)
    limit = config.memory_mb * 1_000_000
    power = config.energy.power_model(config.tier)
    return Profile(
        tier=config.tier,
        site=config.site,
        cores=cores(),
        memory_bytes=min(total, limit) if limit and total else limit or total,
        memory_free_bytes=free,
        disk_free_bytes=disk_free_bytes(folder) or 0,
        sd_card=on_sd_card(config, folder, root),
        privacy="real",
        max_row_share=config.policy.max_row_share or msgspec.UNSET,
        arch=platform.machine(),
        python=platform.python_version(),
        version=version(),
        oldest_peer=MIN_PEER_VERSION,
        libraries={name: library_version for name in LIBRARIES if (library_version := version(name))},
        torch=can_train(config),
        onnx=can_serve(config),
        aes=has_aes(root),
        battery=battery,
        datasets=tuple(sorted(datasets)),
        energy_source=energy_source,
        labels=config.labels,
        links=dict(config.links),
        rows=config.policy.rows,
        insecure=config.broker.insecure,
        certificate=read_certificate_der(config.identity.certificate, "identity.certificate")
        if config.identity is not None
        else b"",
        **(msgspec.structs.asdict(speed) if speed else {}),
        machine=machine_id(root) if config.shares_machine else "",
        idle_w=None if config.energy.idle_w is None else power.board.idle_w,
        core_w=power.board.core_w,
        byte_j=power.radio.end_to_end_j_per_byte / 2,
    )


def machine_id(root: Path = Path("/")) -> str:
    """A name that all agents under one running kernel have in common; '' if unknown."""
    return (read_string(root / "proc/sys/kernel/random/boot_id") or "")[:8]


def saved_speed(folder: Path) -> NodeSpeed | None:
    """Speed measured by the last worker on this node; None without one, or if the file is damaged."""
    return read_state(folder / SPEED_FILE, NodeSpeed)


def save_speed(folder: Path, speed: NodeSpeed) -> None:
    """Keep the speed for the next start of the agent, without an fsync; figures that it lacks stay. OSError if the disk is full."""
    speed = msgspec.structs.replace(saved_speed(folder) or speed, **speed_facts(speed.gauges()))
    temporary = folder / f"{SPEED_FILE}.{os.getpid()}"
    temporary.write_bytes(encode_state(speed))
    os.replace(temporary, folder / SPEED_FILE)


def cpu_quota(root: Path = Path("/")) -> float | None:
    """Largest number of cores that our control group may use; None without a limit."""
    quota, period = map(parse_int, (read_string(_cgroup_folder(root) / "cpu.max") or "").partition(" ")[::2])
    return quota / period if quota and period and min(quota, period) > 0 else None


def can_train(config: AgentConfig) -> bool:
    """Whether a worker can train and rate here. torch is looked for, not imported."""
    return config.backend == "standin" or importlib.util.find_spec("torch") is not None


def can_serve(config: AgentConfig) -> bool:
    """Whether a worker can run ONNX files here."""
    return config.backend == "standin" or importlib.util.find_spec("onnxruntime") is not None


def cores() -> int:
    """Cores that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def memory_bytes(root: Path = Path("/")) -> tuple[int, int]:
    """(total, available) bytes, the smaller of the machine's and the control group's; (0, 0) = unknown."""
    sizes: dict[str, int] = {}
    if (lines := read_string(root / "proc/meminfo")) is None:
        return _memory_from_psutil() if root == Path("/") and sys.platform != "linux" else (0, 0)
    for line in lines.splitlines():
        key, _, rest = line.partition(":")
        if (
            key in {"MemTotal", "MemAvailable"}
            and 0 <= (size := (parse_int(rest.removesuffix("kB")) or 0) * 1024) <= MAX_SAFE_INTEGER
        ):
            sizes[key] = size
    total = sizes.get("MemTotal", 0)
    free = min(total, sizes.get("MemAvailable", 0))
    cgroup = _cgroup_folder(root)
    limit, used = read_int(cgroup / "memory.max"), read_int(cgroup / "memory.current")
    if limit is not None and 0 <= limit < total:
        total, free = limit, min(free, max(0, limit - max(0, used or 0)))
    return total, free


def disk_free_bytes(folder: Path) -> int | None:
    """Free bytes of the file system that holds the folder; None if they cannot be read."""
    try:
        return shutil.disk_usage(folder).free
    except OSError:
        return None


def on_sd_card(config: AgentConfig, folder: Path, root: Path = Path("/")) -> bool:
    """Whether the folder is on an SD card or eMMC, also through LVM or encryption, unless the configuration tells."""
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
    """Charge from 0 to 1; None without a battery. It may block."""
    folder = battery_folder(root)
    percent = None if folder is None else read_int(folder / "capacity")
    return (
        min(1.0, percent / 100) if percent is not None and 0 <= percent <= 110 else None
    )  # a worn gauge shows a little over 100


def temperature_c(root: Path = Path("/")) -> float | None:
    """Temperature of the processor in °C: the hottest thermal zone that names it, otherwise the hottest of all; None without a zone. It may block."""
    cpu_readings: list[float] = []
    other_readings: list[float] = []
    for zone in sorted((root / "sys/class/thermal").glob("thermal_zone*")):
        reading = read_int(zone / "temp")
        if reading is None or not -40_000 < reading < 150_000:
            continue
        zone_type = (read_string(zone / "type") or "").lower()
        (cpu_readings if any(word in zone_type for word in ("cpu", "pkg", "soc", "core")) else other_readings).append(
            reading / 1000
        )
    return max(cpu_readings or other_readings, default=None)


def cpu_ratio(before: tuple[float, float] | None, after: tuple[float, float] | None) -> float | None:
    """Busy part of the processor between two cpu_times(), 0 to 1; None if it is unknown."""
    if before is None or after is None or after[1] <= before[1]:
        return None
    return min(1.0, max(0.0, (after[0] - before[0]) / (after[1] - before[1])))


def cpu_times(root: Path = Path("/")) -> tuple[float, float] | None:
    """(busy, all) clock ticks of all cores since boot."""
    parts = (
        (read_string(root / "proc/stat") or "").partition("\n")[0].split()[1:9]
    )  # user … steal; guest is within user
    ticks = [tick for tick in map(parse_int, parts) if tick is not None]
    return (sum(ticks) - ticks[3] - ticks[4], sum(ticks)) if len(ticks) == 8 else None  # idle, iowait


def _cgroup_folder(root: Path) -> Path:
    """Our control group (v2)."""
    for line in (read_string(root / "proc/self/cgroup") or "").splitlines():
        if line.startswith("0::"):
            return root / "sys/fs/cgroup" / line[3:].lstrip("/")
    return root / "sys/fs/cgroup"


def _memory_from_psutil() -> tuple[int, int]:
    import psutil  # only without /proc, because it takes 1.5 MB

    memory = psutil.virtual_memory()
    return memory.total, memory.available
