"""What each node's update adds to the model: the key `contributions`. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from fog_common.config import suggest
from fog_common.errors import ConfigError
from fog_learning.core.class_counts import TRAIN
from fog_learning.core.method import HELD_OUT_LOSS, LOSS, Headline, evaluated_by
from fog_learning.core.source_contributions import MOST
from fog_learning.features.basics import is_neither_fedavg_nor_fog
from fog_learning.features.feature import Conflict, Feature
from fog_learning.features.participation import in_a_round
from fog_learning.job.ineffective_keys import Idle
from fog_learning.job.sections import JobFile


def too_many_to_value(job: JobFile, nodes: int) -> str | None:
    """Return why the rounds of a job on so many nodes cannot be valued; None if they can."""
    count = in_a_round(job, nodes)
    return f"a round can value at most {MOST} nodes, and this job has {count}; sample fewer with `participation`" if count > MOST else None


def valued_metric(job: JobFile) -> Headline:
    """Return the metric whose gain `contributions` divides. ConfigError if the job has none of that name."""
    assert job.valuation is not None
    metrics = {each.name: each for each in evaluated_by(job) if each.name != LOSS.name and not each.name.startswith(TRAIN)}
    if job.valuation.metric is None and job.learner and job.learner.metrics and metrics:
        return next(iter(metrics.values()))
    metrics["loss"] = HELD_OUT_LOSS
    if (name := job.valuation.metric or "loss") not in metrics:
        raise ConfigError(f"contributions.metric: {suggest(name, list(metrics), 'metric')}")
    return metrics[name]


def _too_many(job: JobFile) -> dict[str, str]:
    return {"nodes": reason} if (reason := too_many_to_value(job, job.stated_slots)) else {}


def _check_metric(job: JobFile) -> None:
    valued_metric(job)


def _idle(job: JobFile) -> Iterator[Idle]:
    if job.valuation and job.valuation.by != "shapley":
        yield Idle("contributions", ("permutations",), "only by: shapley reads it")


FEATURE: Final = Feature(
    "contributions",
    "Contributions",
    family="contributions",
    idle=_idle,
    rules=(
        Conflict("method.name", "only the roots of fedavg and fog value updates; choose one of them", is_neither_fedavg_nor_fog),
        Conflict(
            "evaluation", "the root must evaluate subsets of the updates; set where: central and by: root", lambda job: not job.evaluation.at_root
        ),
        Conflict("rounds", "the updates of a round must begin from the same model; remove the section"),
        Conflict("stragglers.late: accept", "the updates of a round must begin from the same model; set late: drop"),
        Conflict("method.deep", "most updates would lack some blocks; remove the key"),
        Conflict("compression.up: sign", "a vote is no model that could be evaluated; name a codec"),
        Conflict("nodes", f"a round can value at most {MOST} nodes; sample fewer with `participation`", details=_too_many),
        _check_metric,
    ),
)
