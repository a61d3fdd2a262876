"""A member of a cluster passes weights on, gives its input up or sideways, and averages with its neighbours (fog_learning.protocols.tree.messages)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Blob, Command, Failed, Numbers, Peer, Ran, Ref, Run, Send, Waiting
from fog_common.wire.control.slots import Slots
from fog_learning.compression.messages import Stamp
from fog_learning.protocols.offload.movement.messages import Portions
from fog_learning.protocols.rounds.sampling import Showings
from fog_learning.protocols.rounds.slow_members import queue_length
from fog_learning.protocols.secure.channel import SecureClientChannel
from fog_learning.protocols.tree.consensus_member import Epoch, Mixing, Share, sketch_seed
from fog_learning.protocols.tree.evaluation import EvaluationSums
from fog_learning.protocols.tree.messages import (
    Call,
    Consensus,
    Contribution,
    Line,
    More,
    Neighbours,
    NoContribution,
    Passed,
    PassOn,
    Pull,
    Ready,
    Settled,
    Stuck,
    Unserved,
)

Heard = Passed | PassOn | Neighbours | More | Pull | Share
BROUGHT: Final = 4
"""Neighbours whose weights are kept until the head's Call comes: more than one, so that a hostile neighbour displaces none."""


class ClusterMember(Struct):
    """State of one member, from its own side. The owner follows or drops calls by `verdict`, and computes the input of a round."""

    seed: int
    consensus: Consensus
    head: str = ""
    above: str = ""
    """The task above this one by the table, whose word alone counts; '': any."""
    call: Call | None = None
    """The newest call, whose weights are passed on."""
    passes: list[PassOn] = field(default_factory=list)
    """Requests to pass on weights that have not come yet."""
    brought: dict[str, Ref] = field(default_factory=dict)
    """Neighbour -> weights that it brought and no call has named yet."""
    number: int = -1
    """Round of the input below."""
    line: Line = ()
    """The latest line heard."""
    root: int = -1
    """The root's round in which the input counts."""
    given_to: str = ""
    """The head that has the input."""
    base: str = ""
    """Digest of the weights from which the input was made."""
    weights: Ref | None = None
    examples: int = 0
    slots: Slots = Slots()
    numbers: Numbers = field(default_factory=dict)
    counts: tuple[int, ...] = ()
    era: int = 0
    used: Portions = ()
    showings: Showings | UnsetType = UNSET
    """Of the input, as in Contribution; the owner sets them."""
    stamps: dict[str, Stamp] | UnsetType = UNSET
    """Likewise."""
    mixing: Mixing = field(default_factory=Mixing)
    reported: tuple[Epoch, int] = ((), 0)
    """(epoch, turn) whose sketch was begun."""
    stuck_at: float | None = None
    """Job time at which silent neighbours are reported."""
    patience: tuple[Epoch, int] = ((), 0)
    """(epoch, turn) of `stuck_at`."""
    evaluation: EvaluationSums | UnsetType = UNSET
    """Of the weights from which the input was made; the owner sets it."""
    contacts: dict[str, float] | UnsetType = UNSET
    """As in Ready; the owner sets them."""
    tree: int | UnsetType = UNSET
    """As in Regrouped. The root collects its round anew over each tree, so the input may then go to a second head."""
    before: int = 0
    """Round of the previous input."""
    secure: SecureClientChannel | UnsetType = UNSET
    """The state of a trainer's SecureMemberChannel."""

    def regroup(self, tree: int, own: Iterable[Peer]) -> bool:
        """Take the event Regrouped; returns whether the tree is a new one."""
        self.meet(own)
        new, self.tree = tree != self.tree, tree
        if new:
            self.mixing.stop()
            self.stuck_at = None
        return new

    def meet(self, own: Iterable[Peer]) -> None:
        """own: this task, if the table has it."""
        for peer in own:
            self.above = peer.parent

    def obeys(self, sender: str, message: object) -> bool:
        """Whether the message may come from that task."""
        if isinstance(message, Share | Passed) or not self.above:
            return True
        return sender == self.above and (not isinstance(message, Call) or message.head == sender)

    def called(self, call: Call) -> list[Command]:
        """Pass the weights on to the members that the call, or a PassOn, names; tell the head if no neighbour brought them."""
        if call.head != self.head:  # the member is in another cluster now, and lines of two heads cannot be compared
            self.head, self.line, self.call, self.passes = call.head, (), None, []
        if call.line < self.line:
            return []
        had = call.weights in self.brought.values() or (self.call is not None and self.call.weights == call.weights)
        self.brought = {name: weights for name, weights in self.brought.items() if weights != call.weights}
        if self.call is None or (call.line, call.number) >= (self.call.line, self.call.number):
            self.call, self.head = replace(call, relay=(), base=None), call.head
        now = [each for each in self.passes if (each.number, each.line) == (call.number, call.line)]
        self.passes = [each for each in self.passes if each not in now]
        names = [*call.relay, *(name for each in now for name in each.relay)]
        late = [Send(call.head, Unserved(call.number, call.line))] if call.relayed and not had else []
        return [*late, *_pass(call.weights, names)]

    def verdict(self, call: Call, doing: Call | None, newest: int) -> Literal["drop", "again", "adopt", "begin", "elsewhere"]:
        """Decide about a call.

        drop: it is outdated or a copy; again: give the input again; adopt: the running work serves it, too; begin: begin to work;
        elsewhere: another cluster has this node's part of the round, which must not count twice.
        """
        if call.root == self.root and call.head != self.given_to and self.tree is UNSET:
            return "elsewhere"
        if call.line < self.line:
            return "drop"
        later, self.line = call.line > self.line, call.line
        if call.number < newest and not later:
            return "drop"
        if call.number == self.number and self.weights is not None and _digest(call) == self.base:
            return "again"
        if doing is not None and (call.number, _digest(call)) == (doing.number, _digest(doing)):
            return "adopt"
        return "begin" if later or call.number > newest else "drop"

    def hold(
        self,
        call: Call,
        weights: Ref,
        examples: int,
        slots: Slots,
        numbers: Numbers,
        counts: tuple[int, ...] = (),
        era: int = 0,
        used: Portions = (),
    ) -> None:
        """Keep the input of a round for `answer`; the owner puts a Save between the two. counts, era, used: as in Contribution."""
        self.root, self.given_to, self.before = call.root, call.head, max(0, self.number)
        self.number, self.base, self.examples, self.slots, self.numbers = call.number, _digest(call), examples, slots, numbers
        self.weights, self.counts, self.era, self.used = weights, counts, era, used
        self.mixing.stop()
        self.stuck_at = None

    def without_models(self) -> ClusterMember:
        """Return the member for a checkpoint after which it makes its input again."""
        secure = self.secure and SecureClientChannel(self.secure.slot, self.secure.bound)
        return replace(self, weights=None, call=None, brought={}, secure=secure)

    def elsewhere(self, call: Call) -> list[Command]:
        """Tell the head that another cluster has this node's part of the round."""
        return [
            Send(call.head, NoContribution(call.number, call.line, f"its part of round {call.root} is with {self.given_to}", empty=True), latest=True)
        ]

    def answer(self, call: Call) -> list[Command]:
        """Give the input to the head, or again to one that began anew or did not get it."""
        assert self.weights is not None
        if call.d2d or call.evaluate == "only":
            ready = Ready(
                call.number,
                call.line,
                self.examples,
                self.slots,
                self.numbers,
                self.counts,
                self.era,
                self.used,
                self.showings,
                self.evaluation,
                self.contacts,
            )
            return [Send(call.head, ready, keep=call.root)]
        update = Contribution(
            call.number,
            call.line,
            self.weights,
            self.examples,
            self.slots,
            self.numbers,
            counts=self.counts,
            era=self.era,
            used=self.used,
            showings=self.showings,
            stamps=self.stamps,
            evaluation=self.evaluation,
        )
        return [Send(call.head, update, keep=call.root, newest=queue_length(self.before, call.number))]

    def hear(self, sender: str, message: Heard, now: float) -> list[Command]:
        match message:
            case Share():
                return self._after(self.mixing.hear(sender, message), now)
            case Passed(weights) if self.call is None or self.call.weights != weights:
                others = [(name, ref) for name, ref in self.brought.items() if name != sender]
                self.brought = dict([*others, (sender, weights)][-BROUGHT:])
            case Neighbours(epoch, turns, links, most) if epoch[-1] == self.number and self.weights is not None:
                return self._after(self.mixing.begin(epoch, links, turns, self.weights, self.examples, most), now)
            case More(epoch, turns) if epoch == self.mixing.epoch:
                return self._after(self.mixing.extend(turns), now)
            case Pull(epoch, part, of) if epoch == self.mixing.epoch and self.mixing.phase == "settled" and self.mixing.value is not None:
                return [Run("settle", {"value": self.mixing.value}, ("pulled", part, of, *epoch), {"m": self.mixing.mass, "part": part, "of": of})]
            case PassOn(number, line, relay):
                if self.call is not None and (self.call.number, self.call.line) == (number, line):
                    return _pass(self.call.weights, relay)
                self.passes = [*self.passes[-7:], message]
        return []

    def ran(self, event: Ran, now: float) -> list[Command]:
        match event.tag:
            case ("paired" | "mixed", *_):
                return self._after(self.mixing.ran(event), now)
            case ("sketched", turn, *epoch) if tuple(epoch) == self.mixing.epoch and turn == self.mixing.turn:
                exact = event.numbers.get("exact", 0.0) == 1.0
                return [Send(self.head, Settled(self.mixing.epoch, self.mixing.turn, self.mixing.mass, event.refs["sketch"], exact))]
            case ("pulled", int() as part, int() as of, *epoch) if tuple(epoch) == self.mixing.epoch:
                whole = Contribution(
                    self.number, self.line, event.refs["weights"], self.examples, self.slots, epoch=self.mixing.epoch, part=part, of=of
                )
                return [Send(self.head, whole)]
        return []

    def op_failed(self, event: Failed) -> list[Command]:
        """An op of the consensus failed: the other members go on without this node."""
        match event.tag:
            case ("paired" | "mixed" | "sketched" | "pulled" as what, *rest) if tuple(rest[-len(self.mixing.epoch) :]) == self.mixing.epoch:
                self.mixing.stop()
                return [
                    Send(
                        self.head, NoContribution(self.number, self.line, f"averaging with its neighbours failed ({what}): {event.why}"), latest=True
                    )
                ]
        return []

    def woke(self, now: float) -> list[Command]:
        """Report silent neighbours to the head, again after every `stall_s`."""
        if self.stuck_at is None or now < self.stuck_at:
            return []
        self.stuck_at = now + self.consensus.stall_s
        missing = self.mixing.missing()
        return [Send(self.head, Stuck(self.mixing.epoch, missing))] if missing else []

    def waiting(self, now: float) -> Waiting | None:
        mixing = self.mixing
        if mixing.phase != "waiting":
            return None
        missing = mixing.missing()
        have = len(mixing.links) - len(missing)
        return Waiting(f"neighbours (turn {mixing.turn + 1} of {mixing.turns})", have, len(mixing.links), missing, until=self.stuck_at)

    def _after(self, commands: list[Command], now: float) -> list[Command]:
        """After a step of the consensus: set the stall timer while it waits, begin the sketch when it has settled."""
        mixing = self.mixing
        at = (mixing.epoch, mixing.turn)
        if mixing.phase != "waiting":
            self.stuck_at = None
        elif self.stuck_at is None or self.patience != at:
            self.stuck_at, self.patience = now + self.consensus.stall_s, at
        if mixing.spoiled:  # the head leaves the link out at once
            self.stuck_at, mixing.spoiled = now, False
        if mixing.phase == "settled" and self.reported != at and mixing.value is not None:
            self.reported = at
            numbers: dict[str, float | int | str] = {"size": self.consensus.sketch, "seed": sketch_seed(self.seed, *at)}
            return [*commands, Run("sketch", {"value": mixing.value}, ("sketched", mixing.turn, *mixing.epoch), numbers)]
        return commands


def _pass(weights: Ref, names: Iterable[str]) -> list[Command]:
    return [Send(name, Passed(weights), latest=True) for name in dict.fromkeys(names)]


def _digest(call: Call) -> str:
    """Digest of the call's weights, or the name of a handle, if the head is on this node."""
    if call.model:
        return str(call.model.digest)
    return call.weights.digest if isinstance(call.weights, Blob) else call.weights.name
