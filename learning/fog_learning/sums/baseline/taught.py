"""Turns the windows of an alarm that was normal into further states of a machine.

A new state has the shape of the known one that it resembles, moved there and widened only as far as the windows need.
An alarm shows the way into its state once at best, and may be closed before the long window has filled. So the windows
of a change, and the long ones, are also worked out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import combinations
from typing import Final

import numpy as np
from msgspec.structs import replace

from fog_common.wire.serving.verdicts import MAX_KEPT_VERDICTS
from fog_learning.models.baseline import (
    MAX_TAUGHT_LONG_STATES,
    MAX_TAUGHT_STATES,
    Baseline,
    Gaussian,
    TaughtState,
    all_states,
)
from fog_learning.models.baseline_outputs import arrays_of, features_of_moments, scores_of
from fog_learning.sums.base import Array
from fog_learning.sums.baseline.gaussians import MARGIN, QUANTILE, SHRINKAGE

MAX_MODES: Final = 2
MIN_MODE_SHARE: Final = 0.25
SHIFT_SLACK: Final = 0.1
"""A new state may return so much nearer to the known one, or further from it."""
MAX_WIDENING: Final = 1e12
SHARES: Final = np.linspace(0, 1, 11)

IsSafe = Callable[[Sequence[TaughtState]], bool]
"""Whether the confirmed faults still alarm with these states."""


def taught_states(
    base: Baseline,
    taught: Sequence[TaughtState],
    key: str,
    short: Array,
    long: Array,
    threshold: float,
    is_safe: IsSafe,
) -> Sequence[TaughtState]:
    """Take the features of an alarm's windows in their order, and return `taught` with the states that they need."""
    states, long_states = all_states(base, taught)
    new: list[Gaussian] = []
    ends = [*long[~np.isnan(long).all(1)]]
    for attempt in range(MAX_MODES + 1):
        scores = scores_of(states + new, short)
        if np.quantile(scores, QUANTILE) <= threshold:
            break
        rest = short[scores > threshold / MARGIN]
        mode = _mode(base, rest) if attempt < MAX_MODES else rest[:0]
        if len(mode) < MIN_MODE_SHARE * len(short):
            new.append(covering(base.states, rest, threshold))
            break
        new.append(covering(base.states, mode, threshold))
        for way, needed in _ways_to(base, arrays_of(new[-1])[0], threshold):
            if scores_of(states + new, arrays_of(way)[0]) > needed and is_safe([*taught, TaughtState((), way)]):
                new.append(way)
        if base.long and len(base.states) >= 3:
            ends.append(arrays_of(_rescaled(base.long, base, mode.mean(0)))[0])
    added = [TaughtState((key,), each) for each in new]
    if base.long and ends and scores_of(long_states, np.array(ends)).max() > threshold / (MARGIN if new else 1):
        if not new and _is_steady(base, short):  # a stop, with which the long window will go on filling
            ends.append(np.median(short, 0))
        paths = np.vstack([_mixtures(arrays_of(base.long)[0], end, SHARES) for end in ends])
        added.append(TaughtState((key,), _widened(base.long, paths, threshold, 1.0), is_long=True))
    taught = [*taught, *added]
    return _within_bounds(taught, is_safe if is_safe(taught) else lambda _: True)


def covering(states: Sequence[Gaussian], features: Array, threshold: float = 1.0) -> Gaussian:
    """Return a state in which these windows are normal."""
    return _widened(_resembled(states, np.median(features, 0)), features, threshold, QUANTILE)


def _reaches(state: Gaussian) -> Array:
    """Return how far each feature alone can go until the score is 1."""
    return np.asarray(1 / np.linalg.norm(arrays_of(state)[1], axis=1).clip(1e-100))


def _resembled(states: Sequence[Gaussian], features: Array) -> Gaussian:
    """Anything scores lowest in the broadest state, so they are compared by how far each feature ranges over all."""
    means = np.array([arrays_of(state)[0] for state in states])
    units = np.ptp(means, axis=0) + np.min([*map(_reaches, states)], 0)
    return states[np.square(np.nan_to_num(features - means) / units).sum(1).argmin()]


def _mode(base: Baseline, features: Array) -> Array:
    """Return the most windows that fit into the shape of the machine's main state."""
    points = np.nan_to_num(features - np.median(features, 0)) @ arrays_of(base.states[0])[1]
    is_near = np.array([np.square(points - point).sum(1) < 1 for point in points])
    return np.asarray(features[is_near[::-1][is_near[::-1].sum(1).argmax()]])


def _is_steady(base: Baseline, features: Array) -> bool:
    return len(_mode(base, features)) > 0.9 * len(features)


