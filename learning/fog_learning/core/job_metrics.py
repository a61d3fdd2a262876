"""The metrics that a job chooses, in `learner.metrics` or `evaluation.metrics`, and how they follow from an evaluation of all rows. Pure."""

from __future__ import annotations

import math
import re
from itertools import islice
from typing import Final

from msgspec import UNSET, Struct, UnsetType

from fog_common.runtime.machine import Numbers
from fog_learning.core.class_counts import COUNT, MOST_PER_CALL, RESERVED, ClassTotals, class_totals, counts_of
from fog_learning.core.metric_formula import compute, names_in
from fog_learning.job.learner import Metric
from fog_learning.job.sections import JobFile

EVALUATION_LOSS: Final = "rated_loss"
"""Name of an evaluation's `loss` in the record of a round, where `loss` is that of training."""
COUNTED_ROUND: Final = "counted/round"
"""Among the numbers of a result: the round whose evaluation gave its counts of classes."""
OF_CLASS: Final = re.compile(r"(recall|hits|labels|predictions)_(0|[1-9][0-9]{0,2})")
"""Names under which a job can read the counts of one class."""


def named_metrics(job: JobFile) -> dict[str, Metric]:
    """Return the metrics that a job names, the most important first."""
    if job.learner is not UNSET:
        return job.learner.goals
    names = () if job.evaluation.metrics is UNSET else job.evaluation.metrics
    return {name: Metric("min" if name == "loss" else "max") for name in names}


def recorded_name(name: str) -> str:
    """Return the name of an evaluation's metric in the record of a round."""
    return EVALUATION_LOSS if name == "loss" else name


class JobMetrics(Struct, frozen=True):
    """What the root of such a job needs to know of them."""

    named: dict[str, str]
    """Recorded name -> its formula, or ''. The most important first."""
    learner: bool
    """A user's Learner evaluates, so that its metrics may have any name and range."""

    @classmethod
    def of(cls, job: JobFile) -> JobMetrics | UnsetType:
        """Return UNSET for a job that has only the metrics of its loss."""
        named = {recorded_name(name): metric.formula for name, metric in named_metrics(job).items()}
        return cls(named, job.learner is not UNSET) if named or job.learner is not UNSET else UNSET

    def first(self, numbers: Numbers) -> str:
        """Return the name of the most important metric; of a job that names none, the accuracy if these numbers have it, else the loss."""
        return next(iter(self.named), "accuracy" if "accuracy" in numbers else EVALUATION_LOSS)

    def recorded(self, numbers: Numbers) -> Numbers:
        """Return the numbers of `evaluation_sums.rated_numbers` for the record of the round: metrics in place of the counts of classes."""
        values, counts = self.values(numbers), counts_of(numbers)
        named = {name: compute(formula, values) if formula else values.get(name) for name, formula in self.named.items()}
        returned = sorted({name for name in (*numbers, *counts) if "/" not in name} - (RESERVED - {EVALUATION_LOSS}))
        others = (name for name in ("accuracy", "macro_f1", *returned) if name in values and name not in named)
        metrics = {name: value for name, value in named.items() if value is not None}
        metrics |= {name: values[name] for name in islice(dict.fromkeys(others), MOST_PER_CALL + 2)}
        return metrics | {name: value for name, value in numbers.items() if "/" in name and not name.startswith(COUNT)}

    def values(self, numbers: Numbers) -> Numbers:
        """Return all that a metric or a formula can name. A metric that was returned wins over a derived one of the same name."""
        counts = counts_of(numbers)
        returned = {name: value for name, value in (*numbers.items(), *counts.items()) if "/" not in name}
        if EVALUATION_LOSS in returned:
            returned["loss"] = returned[EVALUATION_LOSS]
        return self._of_classes(class_totals(counts)) | returned

    def _of_classes(self, totals: dict[int, ClassTotals]) -> Numbers:
        """Derive `accuracy`, `macro_f1` and those names of OF_CLASS that the job reads. As in scikit-learn, the macro average is over the
        classes that occur as a label or a prediction."""
        if not (rows := math.fsum(each.labels for each in totals.values())):
            return {}
        derived = {
            "accuracy": math.fsum(each.hits for each in totals.values()) / rows,
            "macro_f1": math.fsum(each.f1 for each in totals.values()) / len(totals),
        }
        for name, formula in self.named.items():
            for found in map(OF_CLASS.fullmatch, names_in(formula) if formula else [name]):
                if found and (value := getattr(totals.get(int(found[2]), ClassTotals()), found[1])) is not None:
                    derived[found[0]] = value
        return derived
