"""Pools the evaluations of batches and nodes, and computes a round's metrics from the total.

A partial result is the evaluation of some rows, as a dict of numbers. It holds `examples`, and means over those
examples: `loss`, `accuracy`, and for each target k of a regression `error/k` (the squared error), `target/k` and
`variance/k` (of the target about its mean in these rows).

If the job chooses its metrics (`job_metrics`), a partial result may also hold sums named `count/NAME`, and a Learner
may name its means freely. The partial result of an autoencoder holds `mean_score` and a histogram (`anomaly_scores`),
and that of a detector holds `box_histograms`. Under differential privacy it holds only a noisy accuracy
(`noisy_accuracy`). A name with a `/` is a breakdown, such as the value for one class or target. The breakdowns of
`baselines` and `report_counts` are optional.

Partial results come from other nodes, so they are validated before they are pooled.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Final

from msgspec import UNSET, UnsetType

from fog_common.runtime.machine import Metrics
from fog_learning.core.evaluation.anomaly_scores import (
    MEAN_SCORE,
    SCORES_PREFIX,
    histogram_of,
    is_histogram_consistent,
    sum_histograms,
    without_histogram,
)
from fog_learning.core.evaluation.average_precision import class_values_of, detection_metrics, mean_average_precision
from fog_learning.core.evaluation.baselines import (
    baselines_of,
    class_baseline,
    pool_baselines,
    regression_baselines,
    valid_baselines,
    without_baselines,
)
from fog_learning.core.evaluation.box_histograms import (
    BOXES_PREFIX,
    ClassHistogram,
    add_histograms,
    pack_histograms,
    packed_histograms_of,
    unpack_histograms,
    without_box_histograms,
)
from fog_learning.core.evaluation.class_counts import (
    COUNT_PREFIX,
    MAX_METRIC_VALUE,
    MAX_METRICS_PER_RESULT,
    METRIC_NAME_PATTERN,
    RESERVED,
    TRAIN_PREFIX,
    are_counts_consistent,
    class_totals,
    confusion_matrix_or_class_totals,
    extract_counts,
    with_count_prefix,
)
from fog_learning.core.evaluation.job_metrics import JobMetrics, recorded_name
from fog_learning.core.evaluation.noisy_accuracy import is_noisy, is_valid_noisy_result, noisy_metrics
from fog_learning.core.evaluation.report_counts import (
    REPORT_EXAMPLES,
    SLOT_EXAMPLES_PREFIX,
    pool_answer_counts,
    report_counts_of,
    without_report_counts,
)
from fog_learning.core.evaluation.source_contributions import MAX_REPORTED_SLOTS, without_breakdowns

EXAMPLES: Final = "examples"
_MAX_EXAMPLES: Final = 2.0**32
MIN_RELATIVE_DEVIATION: Final = 1e-12
"""A target whose standard deviation is below this fraction of its mean counts as constant, apart from rounding."""
ERROR_PREFIX, TARGET_PREFIX, VARIANCE_PREFIX = "error/", "target/", "variance/"
PER_SLOT_PREFIX: Final = "own/"
"""A round's metric `own/SLOT` is the primary (most important) metric on the held-out rows of that slot alone."""


def regression_partial_result(errors: Sequence[float], targets: Sequence[float], variances: Sequence[float]) -> Metrics:
    """Return the entries of a regression's partial result from each target's mean squared error, mean and variance."""
    columns = ((ERROR_PREFIX, errors), (TARGET_PREFIX, targets), (VARIANCE_PREFIX, variances))
    return {f"{name}{k}": value for name, values in columns for k, value in enumerate(values)}


def is_number_in_range(
    value: float | None, minimum: float = -MAX_METRIC_VALUE, maximum: float = MAX_METRIC_VALUE
) -> bool:
    """Whether a number from another node is present and in range, so that it may enter a mean."""
    return value is not None and minimum <= value <= maximum


def weighted_mean(pairs: Iterable[tuple[float, float | None]]) -> float:
    """Return the weighted mean of the (weight, value) pairs that have a plausible value, or 0 if none has."""
    valid_pairs = [
        (weight, value) for weight, value in pairs if value is not None and is_number_in_range(value) and weight > 0
    ]
    if not valid_pairs:
        return 0.0
    return math.fsum(weight * value for weight, value in valid_pairs) / math.fsum(weight for weight, _ in valid_pairs)


def _has_examples(partial_result: Metrics) -> bool:
    return is_number_in_range(partial_result.get(EXAMPLES), 1.0, _MAX_EXAMPLES)


def _is_valid_partial_result(partial_result: Metrics) -> bool:
    """Whether another node's partial result is well formed. A hostile node may send anything."""
    return _checked_box_histograms(partial_result) is not None


