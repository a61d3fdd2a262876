"""Validates the job file's section `learner`, with which a Learner replaces the built-in training loop and the keys
`model`, `data` and `loss`.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.core.registry import METHODS, plan_of
from fog_learning.features.feature import ERROR_AT_CONFLICTING_KEY, Conflict, Feature, conflict_unless_default
from fog_learning.job.sections import JobFile, Train

_BUILT_IN_LOOP_REASON: Final = "belongs to the built-in training loop, and this job's Learner has its own"
_BUILT_IN_LOOP_KEY_REASON: Final = (
    f"this key {_BUILT_IN_LOOP_REASON}, to which learner.arguments passes settings; remove the key"
)
_BUILT_IN_LOOP_METHOD_KEYS: Final = ("local_steps", "prox_mu", "layers", "deep", "deep_every", "tracking", "movement")


def _check_code_and_method(job: JobFile) -> None:
    assert job.learner is not UNSET
    # `factory` is the key `import`, and `flower` names a client app of the Flower framework.
    if bool(job.learner.factory) == bool(job.learner.flower):
        raise ConfigError('learner: give exactly one of `import: "module:Learner"` and `flower: "module:app"`')
    method, _ = plan_of(job)
    if not method.learners:  # the method does not support Learners
        supporting_methods = ", ".join(name for name in METHODS if METHODS[name].learners)
        raise ConfigError(
            f"method.name: {method.name} depends on the built-in training loop, so it cannot run a Learner; "
            f"choose one of {supporting_methods}"
        )


def _overrides_plan_default(key: str, job: JobFile) -> bool:
    """Whether the job sets this key of `method` to another value than its default, which `method.plan()` has."""
    if key not in job.method:
        return False
    method, plan = plan_of(job)
    return bool(getattr(plan, key) != getattr(method.plan(), key))


def _with_project(job: JobFile, folder: Path) -> JobFile:
    """Return the job with `learner.project`, the folder of code that is sent to the nodes, as an absolute path."""
    if (learner := job.learner) is UNSET:
        return job
    project = project_folder("learner", learner.reference, learner.project, folder)
    return replace(job, learner=replace(learner, project=project))


def project_folder(section: str, reference: str, configured_path: str, folder: Path) -> str:
    """Return the absolute path of the folder with a user's code, or '' if the code must be installed on the nodes.

    Args:
        section: The name of the job's section, for errors.
        reference: The code, as 'module:Name'.
        configured_path: The section's key `project`, as the job has it.
        folder: The folder of the job file.

    Raises:
        ConfigError: `project` is not a folder, or the reference names a file instead of a module.
    """
    project = (folder / Path(configured_path).expanduser()).resolve()
    module, _, _ = reference.partition(":")
    top_level_name, _, _ = module.partition(".")
    if configured_path and not project.is_dir():
        raise ConfigError(f"{section}.project: {project} is not a folder")
    if module.endswith(".py") and (project / module).is_file():
        raise ConfigError(f"{section}: name the module without .py, as in {reference.replace('.py:', ':')!r}")
    if configured_path or (project / f"{top_level_name}.py").is_file() or any((project / top_level_name).glob("*.py")):
        return str(project)
    return ""


FEATURE: Final = Feature(
    "learner",
    "Learner",
    name="learner",
    error_template=ERROR_AT_CONFLICTING_KEY,
    resolve_paths=_with_project,
    rules=(
        _check_code_and_method,
        conflict_unless_default("model", "the Learner builds its own model; remove it"),
        conflict_unless_default("models", "the Learner builds its own model; remove it"),
        conflict_unless_default("loss", "the Learner computes its own loss; remove it"),
        conflict_unless_default(
            "data", "the Learner reads its own data, which context.data(NAME) finds on each node; remove it"
        ),
        Conflict("adaptation", f"it {_BUILT_IN_LOOP_REASON}; remove it"),
        Conflict("own_models", "the nodes of a job with a Learner share one model; remove it"),
        conflict_unless_default(
            "privacy.share_samples", "no rows leave the nodes of a job with a Learner; remove the key"
        ),
        *(
            conflict_unless_default(f"train.{key}", _BUILT_IN_LOOP_KEY_REASON)
            for key in Train.__struct_fields__
            if key not in ("rounds", "batch_shares")
        ),
        *(
            Conflict(f"method.{key}", _BUILT_IN_LOOP_KEY_REASON, partial(_overrides_plan_default, key))
            for key in _BUILT_IN_LOOP_METHOD_KEYS
        ),
        conflict_unless_default(
            "evaluation.holdout", "the Learner evaluates on its own held-out examples; remove the key"
        ),
        conflict_unless_default(
            "evaluation.batch_size", "the Learner evaluates on its own held-out examples; remove the key"
        ),
    ),
)
