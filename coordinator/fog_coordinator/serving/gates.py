"""The gates that a new version must pass on its canaries. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from fog_common.wire.api.rollouts import GateResult, RolloutPolicy
from fog_common.wire.serving import ShadowCounts
from fog_common.wire.types import LARGEST

MOST_PER_S: Final = 100_000
"""Requests that one worker can compute twice in a second."""
JITTER_S: Final = 0.001
"""Difference of two p95 that a few interrupted requests can cause."""
SECOND_LOOK: Final = 5
"""Such a difference decides against a version only after so many times `min_requests`."""
_ROUNDING: Final = 1e-12


def is_possible(counts: ShadowCounts, age_s: float) -> bool:
    """Whether a worker can have counted this in a rollout of this age."""
    return (
        max(counts.agreed, counts.active_errors, counts.standby_errors) <= counts.requests <= MOST_PER_S * (age_s + 1.0)
        and max(counts.active_p95_s, counts.standby_p95_s) <= age_s + 1.0
    )


def pooled(canaries: Sequence[ShadowCounts]) -> ShadowCounts:
    """The sums of the canaries' counts. Percentiles do not add up: each p95 is the mean of theirs, weighted by requests."""
    requests = sum(each.requests for each in canaries)
    return ShadowCounts(
        requests=min(LARGEST, requests),
        agreed=min(LARGEST, sum(each.agreed for each in canaries)),
        active_errors=min(LARGEST, sum(each.active_errors for each in canaries)),
        standby_errors=min(LARGEST, sum(each.standby_errors for each in canaries)),
        active_p95_s=sum(each.active_p95_s * each.requests for each in canaries) / max(1, requests),
        standby_p95_s=sum(each.standby_p95_s * each.requests for each in canaries) / max(1, requests),
        skipped=min(LARGEST, sum(each.skipped for each in canaries)),
    )


def gate_results(policy: RolloutPolicy, counts: ShadowCounts) -> tuple[GateResult, ...]:
    """Each gate with its figures; () before the first request."""
    total, old_s, new_s = counts.requests, counts.active_p95_s, counts.standby_p95_s
    if not total:
        return ()
    agreement, old_errors, new_errors = counts.agreed / total, counts.active_errors / total, counts.standby_errors / total
    return (
        GateResult("requests", total >= policy.min_requests, str(total), f"at least {policy.min_requests}"),
        GateResult("agreement", agreement >= policy.min_agreement - _ROUNDING, _percent(agreement), f"at least {_percent(policy.min_agreement)}"),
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
    """The gates that decide against the version; []: it has passed; None: more requests are needed."""
    if counts.requests < policy.min_requests:
        return None
    failed = [each for each in gate_results(policy, counts) if not each.passed]
    jitter = [each.gate for each in failed] == ["p95"] and counts.standby_p95_s - counts.active_p95_s < JITTER_S
    return None if jitter and counts.requests < SECOND_LOOK * policy.min_requests else failed


def _percent(ratio: float) -> str:
    return f"{ratio * 100:.4g}%"
