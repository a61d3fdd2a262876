"""The share of a job's ε that its evaluations get, and the noise that follows from it. Pure."""

from __future__ import annotations

from math import sqrt
from typing import Final

from fog_common.privacy.accountant import Charge, noise_multiplier
from fog_common.privacy.ledger import Purpose
from fog_learning.job.sections import JobFile

SHARE: Final = 0.1
"""Of the job's budget in Rényi DP. The noise of its training grows by at most about 5 %."""


def planned_evaluations(job: JobFile) -> dict[Purpose, Charge]:
    """Return the noise and the number of one node's evaluations; {} for a job that does not evaluate privately.

    The result gets half of the share and the earlier rounds divide the rest, so the result's error bar does not grow with the number of rounds.
    """
    dp = job.privacy.per_row
    if dp is None or not job.evaluates_privately:
        return {}
    sigma = noise_multiplier(dp.epsilon, dp.delta, 1.0, 1) / sqrt(SHARE)
    earlier = (job.train.rounds - 1) // job.evaluation.every
    if not earlier:
        return {"final_evaluation": Charge(sigma, 1.0, 1)}
    return {"final_evaluation": Charge(sigma * sqrt(2), 1.0, 1), "evaluation": Charge(sigma * sqrt(2 * earlier), 1.0, earlier)}
