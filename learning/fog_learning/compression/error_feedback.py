"""The sender's side of compressed updates, with error feedback (Seide et al. 2014; Stich et al. 2018).

An update is C(w_i − w̃ + e), where C is the codec, w_i the trained weights, w̃ the model that training began with, and
e the residual. The new residual is whatever the codec has left out.

The root says in receipts which updates it has counted. This module only keeps the books. It holds refs, and leaves the
arithmetic to an op.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal

from msgspec import Struct, field

from fog_common.runtime.machine import Metrics, OpParams, Ref, RunOp, Tag
from fog_common.wire.control.slots import Slots
from fog_learning.compression.change_log import HeldModel
from fog_learning.compression.messages import Receipt, RoundReceipt, UpdateId
from fog_learning.job.compression_scheme import Scheme

MAX_REMEMBERED_UPDATES: Final = 8
"""The number of updates that a sender keeps, in addition to those that may still count late."""
MAX_RETURNED_IN_A_ROW: Final = 2
"""The number of consecutive updates that may return to the residual before the sender pauses its training."""


class SentUpdate(Struct):
    """An update that the sender keeps, to send it again or to add it back to the residual.

    Its `status` is "open" until a receipt says that the root has "counted" it, or that it can no longer count and is
    "returned" to the residual.
    """

    round: int
    base_digest: int = field(name="base")
    """The digest of the model from which the update was made."""
    coded: Ref
    update_id: UpdateId = field(name="stamp")
    last_change: Ref | None = field(default=None, name="known")
    """The change that produced the model with `base_digest`. Some codecs need it to decode the update."""
    examples: int = 0
    metrics: Metrics = field(default={}, name="numbers")
    evaluation: Metrics = field(default={}, name="rating")
    status: Literal["open", "counted", "returned"] = field(default="open", name="verdict")
    in_residual: bool = field(default=False, name="inside")
    """Whether the update's values have been added back to `Residual.values`."""


