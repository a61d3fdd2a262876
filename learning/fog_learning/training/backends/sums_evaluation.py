"""Evaluates a model from sums with numpy, with the same metrics as the models that torch trains."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import numpy as np
from msgspec import UNSET

from fog_common.runtime.machine import Metrics
from fog_common.wire.data.inputs import Inputs
from fog_learning.array_type import Array
from fog_learning.core.evaluation.anomaly_scores import MEAN_SCORE, scores_partial_result
from fog_learning.core.evaluation.evaluation_sums import EXAMPLES, regression_partial_result
from fog_learning.core.evaluation.report_counts import REPORT_UNKNOWN
from fog_learning.job.sections import JobFile
from fog_learning.job.sums import MIN_EXAMPLES
from fog_learning.models.spec import ModelSpec
from fog_learning.models.sums import feature_count
from fog_learning.models.sums_outputs import anomaly_scores, features_of, novelties, outputs_of
from fog_learning.models.unknown import WHITENING
from fog_learning.sums.base import BATCH_VALUES
from fog_learning.training.answer_counts import answer_counts
from fog_learning.training.backends.array_rows import ArrayExamples
from fog_learning.training.baselines import class_shares, forecast_errors
from fog_learning.training.metrics import class_counts, to_op_metrics


def evaluate_rows(
    job: JobFile,
    spec: ModelSpec,
    weights: Mapping[str, Array],
    rows: ArrayExamples,
    inputs: Inputs | None = None,
    with_answers: bool = False,
) -> Metrics:
    """Return a partial result that `evaluation_sums` can combine with those of other nodes.

    The baselines of a forecast need `inputs`, on which the nodes have agreed. `with_answers` adds a classifier's
    counts for the model's report.
    """
    sends_mean_target = job.regression and job.evaluation.where == "federated"
    if len(rows) < (MIN_EXAMPLES if sends_mean_target else 1):
        return {EXAMPLES: 0.0}
    most_rows = max(1, BATCH_VALUES // max(spec.classes, feature_count(spec)))
    batches = (
        (outputs_of(weights, features_of(spec, rows.scaled_inputs(index))), rows.scaled_targets(index))
        for batch in rows.batch_indices()
        for index in np.split(batch, range(most_rows, len(batch), most_rows))
    )
    metrics = evaluate_outputs(job, spec.classes, batches, rows, inputs, with_answers)
    if with_answers and WHITENING in weights and not (job.finds_anomalies or job.regression):
        inputs_by_batch = map(rows.scaled_inputs, rows.batch_indices())
        metrics[REPORT_UNKNOWN] = float(sum((novelties(weights, x) > 1).sum() for x in inputs_by_batch))
    return metrics


def evaluate_outputs(
    job: JobFile,
    classes: int,
    batches: Iterable[tuple[Array, Array]],
    rows: ArrayExamples,
    inputs: Inputs | None = None,
    with_answers: bool = False,
) -> Metrics:
    """Do as `evaluate_rows` does, given a model's outputs and the scaled targets for each batch of `rows`."""
    if job.finds_anomalies:
        metrics = scores_partial_result([score for outputs, _ in batches for score in anomaly_scores(outputs).tolist()])
        metrics["loss"] = metrics[MEAN_SCORE]
    elif job.regression:
        scaled_errors = sum(np.square(outputs - targets).sum(0) for outputs, targets in batches) / len(rows)
        errors = scaled_errors * np.square(rows.target_scale.divide)
        y = rows.y.reshape(len(rows), -1)
        metrics = regression_partial_result(errors.tolist(), y.mean(0).tolist(), y.var(0).tolist())
        metrics["loss"] = float(np.mean(scaled_errors))
        metrics |= forecast_errors(job, inputs, *rows.stored())
    else:
        results = [(outputs.argmax(1), _cross_entropy_sum(outputs, targets)) for outputs, targets in batches]
        predicted = np.concatenate([classes for classes, _ in results])
        metrics = {
            "accuracy": float(np.mean(predicted == rows.y)),
            "loss": sum(loss for _, loss in results) / len(rows),
        }
        if job.evaluation.metrics is not UNSET:
            metrics |= to_op_metrics(class_counts(rows.y, predicted), training=False)
        else:
            metrics |= class_shares(job, rows.y, classes)
        if with_answers:
            metrics |= answer_counts(rows.y, predicted, classes)
    return metrics | {EXAMPLES: float(len(rows))}


def _cross_entropy_sum(scores: Array, labels: Array) -> float:
    return float((np.logaddexp.reduce(scores, 1) - scores[np.arange(len(labels)), labels]).sum())
