"""The record that a federated-averaging server keeps of its trainers: which are live, and which take part in a round.

The methods here send nothing themselves. They return commands, which the `Channel` builds in plain or compressed form.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Metrics, Peer
from fog_common.wire.control.slots import Slots
from fog_learning.protocols.rounds.link_grants import LinkGrants
from fog_learning.protocols.rounds.sampling import ClientSampler, SlotObservation
from fog_learning.protocols.rounds.slow_members import StragglerBackoff
from fog_learning.protocols.star.messages import RoundCall, Update
from fog_learning.protocols.star.server_channel import Channel


class HeldOutTrainers(Struct):
    """The first `count` slots, which never train and only test how well the final model adapts to new nodes."""

    count: int
    waiting: dict[str, int] = field(default_factory=dict)
    """Their live trainers, as a map from task to slot."""
    called: bool = False
    """Whether training is over, so that they now take part like all others."""


class TrainerPool(Struct):
    """Tracks the live trainers, and decides which of them each round calls.

    A live trainer is left out if client sampling does not choose it, if a shared radio link does not *grant* it the
    right to send, or if it is a straggler in backoff, which is only called now and then. Held-out trainers only join
    `live` for the final evaluation.
    """

    sampler: ClientSampler | None = None
    """None if all trainers take part in every round."""
    live: dict[str, int] = field(default_factory=dict)
    """Maps the task of each live trainer to its slot, unless its node is excluded from the job."""
    task_by_slot: dict[int, str] = field(default_factory=dict, name="owners")
    """The trainer of each slot seen so far, live or not."""
    chosen_by_round: dict[int, bytes] = field(default_factory=dict, name="chosen")
    """The chosen slots, as a bitmap, of each round whose updates may still arrive. No entry means all slots."""
    sample: dict[str, int] | None = None
    """The part of `live` that the open round has chosen and that is not in backoff. None means all of it."""
    observations: dict[int, SlotObservation] | UnsetType = field(default=UNSET, name="showings")
    """The response times and update norms of the open round, if the sampling rule uses them."""
    link_grants: LinkGrants | UnsetType = field(default=UNSET, name="granting")
    """Set with `participation.grants`. `chosen_by_round` then holds only the slots that the link has granted."""
    held_out: HeldOutTrainers | UnsetType = field(default=UNSET, name="newcomers")
    backoff: StragglerBackoff = field(default_factory=StragglerBackoff, name="resting")

    def is_held_out(self, slot: int) -> bool:
        """Whether the slot must wait for the end of the training."""
        return self.held_out is not UNSET and not self.held_out.called and slot < self.held_out.count

    @property
    def awaits_grant(self) -> bool:
        """Whether the open round waits for the link's answer."""
        return self.link_grants is not UNSET and self.link_grants.requested is not None

    @property
    def called(self) -> dict[str, int]:
        """The live trainers that take part in the open round, as a map from task to slot."""
        return self.live if self.sample is None else self.sample

    @property
    def backed_off(self) -> list[str]:
        """The live trainers that would take part in the open round if they were not in backoff."""
        if self.sample is None:
            return []
        return [
            task for task in self.backoff.left_out(self.live) if self.is_chosen(self.live[task], self.backoff.round)
        ]

    def admit(self, peer: Peer, round_number: int) -> None:
        """Add a trainer that has become live while round `round_number` is open."""
        if self.held_out is not UNSET and self.is_held_out(peer.slot):
            self.held_out.waiting[peer.task] = peer.slot
            return
        self.live[peer.task] = peer.slot
        if self.sampler is not None:
            self.sampler.add_peers([peer])
        # `backoff.select` keeps those of the given trainers that backoff lets take part in the open round.
        # If the round has called everyone but this trainer must stay out, the others now have to be listed.
        if self.sample is None and not self.backoff.select([peer.task]):
            self.sample = {task: slot for task, slot in self.live.items() if task != peer.task}
        elif self.sample is not None and self.is_chosen(peer.slot, round_number) and self.backoff.select([peer.task]):
            self.sample[peer.task] = peer.slot

    def remove(self, slot: int) -> bool:
        """Remove a trainer that has left or is excluded, and return whether it was live."""
        task = self.task_by_slot.get(slot, "")
        if self.sampler is not None:
            self.sampler.remove(slot)
        if self.sample is not None:
            self.sample.pop(task, None)
        if self.held_out is not UNSET:
            self.held_out.waiting.pop(task, None)
        return self.live.pop(task, None) is not None

    def is_chosen(self, slot: int, round_number: int) -> bool:
        if self.is_held_out(slot):
            return False
        return round_number not in self.chosen_by_round or Slots.in_bits(slot, self.chosen_by_round[round_number])

    def open_round(self, call: RoundCall, channel: Channel, oldest_round: int) -> list[Command]:
        """Choose and call the trainers of a round. A round that only evaluates calls all of them.

        A broadcast reaches every node, so each trainer gets a separate message if some are left out. `oldest_round` is
        the first round whose updates may still arrive.
        """
        self.chosen_by_round = {
            round_number: bits for round_number, bits in self.chosen_by_round.items() if round_number >= oldest_round
        }
        if self.held_out is not UNSET and not call.train:
            self.live = self.live | self.held_out.waiting
            self.held_out = HeldOutTrainers(self.held_out.count, called=True)
        if not call.train:
            self.backoff.recall(self.live)  # stragglers in backoff take part in an evaluation too
        if not call.train or (self.sampler is None and not self.backoff.in_backoff(self.live)):
            self.sample = None
            return self._call_all(call, channel)
        self.sample = {}
        if self.sampler is None:
            return self._call_chosen(None, call, channel) or self.call_backed_off(call, channel)
        self.observations = {} if self.sampler.participation.rule.needs_measurements else UNSET
        self.sampler.open_round(call.round_number)
        if not self.sampler.participation.grants:
            return self._call_chosen(self.sampler.chosen, call, channel) or self.call_more(call, channel)
        self.link_grants = self.link_grants or LinkGrants()
        self.chosen_by_round[call.round_number] = b""
        self.link_grants.open_round(oldest_round)
        return [self.link_grants.request_op(call.round_number, self.sampler.chosen or Slots())]

    def _call_all(self, call: RoundCall, channel: Channel) -> list[Command]:
        return channel.call_all(self.live, call)

    def call_granted(self, call: RoundCall, channel: Channel, metrics: Metrics) -> list[Command]:
        """Call the trainers that the link allows to send. `metrics` encodes the link's answer."""
        assert self.link_grants is not UNSET
        already_chosen = Slots.from_bits(self.chosen_by_round[call.round_number])
        granted = self.link_grants.on_answer(call.round_number, metrics)
        return self._call_chosen(already_chosen | granted, call, channel)

    def check_garbled(self, slot: int, round_number: int, open_round: int) -> bool:
        """Return whether the link has garbled an update that has just arrived, and record it for the open round."""
        if self.link_grants is UNSET or slot not in self.link_grants.garbled.get(round_number, ()):
            return False
        if round_number == open_round:
            self.link_grants.received_garbled = True
        return True

    def is_blocked_by_link(self, has_stuck_trainer: bool) -> bool:
        """Whether the link is the reason why the open round has no update.

        `has_stuck_trainer` says that a called trainer is unable to train.
        """
        return (
            self.link_grants is not UNSET
            and self.sample is not None
            and (self.link_grants.received_garbled or (self.link_grants.all_denied and not has_stuck_trainer))
        )

    def call_more(self, call: RoundCall, channel: Channel) -> list[Command]:
        """Call more trainers to the open round. The result is empty if none are left."""
        return self._choose_more(call, channel) or self.call_backed_off(call, channel)

    def call_backed_off(self, call: RoundCall, channel: Channel) -> list[Command]:
        """Call the trainers in backoff to the open round. The result is empty if there are none."""
        recalled = {task: self.live[task] for task in self.backoff.recall(self.backed_off)}
        if self.sample is not None:
            self.sample |= recalled
        return [channel.call(task, slot, self.call_for(slot, call)) for task, slot in recalled.items()]

    def _choose_more(self, call: RoundCall, channel: Channel) -> list[Command]:
        if self.sampler is None or self.sample is None:
            return []
        if self.link_grants is UNSET:
            return self._call_chosen(self.sampler.chosen, call, channel) if self.sampler.choose_more() else []
        if self.link_grants.all_denied or self.backed_off:
            return []
        uncalled_slots = self._uncalled_slots()
        if not uncalled_slots:
            return []
        self.sampler.gains = {}  # the importance-sampling factors hold only for the round's first draw
        return [self.link_grants.request_op(call.round_number, uncalled_slots)]

    def call_for(self, slot: int, call: RoundCall) -> RoundCall:
        """Return the open round's call for one trainer, with any factor (gain) from importance sampling."""
        gain = self.sampler.gains.get(slot) if self.sampler is not None and call.train else None
        return call if gain is None else replace(call, gain=gain)

    def record_arrival(self, update: Update, seconds: float) -> None:
        """Record that an update arrived `seconds` after the open round began."""
        if self.observations is not UNSET:
            self.observations[update.slots.members[0]] = SlotObservation.from_metrics(seconds, update.metrics)

    def record_counted(self, counted_slots: Iterable[int]) -> None:
        """Tell the sampler that the open round closes with the updates of these slots."""
        if self.sampler is not None:
            self.sampler.record_round(
                UNSET if self.observations is UNSET else {slot: self.observations[slot] for slot in counted_slots}
            )

    def unchosen_bits(self, counted_slots: Slots) -> bytes:
        """Return a bitmap of the slots that the open round has left out on purpose, for its record.

        `counted_slots` are the slots in the round's model, including those of late updates.
        """
        if self.sampler is None:
            left_out = Slots()
        elif self.link_grants is UNSET:
            left_out = self.sampler.unchosen()
        else:
            left_out = self._uncalled_slots()
        held_out_count = 0 if self.held_out is UNSET else self.held_out.count
        unchosen = {*left_out, *range(held_out_count)} - {*counted_slots}
        return Slots.of(*unchosen).bits()

    def _uncalled_slots(self) -> Slots:
        return Slots.of(*(slot for task, slot in self.live.items() if task not in self.called))

    def _call_chosen(self, chosen: Slots | None, call: RoundCall, channel: Channel) -> list[Command]:
        """Adopt the sampler's choice, and call the trainers that are new in it. None chooses all of them."""
        already_called = self.called
        if chosen is None:
            self.chosen_by_round.pop(call.round_number, None)
        else:
            self.chosen_by_round[call.round_number] = chosen.bits()
        tasks = self.backoff.select(task for task, slot in self.live.items() if self.is_chosen(slot, call.round_number))
        if chosen is None and not self.backoff.in_backoff(self.live):
            self.sample = None
        else:
            self.sample = {task: self.live[task] for task in tasks}
        return [
            channel.call(task, slot, self.call_for(slot, call))
            for task, slot in self.called.items()
            if task not in already_called
        ]
