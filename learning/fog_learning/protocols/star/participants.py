"""The trainers of a star as its server knows them: which are live, and which take part in a round."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Numbers, Peer
from fog_common.wire.control.slots import Slots
from fog_learning.protocols.rounds.link_grants import Granting
from fog_learning.protocols.rounds.sampling import ClientSampler, Showing
from fog_learning.protocols.rounds.slow_members import Resting
from fog_learning.protocols.star.messages import RoundCall, Update
from fog_learning.protocols.star.server_channel import Channel


class Newcomers(Struct):
    """The slots that `adaptation.held_out` keeps from training."""

    count: int
    waiting: dict[str, int] = field(default_factory=dict)
    """Their live trainers: task -> slot."""
    called: bool = False
    """The training is over, and they take part as all others do."""


class Trainers(Struct):
    sampler: ClientSampler | None = None
    """None: all trainers take part in every round."""
    live: dict[str, int] = field(default_factory=dict)
    """Live trainers whose nodes are in the job: task -> slot."""
    owners: dict[int, str] = field(default_factory=dict)
    """slot -> its trainer, for all trainers so far."""
    chosen: dict[int, bytes] = field(default_factory=dict)
    """round -> Slots.bits of its chosen slots, while its updates may come. A round of all trainers has no entry."""
    sample: dict[str, int] | None = None
    """The part of `live` that the open round has chosen, and that does not rest; None: all."""
    showings: dict[int, Showing] | UnsetType = UNSET
    """Of the open round, if the sampler's rule listens."""
    granting: Granting | UnsetType = UNSET
    """With `participation.grants`; `chosen` has only the slots that the link has granted then."""
    newcomers: Newcomers | UnsetType = UNSET
    resting: Resting = field(default_factory=Resting)

    def holds_out(self, slot: int) -> bool:
        """Whether the slot must wait for the end of the training."""
        return self.newcomers is not UNSET and not self.newcomers.called and slot < self.newcomers.count

    @property
    def asking(self) -> bool:
        """Whether the open round waits for the link's answer."""
        return self.granting is not UNSET and self.granting.asked is not None

    @property
    def called(self) -> dict[str, int]:
        """Live trainers that take part in the open round: task -> slot."""
        return self.live if self.sample is None else self.sample

    @property
    def left_out(self) -> list[str]:
        """Live trainers that would take part in the open round if they did not rest."""
        if self.sample is None:
            return []
        return [task for task in self.resting.left_out(self.live) if self.is_chosen(self.live[task], self.resting.round)]

    def admit(self, peer: Peer, number: int) -> None:
        """A trainer is live in the open round `number`."""
        if self.newcomers is not UNSET and self.holds_out(peer.slot):
            self.newcomers.waiting[peer.task] = peer.slot
            return
        self.live[peer.task] = peer.slot
        if self.sampler is not None:
            self.sampler.meet([peer])
        if self.sample is None and not self.resting.select([peer.task]):
            self.sample = {task: slot for task, slot in self.live.items() if task != peer.task}
        elif self.sample is not None and self.is_chosen(peer.slot, number) and self.resting.select([peer.task]):
            self.sample[peer.task] = peer.slot

    def lose(self, slot: int) -> bool:
        """The slot's trainer is gone, or out of the job; returns whether it was live."""
        task = self.owners.get(slot, "")
        if self.sampler is not None:
            self.sampler.lose(slot)
        if self.sample is not None:
            self.sample.pop(task, None)
        if self.newcomers is not UNSET:
            self.newcomers.waiting.pop(task, None)
        return self.live.pop(task, None) is not None

    def is_chosen(self, slot: int, number: int) -> bool:
        return not self.holds_out(slot) and (number not in self.chosen or Slots.in_bits(slot, self.chosen[number]))

    def open(self, call: RoundCall, channel: Channel, oldest: int) -> list[Command]:
        """Call the trainers of a round; all of them if it only rates the result. oldest: the first round whose updates may still come.

        A cast reaches every node, so each trainer gets a message of its own if some are not chosen, or rest.
        """
        self.chosen = {number: bits for number, bits in self.chosen.items() if number >= oldest}
        if self.newcomers is not UNSET and not call.train:
            self.live, self.newcomers = self.live | self.newcomers.waiting, Newcomers(self.newcomers.count, called=True)
        if not call.train:
            self.resting.wake(self.live)
        if not call.train or (self.sampler is None and not self.resting.among(self.live)):
            self.sample = None
            return self._call_all(call, channel)
        if self.sampler is None:
            self.sample = {}
            return self._call(None, call, channel) or self.wake(call, channel)
        self.sample, self.showings = {}, {} if self.sampler.rules.rule.listens else UNSET
        self.sampler.open(call.number)
        if not self.sampler.rules.grants:
            return self._call(self.sampler.chosen, call, channel) or self.widen(call, channel)
        self.granting, self.chosen[call.number] = self.granting or Granting(), b""
        self.granting.open(oldest)
        return [self.granting.ask(call.number, self.sampler.chosen or Slots())]

    def _call_all(self, call: RoundCall, channel: Channel) -> list[Command]:
        return channel.call_all(self.live, call)

    def granted(self, call: RoundCall, channel: Channel, numbers: Numbers) -> list[Command]:
        """Call the trainers that may send. numbers: of the op `grant`."""
        assert self.granting is not UNSET
        return self._call(Slots.from_bits(self.chosen[call.number]) | self.granting.answered(call.number, numbers), call, channel)

    def garbles(self, slot: int, number: int, open_round: int) -> bool:
        """Whether the link has garbled this update, which has just come."""
        if self.granting is UNSET or slot not in self.granting.garbled.get(number, ()):
            return False
        self.granting.spoilt |= number == open_round
        return True

    def in_vain(self, stuck: bool) -> bool:
        """Whether the link is the reason why the open round has no update. stuck: a called trainer cannot train."""
        return self.granting is not UNSET and self.sample is not None and (self.granting.spoilt or (self.granting.denied and not stuck))

    def widen(self, call: RoundCall, channel: Channel) -> list[Command]:
        """Call more trainers to the open round; [] if there are none."""
        return self._choose_more(call, channel) or self.wake(call, channel)

    def wake(self, call: RoundCall, channel: Channel) -> list[Command]:
        """Call the resting trainers to the open round; [] if there are none."""
        woken = {task: self.live[task] for task in self.resting.wake(self.left_out)}
        if self.sample is not None:
            self.sample |= woken
        return [channel.call(task, slot, self.call_for(slot, call)) for task, slot in woken.items()]

    def _choose_more(self, call: RoundCall, channel: Channel) -> list[Command]:
        if self.sampler is None or self.sample is None:
            return []
        if self.granting is UNSET:
            return self._call(self.sampler.chosen, call, channel) if self.sampler.widen() else []
        if self.granting.denied or self.left_out or not (others := self._uncalled()):
            return []
        self.sampler.gains = {}
        return [self.granting.ask(call.number, others)]

    def call_for(self, slot: int, call: RoundCall) -> RoundCall:
        """The open round's call for one trainer."""
        gain = self.sampler.gains.get(slot) if self.sampler is not None and call.train else None
        return call if gain is None else replace(call, gain=gain)

    def arrived(self, update: Update, seconds: float) -> None:
        """An update of the open round came so long after its opening."""
        if self.showings is not UNSET:
            self.showings[update.slots.members[0]] = Showing.of(seconds, update.numbers)

    def note(self, counted: Iterable[int]) -> None:
        """The open round closes with the updates of these slots."""
        if self.sampler is not None:
            self.sampler.note(UNSET if self.showings is UNSET else {slot: self.showings[slot] for slot in counted})

    def unchosen(self, counted: Slots) -> bytes:
        """As RoundRecord.unchosen, of the open round. counted: slots in its model, among them those of late updates."""
        left_out = Slots() if self.sampler is None else self.sampler.unchosen() if self.granting is UNSET else self._uncalled()
        return Slots.of(*{*left_out, *range(0 if self.newcomers is UNSET else self.newcomers.count)} - {*counted}).bits()

    def _uncalled(self) -> Slots:
        return Slots.of(*(slot for task, slot in self.live.items() if task not in self.called))

    def _call(self, chosen: Slots | None, call: RoundCall, channel: Channel) -> list[Command]:
        """Take over the sampler's choice, and call the trainers that are new in it."""
        before = self.called
        if chosen is None:
            self.chosen.pop(call.number, None)
        else:
            self.chosen[call.number] = chosen.bits()
        tasks = self.resting.select(task for task, slot in self.live.items() if self.is_chosen(slot, call.number))
        self.sample = None if chosen is None and not self.resting.among(self.live) else {task: self.live[task] for task in tasks}
        return [channel.call(task, slot, self.call_for(slot, call)) for task, slot in self.called.items() if task not in before]
