"""What must hold for a job with the section `learner` or `strategy`, and where a job's own code is."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.core.registry import METHODS, method_of, plan_of
from fog_learning.job.ineffective_keys import refuse_idle
from fog_learning.job.sections import JobFile, Train


def check_strategy(job: JobFile) -> None:
    """ConfigError for a wrong section, a method that takes no Strategy, or a server optimiser beside it."""
    assert job.strategy is not UNSET
    if bool(job.strategy.factory) == bool(job.strategy.name):
        raise ConfigError('strategy: give exactly one of `import: "module:Strategy"` and `name: ENTRY_POINT`')
    if job.strategy.name and (job.strategy.project or job.strategy.shipped):
        raise ConfigError("strategy.project: strategy.name is that of an installed package, so no folder is sent; remove the key, or use `import`")
    method = method_of(job)
    if not method.strategies:
        able = ", ".join(name for name in METHODS if METHODS[name].strategies)
        raise ConfigError(f"strategy: method {method.name} does not run a Strategy; remove the section, or choose one of {able}")
    if job.method.get("server_optimizer", "none") != "none":
        raise ConfigError(
            "method.server_optimizer: the section `strategy` also defines the server's step; remove the key, and call foglearn.FedAdam "
            "or its like from your Strategy"
        )


_LOOP: Final = "belongs to the built-in training loop, and this job's Learner has its own"
_SECTIONS: Final = {
    "model": "the Learner builds its own model",
    "models": "the Learner builds its own model",
    "loss": "the Learner computes its own loss",
    "data": "the Learner reads its own data, which context.data(NAME) finds on each node",
    "adaptation": f"it {_LOOP}",
    "own_models": "the nodes of a job with a Learner share one model",
}
_METHOD_KEYS: Final = ("local_steps", "prox_mu", "layers", "deep", "deep_every", "tracking", "movement")


def check_learner(job: JobFile) -> None:
    """ConfigError for a key that a job with a Learner cannot honour."""
    assert job.learner is not UNSET
    if bool(job.learner.factory) == bool(job.learner.flower):
        raise ConfigError('learner: give exactly one of `import: "module:Learner"` and `flower: "module:app"`')
    method, plan = plan_of(job)
    if not method.learners:
        able = ", ".join(name for name in METHODS if METHODS[name].learners)
        raise ConfigError(f"method.name: {method.name} depends on the built-in training loop, so it cannot run a Learner; choose one of {able}")
    plain = JobFile(job.name, job.method)
    for section, why in _SECTIONS.items():
        if getattr(job, section) != getattr(plain, section):
            raise ConfigError(f"{section}: {why}; remove it")
    refuse_idle(job.privacy, "privacy", ("share_samples",), "no rows leave the nodes of a job with a Learner")
    why = f"this key {_LOOP}, to which learner.arguments passes settings"
    refuse_idle(job.train, "train", tuple(key for key in Train.__struct_fields__ if key != "rounds"), why)
    refuse_idle(plan, "method", _keys(plan, _METHOD_KEYS), why)
    refuse_idle(job.evaluation, "evaluation", _keys(job.evaluation, ("holdout", "batch_size")), "the Learner evaluates on its own held-out examples")


def _keys(section: Struct, keys: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(key for key in keys if key in section.__struct_fields__)


def with_projects(job: JobFile, folder: Path) -> JobFile:
    """The job whose `learner.project` and `strategy.project` are absolute paths, or '' for installed code. folder: where the job file is."""
    if (learner := job.learner) is not UNSET:
        job = replace(job, learner=replace(learner, project=_project("learner", learner.reference, learner.project, folder)))
    if (strategy := job.strategy) is not UNSET and strategy.factory:
        job = replace(job, strategy=replace(strategy, project=_project("strategy", strategy.factory, strategy.project, folder)))
    return job


def _project(section: str, reference: str, named: str, folder: Path) -> str:
    project = (folder / Path(named).expanduser()).resolve()
    module = reference.partition(":")[0].partition(".")[0]
    if named and not project.is_dir():
        raise ConfigError(f"{section}.project: {project} is not a folder")
    if (written := reference.partition(":")[0]).endswith(".py") and (project / written).is_file():
        raise ConfigError(f"{section}: name the module without .py, as in {reference.replace('.py:', ':')!r}")
    return str(project) if named or (project / f"{module}.py").is_file() or any((project / module).glob("*.py")) else ""
