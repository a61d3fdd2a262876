"""A user's own training code in place of `model`, `data` and `loss`: the section `learner`."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.core.registry import METHODS, plan_of
from fog_learning.features.feature import AT_SETTING, Conflict, Feature, not_default
from fog_learning.job.sections import JobFile, Train

_LOOP: Final = "belongs to the built-in training loop, and this job's Learner has its own"
_LOOP_KEY: Final = f"this key {_LOOP}, to which learner.arguments passes settings; remove the key"
_METHOD_KEYS: Final = ("local_steps", "prox_mu", "layers", "deep", "deep_every", "tracking", "movement")


def _check_code_and_method(job: JobFile) -> None:
    assert job.learner is not UNSET
    if bool(job.learner.factory) == bool(job.learner.flower):
        raise ConfigError('learner: give exactly one of `import: "module:Learner"` and `flower: "module:app"`')
    method, _ = plan_of(job)
    if not method.learners:
        able = ", ".join(name for name in METHODS if METHODS[name].learners)
        raise ConfigError(f"method.name: {method.name} depends on the built-in training loop, so it cannot run a Learner; choose one of {able}")


def _changes_plan(key: str, job: JobFile) -> bool:
    if key not in job.method:
        return False
    method, plan = plan_of(job)
    return bool(getattr(plan, key) != getattr(method.plan(), key))


def _with_project(job: JobFile, folder: Path) -> JobFile:
    if (learner := job.learner) is UNSET:
        return job
    return replace(job, learner=replace(learner, project=project_folder("learner", learner.reference, learner.project, folder)))


def project_folder(section: str, reference: str, named: str, folder: Path) -> str:
    """Return the absolute path of a section's `project`, or '' for installed code. named: as the job has it. folder: of the job file."""
    project = (folder / Path(named).expanduser()).resolve()
    module = reference.partition(":")[0].partition(".")[0]
    if named and not project.is_dir():
        raise ConfigError(f"{section}.project: {project} is not a folder")
    if (written := reference.partition(":")[0]).endswith(".py") and (project / written).is_file():
        raise ConfigError(f"{section}: name the module without .py, as in {reference.replace('.py:', ':')!r}")
    return str(project) if named or (project / f"{module}.py").is_file() or any((project / module).glob("*.py")) else ""


FEATURE: Final = Feature(
    "learner",
    "Learner",
    name="learner",
    wording=AT_SETTING,
    locate=_with_project,
    rules=(
        _check_code_and_method,
        not_default("model", "the Learner builds its own model; remove it"),
        not_default("models", "the Learner builds its own model; remove it"),
        not_default("loss", "the Learner computes its own loss; remove it"),
        not_default("data", "the Learner reads its own data, which context.data(NAME) finds on each node; remove it"),
        Conflict("adaptation", f"it {_LOOP}; remove it"),
        Conflict("own_models", "the nodes of a job with a Learner share one model; remove it"),
        not_default("privacy.share_samples", "no rows leave the nodes of a job with a Learner; remove the key"),
        *(not_default(f"train.{key}", _LOOP_KEY) for key in Train.__struct_fields__ if key != "rounds"),
        *(Conflict(f"method.{key}", _LOOP_KEY, partial(_changes_plan, key)) for key in _METHOD_KEYS),
        not_default("evaluation.holdout", "the Learner evaluates on its own held-out examples; remove the key"),
        not_default("evaluation.batch_size", "the Learner evaluates on its own held-out examples; remove the key"),
    ),
)
