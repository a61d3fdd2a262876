"""The book of a star on a cell with a scheduler: only granted updates without an error count, and the budgets hold."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from fog_lab.campaigns.oracles.base import StarOracle, Verdict
from fog_sim.links import SchedulerModel
from fog_sim.radio.station import GrantUse

ROUNDING_MARGIN: Final = 1 + 1e-9


class GrantedUplinkOracle(StarOracle):
    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """A round without an update must leave the weights as they are."""
        return super().verify(
            {**status, "history": [record for record in status["history"] if record["updates"]]}, weights, slots
        )

    def grant_violations(
        self, verdict: Verdict, log: Sequence[GrantUse], rules: SchedulerModel, fault_free: bool
    ) -> list[str]:
        """calm: there was no fault, so that each granted update without an error must count."""
        granted = {(use.grant.slot, use.round) for use in log}
        error_free = {(use.grant.slot, use.round) for use in log if not use.grant.garbled}
        offenders = {
            "trained without a grant": self.trainings - granted,
            "is counted, though it had no grant or was garbled": verdict.counted - error_free,
            "had a grant and no error, and is not counted": error_free - verdict.counted if fault_free else set(),
        }
        violations = [
            f"slot {slot} in round {round_number} {what}"
            for what, pairs in offenders.items()
            for slot, round_number in sorted(pairs)
        ]
        return [*violations, *budget_violations(log, rules)]


def budget_violations(log: Sequence[GrantUse], rules: SchedulerModel) -> list[str]:
    """Violations by the bytes that the blocks have carried. A training that a fault repeats counts once."""
    violations = []
    for use in log:
        seconds, joules = use.candidate.down_s + use.candidate.train_s + use.send_s, use.candidate.train_j + use.send_j
        if (
            seconds > (rules.time_s or math.inf) * ROUNDING_MARGIN
            or joules > (rules.energy_j or math.inf) * ROUNDING_MARGIN
        ):
            violations.append(
                f"slot {use.grant.slot} took {seconds:.4g} s and {joules:.4g} J in round {use.round}, which is over a budget"
            )
    blocks = Counter((use.granted_at, use.grant.block) for use in log)
    return [
        *violations,
        *(f"block {block} was given twice at {at:.3f} s" for (at, block), count in blocks.items() if count > 1),
    ]
