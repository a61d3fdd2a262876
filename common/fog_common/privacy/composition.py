"""An upper bound on what several jobs together have spent, without their nodes' ledgers. Pure.

A job is known by its limit (ε, δ) and by the kinds of noise that its nodes use. Each node keeps the job within that limit, so a kind alone could
take at most so many steps, and any mix of kinds lies below the largest of these Rényi curves. The curves of jobs add up, whichever nodes and data
sets they had. A job whose noise is unknown adds its ε and its δ.
"""

from __future__ import annotations

from collections.abc import Sequence
from decimal import ROUND_CEILING, Context
from math import log, log1p
from typing import Final

from fog_common.privacy.accountant import ORDERS, step_rdp
from fog_common.wire.security.privacy import LINEAGE_ORDERS, NAMES_KEPT, LineageAccount
from fog_common.wire.types import LARGEST

MIN_STEP_RDP: Final = 1e-13
"""Below this, the divergence of one step is lost in rounding."""


def _conversion(order: int, delta: float) -> float:
    """Return what ε exceeds the Rényi divergence of this order by, as in `accountant.epsilon`. It is never below -0.01."""
    return log1p(-1 / order) - (log(order) + log(delta)) / (order - 1)


def max_rdp(sigma: float, rate: float, epsilon: float, delta: float) -> tuple[float, ...] | None:
    """Return the curve of as many steps with this noise as fit (epsilon, delta); None if a job with that limit cannot have used it."""
    if step_rdp(sigma, rate, ORDERS[0]) < MIN_STEP_RDP:
        return None
    steps = 0.0
    for order in ORDERS:
        if steps * (rdp := step_rdp(sigma, rate, order)) > epsilon + 0.01:  # it only grows with the order
            break
        steps = max(steps, (epsilon - _conversion(order, delta)) / rdp)
    if steps < 0.999:
        return None
    return tuple(min(steps * step_rdp(sigma, rate, order), LARGEST) for order in LINEAGE_ORDERS)


def combined(*accounts: LineageAccount) -> LineageAccount:
    """Add up one or more accounts."""
    return LineageAccount(
        jobs=min(sum(each.jobs for each in accounts), LARGEST),
        units=tuple(sorted({unit for each in accounts for unit in each.units})),
        rdp=tuple(min(sum(values), LARGEST) for values in zip(*(each.rdp for each in accounts), strict=True)),
        other_epsilon=min(sum(each.other_epsilon for each in accounts), LARGEST),
        other_delta=min(sum(each.other_delta for each in accounts), 1.0),
        unprotected=_first([name for each in accounts for name in each.unprotected]),
        public=_first([name for each in accounts for name in each.public]),
    )


def guarantee(account: LineageAccount, delta: float) -> tuple[float, float]:
    """Return (ε, δ) of all jobs in the account, rounded up to three digits. delta: at which the Rényi curve is converted."""
    epsilon, total_delta = account.other_epsilon, account.other_delta
    if any(account.rdp):
        epsilon += max(0.0, min(rdp + _conversion(order, delta) for order, rdp in zip(LINEAGE_ORDERS, account.rdp, strict=True)))
        total_delta += delta
    return min(_rounded_up(epsilon), LARGEST), min(_rounded_up(total_delta), 1.0)


def _first(names: Sequence[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(names))[:NAMES_KEPT]


def _rounded_up(value: float) -> float:
    return float(Context(prec=3, rounding=ROUND_CEILING).create_decimal(f"{value:.12g}"))
