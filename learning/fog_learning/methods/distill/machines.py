"""The server and the trainer of federated distillation, in which nodes exchange model outputs instead of weights.

To the ops, `own` is a node's personalised model.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Cancel, Command, Handle, OpParams, Ref, RunOp, Started, Tag
from fog_learning.protocols.rounds.op_inputs import present_refs
from fog_learning.protocols.star.messages import Update
from fog_learning.protocols.star.server import Server
from fog_learning.protocols.star.server_channel import ServerEvent
from fog_learning.protocols.star.trainer import Trainer
from fog_learning.protocols.star.trainer_channel import ReceivedCall


class ConsensusServer(Server, kw_only=True):
    """A server that sums the nodes' outputs instead of weights, and turns the sum into the next consensus."""

    public_rows: int = field(name="rows")
    """The number of public examples (which all nodes have) in a round, or 0 if they send a mean output per label."""
    temperature: float
    """The temperature of the softmax that sharpens the consensus, or 0 for the plain mean."""
    regression: bool | UnsetType = UNSET

    @property
    def _update_shape_params(self) -> OpParams:
        params: OpParams = {"rows": self.public_rows}
        if self.regression:
            params["regression"] = 1
        return params

    def _handle_event(self, event: ServerEvent, now: float) -> list[Command]:
        if not isinstance(event, Started):
            return super()._handle_event(event, now)
        self._set_roster(event.roster)
        self.waiting_since = now
        return [RunOp("first_consensus", {}, ("init",))]

    def _add_update_op(self, update: Update, weight: float, index: int) -> RunOp:
        """Return the op that checks an update and adds it to the sum in `tally`, the record of the round's updates.

        `index` is the update's position in `tally.updates`.
        """
        assert update.weights is not None
        slot = update.slots.members[0]
        tag = ("added", self.round, index, slot)
        params = {"slot": slot, **self._update_shape_params}
        # A rule such as the median needs all updates at once. The op then only checks the update, which is kept until
        # the round closes.
        if not self.aggregation.sums_updates_on_arrival:
            self.tally.updates[index].weights = update.weights
            return RunOp("add_outputs", {"add": update.weights}, tag, params)
        self.tally.sum = Handle(f"sum{self.round}")
        return RunOp(
            "add_outputs", {"sum": self.tally.sum, "add": update.weights}, tag, params, {"sum": self.tally.sum}
        )

    def _aggregation_ops(self) -> list[Command]:
        assert self.weights is not None
        refs = present_refs(before=self.weights, sum=self.tally.sum)  # `before` is the previous consensus
        params: OpParams = {**self._update_shape_params, "temperature": self.temperature}
        if not self.aggregation.sums_updates_on_arrival:
            held_outputs = [
                received.weights for received in self.tally.accepted_updates() if received.weights is not None
            ]
            refs |= {f"add{i}": outputs for i, outputs in enumerate(held_outputs)}
            params |= {
                "rule": self.aggregation.rule,
                "byzantine": self.aggregation.byzantine or 0,
                "updates": len(held_outputs),
            }
        return [RunOp("next_consensus", refs, ("weights", self.round), params)]


DIGEST_TAG: Final = "learning from the consensus"
"""The first element in the tag of the op `digest`, which trains a node's model to imitate the consensus."""


class Student(Trainer):
    """A trainer that keeps its own model, and trains it on the consensus ("digests" it) before anything else.

    That model is the trainer's local state. `state_in_use` is the one with which the running round began, and
    `state_after` the one after the last trained round. `ops.rate` names the evaluation op, and `ops.numbers` holds
    params for all ops.
    """

    def personalised_model(self, shared: Ref | None) -> RunOp | None:
        """Return the op that makes this node's final model, by digesting the job's last consensus `shared`."""
        return None if shared is None or self.state_after is None else self._digest_op(shared, self.state_after, ())

    def _start_ops(self, call: ReceivedCall, model: Ref) -> list[Command]:
        """Digest the consensus, and then evaluate or train as the call asks.

        The digested model is not kept as state, because a round that is called again must digest its own consensus.
        """
        assert self.ops
        round_number = call.message.round_number
        self.state_in_use = self.state_before_round(round_number)
        digest_op = self._digest_op(model, self.state_in_use, (DIGEST_TAG, round_number))
        digested_model = Handle(f"digested{round_number}")
        commands: list[Command] = [replace(digest_op, into={"own": digested_model})]
        if call.message.evaluate or not call.message.train:
            commands.append(
                RunOp(self.ops.rate, {"weights": digested_model}, ("scored", round_number), self._op_params)
            )
        if call.message.train:
            commands += self._training_ops(call.message, {**digest_op.refs, "model": digested_model})
        return commands

    def _digest_op(self, consensus: Ref, state: Ref | None, tag: Tag) -> RunOp:
        assert self.ops
        return RunOp("digest", present_refs(weights=consensus, own=state), tag, {"slot": self.slot, **self.ops.numbers})

    def _on_op_failed(self, op_kind: str, reason: str, now: float) -> list[Command]:
        assert self.current_call is not None
        # "scored" is the tag of the evaluation op.
        return [
            Cancel(("scored", self.current_call.message.round_number)),
            *super()._on_op_failed(op_kind, reason, now),
        ]
