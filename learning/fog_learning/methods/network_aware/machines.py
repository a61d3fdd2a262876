"""The state machines of the server and the trainers in network-aware learning (Tu et al. 2020).

It is federated averaging in which training examples move between trainers. The machines extend those of the star
protocol, in which the server opens each round by sending every trainer a call, a message with the model. It borrows
rows when it trains on those of another node. Its generation rises each time that the server declares it lost, and the
owners then take back the rows that it has not processed. `fog_learning.protocols.offload.movement.row_queue` describes
how the rows move.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Event, Metrics, Peer, Ref, RoundRecord
from fog_learning.compression.error_feedback import SentUpdate
from fog_learning.core.evaluation.evaluation_sums import is_number_in_range
from fog_learning.protocols.offload.movement.costs import FLOW_PREFIX, flow_metrics_of, largest_flows
from fog_learning.protocols.offload.movement.lost_rows import LostTrainers
from fog_learning.protocols.offload.movement.messages import RowPortions
from fog_learning.protocols.offload.movement.row_queue import RowQueue
from fog_learning.protocols.rounds.slow_members import StragglerBackoff
from fog_learning.protocols.star.messages import AnyCall, CodedUpdate, RoundCall, Update
from fog_learning.protocols.star.server import Server
from fog_learning.protocols.star.tally import ReceivedUpdate
from fog_learning.protocols.star.trainer import Trainer
from fog_learning.protocols.star.trainer_channel import ReceivedCall

MAX_SUMMED_METRICS: Final = 12
"""The number of metrics that trainers may add to a round's record, not counting the flows (rows moved per link)."""


class OffloadingServer(Server, kw_only=True):
    """A server that tells the trainers which of them it has declared lost, and which rows those had processed.

    A trainer that had no rows answers without weights.
    """

    lost_trainers: LostTrainers = field(name="eras")  # `name` is a field's key in checkpoints

    def _drop_trainer(self, slot: int) -> None:
        if self.trainers.remove(slot):
            self.lost_trainers.mark_lost(slot, self.round)

    def _is_still_working(self, peer: Peer) -> bool:
        """Return False, because a trainer learns that it was declared lost only from a new call."""
        return False

    def _open_round(self, now: float) -> list[Command]:
        if self.round + 1 >= self.round_log.rounds:
            # The last round calls all trainers, even slow ones, so that no row is left waiting for its node's turn.
            self.trainers.sampler = None
            self.trainers.backoff = StragglerBackoff()
        return super()._open_round(now)

    def _round_call(self) -> RoundCall:
        return replace(super()._round_call(), lost_trainers=self.lost_trainers.lost_by_slot)

    def _should_drop_as_late(self, update: Update) -> bool:
        # A trainer's update covers exactly one slot, so `slots.members[0]` is the sender's.
        return not self.lost_trainers.accepts_update(update.slots.members[0], update.generation, update.round)

    def _must_have_weights(self, update: Update) -> bool:
        return super()._must_have_weights(update) and (update.examples > 0 or update.weights is not None)

    def _record_arrival(self, update: Update, seconds: float) -> None:
        super()._record_arrival(update, seconds)
        self.lost_trainers.record_update(update.slots.members[0], update.round, update.borrowed_rows)

    def _is_empty_round(self) -> bool:
        return not any(received.examples for received in self.tally.accepted_updates())

    def _extend_record(self, record: RoundRecord) -> RoundRecord:
        """Add the sums over `tally`, this round's updates, to the record's metrics (`numbers`)."""
        self.lost_trainers.close_round(record.round, self.trainers.task_by_slot)
        return replace(record, numbers={**record.numbers, **sum_trainer_metrics(self.tally.accepted_updates())})


