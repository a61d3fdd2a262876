"""The metrics that a job names, in `evaluation.metrics` or `learner.metrics`, and whether a Learner returns them. Pure."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Numbers
from fog_common.wire.api.json_form import TAKEN
from fog_learning.core.class_counts import COUNT, MOST_CLASSES, RESERVED, TRAIN, counts_of, is_class_count
from fog_learning.core.evaluation_sums import EXAMPLES, rated_numbers
from fog_learning.core.job_metrics import OF_CLASS, JobMetrics, named_metrics, recorded_name
from fog_learning.core.metric_formula import names_in
from fog_learning.core.registry import method_of
from fog_learning.features.feature import AT_FEATURE, Conflict, Feature
from fog_learning.job.learner import Metric
from fog_learning.job.sections import JobFile


def check_learner_metrics(job: JobFile) -> None:
    """Refuse a metric of `learner.metrics` that could never be measured, or whose name means something else."""
    if job.learner is UNSET:
        return
    named = job.learner.goals
    for name in named:
        _check_named(job, name, named)
    first = next(iter(named), "")
    if job.evaluation.keep_best and (not first or first.startswith(TRAIN)):
        raise ConfigError(
            "evaluation.keep_best: list the metric of evaluate that decides the best round first in learner.metrics, such as `metrics: {f1: max}`"
        )


def _check_named(job: JobFile, name: str, named: dict[str, Metric]) -> None:
    key, formula = f"learner.metrics.{name}", named[name].formula
    if name in TAKEN or name in RESERVED:
        raise ConfigError(f"{key}: this name means something else in a job's status; rename the metric")
    if name.startswith(TRAIN):
        if formula:
            raise ConfigError(f"{key}.formula: {TRAIN}NAME is a metric that train returns, and formulas read those of evaluate; rename it")
        return
    if job.evaluation.where == "none":
        raise ConfigError(f"{key}: nothing is evaluated with `evaluation: {{where: none}}`; a metric of train is named {TRAIN}{name}")
    if not formula:
        return
    try:
        reads = names_in(formula)
    except ValueError as error:
        raise ConfigError(f"{key}.formula: {error}") from None
    if not reads:
        raise ConfigError(f"{key}.formula: it reads no count; write one such as `tp / (tp + fn)`")
    for other in sorted(reads - {name}):
        if other in named and named[other].formula:
            raise ConfigError(f"{key}.formula: {other} is a formula itself; write it out in parentheses")
        if other.startswith(TRAIN):
            raise ConfigError(f"{key}.formula: {other} is a metric of train, and formulas read those of evaluate")


def _check_built_in(job: JobFile) -> None:
    assert job.evaluation.metrics is not UNSET
    names, method, classes = job.evaluation.metrics, method_of(job), job.model.get("classes")
    classes = classes if isinstance(classes, int) else MOST_CLASSES
    beyond = [name for name in names if (found := OF_CLASS.fullmatch(name)) and int(found[2]) >= classes]
    reasons = (
        (method.branches and names[0] != "accuracy", f"method {method.name} measures what a source adds by accuracy; name that first"),
        (len(set(names)) < len(names), "a metric is listed twice"),
        (classes > MOST_CLASSES, f"the model has {classes} classes, and at most {MOST_CLASSES} can be counted"),
        (bool(beyond), f"{', '.join(beyond)}: classes are numbered from 0 to {classes - 1}"),
    )
    if why := next((why for wrong, why in reasons if wrong), None):
        raise ConfigError(f"evaluation.metrics: {why}")


FEATURE: Final = Feature(
    "evaluation.metrics",
    "Classification metrics",
    wording=AT_FEATURE,
    rules=(
        Conflict("learner", "a Learner's job names its metrics under learner.metrics, such as `metrics: {macro_f1: max}`"),
        *(Conflict(f"loss: {loss}", f"these are classification metrics, and the job has `loss: {loss}`") for loss in ("mse", "reconstruction")),
        Conflict("evaluation.where: none", "nothing is evaluated with where: none"),
        Conflict(
            "method.name",
            "method $method has no common classifier to evaluate",
            lambda job: not method_of(job).rates_model or method_of(job).rates_at_slots,
        ),
        Conflict("adaptation", "adaptation is measured by accuracy alone; remove one of the two"),
        _check_built_in,
    ),
)


def missing_metrics(job: JobFile, numbers: Numbers) -> list[str]:
    """Find the metrics that the job names and a Learner does not return.

    One node may lack a class or a count that another has, so a formula is reported only if none of its names is returned.

    Args:
        job: The job.
        numbers: Those of the op `evaluate` in a trial: `examples`, and what `as_numbers` gives.

    Returns:
        A sentence for each missing metric; none if the trial evaluated no example.
    """
    metrics = JobMetrics.of(job)
    if metrics is UNSET or not numbers.get(EXAMPLES):
        return []
    values, classes = metrics.values(rated_numbers(numbers)), any(map(is_class_count, counts_of(numbers)))
    returned = [name for each in numbers if (name := each.removeprefix(COUNT)) != EXAMPLES and "/" not in name]
    returns = ", ".join([*returned[:10], *["…"] * (len(returned) > 10), *["class_counts"] * classes]) or "no metric"
    problems = []
    for name, metric in named_metrics(job).items():
        reads = names_in(metric.formula) - {EXAMPLES} if metric.formula else {recorded_name(name)}
        if name.startswith(TRAIN) or not reads or any(each in values or (classes and OF_CLASS.fullmatch(each)) for each in reads):
            continue
        wanted = f"the formula of {name} reads {', '.join(sorted(reads))}" if metric.formula else f"the job names {name}"
        derived = not metric.formula and (name in ("accuracy", "macro_f1") or OF_CLASS.fullmatch(name))
        advice = "return foglearn.class_counts(labels, predictions)" if derived else "return it, or correct the name"
        problems.append(f"learner.metrics: {wanted}, but evaluate returns {returns}; {advice}")
    return problems