def _checked_box_histograms(partial_result: Metrics) -> list[ClassHistogram] | None:
    """Return None for a malformed result, and otherwise a detector's histograms or []. Unpacking them takes time."""
    if not _has_valid_numbers(partial_result):
        return None
    return (_box_histograms(partial_result) or None) if packed_histograms_of(partial_result) else []


def _has_valid_numbers(partial_result: Metrics) -> bool:
    if is_noisy(partial_result):
        return is_valid_noisy_result(partial_result)
    if not is_number_in_range(partial_result.get("accuracy", 0.0), 0.0, 1.0):
        return False
    if not _has_examples(partial_result):
        return False
    if not is_histogram_consistent(partial_result, partial_result[EXAMPLES]):
        return False
    errors, targets, variances = (
        {name.removeprefix(prefix) for name in partial_result if name.startswith(prefix)}
        for prefix in (ERROR_PREFIX, TARGET_PREFIX, VARIANCE_PREFIX)
    )
    return errors == targets == variances and not any(
        value < 0 for name, value in partial_result.items() if name.startswith((ERROR_PREFIX, VARIANCE_PREFIX))
    )


def _box_histograms(partial_result: Metrics) -> list[ClassHistogram]:
    """Return a detector's histogram of each class, or [] if the result has no valid ones."""
    return unpack_histograms(partial_result, partial_result.get(EXAMPLES, 0.0)) or []


def sanitise_evaluation(partial_result: Metrics, job_metrics: JobMetrics | UnsetType = UNSET) -> Metrics:
    """Return another node's evaluation of the test set without unexpected names, or {} if it is invalid."""
    if job_metrics is not UNSET:
        return _sanitise_partial_result(partial_result, job_metrics)
    scalar_names = ("accuracy", "loss", MEAN_SCORE, EXAMPLES)
    prefixes = (ERROR_PREFIX, TARGET_PREFIX, VARIANCE_PREFIX, SCORES_PREFIX, BOXES_PREFIX)
    known_values = {
        name: value for name, value in partial_result.items() if name in scalar_names or name.startswith(prefixes)
    }
    # The default count lets a result without `examples` pass.
    is_valid = _is_valid_partial_result({EXAMPLES: 1.0, **known_values})
    if known_values and is_valid and all(map(is_number_in_range, known_values.values())):
        return known_values | valid_baselines(partial_result) | pool_answer_counts([partial_result])
    return {}


def _sanitise_partial_result(partial_result: Metrics, job_metrics: JobMetrics) -> Metrics:
    """Drop unexpected names from a partial result in a job that chooses its metrics. Return {} if it is invalid."""
    if is_noisy(partial_result):
        return partial_result if is_valid_noisy_result(partial_result) else {}
    class_counts = {name: value for name, value in extract_counts(partial_result).items() if "/" in name}
    if not _has_examples(partial_result) or not are_counts_consistent(class_counts):
        return {}
    if job_metrics.has_learner:
        scalar_metrics = {
            name: value
            for name, value in partial_result.items()
            if _is_metric_name(name.removeprefix(COUNT_PREFIX)) and name != f"{COUNT_PREFIX}loss"
        }
        is_valid = len(scalar_metrics) <= MAX_METRICS_PER_RESULT and all(
            map(is_number_in_range, scalar_metrics.values())
        )
    else:  # a loss that is NaN is passed on, so that the user sees it
        scalar_metrics = {name: partial_result[name] for name in ("accuracy", "loss") if name in partial_result}
        is_valid = _is_valid_partial_result(partial_result)
        if is_valid and class_counts:  # each example has one true label, so their counts must add up
            label_count = math.fsum(class_total.labels for class_total in class_totals(class_counts).values())
            is_valid = label_count == partial_result[EXAMPLES]
    if not is_valid:
        return {}
    prefixed_counts = with_count_prefix(confusion_matrix_or_class_totals(class_counts))
    return {**scalar_metrics, **prefixed_counts, EXAMPLES: partial_result[EXAMPLES]}


def _is_metric_name(name: str) -> bool:
    """Whether a Learner's evaluation may use this name: it is no built-in column of a round, nor a training metric."""
    return (
        METRIC_NAME_PATTERN.fullmatch(name) is not None and name not in RESERVED and not name.startswith(TRAIN_PREFIX)
    )


