"""The server and the trainer of a star whose rows move between the trainers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Event, Numbers, Peer, Ref, RoundRecord
from fog_learning.compression.error_feedback import SentUpdate
from fog_learning.core.evaluation_sums import credible
from fog_learning.protocols.offload.movement.costs import FLOW, flows_of, largest
from fog_learning.protocols.offload.movement.lost_rows import LostTrainers
from fog_learning.protocols.offload.movement.messages import Portions
from fog_learning.protocols.offload.movement.row_queue import RowQueue
from fog_learning.protocols.rounds.slow_members import Resting
from fog_learning.protocols.star.messages import AnyCall, CodedUpdate, RoundCall, Update
from fog_learning.protocols.star.server import Server
from fog_learning.protocols.star.tally import Counted
from fog_learning.protocols.star.trainer import Trainer
from fog_learning.protocols.star.trainer_channel import Called

SUMS: Final = 12
"""Numbers that trainers may add to those of a round, beside the flows of their rows."""


class OffloadingServer(Server, kw_only=True):
    """Tells the trainers which of them it gave up, and which rows those had processed. A trainer without rows answers without weights."""

    given_up: LostTrainers = field(name="eras")

    def _give_up(self, slot: int) -> None:
        if self.trainers.lose(slot):
            self.given_up.give_up(slot, self.round)

    def _goes_on(self, peer: Peer) -> bool:
        """Only a new call tells the trainer that it was given up."""
        return False

    def _open(self, now: float) -> list[Command]:
        if self.round + 1 >= self.ledger.rounds:  # the last round calls all, so that no row is left waiting for its node's turn
            self.trainers.sampler, self.trainers.resting = None, Resting()
        return super()._open(now)

    def _call(self) -> RoundCall:
        return replace(super()._call(), lost=self.given_up.lost)

    def _is_void(self, update: Update) -> bool:
        return not self.given_up.allows(update.slots.members[0], update.era, update.round)

    def _trains(self, update: Update) -> bool:
        return super()._trains(update) and (update.examples > 0 or update.weights is not None)

    def _arrived(self, update: Update, seconds: float) -> None:
        super()._arrived(update, seconds)
        self.given_up.hear(update.slots.members[0], update.round, update.used)

    def _is_empty(self) -> bool:
        return not any(answer.examples for answer in self.tally.good())

    def _recorded(self, record: RoundRecord) -> RoundRecord:
        self.given_up.close(record.round, self.trainers.owners)
        return replace(record, numbers={**record.numbers, **summed(self.tally.good())})


class OffloadingTrainer(Trainer, kw_only=True):
    """Trains on the rows of its queue. Round n has two checkpoints: 2n - 1 before rows leave, and 2n before the update does."""

    queue: RowQueue = field(name="stock")
    carried: dict[int, tuple[int, Portions]] | UnsetType = UNSET
    """With compression: round -> `era` and `used` of its update, while that may be sent again."""

    def step(self, event: Event, now: float) -> list[Command]:
        return [*self.queue.step(event, 2 * self.newest - 1), *super().step(event, now)]

    def _is_anew(self, call: AnyCall) -> bool:
        return super()._is_anew(call) or self.queue.was_lost(call.lost)

    def _train(self, call: AnyCall, inputs: dict[str, Ref]) -> list[Command]:
        return self.queue.train(call.number, inputs["weights"], call.lost, ("trained", call.number))

    def _completed(self, update: Update) -> tuple[Update, list[Command]]:
        used, told = self.queue.trained(update.examples)
        return replace(update, numbers={**update.numbers, **self.queue.spent}, era=self.queue.era, used=used), told

    def _label(self, number: int) -> int:
        return 2 * number

    @property
    def _repeatable(self) -> bool:
        return False

    # -- with compression --------------------------------------------------------------
    # The rows of an update that did not count may be trained on again, here or at their owner. So such an update must not return to the residual.

    def _begin(self, call: Called) -> list[Command]:
        number, lost = call.round.number, call.round.lost.get(self.slot)
        if self.carried and number in self.carried and lost is not None and self.carried[number][0] < lost.era:
            self.channel.discard(number)  # the server would refuse the same update again
        return super()._begin(call)

    def _work(self, call: Called, model: Ref) -> list[Command]:
        self.channel.discard(call.round.number)
        return super()._work(call, model)

    def _trained(self, refs: dict[str, Ref], numbers: Numbers, now: float) -> list[Command]:
        self.channel.discard(self.queue.number)  # a receipt may have come during the training
        return super()._trained(refs, numbers, now)

    def _encoded(self, sent: SentUpdate, now: float) -> list[Command]:
        used, told = self.queue.trained(sent.examples)
        sent.numbers = {**sent.numbers, **self.queue.spent}
        carried = {**(self.carried or {}), sent.round: (self.queue.era, used)}
        self.carried = {number: carried[number] for number in self.channel.remembered()}
        return [*super()._encoded(sent, now), *told]

    def _message(self, sent: SentUpdate) -> CodedUpdate:
        assert self.carried
        era, used = self.carried[sent.round]
        return replace(super()._message(sent), era=era, used=used)


def summed(answers: Iterable[Counted]) -> Numbers:
    """Sums of what the trainers measured beside the loss."""
    every = list(answers)
    names = sorted({name for answer in every for name in answer.numbers if not name.startswith(FLOW)} - {"loss"})[:SUMS]
    sums = {name: sum(value for answer in every if credible(value := answer.numbers.get(name, 0.0), 0.0)) for name in names}
    flows = (flow for answer in every for flow in flows_of(answer.slot, answer.numbers).items())
    return sums | largest((name, rows) for name, rows in flows if credible(rows, 0.0))
