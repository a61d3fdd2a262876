"""The book of a star on a cell with a scheduler: only granted updates without an error count, and the budgets hold."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from fog_lab.campaigns.oracles.base import StarBook, Verdict
from fog_sim.links import SchedulerModel
from fog_sim.radio.station import GrantUse

ROUNDING: Final = 1 + 1e-9


class GrantBook(StarBook):
    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """A round without an update must leave the weights as they are."""
        return super().verify({**status, "history": [record for record in status["history"] if record["updates"]]}, weights, slots)

    def against_grants(self, verdict: Verdict, log: Sequence[GrantUse], rules: SchedulerModel, calm: bool) -> list[str]:
        """calm: there was no fault, so that each granted update without an error must count."""
        granted = {(use.grant.slot, use.round) for use in log}
        clean = {(use.grant.slot, use.round) for use in log if not use.grant.garbled}
        wrong = {
            "trained without a grant": self.trainings - granted,
            "is counted, though it had no grant or was garbled": verdict.counted - clean,
            "had a grant and no error, and is not counted": clean - verdict.counted if calm else set(),
        }
        violations = [f"slot {slot} in round {number} {what}" for what, pairs in wrong.items() for slot, number in sorted(pairs)]
        return [*violations, *over_budget(log, rules)]


def over_budget(log: Sequence[GrantUse], rules: SchedulerModel) -> list[str]:
    """Violations by the bytes that the blocks have carried. A training that a fault repeats counts once."""
    violations = []
    for use in log:
        seconds, joules = use.applicant.down_s + use.applicant.train_s + use.send_s, use.applicant.train_j + use.send_j
        if seconds > (rules.time_s or math.inf) * ROUNDING or joules > (rules.energy_j or math.inf) * ROUNDING:
            violations.append(f"slot {use.grant.slot} took {seconds:.4g} s and {joules:.4g} J in round {use.round}, which is over a budget")
    blocks = Counter((use.at, use.grant.block) for use in log)
    return [*violations, *(f"block {block} was given twice at {at:.3f} s" for (at, block), count in blocks.items() if count > 1)]