class Residual(Struct):
    """What a sender has computed but the root has not counted, together with the sender's latest updates.

    `encode` and `on_encoded` make an update. The root's receipts then say whether it counted, and one that did not
    count returns to the residual. A root that rolls back to an older checkpoint may reverse its verdict, so the latest
    updates are kept, and the next `encode` adds or subtracts those whose status has changed.

    At all times, everything computed = `values` + the updates that are not `in_residual`. For this to hold after a
    crash, the sender must save a checkpoint before it sends an update.
    """

    feedback: bool = True
    """Whether error feedback is on. If not, updates are kept only so that they can be sent again."""
    late_rounds: int = 0
    """The number of rounds by which an update may be late and still count."""
    values: Ref | None = field(default=None, name="rest")
    """The residual itself. None stands for all zeros."""
    sent_updates: list[SentUpdate] = field(default_factory=list, name="sent")
    """The latest updates, oldest first."""
    start_round: int = field(default=0, name="life")
    """The round of the first update."""
    history_hash: int = field(default=0, name="line")
    """The root's hash of everything that it has counted, from the last receipt, or 0 if it is unknown."""
    oldest_open_round: int = field(default=0, name="open_from")
    """Updates of earlier rounds can no longer count."""
    is_unambiguous: bool = field(default=False, name="sure")
    """Whether no update that this sender made before losing its disk can be mistaken for one in `sent_updates`."""
    has_fresh_receipt: bool = field(default=True, name="informed")
    """Whether a receipt has come since the last update was sent.

    The sender asks for one before its next update, because the root remembers only a few.
    """
    toggled_indices: list[int] = field(default_factory=list, name="moving")
    """The indices in `sent_updates` of the updates that the running op adds to `values` or subtracts from it."""
    last_forgotten_round: int = field(default=0, name="forgotten")
    """The round of the newest counted update that has been dropped from `sent_updates`."""
    lost_up_to_round: int = field(default=0, name="stranded")
    """Set if the root has rolled back further than `sent_updates` reaches. Undone updates up to this round are lost."""

    @property
    def should_skip_training(self) -> bool:
        """Whether the sender should send its residual without training further.

        The sum of many missed rounds would wreck the model once it counted.
        """
        statuses = [sent.status for sent in self.sent_updates if sent.status != "open"]
        return self.feedback and statuses[-MAX_RETURNED_IN_A_ROW:] == ["returned"] * MAX_RETURNED_IN_A_ROW

    def find_for_resend(self, round_number: int, digest: int) -> SentUpdate | None:
        """Return the update to send again when a round is repeated with the same model, or None if there is none."""
        existing = next(
            (sent for sent in self.sent_updates if (sent.round, sent.base_digest) == (round_number, digest)), None
        )
        if existing is not None and self.feedback:
            self.has_fresh_receipt = False
        return existing

    def discard(self, round_number: int) -> None:
        """Forget the updates that did not count, and those from `round_number` on, so that this work never comes back.

        The residual holds a part of each of them, so it is cleared too.
        """
        valid = [sent for sent in self.sent_updates if sent.round < round_number and sent.status != "returned"]
        if len(valid) < len(self.sent_updates):
            self.sent_updates = valid
            self.values = None

    def encode(self, weights: Ref, base: HeldModel, scheme: Scheme, round_number: int, seed: int, tag: Tag) -> RunOp:
        """Return the op that compresses the step from `base` to the trained `weights`.

        Pass its outputs to `on_encoded`. `seed` must differ for each sender and round.
        """
        # The op calls the residual "rest", and an earlier update that it adds to it or subtracts from it "back{i}".
        # "known{i}" is that update's `last_change`.
        refs = {"weights": weights, **base.op_inputs}
        if self.values is not None:
            refs["rest"] = self.values
        params: OpParams = {
            "scheme": str(scheme),
            "seed": seed,
            "feedback": int(self.feedback),
            "round": round_number,
        }
        self.toggled_indices = [
            position
            for position, sent in enumerate(self.sent_updates)
            if self.feedback and sent.in_residual != (sent.status == "returned")
        ]
        for index, position in enumerate(self.toggled_indices):
            sent = self.sent_updates[position]
            refs[f"back{index}"] = sent.coded
            if sent.last_change is not None:
                refs[f"known{index}"] = sent.last_change
            params[f"sign{index}"] = -1 if sent.in_residual else 1
        return RunOp("code_update", refs, tag, {**params, "base": base.digest})

    def on_encoded(self, round_number: int, base: HeldModel, refs: Mapping[str, Ref], metrics: Metrics) -> SentUpdate:
        """Record and return the new update. The caller adds whatever else it needs to send the update again."""
        for position in self.toggled_indices:
            self.sent_updates[position].in_residual = not self.sent_updates[position].in_residual
        if not self.start_round:
            # In round 1, an update made before a disk was lost is identical to this one.
            self.is_unambiguous = round_number == 1
            self.start_round = round_number
        self.values = refs.get("rest")
        self.toggled_indices = []
        update_id = UpdateId(
            fingerprint=int(metrics["mark"]), residual_start_round=self.start_round, residual_norm=metrics["left"]
        )
        sent = SentUpdate(
            round_number,
            base.digest,
            refs["coded"],
            update_id,
            base.last_change,
            status="returned" if round_number < self.oldest_open_round else "open",
        )
        # With error feedback a new receipt is now needed, unless the last one shows that this round has already closed.
        self.has_fresh_receipt = not self.feedback or (
            self.has_fresh_receipt and self.oldest_open_round > max(0, round_number - self.late_rounds)
        )
        self.sent_updates.append(sent)
        self._trim_sent_updates()
        return sent

    def _trim_sent_updates(self) -> None:
        """Drop the oldest settled updates beyond the limit. Beyond twice the limit, drop unsettled ones too.

        An update is settled once it has been counted or returned, and the residual reflects that.
        """
        max_kept = MAX_REMEMBERED_UPDATES + self.late_rounds
        for sent in self.sent_updates[:-max_kept]:
            is_settled = sent.status != "open" and sent.in_residual == (sent.status == "returned")
            if is_settled or not self.feedback or len(self.sent_updates) > 2 * max_kept:
                self.sent_updates.remove(sent)
                if sent.status == "counted" and self.feedback:
                    self.last_forgotten_round = sent.round

    def status_note(self) -> str:
        """Return a remark for the user if a rollback has lost updates, and otherwise an empty string."""
        if not self.lost_up_to_round:
            return ""
        return (
            f"the root resumed from so old a checkpoint that the updates up to round {self.lost_up_to_round} "
            "cannot be added back to the residual"
        )

    def apply_receipt(self, receipt: Receipt) -> None:
        """Set the status of each kept update from a receipt that is addressed to this sender."""
        # `receipt.counted` has the (round, fingerprint) of every counted update from `complete_from_round` on.
        forgotten_update_was_undone = self.last_forgotten_round >= max(1, receipt.complete_from_round) and all(
            round_number != self.last_forgotten_round for round_number, _ in receipt.counted
        )
        if forgotten_update_was_undone:
            self.lost_up_to_round = max(self.lost_up_to_round, self.last_forgotten_round)
            self.last_forgotten_round = 0
        self.history_hash = receipt.history_hash
        self.oldest_open_round = receipt.oldest_open_round
        self.has_fresh_receipt = True
        for sent in self.sent_updates:
            if (sent.round, sent.update_id.fingerprint) in receipt.counted:
                sent.status = "counted"
                self.is_unambiguous = True
            # The receipt may not list updates that are this old, so one that is still open is assumed to have counted.
            elif sent.round < receipt.complete_from_round:
                if sent.status == "open":
                    sent.status = "counted"
            elif sent.round < receipt.oldest_open_round:
                sent.status = "returned"
            # A rollback has undone the update, but it may count again.
            elif sent.status == "counted":
                sent.status = "open"

    def apply_round_receipt(self, receipt: RoundReceipt, slot: int) -> None:
        """Apply a broadcast receipt if it is unambiguous. Otherwise note that a `Receipt` must be requested.

        `slot` is the number under which the receipt lists this sender.
        """
        if receipt.history_hash == self.history_hash:
            return
        counted_rounds = {
            receipt.round - age for age, bits in enumerate(receipt.counted_slots_by_age) if Slots.in_bits(slot, bits)
        }
        matching = [sent for sent in self.sent_updates if sent.round in counted_rounds]
        is_unambiguous = not matching or (
            self.is_unambiguous and len(matching) == len({sent.round for sent in matching})
        )
        follows_last_receipt = self.history_hash != 0 and receipt.previous_history_hash == self.history_hash
        self.oldest_open_round = receipt.oldest_open_round
        if self.sent_updates and not (is_unambiguous and follows_last_receipt):
            self.history_hash = 0
            self.has_fresh_receipt = not self.feedback
            return
        self.history_hash = receipt.history_hash
        self.has_fresh_receipt = True
        for sent in self.sent_updates:
            if sent.round in counted_rounds:
                sent.status = "counted"
            elif sent.status == "open" and sent.round < receipt.oldest_open_round:
                sent.status = "returned"
