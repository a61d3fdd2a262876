"""Validates the job file's section `rounds`, which asks for asynchronous rounds (FedBuff, Nguyen et al. 2022).

The server collects updates in a buffer, and closes a round as soon as that is full. The codecs `sign` (signSGD), `tcs`
(time-correlated sparsification) and `auto` need all nodes to be in the same round.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_learning.core.round_settings import OptimizerSettings
from fog_learning.features.compression import check_compression
from fog_learning.features.feature import (
    ERROR_AT_CONFLICTING_KEY,
    Conflict,
    Feature,
    conflict_unless_default,
    run_validation_step,
)
from fog_learning.features.participation import uses_importance_sampling
from fog_learning.features.strategy import check_server_step
from fog_learning.job.sections import JobFile

_IN_ASYNC_MODE: Final = "with `rounds: {mode: async}`"
_NO_COMMON_ROUND_REASON: Final = (
    f"{_IN_ASYNC_MODE} there is no common round, which auto, sign and tcs need; "
    "name another codec, e.g. {ternary: 0.01}"
)


def _synchronous_codec_errors(job: JobFile) -> dict[str, str]:
    schemes = {"up": job.compression.up_scheme, "down": job.compression.down_scheme} if job.compression else {}
    return {
        f"compression.{key}": _NO_COMMON_ROUND_REASON
        for key, scheme in schemes.items()
        if scheme is None or scheme.codec in ("sign", "tcs")  # None stands for `auto`
    }


FEATURE: Final = Feature(
    "rounds",
    "Asynchronous rounds",
    name="asynchrony",
    error_template=ERROR_AT_CONFLICTING_KEY,
    rules=(Conflict("compression", _NO_COMMON_ROUND_REASON, find_violations=_synchronous_codec_errors),),
)
WITHOUT_CLUSTERS: Final = Feature(
    "rounds",
    "Asynchronous rounds without clusters",
    error_template=ERROR_AT_CONFLICTING_KEY,
    rules=(
        *(
            conflict_unless_default(
                f"stragglers.{key}",
                f"{_IN_ASYNC_MODE} rounds.buffer and rounds.max_staleness decide this; remove the key",
            )
            for key in ("late", "mad_factor", "grace_s")
        ),
        Conflict("data.shared", f"{_IN_ASYNC_MODE} sharing rows is not implemented; remove the key"),
        Conflict(
            "train.schedule",
            "in asynchronous rounds a node counts how often it has trained, not the rounds of the job; remove the key",
        ),
        Conflict(
            "participation.by: importance",
            f"importance divides each update by its node's chance to be in the round, and {_IN_ASYNC_MODE} that "
            "chance depends on the nodes' speeds and is unknown; choose random, fair or fast",
            uses_importance_sampling,
        ),
    ),
)


def check_asynchronous_star(job: JobFile, plan: OptimizerSettings) -> None:
    """Validate a job whose nodes send their updates directly to the buffered server (a star, without clusters)."""
    run_validation_step(job, (WITHOUT_CLUSTERS,))
    check_buffer(job, plan)


def check_buffer(job: JobFile, plan: OptimizerSettings) -> None:
    """Check what holds for every buffered server, whether nodes or clusters send it updates."""
    assert job.rounds is not None
    run_validation_step(job, (FEATURE,))
    check_compression(job)
    check_server_step(job, plan)
    buffer_size = job.rounds.buffer
    aggregation = job.averaging
    nodes = job.stated_data_node_count  # 0 if the job file leaves it open
    # A `strategy` is the user's own rule for making the next model, whose step size is unknown.
    if buffer_size == 1 and job.rounds.server_lr * plan.server_lr >= 1 and job.strategy is UNSET:
        raise ConfigError(
            "rounds.server_lr: with buffer: 1, full steps of stale updates make the model oscillate; set server_lr: "
            "0.5 or less, or a larger buffer"
        )
    if nodes and buffer_size > nodes - job.held_out:  # `held_out` counts the nodes that never train
        raise ConfigError(
            f"rounds.buffer: {buffer_size} updates of different nodes in a round, "
            f"but the job has {nodes - job.held_out} nodes that train; lower it"
        )
    # Robust rules such as the median judge an update by the others. "each" is a mean too, and clipping to a given
    # norm (`clip`) looks at one update at a time.
    compares_updates = aggregation.rule not in ("mean", "each") and not aggregation.clip
    min_updates = max(3, aggregation.min_updates) if compares_updates else aggregation.min_updates
    if buffer_size < min_updates:
        raise ConfigError(
            f"rounds.buffer: {aggregation.rule} compares at least {min_updates} updates, got {buffer_size}; "
            "raise it, or set aggregation: mean"
        )