def _widened(known: Gaussian, features: Array, threshold: float, quantile: float) -> Gaussian:
    known_mean, whitening = arrays_of(known)
    features = np.where(np.isnan(features), known_mean, features)
    mean = features.mean(0)
    points, shift = (features - mean) @ whitening, SHIFT_SLACK * (mean - known_mean) @ whitening
    spread = points.T @ points / len(points) + SHRINKAGE * (whitening.T * features.var(0)) @ whitening
    variances, axes = np.linalg.eigh(spread)
    factors = np.append(0, np.geomspace(1, 1e6, 61))
    scores = np.square(points @ axes) @ (1 / (1 + np.outer(variances.clip(0), factors)))
    factor = factors[np.count_nonzero(np.quantile(scores[:, :-1], quantile, 0) > threshold / MARGIN)]
    variances, axes = np.linalg.eigh(factor * spread + np.outer(shift, shift))
    whitening = whitening @ (axes / np.sqrt(1 + variances.clip(0, MAX_WIDENING))) @ axes.T
    return Gaussian(mean.tobytes(), whitening.tobytes(), len(features), known.threshold)


def _mixtures(first: Array, second: Array, shares: Array) -> Array:
    """Return the features of windows that have these shares of their rows from the second, and the rest from the first."""
    (level, spread), (other_level, other_spread), share = np.split(first, 2), np.split(second, 2), shares[:, None]
    step = other_level - level
    variances = (1 - share) * spread**4 + share * other_spread**4 + share * (1 - share) * step**2
    return features_of_moments(level + share * step, variances)


def _ways_to(base: Baseline, mean: Array, threshold: float) -> Iterator[tuple[Gaussian, float]]:
    """Yield a state for a step from the main one, and for the starts and stops of a machine that has them.

    Each is needed if its centre has more than the score beside it.
    """
    yield (
        _widened(base.states[0], _mixtures(arrays_of(base.states[0])[0], mean, SHARES[1:-1]), threshold, 1.0),
        threshold / MARGIN,
    )
    if len(base.states) >= 3 and base.long:
        yield _rescaled(base.states[2], base, mean), 0.0


def _rescaled(state: Gaussian, base: Baseline, features: Array) -> Gaussian:
    """Return what becomes of a state that spans the machine's first two, if one of those moves to these features."""
    moved, fixed, new, reach = (
        np.split(each, 2)[0]
        for each in (*(arrays_of(each)[0] for each in base.states[:2]), features, _reaches(base.states[0]))
    )
    new = np.where(np.isnan(new), moved, new)
    if 4 * np.linalg.norm((new - fixed) / reach) < np.linalg.norm((new - moved) / reach):
        moved, fixed = fixed, moved
    gains = np.divide(new - fixed, moved - fixed, np.ones(len(new)), where=abs(moved - fixed) > reach).clip(0.1, 10)
    mean, whitening = arrays_of(state)
    levels, spreads = np.split(mean, 2)
    mean = np.append(new + gains * (levels - moved), np.sqrt(gains) * spreads)
    return replace(
        state, mean=mean.tobytes(), whitening=(whitening / np.append(gains, np.sqrt(gains))[:, None]).tobytes()
    )


def _within_bounds(taught: list[TaughtState], is_safe: IsSafe) -> list[TaughtState]:
    """Merge the most similar states that have no confirmed fault between them."""
    for is_long, limit in ((False, MAX_TAUGHT_STATES), (True, MAX_TAUGHT_LONG_STATES)):
        while len(alike := [each for each in taught if each.is_long == is_long]) > limit:
            pairs = sorted(combinations(alike, 2), key=lambda pair: _distance(pair[0].gaussian, pair[1].gaussian))
            choices = (_with_merged(taught, *pair) for pair in pairs)
            taught = next(filter(is_safe, choices), None) or _with_merged(taught, *pairs[0])
    return taught


def _with_merged(taught: list[TaughtState], first: TaughtState, second: TaughtState) -> list[TaughtState]:
    keys = tuple(dict.fromkeys((*first.keys, *second.keys)))[-MAX_KEPT_VERDICTS:]
    merged = TaughtState(keys, _merged(first.gaussian, second.gaussian), first.is_long)
    return [merged if each is first else each for each in taught if each is not second]


def _distance(first: Gaussian, second: Gaussian) -> float:
    return float(scores_of([first], arrays_of(second)[0]) + scores_of([second], arrays_of(first)[0]))


def _merged(first: Gaussian, second: Gaussian) -> Gaussian:
    """Return a state that is as wide as either in every direction, and in which their centres score at most 1/4."""
    (mean, whitening), (other_mean, other_whitening) = arrays_of(first), arrays_of(second)
    units = _reaches(first)[:, None] * whitening.any(1)[:, None]
    conversion = np.linalg.lstsq(units * other_whitening, units * whitening, rcond=None)[0]
    variances, axes = np.linalg.eigh(conversion.T @ conversion)
    step = (other_mean - mean) @ whitening
    variances, axes = np.linalg.eigh((axes * variances.clip(1)) @ axes.T + np.outer(step, step))
    whitening = whitening @ (axes / np.sqrt(variances.clip(1, MAX_WIDENING))) @ axes.T
    return replace(first, mean=((mean + other_mean) / 2).tobytes(), whitening=whitening.tobytes())
