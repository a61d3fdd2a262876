"""Validates how a job's server makes the next model from a round's updates.

The job file can name a Strategy, which is the user's own code, in the section `strategy`, or a built-in optimiser in
`method.server_optimizer`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.core.registry import METHODS, method_of
from fog_learning.core.round_settings import OptimizerSettings
from fog_learning.features.feature import (
    ERROR_AT_CONFLICTING_KEY,
    ERROR_AT_FEATURE_KEY,
    Conflict,
    Feature,
    run_validation_step,
)
from fog_learning.features.learner import project_folder
from fog_learning.job.ineffective_keys import refuse_ineffective_keys
from fog_learning.job.sections import JobFile


def _check_code_and_method(job: JobFile) -> None:
    assert job.strategy is not UNSET
    # `factory` holds the key `import`. When the job is submitted, `shipped` (the archive) replaces `project`.
    if bool(job.strategy.factory) == bool(job.strategy.name):
        raise ConfigError('strategy: give exactly one of `import: "module:Strategy"` and `name: ENTRY_POINT`')
    if job.strategy.name and (job.strategy.project or job.strategy.shipped):
        raise ConfigError(
            "strategy.project: strategy.name is that of an installed package, so no folder is sent; "
            "remove the key, or use `import`"
        )
    method = method_of(job)
    if not method.strategies:
        supporting_methods = ", ".join(name for name in METHODS if METHODS[name].strategies)
        raise ConfigError(
            f"strategy: method {method.name} does not run a Strategy; "
            f"remove the section, or choose one of {supporting_methods}"
        )


def _with_project(job: JobFile, folder: Path) -> JobFile:
    """Return the job with `strategy.project`, the folder of code that is sent to the server, as an absolute path."""
    if (strategy := job.strategy) is UNSET or not strategy.factory:
        return job
    project = project_folder("strategy", strategy.factory, strategy.project, folder)
    return replace(job, strategy=replace(strategy, project=project))


def _has_server_optimizer(job: JobFile) -> bool:
    return bool(job.method.get("server_optimizer", "none") != "none")


def _codec_conflicts(subject: str) -> tuple[Conflict, ...]:
    """Return the conflicts with two codecs: `sign` (signSGD), and `union`, which sends back only changed weights."""
    union_reason = f"{subject} also changes weights that no update touches, so union saves little; name another codec"
    return (
        Conflict(
            "compression.up: sign",
            "compression.up: sign moves each weight by compression.step; remove one of the two",
            error_template=ERROR_AT_FEATURE_KEY,
        ),
        Conflict("compression.down: union", union_reason, error_template=ERROR_AT_CONFLICTING_KEY),
    )


FEATURE: Final = Feature(
    "strategy",
    "Own strategy",
    name="strategy",
    error_template=ERROR_AT_CONFLICTING_KEY,
    resolve_paths=_with_project,
    rules=(
        _check_code_and_method,
        Conflict(
            "method.server_optimizer",
            "the section `strategy` also defines the server's step; "
            "remove the key, and call foglearn.FedAdam or its like from your Strategy",
            _has_server_optimizer,
        ),
    ),
)
WITH_COMPRESSION: Final = Feature("strategy", FEATURE.title, rules=_codec_conflicts("a strategy"))
SERVER_OPTIMIZER: Final = Feature(
    "method.server_optimizer",
    "Server optimiser",
    when=_has_server_optimizer,
    name="server_optimizer",
    rules=_codec_conflicts("a server_optimizer"),
)


def check_server_step(job: JobFile, plan: OptimizerSettings) -> None:
    """Validate the strategy or server optimiser. Each method that supports them calls this from its own check."""
    if job.averaging.rule == "each" and job.strategy is UNSET:
        raise ConfigError(
            "aggregation: each keeps every update for the job's `strategy`, and this job has none; "
            "use mean, which gives the same model"
        )
    # Take the optimiser from the plan, because a third-party method may have a default other than `none`.
    run_validation_step(
        replace(job, method=job.method | {"server_optimizer": plan.server_optimizer}),
        (WITH_COMPRESSION, SERVER_OPTIMIZER),
    )
    # Refuse the optimiser's settings that have no effect with the chosen optimiser.
    for ineffective in plan.idle_optimizer_keys():
        refuse_ineffective_keys(plan, "method", ineffective.keys, ineffective.why)
