"""The numbers of a rating: parts that add up over rows and nodes, and the metrics that follow from them. Pure.

A part holds `examples`, and means over them: `loss`, `accuracy`, and for each target k of a regression `error/k` (squared error), `target/k` and
`variance/k` (of the target about its own mean in this part). In a job that chooses its metrics (`job_metrics`) a part may also hold sums,
`count/NAME`, and a Learner names its means as it likes. A part of an autoencoder holds `mean_score` and a histogram (`anomaly_scores`).
Under differential privacy a part holds only a noisy accuracy (`noisy_accuracy`).
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Final

from msgspec import UNSET, UnsetType

from fog_common.runtime.machine import Numbers
from fog_learning.core.anomaly_scores import MEAN_SCORE, SCORES, counts_each_once, histogram_of, summed, without_histogram
from fog_learning.core.class_counts import (
    COUNT,
    LARGEST,
    MOST_PER_CALL,
    NAME,
    RESERVED,
    TRAIN,
    as_counts,
    class_totals,
    consistent,
    counts_of,
    in_one_form,
)
from fog_learning.core.job_metrics import JobMetrics, recorded_name
from fog_learning.core.noisy_accuracy import is_credible, is_noisy, noisy_metrics
from fog_learning.core.source_contributions import MOST, without_parts

EXAMPLES: Final = "examples"
STEADY: Final = 1e-12
"""Deviation of a target, relative to its mean, below which it is rounding."""
ERROR, TARGET, VARIANCE = "error/", "target/", "variance/"
OWN: Final = "own/"
"""`own/SLOT` among the numbers of a round: the most important metric on the held-out rows of that slot alone."""


def regression_part(errors: Sequence[float], targets: Sequence[float], variances: Sequence[float]) -> Numbers:
    """Means over the rows of a part, one entry per target: squared errors, targets, and variances of the targets."""
    columns = ((ERROR, errors), (TARGET, targets), (VARIANCE, variances))
    return {f"{name}{k}": value for name, values in columns for k, value in enumerate(values)}


def credible(number: float | None, least: float = -LARGEST, most: float = LARGEST) -> bool:
    """Whether another node's number may enter a mean."""
    return number is not None and least <= number <= most


def weighted_mean(pairs: Iterable[tuple[float, float | None]]) -> float:
    """sum(n x) / sum(n) over the pairs (n, x) that have an x; 0.0 without any."""
    known = [(n, x) for n, x in pairs if x is not None and credible(x) and n > 0]
    return math.fsum(n * x for n, x in known) / math.fsum(n for n, _ in known) if known else 0.0


def _is_part(part: Numbers) -> bool:
    """Whether another node's rating is one at all: a hostile one may hold anything."""
    if is_noisy(part):
        return is_credible(part)
    shares = credible(part.get("accuracy", 0.0), 0.0, 1.0) and credible(part.get(EXAMPLES), 1.0, 2.0**32)
    shares = shares and counts_each_once(part, part[EXAMPLES])
    errors, targets, variances = ({name.removeprefix(kind) for name in part if name.startswith(kind)} for kind in (ERROR, TARGET, VARIANCE))
    return shares and errors == targets == variances and not any(value < 0 for name, value in part.items() if name.startswith((ERROR, VARIANCE)))


def believed(part: Numbers, metrics: JobMetrics | UnsetType = UNSET) -> Numbers:
    """Another node's rating of the whole test part, without names that no rating of this job has; {} if it is not credible."""
    if metrics is not UNSET:
        return _checked(part, metrics)
    whole, kinds = ("accuracy", "loss", MEAN_SCORE, EXAMPLES), (ERROR, TARGET, VARIANCE, SCORES)
    known = {name: value for name, value in part.items() if name in whole or name.startswith(kinds)}
    return known if _is_part({EXAMPLES: 1.0, **known}) and all(map(credible, known.values())) else {}


def _checked(part: Numbers, metrics: JobMetrics) -> Numbers:
    """Check another node's part in a job that chooses its metrics: drop names that no evaluation gives, and return {} if it is not credible."""
    if is_noisy(part):
        return part if is_credible(part) else {}
    classes = {name: value for name, value in counts_of(part).items() if "/" in name}
    if not credible(part.get(EXAMPLES), 1.0, 2.0**32) or not consistent(classes):
        return {}
    if metrics.learner:
        plain = {name: value for name, value in part.items() if _is_metric(name.removeprefix(COUNT)) and name != f"{COUNT}loss"}
        sound = len(plain) <= MOST_PER_CALL and all(map(credible, plain.values()))
    else:  # a loss that is NaN is passed on, so that the user hears of it
        plain = {name: part[name] for name in ("accuracy", "loss") if name in part}
        sound = _is_part(part) and (not classes or math.fsum(each.labels for each in class_totals(classes).values()) == part[EXAMPLES])
    return {**plain, **as_counts(in_one_form(classes)), EXAMPLES: part[EXAMPLES]} if sound else {}


def _is_metric(name: str) -> bool:
    return NAME.fullmatch(name) is not None and name not in RESERVED and not name.startswith(TRAIN)


