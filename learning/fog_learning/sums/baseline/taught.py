"""Turns the windows of an alarm that was normal into further states of a machine.

A new state has the shape of the known one that it resembles, moved there and widened only as far as the windows need.
An alarm shows the way into its state once at best, and may be closed before the long window has filled. So the windows
of a change, and the long ones, are also worked out.

It also works out the whole cycle of a machine that starts and stops, from the part of it that an alarm has shown.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import combinations
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from fog_common.wire.serving.verdicts import MAX_KEPT_VERDICTS
from fog_learning.array_type import Array
from fog_learning.data.rounding import nearest_powers_of_two
from fog_learning.job.sums import MIN_EXAMPLES
from fog_learning.models.baseline import (
    MAX_TAUGHT_LONG_STATES,
    MAX_TAUGHT_STATES,
    Baseline,
    Gaussian,
    TaughtState,
    all_states,
)
from fog_learning.sums.baseline.gaussians import MARGIN, QUANTILE, SHRINKAGE, reaches_of, rescaled
from fog_learning.sums.baseline.outputs import arrays_of, features_of_moments, scores_of
from fog_learning.sums.baseline.sampling import MAX_STEADY_SHARE
from fog_learning.sums.baseline.steps import MIN_UNIT_FACTOR

MAX_LOW_SHARE: Final = 0.2
"""Most quantities of a resting machine are within this share of the way from its low state to its high one."""


class CycleChange(NamedTuple):
    """Each reading x has become gains * x + offsets, with `noise` more variance.

    `seen` has the steady windows of the high and of the low state.
    """

    gains: Array
    offsets: Array
    noise: Array
    seen: tuple[Array, Array]

    @classmethod
    def of(cls, base: Baseline, features: Array) -> CycleChange | None:
        """In a state that was not seen, only the quantities that do not follow the cycle are taken to have changed."""
        if len(base.states) < 3:
            return None
        levels, spreads = np.hsplit(features, 2)
        high, low, reach = (
            each[: levels.shape[1]]
            for each in (*(arrays_of(state)[0] for state in base.states[:2]), reaches_of(base.states[0]))
        )
        follows = abs(high - low) > reach
        if not follows.any():
            return None
        steps = (high - low)[follows]
        is_steady = np.median(spreads[:, follows] ** 2 / abs(steps), 1) < MAX_STEADY_SHARE / 2
        is_low = np.median((levels - low)[:, follows] / steps, 1) < MAX_LOW_SHARE
        seen = (
            _typical(features[is_steady & ~is_low], base.states[0]),
            _typical(features[is_steady & is_low], base.states[1]),
        )
        rises = [
            np.nan_to_num(each.mean(0)[: len(old)] - old) if len(each) else 0 * old
            for each, old in zip(seen, (high, low), strict=True)
        ]
        high_rise, low_rise = (
            rise if len(each) else other * ~follows for rise, other, each in zip(rises, rises[::-1], seen, strict=True)
        )
        gains = (1 + np.divide(high_rise - low_rise, high - low, np.zeros(len(high)), where=follows)).clip(0.1, 10)
        noises = (
            np.median(each, 0) ** 4 - arrays_of(state)[0] ** 4
            for each, state in zip(seen, base.states, strict=False)
            if len(each)
        )
        noise = np.nan_to_num([np.zeros(features.shape[1]), *noises]).max(0)[len(high) :]
        return cls(gains, high + high_rise - gains * high, noise, seen)

    def applied(self, state: Gaussian) -> Gaussian:
        (mean, whitening), factors = arrays_of(state), np.append(self.gains, np.sqrt(self.gains))
        levels, spreads = np.split(factors * mean, 2)
        mean = features_of_moments(levels + self.offsets, spreads**4 + self.noise)
        return replace(state, mean=mean.tobytes(), whitening=(whitening / factors[:, None]).tobytes())


def _typical(features: Array, state: Gaussian) -> Array:
    """Leave out the windows in which the change itself happened."""
    if len(features) < 2:
        return features[:0]
    distances = np.square(np.nan_to_num(features - np.median(features, 0)) @ arrays_of(state)[1]).sum(1)
    return np.asarray(features[distances <= max(1.0, 9 * np.median(distances))])


MAX_MODES: Final = 2
MIN_MODE_SHARE: Final = 0.25
MIN_UNASKED_WINDOWS: Final = 10
"""Without a verdict only what has lasted is learned. One state for a few erratic windows would hide most faults."""
SHIFT_SLACK: Final = 0.1
"""A new state may return so much nearer to the known one, or further from it, but by no more of its own level."""
NOISE_SLACK: Final = (3.0, 0.4)
"""Noisier readings let the level and the spread of a window vary more, which a few windows do not show."""
MAX_EDGE_SCORE: Final = 4.0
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
    is_asked: bool,
    rows: int,
) -> Sequence[TaughtState]:
    """Take the features of an alarm's windows in their order, and return `taught` with the states that they need.

    The alarm has lasted for so many `rows`.
    """
    states, long_states = all_states(base, taught)
    if rough := _rough_state(base, short[scores_of(states, short) > threshold], rows):
        return _within_bounds([*taught, TaughtState((key,), rough)], is_safe) if is_asked else taught
    earlier, known = base, taught
    if is_asked and (converted := _in_new_units(base, short[scores_of(states, short) > threshold])):
        new = [*converted.states, step_state(base.states[0], converted.states[0], threshold)]
        if is_safe(guess := [*taught, *(TaughtState((key,), state) for state in new)]):
            base, taught, states = converted, guess, [*states, *new]
            short = short[(scores_of(converted.states, short) < 1).argmax() :]
    cover = _Cover(base, states, short, threshold, lambda guess: is_safe([*taught, TaughtState((), guess)]), is_asked)
    result = [*taught, *(TaughtState((key,), each) for each in cover.new)]
    ends = [*long[~np.isnan(long).all(1)], *cover.long_windows]
    if earlier.long and base.long and taught is not known:
        ends += [arrays_of(earlier.long)[0], arrays_of(base.long)[0]]
    if base.long and ends and scores_of(long_states, np.array(ends)).max() > threshold / (MARGIN if cover.new else 1):
        if (
            taught is known and not cover.new and _is_steady(base, short)
        ):  # a stop, with which the long window will go on filling
            ends.append(np.median(short, 0))
        paths = np.vstack([_mixtures(arrays_of(base.long)[0], end, SHARES) for end in ends])
        result.append(TaughtState((key,), _widened(base.long, paths, threshold, 1.0), is_long=True))
    return _within_bounds(result, is_safe if is_safe(result) else lambda _: True)


def _in_new_units(base: Baseline, unusual: Array) -> Baseline | None:
    """Return the baseline with a few quantities multiplied, if that explains most of these windows."""
    count, unusual = unusual.shape[1] // 2, unusual[len(unusual) // 2 :]  # the first ones have the step in them
    offsets = [np.nan_to_num(unusual - arrays_of(state)[0]) / reaches_of(state) for state in base.states]
    nearest = np.log1p(np.square(offsets)).sum(2).argmin(0)
    for number in np.unique(nearest):
        mean, whitening = (each[:count] for each in arrays_of(base.states[number]))
        typical = np.median(unusual[nearest == number, :count], 0)
        is_scaled = (
            (abs(mean) > reaches_of(base.states[number])[:count]) & (typical * mean > 0) & whitening.any(0)[:count]
        )
        ratios = np.divide(typical, mean, np.ones(count), where=is_scaled)
        is_scaled = abs(np.log(ratios)) > np.log(MIN_UNIT_FACTOR)
        if 0 < is_scaled.sum() <= max(1, count // 2):
            # The other quantities say where these should be, as at another load.
            others = (np.nan_to_num(typical - mean) * ~is_scaled) @ whitening
            shares = 1 - np.linalg.lstsq((mean[:, None] * whitening)[is_scaled].T, others, rcond=None)[0]
            gains = np.ones(count)
            gains[is_scaled] = ratios[is_scaled] / shares.clip(0.1, 10)
            factors = np.append(gains, np.sqrt(gains))
            states = tuple(rescaled(state, factors) for state in base.states)
            if np.median(scores_of(states, unusual)) < 1 / MARGIN:
                return replace(base, states=states, long=base.long and rescaled(base.long, factors))
    return None


def _rough_state(base: Baseline, unusual: Array, rows: int) -> Gaussian | None:
    """Return a state for an alarm of so few odd readings that an exact one would give them away, or else None."""
    if not len(unusual):
        return None
    known = _resembled(base.states, typical := np.median(unusual, 0))
    offsets = np.nan_to_num(typical - arrays_of(known)[0])
    distances = abs(offsets) / reaches_of(known)
    quantity = distances.argmax() % (len(offsets) // 2)
    shift, spread = offsets[quantity], np.split(typical, 2)[1][quantity]
    # This is the share of a window's readings that are odd.
    if not rows * shift**2 < (MIN_EXAMPLES - 0.5) * (shift**2 + spread**4):
        return None
    offsets = nearest_powers_of_two(offsets)
    slack = offsets**2 * max(2, np.count_nonzero(distances > 1)) / 3
    return _widened(known, (arrays_of(known)[0] + offsets)[None], 1.0, 1.0, slack)


def kept_states(
    base: Baseline, taught: Sequence[TaughtState], key: str, earlier: Baseline, is_safe: IsSafe
) -> Sequence[TaughtState]:
    """Return `taught` with the states of an earlier baseline that are unusual now, and the long windows of those."""
    known, _ = all_states(base, taught)
    missing = [state for state in earlier.states if scores_of(known, arrays_of(state)[0]) > 1 / MARGIN]
    result = [*taught, *(TaughtState((key,), state) for state in missing)]
    if missing and base.long:
        paths = np.vstack([_mixtures(arrays_of(base.long)[0], arrays_of(state)[0], SHARES) for state in missing])
        result.append(TaughtState((key,), _widened(base.long, paths, 1.0, 1.0), is_long=True))
    return _within_bounds(result, is_safe if is_safe(result) else lambda _: True)


class _Cover:
    """`new` has the states that make these short windows normal, and `long_windows` what those are expected to become.

    A state that is worked out and not seen is a guess, which is left out unless `may_guess` allows it.
    """

    def __init__(
        self,
        base: Baseline,
        states: list[Gaussian],
        windows: Array,
        threshold: float,
        may_guess: Callable[[Gaussian], bool],
        is_asked: bool,
    ) -> None:
        self.new: list[Gaussian] = []
        self.long_windows: list[Array] = []
        self._base, self._states, self._windows = base, states, windows
        self._threshold, self._may_guess = threshold, may_guess
        if not (count := len(self._uncovered())):
            return
        self._add_cycle()
        least = max(MIN_MODE_SHARE * count, 0 if is_asked else MIN_UNASKED_WINDOWS)
        for _ in range(MAX_MODES - bool(self.new)):
            if len(rest := self._uncovered()) and len(mode := _mode(base, rest)) >= least:
                self._add(base.states[0], covering(base.states, mode, threshold))
        if is_asked and len(rest := self._uncovered()):
            # One state for the edge of a level and for the step to it would have all levels on the way.
            # So would one for the edges of several states. A lone window at an edge is not worth a state.
            is_edge = self._ratios(rest) < MAX_EDGE_SCORE
            nearest = np.argmin([scores_of([state], rest) for state in (*states, *self.new)], 0)
            edge = rest[is_edge & (nearest == np.bincount(nearest, is_edge).argmax())]
            parts = (edge[:0] if self.new and len(edge) < 2 else edge, rest[~is_edge])
            self.new += [covering(base.states, part, threshold) for part in parts if len(part)]

    def _ratios(self, features: Array) -> Array:
        return scores_of(self._states + self.new, features) / self._threshold

    def _uncovered(self) -> Array:
        ratios = self._ratios(self._windows)
        return np.asarray(self._windows[(ratios > 1 / MARGIN) & (np.quantile(ratios, QUANTILE) > 1)])

    def _add(self, known: Gaussian, state: Gaussian) -> None:
        """Add a state, and one for the windows of a step to it."""
        self.new.append(state)
        is_needed = self._ratios(_mixtures(arrays_of(known)[0], arrays_of(state)[0], SHARES[1:-1])).max() > 1
        if is_needed and self._may_guess(step := step_state(known, state, self._threshold)):
            self.new.append(step)

    def _add_cycle(self) -> None:
        base = self._base
        if not (base.long and (change := CycleChange.of(base, self._windows))):
            return
        for known, seen in zip(base.states, change.seen, strict=False):
            state = covering([known], seen, self._threshold) if len(seen) else _changed(known, change)
            if self._ratios(arrays_of(state)[0]) > 1 / MARGIN and (len(seen) or self._may_guess(state)):
                self._add(known, state)
        if self.new:
            self.long_windows.append(arrays_of(change.applied(base.long))[0])
            if self._may_guess(ramps := _changed(base.states[2], change)):
                self._add(base.states[2], ramps)


def step_state(known: Gaussian, state: Gaussian, threshold: float) -> Gaussian:
    """Return a state for the windows that have a step between these two in them."""
    return _widened(state, _mixtures(arrays_of(known)[0], arrays_of(state)[0], SHARES[1:-1]), threshold, 1.0)


def covering(states: Sequence[Gaussian], features: Array, threshold: float = 1.0) -> Gaussian:
    """Return a state in which these windows are normal."""
    known = _resembled(states, typical := np.median(features, 0))
    if len(features) < MIN_UNASKED_WINDOWS and scores_of([known], features).max() < MARGIN * threshold:
        # A state around a few windows just outside would reach twice as far. One halfway there has them too.
        return _widened(known, (features + arrays_of(known)[0]) / 2, threshold, QUANTILE)
    noise = np.nan_to_num(np.split(typical, 2)[1] ** 2 - np.split(arrays_of(known)[0], 2)[1] ** 2).clip(0)
    return _widened(known, features, threshold, QUANTILE, _slack(noise))


def _slack(deviations: Array) -> Array:
    return np.append(NOISE_SLACK[0] * deviations**2, NOISE_SLACK[1] * deviations)


def _changed(known: Gaussian, change: CycleChange) -> Gaussian:
    state = change.applied(known)
    return _widened(state, arrays_of(state)[0][None], 1.0, 1.0, _slack(np.sqrt(change.noise)))


def _resembled(states: Sequence[Gaussian], features: Array) -> Gaussian:
    """Anything scores lowest in the broadest state, so they are compared by how far each feature ranges over all."""
    means = np.array([arrays_of(state)[0] for state in states])
    units = np.ptp(means, axis=0) + np.min([*map(reaches_of, states)], 0)
    return states[int(np.square(np.nan_to_num(features - means) / units).sum(1).argmin())]


def _mode(base: Baseline, features: Array) -> Array:
    """Return the most windows that fit into the shape of the machine's main state."""
    points = np.nan_to_num(features - np.median(features, 0)) @ arrays_of(base.states[0])[1]
    is_near = np.array([np.square(points - point).sum(1) < 1 for point in points])
    return np.asarray(features[is_near[::-1][is_near[::-1].sum(1).argmax()]])


