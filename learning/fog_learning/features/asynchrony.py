"""Asynchronous rounds: the section `rounds`. Pure."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_learning.core.registry import plan_of
from fog_learning.core.round_settings import OptimizerSettings
from fog_learning.features.compression import check_compression
from fog_learning.features.feature import AT_SETTING, Conflict, Feature, check_step, not_default
from fog_learning.features.participation import weighs_updates
from fog_learning.features.strategy import check_server_step
from fog_learning.job.sections import JobFile

_MODE: Final = "with `rounds: {mode: async}`"
_NO_COMMON_ROUND: Final = f"{_MODE} there is no common round, which auto, sign and tcs need; name another codec, e.g. {{ternary: 0.01}}"


def _codecs_of_rounds(job: JobFile) -> dict[str, str]:
    schemes = {"up": job.compression.up_scheme, "down": job.compression.down_scheme} if job.compression else {}
    return {f"compression.{key}": _NO_COMMON_ROUND for key, scheme in schemes.items() if scheme is None or scheme.codec in ("sign", "tcs")}


def _overshooting(job: JobFile) -> dict[str, str]:
    """Dotted key -> warning, if momentum enlarges the steps of stale updates."""
    plan = plan_of(job)[1]
    if job.rounds is None or not isinstance(plan, OptimizerSettings) or plan.server_optimizer != "momentum":
        return {}
    if (gain := round(job.rounds.server_lr * plan.server_lr / (1 - plan.beta1), 2)) <= 1:
        return {}
    return {
        "method.server_optimizer": f"momentum applies each stale update {gain:g} times over, so the model may overshoot; keep method.server_lr "
        "below 1 - beta1, e.g. beta1: 0.5 and server_lr: 0.3; see `fogctl docs async`"
    }


FEATURE: Final = Feature(
    "rounds",
    "Asynchronous rounds",
    name="asynchrony",
    wording=AT_SETTING,
    warnings=_overshooting,
    rules=(Conflict("compression", _NO_COMMON_ROUND, details=_codecs_of_rounds),),
)
OF_NODES: Final = Feature(
    "rounds",
    "Asynchronous rounds without clusters",
    wording=AT_SETTING,
    rules=(
        *(
            not_default(f"stragglers.{key}", f"{_MODE} rounds.buffer and rounds.max_staleness decide this; remove the key")
            for key in ("late", "mad_factor", "grace_s")
        ),
        Conflict("data.shared", f"{_MODE} sharing rows is not implemented; remove the key"),
        Conflict("train.schedule", "in asynchronous rounds a node counts how often it has trained, not the rounds of the job; remove the key"),
        Conflict(
            "participation.by: importance",
            f"importance divides each update by its node's chance to be in the round, and {_MODE} that chance depends on the nodes' speeds and is "
            "unknown; choose random, fair or fast",
            weighs_updates,
        ),
    ),
)


def check_asynchronous_star(job: JobFile, plan: OptimizerSettings) -> None:
    """Check the section `rounds`, for the `Method.check` of a method whose nodes send their updates directly to the buffer."""
    check_step(job, (OF_NODES,))
    check_buffer(job, plan)


def check_buffer(job: JobFile, plan: OptimizerSettings) -> None:
    """Check what holds for every buffered server, whether nodes or clusters send it updates."""
    assert job.rounds is not None
    check_step(job, (FEATURE,))
    check_compression(job)
    check_server_step(job, plan)
    size, rules, nodes = job.rounds.buffer, job.averaging, job.stated_slots
    if size == 1 and job.rounds.server_lr * plan.server_lr >= 1 and job.strategy is UNSET:
        raise ConfigError(
            "rounds.server_lr: with buffer: 1, full steps of stale updates make the model oscillate; set server_lr: 0.5 or less, or a larger buffer"
        )
    if nodes and size > nodes - job.held_out:
        raise ConfigError(
            f"rounds.buffer: {size} updates of different nodes in a round, but the job has {nodes - job.held_out} nodes that train; lower it"
        )
    if size < (least := rules.least if rules.rule in ("mean", "each") or rules.clip else max(3, rules.least)):
        raise ConfigError(f"rounds.buffer: {rules.rule} compares at least {least} updates, got {size}; raise it, or set aggregation: mean")
