"""The part of a member of a compressed cluster that follows the root's reference model, and makes a Call of each LeanCall. Pure."""

from __future__ import annotations

from msgspec import Struct

from fog_common.runtime.machine import Blob, Command, Delivered, Event, Failed, Ran, Send
from fog_learning.compression import held
from fog_learning.compression.follower import Follower
from fog_learning.compression.held import HeldModel
from fog_learning.compression.messages import Receipt
from fog_learning.protocols.tree.coded_messages import Lagging, LeanCall, ModelWay
from fog_learning.protocols.tree.messages import Call, NoContribution


def base_of(call: Call) -> HeldModel | None:
    """The reference model of a Call that stands for a LeanCall; None for any other."""
    return HeldModel(call.model.digest, call.weights, call.model.known) if call.model else None


class MemberCoding(Struct):
    follower: Follower
    head: str = ""
    call: LeanCall | None = None
    """The newest call of `head`."""
    due: bool = False
    """The owner has not got that call yet."""
    started: bool = False
    """The op that makes the first model has ended, or this task cannot run it."""
    running: bool = False
    """An op of this part runs."""
    asked: bool = False
    """A Lagging is not answered yet."""
    checks_whole: bool = False
    """The running op begins at a model that came whole."""

    @property
    def receipts(self) -> dict[str, Receipt]:
        """Those of the newest call."""
        return {} if self.call is None else self.call.receipts

    @staticmethod
    def concerns(event: Event) -> bool:
        match event:
            case Delivered(_, LeanCall() | ModelWay()) | Ran(("first" | "followed",)) | Failed(("first" | "followed",)):
                return True
        return False

    def renew(self) -> None:
        """Ops and questions are lost; the head calls the new instance."""
        self.running = self.asked = self.due = False

    def step(self, event: Event) -> tuple[list[Command], Call | None]:
        """Take an event that `concerns` this part; returns commands, and the newest call once its model is here."""
        match event:
            case Delivered(sender, LeanCall() as call):
                self.follower.take(call.model)
                if self.call is None or sender != self.head or (call.line, call.number) >= (self.call.line, self.call.number):
                    self.asked = self.asked and sender == self.head and not call.again
                    self.head, self.call, self.due = sender, call, True
            case Delivered(_, ModelWay(model)):
                self.follower.take(model)
                if self.started and not self.follower.log.model_bytes and isinstance(model.whole, Blob):  # it bounds the changes that are kept
                    self.follower.log.model_bytes = model.whole.size
                self.asked = False
            case Ran(("first",), refs, numbers):
                self.follower.begin(refs, numbers)
                self.started, self.running = True, False
            case Ran(_, refs, numbers):
                self.follower.followed(refs, numbers)
                self.running = False
            case Failed((what,), why):
                self.running = False
                self.follower.failed()
                if self.call is not None and (what == "first" or self.checks_whole):  # asking again would not help
                    self.due = False
                    return [
                        Send(self.head, NoContribution(self.call.number, self.call.line, f"it cannot rebuild the model: {why}"), latest=True)
                    ], None
        return self._go_on()

    def _go_on(self) -> tuple[list[Command], Call | None]:
        call = self.call
        if call is None or not self.due or self.running:
            return [], None
        if (model := self.follower.holds(call.model.digest)) is not None:
            self.due = False
            return [], Call(
                call.number,
                call.number,
                model.weights,
                self.head,
                call.line,
                chosen=call.chosen,
                gains=call.gains,
                model=model.whole,
                evaluate=call.evaluate,
            )
        run = self.follower.follow(call.model.digest, ("followed",)) if self.started else held.first(("first",))
        if run is not None:
            self.running = True
            self.checks_whole = self.follower.whole is not None and self.follower.whole.digest == call.model.digest
            return [run], None
        if self.asked:
            return [], None
        self.asked = True
        return [Send(self.head, Lagging(self.follower.digest), latest=True)], None