def _is_steady(base: Baseline, features: Array) -> bool:
    return len(_mode(base, features)) > 0.9 * len(features)


def _widened(
    known: Gaussian, features: Array, threshold: float, quantile: float, slack: Array | float = 0.0
) -> Gaussian:
    known_mean, whitening = arrays_of(known)
    features = np.where(np.isnan(features), known_mean, features)
    mean = features.mean(0)
    points, is_watched = (features - mean) @ whitening, whitening.any(0)
    # Shifts and variances are those of what the conditions leave over.
    watched = whitening * is_watched[:, None]
    units = reaches_of(known) * is_watched
    to_features = np.linalg.pinv(units[:, None] * watched) * units
    shift = SHIFT_SLACK * ((mean - known_mean) @ whitening @ to_features).clip(-abs(mean), abs(mean)) @ watched
    spread = points.T @ points / len(points) + SHRINKAGE * (watched.T * (points @ to_features).var(0)) @ watched
    variances, axes = np.linalg.eigh(spread)
    factors = np.append(0, np.geomspace(1, 1e6, 61))
    scores = np.square(points @ axes) @ (1 / (1 + np.outer(variances.clip(0), factors)))
    factor = factors[np.count_nonzero(np.quantile(scores[:, :-1], quantile, 0) > threshold / MARGIN)]
    variances, axes = np.linalg.eigh(factor * spread + np.outer(shift, shift) + (watched.T * slack) @ watched)
    whitening = whitening @ (axes / np.sqrt(1 + variances.clip(0, MAX_WIDENING))) @ axes.T * is_watched
    return Gaussian(mean.tobytes(), whitening.tobytes(), len(features), known.threshold)