def _pool_by_name(partial_results: Iterable[Metrics]) -> Metrics:
    """Pool validated results whose names may differ.

    Counts are summed, and each mean is weighted by the examples of the results that have it.
    """
    terms: dict[str, list[tuple[float, float]]] = defaultdict(list)
    for partial_result in partial_results:
        for name, value in partial_result.items():
            terms[name].append((partial_result[EXAMPLES], value))
    total = {}
    for name, pairs in terms.items():
        if name == EXAMPLES or name.startswith(COUNT_PREFIX):
            total[name] = math.fsum(value for _, value in pairs)
        else:
            total[name] = weighted_mean(pairs) if any(is_number_in_range(value) for _, value in pairs) else math.nan
    return total


def pool_partial_results(partial_results: Iterable[Metrics]) -> Metrics:
    """Combine partial results into one for all their rows, or return {} if none is valid.

    Results whose set of names differs from the most common one are left out. Optional values do not count for that.
    """
    checked = [(result, boxes) for result in partial_results if (boxes := _checked_box_histograms(result)) is not None]
    if not checked:
        return {}
    most_common_form, _ = Counter(_form(*pair) for pair in checked).most_common(1)[0]
    checked = [pair for pair in checked if _form(*pair) == most_common_form]
    # Results with an implausible value, such as NaN, are used only if there are no others.
    plausible = [pair for pair in checked if all(map(is_number_in_range, _without_optional(pair[0]).values()))]
    checked = plausible or checked
    valid_results = [result for result, _ in checked]
    examples = [result[EXAMPLES] for result in valid_results]
    total = {
        name: _mean_by_examples(examples, [result[name] for result in valid_results])
        for name in _means_and_examples(valid_results[0])
        if name != EXAMPLES
    }
    # The pooled variance is the mean of the variances plus the variance of the means.
    for name in [name for name in total if name.startswith(VARIANCE_PREFIX)]:
        mean_name = TARGET_PREFIX + name.removeprefix(VARIANCE_PREFIX)
        squared_deviations = [(result[mean_name] - total[mean_name]) ** 2 for result in valid_results]
        total[name] += _mean_by_examples(examples, squared_deviations)
    baselines = pool_baselines(valid_results, examples)
    if box_histograms := add_histograms(boxes for _, boxes in checked):
        total |= pack_histograms(box_histograms)
    total |= pool_answer_counts(valid_results)
    return {**total, **sum_histograms(valid_results), **baselines, EXAMPLES: math.fsum(examples)}


def _without_optional(partial_result: Metrics) -> Metrics:
    return without_report_counts(without_baselines(partial_result))


def _means_and_examples(partial_result: Metrics) -> Metrics:
    return _without_optional(without_histogram(without_box_histograms(partial_result)))


def _form(partial_result: Metrics, box_histograms: list[ClassHistogram]) -> tuple[frozenset[str], tuple[int, ...]]:
    """Return what results must share to be pooled: their names, and a detector's classes and levels of overlap."""
    levels_by_class = tuple(histogram.levels for histogram in box_histograms)
    return frozenset(_means_and_examples(partial_result)), levels_by_class


def pool_into_subtotals(
    partial_results: Iterable[Metrics], job_metrics: JobMetrics | UnsetType = UNSET
) -> list[Metrics]:
    """Pool the results of some nodes, so that pooling the subtotals later gives the same as pooling all at once.

    If the job chooses its metrics, results with different names stay apart, because each mean counts only the examples
    of the results that have it.
    """
    if job_metrics is UNSET:
        total = pool_partial_results(partial_results)
        return [total] if total else []
    groups: dict[frozenset[str], list[Metrics]] = defaultdict(list)
    for received_result in partial_results:
        partial_result = _sanitise_partial_result(received_result, job_metrics)
        if not partial_result:
            continue
        # All class counts stand under one name, because a count that is absent is just 0.
        names = (
            COUNT_PREFIX if "/" in name.removeprefix(COUNT_PREFIX) else name
            for name, value in partial_result.items()
            if is_number_in_range(value)
        )
        groups[frozenset(names)].append(partial_result)
    return [_sanitise_partial_result(_pool_by_name(group), job_metrics) for group in groups.values()]


def _mean_by_examples(examples: list[float], values: list[float]) -> float:
    products = [count * value for count, value in zip(examples, values, strict=True)]
    return math.fsum(products) / math.fsum(examples) if all(map(math.isfinite, products)) else math.nan