def _pooled_by_name(parts: Iterable[Numbers]) -> Numbers:
    """Pool checked parts, whose names may differ: sum the counts, and weight each mean by the examples of the parts that have it."""
    terms: dict[str, list[tuple[float, float]]] = defaultdict(list)
    for part in parts:
        for name, value in part.items():
            terms[name].append((part[EXAMPLES], value))
    whole = {}
    for name, pairs in terms.items():
        if name == EXAMPLES or name.startswith(COUNT):
            whole[name] = math.fsum(value for _, value in pairs)
        else:
            whole[name] = weighted_mean(pairs) if any(credible(value) for _, value in pairs) else math.nan
    return whole


def pooled(parts: Iterable[Numbers]) -> Numbers:
    """The part of all rows of these parts together; {} if they have none. Parts with other names than most have are left out."""
    known = [part for part in parts if _is_part(part)]
    if not known:
        return {}
    usual = Counter(tuple(sorted(without_histogram(part))) for part in known).most_common(1)[0][0]
    known = [part for part in known if tuple(sorted(without_histogram(part))) == usual]
    known = [part for part in known if all(map(credible, part.values()))] or known
    n = math.fsum(part[EXAMPLES] for part in known)
    whole = {name: _mean(known, [part[name] for part in known], n) for name in without_histogram(known[0]) if name != EXAMPLES}
    for name in [name for name in whole if name.startswith(VARIANCE)]:
        centre = TARGET + name.removeprefix(VARIANCE)
        whole[name] += _mean(known, [(part[centre] - whole[centre]) ** 2 for part in known], n)
    return {**whole, **summed(known), EXAMPLES: n}


def subtotals(parts: Iterable[Numbers], metrics: JobMetrics | UnsetType = UNSET) -> list[Numbers]:
    """Pool some of the nodes' parts, so that pooling the result with the other parts gives the same as pooling all at once.

    In a job that chooses its metrics, parts with different names stay apart, because each mean counts only the examples of the parts that have it.
    """
    if metrics is UNSET:
        return [whole] if (whole := pooled(parts)) else []
    groups: dict[frozenset[str], list[Numbers]] = defaultdict(list)
    for part in filter(None, (_checked(part, metrics) for part in parts)):
        names = (COUNT if "/" in name.removeprefix(COUNT) else name for name, value in part.items() if credible(value))
        groups[frozenset(names)].append(part)
    return [_checked(_pooled_by_name(group), metrics) for group in groups.values()]


def _mean(parts: list[Numbers], values: list[float], n: float) -> float:
    products = [part[EXAMPLES] * value for part, value in zip(parts, values, strict=True)]
    return math.fsum(products) / n if all(map(math.isfinite, products)) else math.nan


def rated_numbers(part: Numbers) -> Numbers:
    """The rating as it stands in the record of the rated round: metrics, and `loss` as `rated_loss` beside the training loss.

    `examples` is left out, since a round counts those that it trained on. rmse: root of the mean squared error over all targets. r2: mean over
    the targets of 1 - squared error / variance; absent if no target varies. Counts stay, with the examples as one of them, for
    `JobMetrics.recorded`, and a histogram of scores for `Ledger.rate`.
    """
    if is_credible(part):
        return noisy_metrics(part)
    numbers = {recorded_name(name): value for name, value in part.items() if name != EXAMPLES and "/" not in name} | histogram_of(part)
    if counts := counts_of(part):
        numbers |= as_counts({**counts, EXAMPLES: part.get(EXAMPLES, 0.0)})
    errors = {name.removeprefix(ERROR): value for name, value in part.items() if name.startswith(ERROR)}
    if errors:
        numbers["rmse"] = math.sqrt(sum(errors.values()) / len(errors))
    varying = [k for k in errors if math.sqrt(part[VARIANCE + k]) > STEADY * abs(part[TARGET + k])]
    if explained := [1.0 - errors[k] / part[VARIANCE + k] for k in varying]:
        numbers["r2"] = sum(explained) / len(explained)
    return numbers


def federated_numbers(parts: Mapping[int, Numbers], metrics: JobMetrics | UnsetType = UNSET) -> Numbers:
    """The rating of all held-out rows, and OWN of the first MOST slots, unless it would be noisy. parts: slot -> its part."""
    if metrics is UNSET:
        rated = rated_numbers(pooled(parts.values()))
        whole = without_parts(rated) | histogram_of(rated)
        firsts = ((slot, first_metric(part)) for slot, part in parts.items())
    else:
        checked = {slot: known for slot, part in parts.items() if (known := _checked(part, metrics))}
        whole = rated_numbers(_pooled_by_name(checked.values()))
        first = metrics.first(metrics.recorded(whole))
        firsts = ((slot, metrics.recorded(rated_numbers(part)).get(first)) for slot, part in checked.items() if not is_noisy(part))
    return whole | dict(islice(((f"{OWN}{slot}", value) for slot, value in firsts if value is not None), MOST))


def first_metric(part: Numbers) -> float | None:
    """rmse of a regression, the mean score of an autoencoder, otherwise the accuracy; None if this is not a part, or a noisy one."""
    if not _is_part(part):
        return None
    errors = [value for name, value in part.items() if name.startswith(ERROR)]
    return math.sqrt(sum(errors) / len(errors)) if errors else part.get("accuracy", part.get(MEAN_SCORE))
