"""Removed functions and constants, rebuilt on the current code so that users' older programs keep working.

Nothing in the project uses them. The table in `fog_common.compat.aliases` maps each old import path to an object here.
Their names and parameters are the old ones.
"""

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
"""A function that estimates the compute, traffic and memory of a job. Its arguments are those of `Method.demands`."""
NEEDS: Final[dict[str, Needs]] = {
    name: needs for name in ("fedavg", "centralized", "fcddt") if (needs := METHODS[name].demands)
}
"""That function for three learning methods. `fcddt` is split learning (Qian and Barzegaran 2021)."""
ASYNCHRONOUS: Final = method_of(
    job_from(
        {"name": "a", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "rounds": {"mode": "async", "buffer": 2}}
    )
)
"""The `Method` of federated averaging with asynchronous rounds. The job is a dummy that selects this variant."""
# These were functions of the method's module. They create a participant of a job, validate the job, estimate its
# resources, and choose the form of the method that fits the job's settings.
build = ASYNCHRONOUS.build
check = ASYNCHRONOUS.check
demands = ASYNCHRONOUS.demands
variant = METHODS["fedavg"].variant
idle_at_server = StarSettings.idle_optimizer_keys
"""Yields the server optimiser's keys in a job file that have no effect with the chosen optimiser."""


def check_job(job: JobFile) -> None:
    """Raise ConfigError if the sections of the job file do not fit each other, whatever its method and model are."""
    run_validation_step(job, SECTIONS_STEP)


def krum(updates: Sequence[Arrays], like: Arrays, names: Sequence[str], f: int, most: int) -> Array:
    """Return each update's weight in the average under Krum (Blanchard et al. 2017).

    `like` is the model from which the updates were trained, and `names` are the tensors to compare. `f` is the number
    of hostile updates to tolerate, and `most` the number of updates to select.
    """
    return krum_shares({name: like[name] for name in names}, Updates([Update(update) for update in updates]), f, most)


def clipped(updates: Sequence[Arrays], like: Arrays, names: Sequence[str], n: Array, clip: float) -> Array:
    """Return each update's weight in the average when its norm is clipped to `clip`.

    `n` holds each update's number of examples. `like` and `names` are as for `krum`.
    """
    return clipped_shares({name: like[name] for name in names}, Updates([*map(Update, updates, n)]), clip)


def applied(rule: str, byzantine: int, updates: int) -> tuple[str, int]:
    """Return the aggregation rule that is used for this many updates, and how many hostile ones it tolerates.

    The median replaces a rule that needs more updates.
    """
    tolerated = byzantine_tolerance(rule, byzantine, updates)
    return ("median", 0) if tolerated is None else (rule, tolerated)


def allowing(schemes: Iterable[object]) -> str:
    """Return the accepted compression schemes as the comma-separated list that the decoder of updates takes."""
    return ",".join(map(str, schemes))


def slot_of(key: str) -> int:
    """Parse the number of a slot (one node's part of the training data). Return -1 if the text is no number."""
    return int(key) if key.isascii() and key.isdigit() else -1
