"""Objects that exist only for programs that import them by their old names (`fog_common.compat.aliases`)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.costs.demands import Requirements
from fog_learning.core.registry import METHODS, method_of
from fog_learning.core.round_settings import StarSettings
from fog_learning.features.feature import run_validation_step
from fog_learning.features.table import SECTIONS_STEP
from fog_learning.job.aggregation import byzantine_tolerance
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.strategies.base import Update, Updates
from fog_learning.strategies.robust import clipped_shares, krum_shares
from fog_learning.validation.job_reader import job_from

Needs = Callable[[JobFile, Any, ModelSpec, int, int], tuple[Requirements, ...]]
NEEDS: Final[dict[str, Needs]] = {
    name: needs for name in ("fedavg", "centralized", "fcddt") if (needs := METHODS[name].demands)
}
ASYNCHRONOUS: Final = method_of(
    job_from(
        {"name": "a", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "rounds": {"mode": "async", "buffer": 2}}
    )
)
build, check, demands, variant = ASYNCHRONOUS.build, ASYNCHRONOUS.check, ASYNCHRONOUS.demands, METHODS["fedavg"].variant
idle_at_server = StarSettings.idle_optimizer_keys


def check_job(job: JobFile) -> None:
    run_validation_step(job, SECTIONS_STEP)


def krum(updates: Sequence[Arrays], like: Arrays, names: Sequence[str], f: int, most: int) -> Array:
    return krum_shares({name: like[name] for name in names}, Updates([Update(each) for each in updates]), f, most)


def clipped(updates: Sequence[Arrays], like: Arrays, names: Sequence[str], n: Array, clip: float) -> Array:
    return clipped_shares({name: like[name] for name in names}, Updates([*map(Update, updates, n)]), clip)


def applied(rule: str, byzantine: int, updates: int) -> tuple[str, int]:
    return ("median", 0) if (f := byzantine_tolerance(rule, byzantine, updates)) is None else (rule, f)


def allowing(schemes: Iterable[object]) -> str:
    return ",".join(map(str, schemes))


def slot_of(key: str) -> int:
    return int(key) if key.isascii() and key.isdigit() else -1
