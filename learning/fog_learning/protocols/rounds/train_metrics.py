"""The metrics of training on their way from a trainer to the round's record: `loss`, which a Learner may leave out, and its `train_NAME`. Pure."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from typing import Final

from fog_common.runtime.machine import Command, Measure, Numbers
from fog_learning.core.class_counts import MOST_PER_CALL
from fog_learning.core.evaluation_sums import credible, weighted_mean

LOSS: Final = "loss"
_NAME: Final = re.compile(r"train_[A-Za-z0-9_]{0,40}")


def train_metrics(numbers: Numbers) -> Numbers:
    """Return the `train_NAME` among the numbers of an op or of another node's update, without those that no Learner can give."""
    return dict([(name, value) for name, value in numbers.items() if _NAME.fullmatch(name) and credible(value)][:MOST_PER_CALL])


def mean_metrics(updates: Iterable[tuple[int, Numbers]]) -> Numbers:
    """Return the mean of `loss` and of each `train_NAME`, weighted by examples, over the updates (examples, numbers) that have it.

    If the updates have more than MOST_PER_CALL names together, those that most of them report stay.
    """
    known = [(n, numbers.get(LOSS), train_metrics(numbers)) for n, numbers in updates if n > 0]
    reports = Counter(name for _, _, metrics in known for name in metrics)
    names = sorted(reports, key=lambda name: (-reports[name], name))[:MOST_PER_CALL]
    losses = [(n, loss) for n, loss, _ in known if credible(loss)]
    means = {name: weighted_mean((n, metrics.get(name)) for n, _, metrics in known) for name in sorted(names)}
    return {LOSS: weighted_mean(losses), **means} if losses else means


def measure_loss(numbers: Numbers) -> list[Command]:
    """Return the command that sets the gauge of the loss, if there is a loss. A Learner's other metrics have no gauge in a worker."""
    return [Measure(LOSS, numbers[LOSS])] if LOSS in numbers else []
