"""Which jobs with the section `retrain` train on captured rows. Each node decides this itself, so no job moves a captured row."""

from __future__ import annotations

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_learning.core.method import Method
from fog_learning.job.sections import JobFile


def check_retrain(job: JobFile, method: Method) -> None:
    """Raise ConfigError, which begins with the key at fault, if the job cannot start from a version or has no rows to go on with."""
    assert job.retrain is not UNSET
    if not method.gives_model or method.branches or job.models:
        key = "models" if job.models else "method.name"
        raise ConfigError(f"{key}: this does not go with `retrain`, which starts one common model from a version; remove one of the two")
    if job.retrain.old_rows:
        return
    require_captured(job, method)
    if job.learner is UNSET and not job.data.local:
        raise _conflict("data.local", "with old_rows: 0 each node has only its own examples; set local: true")
    if job.learner is UNSET and job.evaluation.where == "central":
        raise _conflict("evaluation.where", "with old_rows: 0 there is no test set; set where: none")


def captured_conflict(job: JobFile, method: Method) -> tuple[str, str] | None:
    """Return the key that keeps a job from training on captured rows, and the reason; None if it can."""
    data, stay = job.data, "captured examples stay on their node; remove the key"
    conflicts = (
        (not method.learners, "method.name", "it needs one model of which only updates travel; use fedavg, fog or gossip"),
        (job.privacy.share_samples not in (False, "none", ()), "privacy.share_samples", stay),
        (data.moves, "data.shared" if data.shared else "data.arrive", stay),
        (data.views, "data.views", "requests are whole examples; remove the section"),
        (job.method.get("layers"), "method.layers", "the result must be a whole model; remove the key"),
        (job.loss != "cross_entropy", "loss", "only the requests of a classifier get labels"),
        (job.learner and job.learner.flower, "learner.flower", "a Flower client cannot read captured examples; write a Learner"),
    )
    return next(((key, reason) for given, key, reason in conflicts if given), None)


def require_captured(job: JobFile, method: Method) -> None:
    """Raise ConfigError unless the job can train on captured rows, as that of a loop must."""
    if conflict := captured_conflict(job, method):
        raise _conflict(*conflict)


def _conflict(key: str, reason: str) -> ConfigError:
    return ConfigError(f"{key}: this does not go with retraining on captured examples, because {reason}")