def _mixtures(first: Array, second: Array, shares: Array) -> Array:
    """Return the features of windows that have these shares of their rows from the second, and the rest from the first."""
    (level, spread), (other_level, other_spread), share = np.split(first, 2), np.split(second, 2), shares[:, None]
    step = other_level - level
    variances = (1 - share) * spread**4 + share * other_spread**4 + share * (1 - share) * step**2
    return features_of_moments(level + share * step, variances)


def _within_bounds(taught: list[TaughtState], is_safe: IsSafe) -> list[TaughtState]:
    """Merge the most similar states that have no confirmed fault between them."""
    for is_long, limit in ((False, MAX_TAUGHT_STATES), (True, MAX_TAUGHT_LONG_STATES)):
        while len(alike := [each for each in taught if each.is_long == is_long]) > limit:
            pairs = sorted(combinations(alike, 2), key=lambda pair: _distance(pair[0].gaussian, pair[1].gaussian))
            choices = (_with_merged(taught, *pair) for pair in pairs)
            taught = next(filter(is_safe, choices), []) or _with_merged(taught, *pairs[0])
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
    units = reaches_of(first)[:, None] * whitening.any(1, keepdims=True)
    conversion = np.linalg.lstsq(units * other_whitening, units * whitening, rcond=None)[0]
    variances, axes = np.linalg.eigh(conversion.T @ conversion)
    step = (other_mean - mean) @ whitening
    variances, axes = np.linalg.eigh((axes * variances.clip(1)) @ axes.T + np.outer(step, step))
    whitening = whitening @ (axes / np.sqrt(variances.clip(1, MAX_WIDENING))) @ axes.T * whitening.any(0)
    return replace(first, mean=((mean + other_mean) / 2).tobytes(), whitening=whitening.tobytes())
