"""One round of a buffer: the op that makes the next model of its updates, and its record. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from fog_common.runtime.machine import OpNumbers, Ref, RoundRecord, Run
from fog_common.runtime.slots import Slots
from fog_learning.job.aggregation import Aggregation
from fog_learning.protocols.buffered.messages import TurnUpdate
from fog_learning.protocols.rounds.closing import stale_weight
from fog_learning.protocols.rounds.train_metrics import mean_metrics

DAMPING: Final = 0.5
"""An update that is s rounds stale counts with (1 + s) ** -DAMPING (Nguyen et al. 2022, section 5)."""


class SlotUpdate(Struct, frozen=True, array_like=True):
    """An update that the server has taken, and its slot."""

    slot: int
    update: TurnUpdate

    def staleness(self, version: int) -> int:
        """Rounds by which its base is older than this version."""
        return version - self.update.base.version


def advance(rules: Aggregation, server_lr: float, version: int, weights: Ref, arrivals: Sequence[SlotUpdate], coded: str = "") -> Run:
    """The op that makes the next version, with the tag ("advanced", that version). The order of the arrivals has no effect. coded: their scheme."""
    refs: dict[str, Ref] = {"weights": weights}
    numbers: OpNumbers = {"rule": rules.rule, "byzantine": rules.byzantine or 0, "clip": rules.clip or 0.0, "updates": len(arrivals)}
    numbers |= {"allowed": coded} if coded else {}
    for index, arrival in enumerate(sorted(arrivals, key=lambda arrival: arrival.slot)):
        refs[f"add{index}"] = arrival.update.change
        numbers[f"n{index}"] = arrival.update.examples
        numbers[f"factor{index}"] = stale_weight(server_lr, arrival.staleness(version), DAMPING)
    return Run("advance", refs, ("advanced", version + 1), numbers)


def record_of(version: int, arrivals: Sequence[SlotUpdate], busy: Slots, now: float, learner: bool = False) -> RoundRecord:
    """The record of the round after this version. busy: slots whose updates are left for later rounds. learner: the job has one."""
    stale = [arrival.staleness(version) for arrival in arrivals]
    means = mean_metrics((arrival.update.examples, arrival.update.numbers) for arrival in arrivals)
    trained = means if learner else {"loss": means.get("loss", 0.0)}
    return RoundRecord(
        version + 1,
        now,
        len(arrivals),
        sum(arrival.update.examples for arrival in arrivals),
        {**trained, "mean_staleness": sum(stale) / len(stale), "most_staleness": float(max(stale))},
        Slots.of(*(arrival.slot for arrival in arrivals)).bits(),
        busy.bits(),
        order=tuple((arrival.slot, arrival.update.turn, arrival.update.base.version) for arrival in arrivals),
    )
