"""The test oracle that checks federated averaging in a radio cell after a simulation with injected faults.

In each round, the base station's scheduler grants uplink resource blocks to some nodes. A node is identified by its
slot, the number of its part of the training data. Only updates that had a grant and were not garbled by transmission
errors may count, and the budgets of time and energy must hold.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from fog_sim.links import SchedulerModel
from fog_sim.radio.station import GrantUse
from fog_testkit.campaigns.oracles.base import StarOracle, Verdict

ROUNDING_MARGIN: Final = 1 + 1e-9


class GrantedUplinkOracle(StarOracle):
    """Adds the checks of grants to `StarOracle`, which traces the final weights back to the updates in them."""

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Verify the job as usual, skipping rounds without updates, which must leave the weights unchanged."""
        rounds_with_updates = [record for record in status["history"] if record["updates"]]
        return super().verify({**status, "history": rounds_with_updates}, weights, slots)

    def grant_violations(
        self, verdict: Verdict, log: Sequence[GrantUse], rules: SchedulerModel, fault_free: bool
    ) -> list[str]:
        """Check the trainings and counted updates against the grants.

        If the run was `fault_free`, every granted update without an error must have been counted.
        """
        # All sets hold (slot, round). `self.trainings` has the trainings that ran, and `verdict.counted` the updates
        # that are in the final weights.
        granted = {(use.grant.slot, use.round) for use in log}
        error_free = {(use.grant.slot, use.round) for use in log if not use.grant.garbled}
        offenders = {
            "trained without a grant": self.trainings - granted,
            "is counted, though it had no grant or was garbled": verdict.counted - error_free,
            "had a grant and no error, and is not counted": error_free - verdict.counted if fault_free else set(),
        }
        violations = [
            f"slot {slot} in round {round_number} {offence}"
            for offence, pairs in offenders.items()
            for slot, round_number in sorted(pairs)
        ]
        return [*violations, *budget_violations(log, rules)]


def budget_violations(log: Sequence[GrantUse], rules: SchedulerModel) -> list[str]:
    """Check that each grant kept within the budgets, and that no resource block was granted twice.

    The costs of sending are those of the bytes that were really sent. A training that a fault repeats counts once.
    """
    violations = []
    for use in log:
        # `candidate` has the node's costs of downloading and training, as the scheduler knew them.
        seconds = use.candidate.down_s + use.candidate.train_s + use.send_s
        joules = use.candidate.train_j + use.send_j
        max_seconds = (rules.time_s or math.inf) * ROUNDING_MARGIN
        max_joules = (rules.energy_j or math.inf) * ROUNDING_MARGIN
        if seconds > max_seconds or joules > max_joules:
            violations.append(
                f"slot {use.grant.slot} took {seconds:.4g} s and {joules:.4g} J in round {use.round}, "
                "which is over a budget"
            )
    blocks = Counter((use.granted_at, use.grant.block) for use in log)
    return [
        *violations,
        *(f"block {block} was given twice at {at:.3f} s" for (at, block), count in blocks.items() if count > 1),
    ]