def evaluation_metrics(partial_result: Metrics) -> Metrics:
    """Convert a pooled result into the metrics for the evaluated round's record.

    `recorded_name` turns `loss` into `rated_loss`, to tell it from the training loss. `examples` is left out, because a
    round counts the examples that it trained on. `rmse` is taken over all targets. `r2` is the mean over the targets of
    1 - squared error / variance, and is absent if no target varies.

    The counts, with the examples as one of them, are kept for `JobMetrics.for_round_record`, and a histogram of anomaly
    scores is kept for `RoundLog.record_evaluation`. The best trivial baselines are added as breakdowns, and so are the
    values of a detector's classes.
    """
    if is_valid_noisy_result(partial_result):
        return noisy_metrics(partial_result)
    metrics = {
        recorded_name(name): value for name, value in partial_result.items() if name != EXAMPLES and "/" not in name
    } | histogram_of(partial_result)
    metrics |= detection_metrics(_box_histograms(partial_result))
    if counts := extract_counts(partial_result):
        metrics |= with_count_prefix({**counts, EXAMPLES: partial_result.get(EXAMPLES, 0.0)})
    errors = {
        name.removeprefix(ERROR_PREFIX): value
        for name, value in partial_result.items()
        if name.startswith(ERROR_PREFIX)
    }
    if errors:
        metrics["rmse"] = math.sqrt(sum(errors.values()) / len(errors))
        mean_variance = sum(partial_result[VARIANCE_PREFIX + target] for target in errors) / len(errors)
        metrics |= regression_baselines(partial_result, mean_variance)
    elif "accuracy" in metrics:
        metrics |= class_baseline(partial_result)
    r2_per_target = []
    for target, error in errors.items():
        variance = partial_result[VARIANCE_PREFIX + target]
        if math.sqrt(variance) > MIN_RELATIVE_DEVIATION * abs(partial_result[TARGET_PREFIX + target]):
            r2_per_target.append(1.0 - error / variance)
    if r2_per_target:
        metrics["r2"] = sum(r2_per_target) / len(r2_per_target)
    return metrics


def round_evaluation(partial_result: Metrics) -> Metrics:
    """Return what `RoundLog.record_evaluation` takes: the `evaluation_metrics`, and the counts for the model's report."""
    metrics = evaluation_metrics(partial_result)
    if not metrics or not _has_examples(partial_result):
        return metrics
    return metrics | {REPORT_EXAMPLES: partial_result[EXAMPLES]} | pool_answer_counts([partial_result])


def federated_metrics(partial_results: Mapping[int, Metrics], job_metrics: JobMetrics | UnsetType = UNSET) -> Metrics:
    """Return the metrics over the held-out rows of all slots, given the partial result of each slot.

    The first MAX_REPORTED_SLOTS slots also get their primary metric as `own/SLOT`, unless it would be noisy.
    Like `round_evaluation`, the result has the counts for the model's report.
    """
    if job_metrics is UNSET:
        results = list(partial_results.values())
        if any(map(packed_histograms_of, results)):  # boxes with the same score count in the order of the slots
            results = [partial_results[slot] for slot in sorted(partial_results)]
        pooled_metrics = round_evaluation(pool_partial_results(results))
        overall_metrics = (
            (without_breakdowns(pooled_metrics) | histogram_of(pooled_metrics) | baselines_of(pooled_metrics))
            | class_values_of(pooled_metrics)
            | report_counts_of(pooled_metrics)
        )
        slot_values = ((slot, primary_metric_value(partial_result)) for slot, partial_result in partial_results.items())
    else:
        valid_results = {
            slot: sanitised_result
            for slot, partial_result in partial_results.items()
            if (sanitised_result := _sanitise_partial_result(partial_result, job_metrics))
        }
        overall_metrics = round_evaluation(_pool_by_name(valid_results.values()))
        primary_name = job_metrics.primary_name(job_metrics.for_round_record(overall_metrics))
        slot_values = (
            (slot, job_metrics.for_round_record(evaluation_metrics(partial_result)).get(primary_name))
            for slot, partial_result in valid_results.items()
            if not is_noisy(partial_result)
        )
    known_values = ((slot, value) for slot, value in slot_values if value is not None)
    for slot, value in islice(known_values, MAX_REPORTED_SLOTS):
        overall_metrics[f"{PER_SLOT_PREFIX}{slot}"] = value
        overall_metrics[f"{SLOT_EXAMPLES_PREFIX}{slot}"] = partial_results[slot][EXAMPLES]
    return overall_metrics


def primary_metric_value(partial_result: Metrics) -> float | None:
    """Return the rmse, an autoencoder's mean score, a detector's map50, or else the accuracy.

    The result is None if the evaluation is invalid or noisy.
    """
    if (box_histograms := _checked_box_histograms(partial_result)) is None:
        return None
    if box_histograms:
        return mean_average_precision(box_histograms)
    errors = [value for name, value in partial_result.items() if name.startswith(ERROR_PREFIX)]
    if errors:
        return math.sqrt(sum(errors) / len(errors))
    return partial_result.get("accuracy", partial_result.get(MEAN_SCORE))
