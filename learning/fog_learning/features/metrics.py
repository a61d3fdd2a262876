"""Validates the metrics that a job file names, and checks that a Learner returns them.

A job with the built-in training loop names them in `evaluation.metrics`, and one with a Learner in `learner.metrics`.
There a metric can be a formula over counts that are summed over the nodes, such as `tp / (tp + fn)`.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Metrics
from fog_common.wire.api.json_form import RESERVED_METRIC_NAMES
from fog_learning.core.evaluation.class_counts import (
    COUNT_PREFIX,
    MAX_CLASSES,
    RESERVED,
    TRAIN_PREFIX,
    extract_counts,
    is_class_count,
)
from fog_learning.core.evaluation.evaluation_sums import EXAMPLES, evaluation_metrics
from fog_learning.core.evaluation.job_metrics import PER_CLASS_METRIC, JobMetrics, configured_metrics, recorded_name
from fog_learning.core.evaluation.metric_formula import formula_variables
from fog_learning.core.registry import method_of
from fog_learning.features.feature import ERROR_AT_FEATURE_KEY, Conflict, Feature
from fog_learning.job.learner import Metric
from fog_learning.job.sections import JobFile


def check_learner_metrics(job: JobFile) -> None:
    """Refuse a metric of `learner.metrics` that could never be measured, or whose name means something else."""
    if job.learner is UNSET:
        return
    configured = job.learner.resolved_metrics
    for name in configured:
        _check_learner_metric(job, name, configured)
    primary_name = next(iter(configured), "")
    if job.evaluation.keep_best and (not primary_name or primary_name.startswith(TRAIN_PREFIX)):
        raise ConfigError(
            "evaluation.keep_best: list the metric of evaluate that decides the best round first in learner.metrics, "
            "such as `metrics: {f1: max}`"
        )


def _check_learner_metric(job: JobFile, name: str, configured: dict[str, Metric]) -> None:
    key = f"learner.metrics.{name}"
    formula = configured[name].formula
    if name in RESERVED_METRIC_NAMES or name in RESERVED:  # built-in names, such as `round` and `bytes`
        raise ConfigError(f"{key}: this name means something else in a job's status; rename the metric")
    if name.startswith(TRAIN_PREFIX):
        if formula:
            raise ConfigError(
                f"{key}.formula: {TRAIN_PREFIX}NAME is a metric that train returns, "
                "and formulas read those of evaluate; rename it"
            )
        return
    if job.evaluation.where == "none":
        raise ConfigError(
            f"{key}: nothing is evaluated with `evaluation: {{where: none}}`; "
            f"a metric of train is named {TRAIN_PREFIX}{name}"
        )
    if not formula:
        return
    try:
        variables = formula_variables(formula)
    except ValueError as error:
        raise ConfigError(f"{key}.formula: {error}") from None
    if not variables:
        raise ConfigError(f"{key}.formula: it reads no count; write one such as `tp / (tp + fn)`")
    for variable in sorted(variables - {name}):
        if variable in configured and configured[variable].formula:
            raise ConfigError(f"{key}.formula: {variable} is a formula itself; write it out in parentheses")
        if variable.startswith(TRAIN_PREFIX):
            raise ConfigError(f"{key}.formula: {variable} is a metric of train, and formulas read those of evaluate")


def _check_evaluation_metrics(job: JobFile) -> None:
    assert job.evaluation.metrics is not UNSET
    names = job.evaluation.metrics
    method = method_of(job)
    classes = job.model.get("classes")
    classes = classes if isinstance(classes, int) else MAX_CLASSES
    out_of_range_names = [
        name for name in names if (name_match := PER_CLASS_METRIC.fullmatch(name)) and int(name_match[2]) >= classes
    ]
    # In a method with `branches`, each source (a node with data) feeds its own branch of one joint model.
    checks = (
        (
            method.branches and names[0] != "accuracy",
            f"method {method.name} measures what a source adds by accuracy; name that first",
        ),
        (len(set(names)) < len(names), "a metric is listed twice"),
        (classes > MAX_CLASSES, f"the model has {classes} classes, and at most {MAX_CLASSES} can be counted"),
        (bool(out_of_range_names), f"{', '.join(out_of_range_names)}: classes are numbered from 0 to {classes - 1}"),
    )
    if reason := next((reason for is_violated, reason in checks if is_violated), None):
        raise ConfigError(f"evaluation.metrics: {reason}")


# The rules for a job that sets `evaluation.metrics`. Each `Conflict` gives a setting that cannot be combined with it,
# and the reason that the user is shown.
FEATURE: Final = Feature(
    "evaluation.metrics",
    "Classification metrics",
    error_template=ERROR_AT_FEATURE_KEY,
    rules=(
        Conflict(
            "learner", "a Learner's job names its metrics under learner.metrics, such as `metrics: {macro_f1: max}`"
        ),
        *(
            Conflict(f"loss: {loss}", f"these are classification metrics, and the job has `loss: {loss}`")
            for loss in ("mse", "reconstruction")
        ),
        Conflict("evaluation.where: none", "nothing is evaluated with where: none"),
        Conflict(
            "method.name",
            "method $method has no common classifier to evaluate",
            # The method evaluates no model, or each node evaluates a model of its own.
            lambda job: (
                not method_of(job).rates_model or (method_of(job).rates_at_slots and not method_of(job).segments)
            ),
        ),
        Conflict("adaptation", "adaptation is measured by accuracy alone; remove one of the two"),
        _check_evaluation_metrics,
    ),
)


def missing_metrics(job: JobFile, evaluation: Metrics) -> list[str]:
    """Find the metrics that the job names and a Learner does not return.

    One node may lack a class or a count that another has, so a formula is reported only if none of its names is
    returned.

    Args:
        evaluation: The metrics of the Learner's `evaluate` in a dry run before the job starts, including `examples`.

    Returns:
        A sentence for each missing metric, or none if the dry run evaluated no example.
    """
    job_metrics = JobMetrics.from_job(job)
    if job_metrics is UNSET or not evaluation.get(EXAMPLES):
        return []
    values = job_metrics.formula_inputs(evaluation_metrics(evaluation))
    has_class_counts = any(map(is_class_count, extract_counts(evaluation)))
    # The prefix marks a value that is summed over the nodes. Names that still have a "/" are internal, such as those of
    # the counts by class.
    all_names = (key.removeprefix(COUNT_PREFIX) for key in evaluation)
    returned_names = [name for name in all_names if name != EXAMPLES and "/" not in name]
    shown_names = returned_names[:10]
    if len(returned_names) > 10:
        shown_names.append("…")
    if has_class_counts:
        shown_names.append("class_counts")
    returned_text = ", ".join(shown_names) or "no metric"
    problems = []
    for name, metric in configured_metrics(job).items():
        # `recorded_name` changes only "loss", which is stored under another name for an evaluation.
        variables = formula_variables(metric.formula) - {EXAMPLES} if metric.formula else {recorded_name(name)}
        if (
            name.startswith(TRAIN_PREFIX)
            or not variables
            or any(key in values or (has_class_counts and PER_CLASS_METRIC.fullmatch(key)) for key in variables)
        ):
            continue
        expected_text = (
            f"the formula of {name} reads {', '.join(sorted(variables))}" if metric.formula else f"the job names {name}"
        )
        is_derived = not metric.formula and (name in ("accuracy", "macro_f1") or PER_CLASS_METRIC.fullmatch(name))
        advice = "return foglearn.class_counts(labels, predictions)" if is_derived else "return it, or correct the name"
        problems.append(f"learner.metrics: {expected_text}, but evaluate returns {returned_text}; {advice}")
    return problems