class OffloadingTrainer(Trainer, kw_only=True):
    """A trainer that trains on the rows in its queue.

    Round n has two checkpoints, labelled 2n - 1 before any rows leave the node, and 2n before the update does.
    """

    queue: RowQueue = field(name="stock")
    row_usage_by_round: dict[int, tuple[int, RowPortions]] | UnsetType = field(default=UNSET, name="carried")
    """With compression, the `generation` and `borrowed_rows` of each round's update, for as long as it may be resent.
    """

    def step(self, event: Event, now: float) -> list[Command]:
        """Pass the event to the queue first, with the label for the checkpoint that it takes before rows leave."""
        return [*self.queue.step(event, 2 * self.newest_round - 1), *super().step(event, now)]

    def _is_on_new_branch(self, call: AnyCall) -> bool:
        """Whether the training that was begun is void, because the server redid a round or declared this node lost."""
        return super()._is_on_new_branch(call) or self.queue.was_lost(call.lost_trainers)

    def _training_ops(self, call: AnyCall, inputs: dict[str, Ref]) -> list[Command]:
        """Let the queue train. The last argument is the tag by which the base class recognises the final op."""
        return self.queue.train(
            call.round_number, inputs["weights"], call.lost_trainers, ("trained", call.round_number)
        )

    def _complete_update(self, update: Update) -> tuple[Update, list[Command]]:
        borrowed_rows, follow_up_commands = self.queue.finish_training(update.examples)
        completed_update = replace(
            update,
            metrics={**update.metrics, **self.queue.cost_metrics},
            generation=self.queue.generation,
            borrowed_rows=borrowed_rows,
        )
        return completed_update, follow_up_commands

    def _checkpoint_label(self, round_number: int) -> int:
        return 2 * round_number

    @property
    def _is_repeatable(self) -> bool:
        """False, because training consumes rows: a call alone is not enough to compute the same update again."""
        return False

    # -- with compression --------------------------------------------------------------
    # The rows of an update that did not count may be trained on again, here or at their owner. Such an update
    # must therefore not be added back to the compression's error-feedback residual. The `channel`, which compresses
    # the updates and remembers them until a receipt says whether they counted, is told to discard it.

    def _begin_call(self, call: ReceivedCall) -> list[Command]:
        round_number = call.message.round_number
        lost = call.message.lost_trainers.get(self.slot)
        if self.row_usage_by_round and round_number in self.row_usage_by_round and lost is not None:
            update_generation, _ = self.row_usage_by_round[round_number]
            if update_generation < lost.generation:
                self.channel.discard_updates(round_number)  # the server would refuse the same update again
        return super()._begin_call(call)

    def _start_ops(self, call: ReceivedCall, model: Ref) -> list[Command]:
        self.channel.discard_updates(call.message.round_number)
        return super()._start_ops(call, model)

    def _on_trained(self, refs: dict[str, Ref], metrics: Metrics, now: float) -> list[Command]:
        self.channel.discard_updates(self.queue.round_number)  # a receipt may have come during the training
        return super()._on_trained(refs, metrics, now)

    def _on_encoded(self, sent: SentUpdate, now: float) -> list[Command]:
        borrowed_rows, follow_up_commands = self.queue.finish_training(sent.examples)
        sent.metrics = {**sent.metrics, **self.queue.cost_metrics}
        row_usage_by_round = {**(self.row_usage_by_round or {}), sent.round: (self.queue.generation, borrowed_rows)}
        self.row_usage_by_round = {
            round_number: row_usage_by_round[round_number] for round_number in self.channel.remembered_rounds()
        }
        return [*super()._on_encoded(sent, now), *follow_up_commands]

    def _coded_update(self, sent: SentUpdate) -> CodedUpdate:
        assert self.row_usage_by_round
        generation, borrowed_rows = self.row_usage_by_round[sent.round]
        return replace(super()._coded_update(sent), generation=generation, borrowed_rows=borrowed_rows)


def sum_trainer_metrics(updates: Iterable[ReceivedUpdate]) -> Metrics:
    """Sum the trainers' metrics other than the loss, and add the largest flows of rows between them.

    Values that are negative, huge or NaN are left out.
    """
    all_updates = list(updates)
    all_names = {name for received in all_updates for name in received.metrics if not name.startswith(FLOW_PREFIX)}
    sums = {}
    for name in sorted(all_names - {"loss"})[:MAX_SUMMED_METRICS]:
        values = (received.metrics.get(name, 0.0) for received in all_updates)
        sums[name] = sum(value for value in values if is_number_in_range(value, minimum=0.0))
    flows = (flow for received in all_updates for flow in flow_metrics_of(received.slot, received.metrics).items())
    return sums | largest_flows((name, rows) for name, rows in flows if is_number_in_range(rows, minimum=0.0))
