"""Computes the metrics that a job chooses in `learner.metrics` or `evaluation.metrics`, for the record of a round.

They are computed from an evaluation, a dict of numbers that has been pooled over all nodes. A name with a `/` in it is
a breakdown, such as the value for one class, or a count, which has COUNT_PREFIX and was summed instead of averaged.
"""

from __future__ import annotations

import math
import re
from itertools import islice
from typing import Final

from msgspec import UNSET, Struct, UnsetType, field

from fog_common.runtime.machine import Metrics
from fog_learning.core.evaluation.baselines import class_baseline_from_totals
from fog_learning.core.evaluation.class_counts import (
    COUNT_PREFIX,
    MAX_METRICS_PER_RESULT,
    RESERVED,
    ClassTotals,
    class_totals,
    extract_counts,
)
from fog_learning.core.evaluation.metric_formula import evaluate_formula, formula_variables
from fog_learning.job.learner import Metric
from fog_learning.job.sections import JobFile

EVALUATION_LOSS: Final = "rated_loss"
"""The name of the evaluation loss in a round's record, where `loss` means the training loss."""
CLASS_COUNTS_ROUND: Final = "counted/round"
"""The metric of a job's result that says which round's evaluation gave its class counts."""
PER_CLASS_METRIC: Final = re.compile(r"(recall|hits|labels|predictions)_(0|[1-9][0-9]{0,2})")
"""Names under which a job can read the counts of one class, such as `hits_3` for the true positives of class 3."""


def configured_metrics(job: JobFile) -> dict[str, Metric]:
    """Return the metrics that a job names, the most important first."""
    if job.learner is not UNSET:
        return job.learner.resolved_metrics
    names = () if job.evaluation.metrics is UNSET else job.evaluation.metrics
    return {name: Metric("min" if name == "loss" else "max") for name in names}


def recorded_name(name: str) -> str:
    """Return the name of an evaluation's metric in the record of a round."""
    return EVALUATION_LOSS if name == "loss" else name


class JobMetrics(Struct, frozen=True):
    """The metrics that a job has chosen.

    The server stores this in its checkpoint, under the names in `field(name=...)`.
    """

    formulas: dict[str, str] = field(name="named")
    """The formula of each metric by its recorded name, the most important first.

    The formula is empty for a metric that is taken as it is.
    """
    has_learner: bool = field(name="learner")
    """Whether a Learner evaluates, so that the metrics may have any name and range."""

    @classmethod
    def from_job(cls, job: JobFile) -> JobMetrics | UnsetType:
        """Return the job's metrics, or UNSET if it has only the default metrics of its loss."""
        formulas = {recorded_name(name): metric.formula for name, metric in configured_metrics(job).items()}
        has_learner = job.learner is not UNSET
        return cls(formulas, has_learner) if formulas or has_learner else UNSET

    def primary_name(self, evaluation: Metrics) -> str:
        """Return the name of the most important metric.

        If the job names none, that is the accuracy if the evaluation has one, and otherwise the loss.
        """
        return next(iter(self.formulas), "accuracy" if "accuracy" in evaluation else EVALUATION_LOSS)

    def for_round_record(self, evaluation: Metrics) -> Metrics:
        """Return the metrics for a round's record, with the class counts replaced by the metrics derived from them.

        `evaluation` is what `evaluation_sums.evaluation_metrics` returns.
        """
        values = self.formula_inputs(evaluation)
        counts = extract_counts(evaluation)
        configured_values = {
            name: evaluate_formula(formula, values) if formula else values.get(name)
            for name, formula in self.formulas.items()
        }
        # RESERVED names are the built-in columns of a round's record. Of those, an evaluation may set only its loss.
        returned_names = sorted(
            {name for name in (*evaluation, *counts) if "/" not in name} - (RESERVED - {EVALUATION_LOSS})
        )
        other_names = (
            name
            for name in ("accuracy", "macro_f1", *returned_names)
            if name in values and name not in configured_values
        )
        metrics = {name: value for name, value in configured_values.items() if value is not None}
        max_other_metrics = MAX_METRICS_PER_RESULT + 2  # two are derived
        metrics |= {name: values[name] for name in islice(dict.fromkeys(other_names), max_other_metrics)}
        breakdowns = {
            name: value for name, value in evaluation.items() if "/" in name and not name.startswith(COUNT_PREFIX)
        }
        return metrics | breakdowns | self._baseline(evaluation, metrics)

    def _baseline(self, evaluation: Metrics, recorded: Metrics) -> Metrics:
        """Return what the commonest class achieves, or {} unless the class counts are those of the model's metric.

        A job that is judged by another metric than the accuracy often has rare classes. A useful model may then be less
        accurate than the commonest class, so the two are compared by `macro_f1`.
        """
        counts = extract_counts(evaluation)
        totals = class_totals(counts)
        metric = "accuracy" if self.primary_name(recorded) == "accuracy" else "macro_f1"
        derived_value = self._derive_class_metrics(totals).get(metric)
        # A Learner or a formula may give the name another meaning.
        if derived_value is None or not math.isclose(recorded.get(metric, math.nan), derived_value, rel_tol=1e-6):
            return {}
        # A metric that the nodes return also covers those that withhold their class counts.
        label_count = math.fsum(class_total.labels for class_total in totals.values())
        if metric in evaluation and label_count != counts.get("examples"):
            return {}
        return class_baseline_from_totals(totals, metric)

    def formula_inputs(self, evaluation: Metrics) -> Metrics:
        """Return every value that a metric or formula can name.

        A metric that the evaluation returned overrides one that is derived from the class counts.
        """
        counts = extract_counts(evaluation)
        returned_values = {name: value for name, value in (*evaluation.items(), *counts.items()) if "/" not in name}
        if EVALUATION_LOSS in returned_values:
            returned_values["loss"] = returned_values[EVALUATION_LOSS]
        return self._derive_class_metrics(class_totals(counts)) | returned_values

    def _derive_class_metrics(self, totals: dict[int, ClassTotals]) -> Metrics:
        """Derive `accuracy`, `macro_f1` and those names of PER_CLASS_METRIC that the job reads.

        As in scikit-learn, the macro average is over the classes that occur as a label or a prediction.
        """
        example_count = math.fsum(class_total.labels for class_total in totals.values())
        if not example_count:
            return {}
        derived_metrics = {
            "accuracy": math.fsum(class_total.hits for class_total in totals.values()) / example_count,
            "macro_f1": math.fsum(class_total.f1 for class_total in totals.values()) / len(totals),
        }
        for name, formula in self.formulas.items():
            for variable in formula_variables(formula) if formula else [name]:
                if name_match := PER_CLASS_METRIC.fullmatch(variable):
                    kind, class_number = name_match.groups()
                    value = getattr(totals.get(int(class_number), ClassTotals()), kind)
                    if value is not None:
                        derived_metrics[variable] = value
        return derived_metrics
