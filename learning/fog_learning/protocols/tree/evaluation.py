"""Federated evaluation in a tree: each head adds up the evaluations of its members, and the root gets the metrics that a star would. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf, isfinite
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.runtime.machine import Numbers
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import MANY, AnyFloat, SlotNumber, Word
from fog_learning.core.evaluation_sums import OWN, believed, federated_numbers, first_metric, rated_numbers, subtotals
from fog_learning.core.job_metrics import JobMetrics
from fog_learning.core.noisy_accuracy import is_noisy
from fog_learning.core.source_contributions import MOST

Evaluate = Literal["first", "only"]
"""What a call asks for. first: evaluate its weights, then train from them. only: evaluate them, which are the job's result."""


class EvaluationSums(Struct, frozen=True, omit_defaults=True):
    """The evaluation of one model on the held-out rows of one trainer, or of all trainers below a head."""

    parts: Annotated[tuple[Numbers, ...], Meta(max_length=MANY)] = ()
    """As in `core.evaluation_sums`. There are several only if the nodes report different metrics."""
    own: Annotated[dict[SlotNumber, AnyFloat], Meta(max_length=MOST)] = {}
    """From a head: the most important metric of each of the first slots alone."""
    metric: Word = ""
    """The name of that metric, in a job that chooses its metrics."""

    @classmethod
    def total(cls, answers: Iterable[tuple[Slots, EvaluationSums | UnsetType]], metrics: JobMetrics | UnsetType) -> EvaluationSums:
        """Add up what the members of a cluster sent for their slots."""
        sums = [each._checked(slots, metrics) for slots, each in answers if each is not UNSET]
        metric = "" if metrics is UNSET else metrics.first({each.metric: 0.0 for each in sums})
        own = sorted(pair for each in sums if each.metric == metric for pair in each.own.items())
        return cls(tuple(subtotals((part for each in sums for part in each.parts), metrics)), dict(own[:MOST]), metric)

    def _checked(self, slots: Slots, metrics: JobMetrics | UnsetType) -> EvaluationSums:
        """Keep what the sender can know of these slots. The metric of a single slot follows from its part."""
        parts = self.parts[: len(slots)]
        if len(slots) > 1 or not parts:
            least = 0.0 if metrics is UNSET else -inf
            return EvaluationSums(
                parts, {slot: value for slot, value in self.own.items() if slot in slots and least <= value and isfinite(value)}, self.metric
            )
        if metrics is UNSET or is_noisy(parts[0]):
            metric, value = "", first_metric(parts[0])
        else:
            recorded = metrics.recorded(rated_numbers(believed(parts[0], metrics)))
            metric = metrics.first(recorded)
            value = recorded.get(metric)
        return EvaluationSums(parts, {} if value is None else {slots.members[0]: value}, metric)

    def numbers(self, metrics: JobMetrics | UnsetType) -> Numbers:
        """Return the numbers for the record of the evaluated round."""
        whole = federated_numbers(dict(enumerate(self.parts)), metrics)
        return {name: value for name, value in whole.items() if not name.startswith(OWN)} | {
            f"{OWN}{slot}": value for slot, value in self.own.items()
        }
