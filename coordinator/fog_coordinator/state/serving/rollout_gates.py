"""The gates: the checks that a new version of a served model must pass on its canaries, the nodes that try it first.

A canary *shadows* requests by computing them with both the old (active) and the new (standby) version. The gates
compare agreement, latency and errors on those requests, or else accuracy on labelled examples. `LabelCounts` has the
number of those examples (`rows`), of the ones that `both` versions, `only_old` or `only_new` got right, and of further
ones that are still `pending`. `rollout_labels` decides when they are tested.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, islice, takewhile
from typing import Any, Final

import msgspec

from fog_common.wire.api.rollouts import GateResult, LabelGate, RolloutPolicy
from fog_common.wire.serving.deployment import ShadowCounts
from fog_common.wire.serving.monitoring import MAX_COMPARED_ROWS, LabelCounts
from fog_common.wire.types import MAX_SAFE_INTEGER

MAX_REQUESTS_PER_S: Final = 100_000
"""The most requests that one worker can plausibly shadow in a second."""
JITTER_S: Final = 0.001
"""The difference between two p95 latencies that a few interrupted requests can cause."""
JITTER_REQUESTS_FACTOR: Final = 5
"""A difference within `JITTER_S` fails a version only after this multiple of `min_requests`."""
LEVEL_DIVISOR: Final = 5
"""One test of the gate on labels runs at `significance` divided by this, which leaves room for further tests."""
_ROUNDING: Final = 1e-12
"""The tolerance that keeps a floating-point error from failing a value that is exactly at its limit."""


def are_shadow_counts_plausible(counts: ShadowCounts, age_s: float) -> bool:
    """Whether a worker can have counted this in a rollout of this age."""
    max_age_s = age_s + 1.0  # one second of slack
    return (
        max(counts.agreed, counts.active_errors, counts.standby_errors) <= counts.requests
        and counts.requests <= MAX_REQUESTS_PER_S * max_age_s
        and max(counts.active_p95_s, counts.standby_p95_s) <= max_age_s
    )


def sum_shadow_counts(canaries: Sequence[ShadowCounts]) -> ShadowCounts:
    """Add up the canaries' counts. Percentiles do not add up, so each p95 is a mean weighted by requests.

    Sums are capped at the largest integer that is exact as a float. `skipped` counts requests that were not shadowed.
    """
    requests = sum(canary.requests for canary in canaries)
    sums: dict[str, Any] = {
        name: min(MAX_SAFE_INTEGER, sum(getattr(canary, name) for canary in canaries))
        for name in ("requests", "agreed", "active_errors", "standby_errors", "skipped")
    }
    return ShadowCounts(
        **sums,
        active_p95_s=sum(canary.active_p95_s * canary.requests for canary in canaries) / max(1, requests),
        standby_p95_s=sum(canary.standby_p95_s * canary.requests for canary in canaries) / max(1, requests),
    )


def gate_results(policy: RolloutPolicy, counts: ShadowCounts) -> tuple[GateResult, ...]:
    """Return each gate with its measured and required value. The result is empty before the first request."""
    total = counts.requests
    old_s, new_s = counts.active_p95_s, counts.standby_p95_s
    if not total:
        return ()
    agreement = counts.agreed / total
    old_errors = counts.active_errors / total
    new_errors = counts.standby_errors / total
    return (
        GateResult("requests", total >= policy.min_requests, str(total), f"at least {policy.min_requests}"),
        GateResult(
            "agreement",
            agreement >= policy.min_agreement - _ROUNDING,
            _percent(agreement),
            f"at least {_percent(policy.min_agreement)}",
        ),
        GateResult(
            "p95",
            new_s <= policy.max_slowdown * old_s + _ROUNDING,
            f"{new_s * 1000:.3f} ms",
            f"at most {policy.max_slowdown:g} x {old_s * 1000:.3f} ms",
        ),
        GateResult(
            "errors",
            new_errors <= old_errors + policy.max_more_errors + _ROUNDING,
            _percent(new_errors),
            f"at most {_percent(old_errors)} + {_percent(policy.max_more_errors)}",
        ),
    )


def failed_gates(policy: RolloutPolicy, counts: ShadowCounts) -> list[GateResult] | None:
    """Return the failed gates, or None if more requests are needed. An empty list means that the version has passed."""
    if counts.requests < policy.min_requests:
        return None
    failed = [result for result in gate_results(policy, counts) if not result.passed]
    only_p95_failed = [result.gate for result in failed] == ["p95"]
    may_be_jitter = only_p95_failed and counts.standby_p95_s - counts.active_p95_s < JITTER_S
    return None if may_be_jitter and counts.requests < JITTER_REQUESTS_FACTOR * policy.min_requests else failed


def sign_test(wins: int, losses: int) -> float:
    """Return the probability of at least `wins` wins in fair coin tosses (the exact, one-sided McNemar test)."""
    possible = _possible_losses(wins + losses)
    if losses not in possible:
        return float(losses > wins)
    return min(1.0, next(islice(_tail_probabilities(wins + losses), losses - possible.start, None)))


def chance_of_passing(tosses: int, level: float) -> float:
    """Return how often fair coin tosses pass the sign test at `level`. It is less than `level`, as wins are whole."""
    return max(takewhile(lambda tail: tail <= level, _tail_probabilities(tosses)), default=0.0)


def _possible_losses(tosses: int) -> range:
    """Return the losses within 40 standard deviations of the mean. The chance of others is too small for a float."""
    reach = math.ceil(20 * math.sqrt(tosses))
    return range(max(0, tosses // 2 - reach), min(tosses, tosses // 2 + reach) + 1)


def _tail_probabilities(tosses: int) -> Iterator[float]:
    """Yield the probability of at most so many losses in fair coin tosses, for each of `_possible_losses`."""
    log_scale = math.lgamma(tosses + 1) - tosses * math.log(2)
    return accumulate(
        math.exp(log_scale - math.lgamma(losses + 1) - math.lgamma(tosses - losses + 1))
        for losses in _possible_losses(tosses)
    )


def next_test_level(gate: LabelGate, spent: float = 0.0) -> float:
    """Return the p-value that a test needs, if earlier tests have used up the share `spent` of the significance.

    A test gets at most a third of what is left, so that something always remains.
    """
    return gate.significance * min(1 / LEVEL_DIVISOR, (1 - spent) / 3)


def are_label_counts_plausible(counts: LabelCounts) -> bool:
    return counts.both + counts.only_old + counts.only_new <= counts.rows <= MAX_COMPARED_ROWS - counts.pending


def sum_label_counts(canaries: Iterable[LabelCounts]) -> LabelCounts:
    """Add up the canaries' counts, leaving out those that are impossible."""
    plausible = filter(are_label_counts_plausible, canaries)
    values_by_field = zip(*map(msgspec.structs.astuple, plausible), strict=True)
    return LabelCounts(*map(sum, values_by_field))


def label_gate_results(gate: LabelGate, counts: LabelCounts, level: float | None = None) -> tuple[GateResult, ...]:
    """Return the conditions of one test on labels. `level` is the p-value that it needs, by default as in the first."""
    if level is None:
        level = next_test_level(gate)
    p_value = sign_test(counts.only_new, counts.only_old)
    return (
        GateResult("labels", counts.rows >= gate.min_labels, str(counts.rows), f"at least {gate.min_labels}"),
        GateResult(
            "sign test",
            p_value <= level,
            f"{counts.only_new} better, {counts.only_old} worse: p = {p_value:.2g}",
            f"at most {level:.2g}",
        ),
    )


def format_accuracies(counts: LabelCounts) -> str:
    old = (counts.both + counts.only_old) / max(1, counts.rows)
    new = (counts.both + counts.only_new) / max(1, counts.rows)
    return f"accuracy {new:.3f} against {old:.3f} on {counts.rows} held-out labels"


def _percent(ratio: float) -> str:
    return f"{ratio * 100:.4g}%"
