"""Work out how much noise a node adds to the accuracy that it reports in a job with differential privacy (DP).

Evaluations get a fixed share of the job's privacy budget ε. Their cost is a `Charge(sigma, sample_rate, steps)`, which
stands for `steps` runs of the Gaussian mechanism with the noise multiplier sigma.
"""

from __future__ import annotations

from math import sqrt
from typing import Final

from fog_common.privacy.accountant import Charge, noise_multiplier
from fog_common.privacy.ledger import Purpose
from fog_learning.job.sections import JobFile

EVALUATION_BUDGET_SHARE: Final = 0.1
"""The evaluations' share of the job's budget in Rényi DP. It raises the noise of training by at most about 5 %."""


def planned_evaluations(job: JobFile) -> dict[Purpose, Charge]:
    """Return the noise and the number of one node's evaluations, or {} if the job does not evaluate privately.

    The final evaluation gets half of the share and the earlier ones divide the rest, so the error bar of the final
    result does not grow with the number of rounds.
    """
    dp = job.privacy.per_row_dp
    if dp is None or not job.evaluates_privately:
        return {}
    # A run costs Rényi DP in proportion to 1/sigma², so a fraction f of a budget needs 1/sqrt(f) times the noise.
    sigma = noise_multiplier(dp.epsilon, dp.delta, sample_rate=1.0, steps=1) / sqrt(EVALUATION_BUDGET_SHARE)
    earlier_evaluations = (job.train.rounds - 1) // job.evaluation.every
    if not earlier_evaluations:
        return {"final_evaluation": Charge(sigma, 1.0, 1)}
    return {
        "final_evaluation": Charge(sigma * sqrt(2), 1.0, 1),
        "evaluation": Charge(sigma * sqrt(2 * earlier_evaluations), 1.0, earlier_evaluations),
    }
