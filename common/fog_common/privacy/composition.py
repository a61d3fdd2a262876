"""Bounds the differential privacy that several training jobs have spent together, without their nodes' records.

This is needed for a model's *lineage*: the model and the earlier models from which it was trained further. A
`LineageAccount` holds the totals of the lineage's jobs.

All that is known of a job is its limit (ε, δ) and the noise settings (noise multiplier `sigma` and sampling rate) that
its nodes use. Each node keeps the job within that limit, which caps the number of steps for each setting. That gives a
curve of Rényi differential privacy (RDP), with one value for each order. Any mix of settings lies below the largest of
these curves.

The curves of jobs add up, whichever nodes and data sets they used. A job whose noise is unknown adds its ε and δ
directly, to the account's `other_epsilon` and `other_delta`.
"""

from __future__ import annotations

from collections.abc import Sequence
from decimal import ROUND_CEILING, Context
from math import log, log1p
from typing import Final

from fog_common.privacy.accountant import ORDERS, step_rdp
from fog_common.wire.security.privacy import LINEAGE_ORDERS, MAX_ANCESTORS, LineageAccount
from fog_common.wire.types import MAX_SAFE_INTEGER

MIN_STEP_RDP: Final = 1e-13
"""Below this, the divergence of one step is lost in rounding."""


def _rdp_to_epsilon_offset(order: int, delta: float) -> float:
    """Return the term that turns RDP of this order into ε, as in `compute_epsilon`. It is never below -0.01."""
    return log1p(-1 / order) - (log(order) + log(delta)) / (order - 1)


def max_rdp(sigma: float, sample_rate: float, epsilon: float, delta: float) -> tuple[float, ...] | None:
    """Return the RDP curve of the most steps with this noise that fit within (epsilon, delta).

    Return None if a job with that limit cannot have used this noise.
    """
    if step_rdp(sigma, sample_rate, ORDERS[0]) < MIN_STEP_RDP:
        return None
    steps = 0.0
    for order in ORDERS:
        rdp = step_rdp(sigma, sample_rate, order)
        if steps * rdp > epsilon + 0.01:  # 0.01 is the most that the offset can subtract
            break  # RDP only grows with the order, so no higher order allows more steps
        steps = max(steps, (epsilon - _rdp_to_epsilon_offset(order, delta)) / rdp)
    if steps < 0.999:  # not even one step fits, allowing for rounding
        return None
    # An account stores only LINEAGE_ORDERS, a subset of ORDERS. The cap of 2**53 keeps its values finite.
    return tuple(min(steps * step_rdp(sigma, sample_rate, order), MAX_SAFE_INTEGER) for order in LINEAGE_ORDERS)


def combine_accounts(*accounts: LineageAccount) -> LineageAccount:
    """Add up one or more accounts.

    `units` says what the jobs protect: single rows or whole nodes. `unprotected` names ancestors that were trained
    without a guarantee, and `public` names initial weights that are assumed to have seen no protected data.
    """
    return LineageAccount(
        jobs=min(sum(account.jobs for account in accounts), MAX_SAFE_INTEGER),
        units=tuple(sorted({unit for account in accounts for unit in account.units})),
        rdp=tuple(
            min(sum(values), MAX_SAFE_INTEGER) for values in zip(*(account.rdp for account in accounts), strict=True)
        ),
        other_epsilon=min(sum(account.other_epsilon for account in accounts), MAX_SAFE_INTEGER),
        other_delta=min(sum(account.other_delta for account in accounts), 1.0),
        unprotected=_first_unique_names([name for account in accounts for name in account.unprotected]),
        public=_first_unique_names([name for account in accounts for name in account.public]),
    )


def privacy_guarantee(account: LineageAccount, delta: float) -> tuple[float, float]:
    """Return the (ε, δ) of all jobs in the account, rounded up to three digits.

    The RDP curve is converted to ε at the given `delta`.
    """
    epsilon, total_delta = account.other_epsilon, account.other_delta
    if any(account.rdp):
        curve = zip(LINEAGE_ORDERS, account.rdp, strict=True)
        curve_epsilon = min(rdp + _rdp_to_epsilon_offset(order, delta) for order, rdp in curve)
        epsilon += max(0.0, curve_epsilon)
        total_delta += delta
    return min(_round_up(epsilon), MAX_SAFE_INTEGER), min(_round_up(total_delta), 1.0)


def _first_unique_names(names: Sequence[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(names))[:MAX_ANCESTORS]


def _round_up(value: float) -> float:
    # Going through 12 digits removes float noise, so that 0.1 + 0.2 gives 0.3 and not 0.301.
    return float(Context(prec=3, rounding=ROUND_CEILING).create_decimal(f"{value:.12g}"))
