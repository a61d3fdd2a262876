"""The sender's side of compressed updates, with error feedback (Seide et al. 2014; Stich et al. 2018).

An update is C(w_i − w̃ + e), and the residual e becomes what the codec has left out. An update that does not count returns to e. The sender
keeps its last updates, because a root that has fallen back may tell otherwise of them: the next `encode` adds or takes out the difference.
So at all times: all that was computed = `rest` + the updates that are not `inside`. The machine must save before it sends.
After MISSED returned updates in a row, a trainer offers its residual without training further.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal

from msgspec import Struct, field

from fog_common.runtime.machine import Numbers, Ref, Run, Tag
from fog_common.wire.control.slots import Slots
from fog_learning.compression.change_log import HeldModel
from fog_learning.compression.messages import Receipt, RoundReceipt, Stamp
from fog_learning.job.compression_scheme import Scheme

REMEMBERED: Final = 8
"""Updates that a sender keeps beside those that may still count late."""
MISSED: Final = 2
"""Updates in a row that may return to the residual before the sender stops adding to it."""


class SentUpdate(Struct):
    round: int
    base: int
    """Digest of the model from which it was made."""
    coded: Ref
    stamp: Stamp
    known: Ref | None = None
    examples: int = 0
    numbers: Numbers = {}
    rating: Numbers = {}
    verdict: Literal["open", "counted", "returned"] = "open"
    inside: bool = False
    """The values of the update are in `rest`."""


class Residual(Struct):
    feedback: bool = True
    """False: updates are only kept to be sent again."""
    late_rounds: int = 0
    rest: Ref | None = None
    """None: zeros."""
    sent: list[SentUpdate] = field(default_factory=list)
    """The oldest first."""
    life: int = 0
    """The round of the first update."""
    line: int = 0
    """Of the last receipt; 0: unknown."""
    open_from: int = 0
    sure: bool = False
    """No update of this sender's lost disk can count in place of one of `sent`."""
    informed: bool = True
    """A receipt has come since the last update left. The machine asks for one before the next, because the root remembers few updates."""
    moving: list[int] = field(default_factory=list)
    """Places in `sent` of the updates that the running op adds to `rest`, or takes out."""
    forgotten: int = 0
    """The round of the newest counted update that has left `sent`."""
    stranded: int = 0
    """The root has fallen back beyond `sent`: updates up to this round that count no more are lost."""

    @property
    def full(self) -> bool:
        """Whether the sender is to offer its residual without training: the sum of many missed rounds would wreck the model once it counts."""
        verdicts = [sent.verdict for sent in self.sent if sent.verdict != "open"]
        return self.feedback and verdicts[-MISSED:] == ["returned"] * MISSED

    def find(self, number: int, digest: int) -> SentUpdate | None:
        """The update for a round that is called again with the same model; it is to be sent once more."""
        again = next((sent for sent in self.sent if (sent.round, sent.base) == (number, digest)), None)
        if again is not None and self.feedback:
            self.informed = False
        return again

    def discard(self, number: int) -> None:
        """Forget the updates that did not count, and those from round `number` on, for a sender whose work must not come back later.

        The residual holds a part of each of them, so it goes too.
        """
        valid = [sent for sent in self.sent if sent.round < number and sent.verdict != "returned"]
        if len(valid) < len(self.sent):
            self.sent, self.rest = valid, None

    def encode(self, weights: Ref, base: HeldModel, scheme: Scheme, number: int, seed: int, tag: Tag) -> Run:
        """Codes the way from `base` to the trained `weights`; `encoded` takes the outputs. seed: another for each sender and round."""
        refs = {"weights": weights, **base.inputs, **({} if self.rest is None else {"rest": self.rest})}
        numbers: dict[str, float | int | str] = {"scheme": str(scheme), "seed": seed, "feedback": int(self.feedback), "round": number}
        self.moving = [place for place, sent in enumerate(self.sent) if self.feedback and sent.inside != (sent.verdict == "returned")]
        for index, sent in enumerate(self.sent[place] for place in self.moving):
            refs |= {f"back{index}": sent.coded, **({} if sent.known is None else {f"known{index}": sent.known})}
            numbers[f"sign{index}"] = -1 if sent.inside else 1
        return Run("code_update", refs, tag, {**numbers, "base": base.digest})

    def encoded(self, number: int, base: HeldModel, refs: Mapping[str, Ref], numbers: Numbers) -> SentUpdate:
        """The new update; the machine adds what else it needs to send it again."""
        for place in self.moving:
            self.sent[place].inside = not self.sent[place].inside
        self.sure = self.sure if self.life else number == 1  # the first update of a lost disk was the same
        self.rest, self.moving, self.life = refs.get("rest"), [], self.life or number
        stamp = Stamp(int(numbers["mark"]), self.life, numbers["left"])
        sent = SentUpdate(number, base.digest, refs["coded"], stamp, base.known, verdict="returned" if number < self.open_from else "open")
        self.informed = not self.feedback or (self.informed and self.open_from > max(0, number - self.late_rounds))
        self.sent.append(sent)
        self._forget()
        return sent

    def _forget(self) -> None:
        """Drop the oldest updates with which nothing is left to do; at twice the number, any."""
        most = REMEMBERED + self.late_rounds
        for sent in self.sent[:-most]:
            done = sent.verdict != "open" and sent.inside == (sent.verdict == "returned")
            if done or not self.feedback or len(self.sent) > 2 * most:
                self.sent.remove(sent)
                self.forgotten = sent.round if sent.verdict == "counted" and self.feedback else self.forgotten

    def note(self) -> str:
        """For a person; '' unless updates are stranded."""
        return (
            f"the root resumed from so old a checkpoint that the updates up to round {self.stranded} cannot be added back to the residual"
            if self.stranded
            else ""
        )

    def settle(self, receipt: Receipt) -> None:
        if self.forgotten >= max(1, receipt.complete_from) and all(number != self.forgotten for number, _ in receipt.counted):
            self.stranded, self.forgotten = max(self.stranded, self.forgotten), 0
        self.line, self.open_from, self.informed = receipt.line, receipt.open_from, True
        for sent in self.sent:
            if (sent.round, sent.stamp.mark) in receipt.counted:
                sent.verdict, self.sure = "counted", True
            elif sent.round < receipt.complete_from:
                sent.verdict = "counted" if sent.verdict == "open" else sent.verdict
            elif sent.round < receipt.open_from:
                sent.verdict = "returned"
            elif sent.verdict == "counted":
                sent.verdict = "open"

    def hear(self, receipt: RoundReceipt, slot: int) -> None:
        """Take a receipt for all, if it leaves no doubt."""
        if receipt.line == self.line:
            return
        counted = {receipt.round - age for age, bits in enumerate(receipt.bits) if Slots.in_bits(slot, bits)}
        named = [sent for sent in self.sent if sent.round in counted]
        clear = not named or (self.sure and len(named) == len({sent.round for sent in named}))
        if self.sent and not (clear and self.line and receipt.before == self.line):
            self.line, self.open_from, self.informed = 0, receipt.open_from, not self.feedback
            return
        self.line, self.open_from, self.informed = receipt.line, receipt.open_from, True
        for sent in self.sent:
            if sent.round in counted:
                sent.verdict = "counted"
            elif sent.verdict == "open" and sent.round < receipt.open_from:
                sent.verdict = "returned"
