"""How calls and updates travel between a head and its members (ADR 82). Pure.

The classes here are the plain forms, and their docstrings describe the interface. `compressed.py` and `secure.py` have the other forms.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, TypeAlias

from msgspec import Struct, UnsetType

from fog_common.runtime.machine import Command, Delivered, Event, Handle, Numbers, Ran, Ref, Run, Send, Tag, Waiting
from fog_common.wire.control.slots import Slots
from fog_learning.compression.error_feedback import SentUpdate
from fog_learning.job.aggregation import Aggregation
from fog_learning.protocols.rounds.train_metrics import measure_loss
from fog_learning.protocols.secure.channel import Abandoned, Broken, Opened
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import Call, Child, Contribution, Input
from fog_learning.protocols.tree.subtrees import Places
from fog_learning.strategies.commands import merge, take

Received: TypeAlias = Call | list[Command] | None
"""What a member's channel makes of an event: a call whose weights are here, or its own commands. None: the event is for the machine."""


class HeadChannel(Struct):
    """The head's end: sends whole models, and takes each update as it is."""

    def calls(self, calls: Mapping[str, Call], children: Mapping[str, Child], places: Places, latest: bool = True) -> list[Command]:
        """Return the messages that carry these calls, which are given by member. latest: as in Send."""
        return [Send(name, call, latest=latest) for name, call in calls.items()]

    def take(
        self, rules: Aggregation, name: str, update: Contribution, places: Places, like: Ref, total: Handle, tag: Tag, without: str
    ) -> tuple[Run, Ref | None]:
        """Return the op that checks a member's update, and the member's model; None if the op adds the update to `total` instead."""
        return take(rules, (update.weights, update.examples), like, total, tag, without), None if rules.streams else update.weights

    def merge(self, rules: Aggregation, models: Sequence[tuple[Ref, float]], like: Ref, total: Handle | None, tag: Tag, without: str) -> Run:
        """Return the op that makes one model of what `take` has kept or added up."""
        return merge(rules, models, like, total, tag, without=without)

    def note(self) -> str:
        """Return the word by which the head's note names this form of the links, or ''."""
        return ""

    # -- masked updates, which stay on their nodes until the round closes. A plain channel has none. --

    def masks(self, child: Child) -> bool:
        """Whether this member only reports that it is ready, and gives its update to `collect`."""
        return False

    def is_masked(self, slots: Slots) -> bool:
        """Whether an answer for these slots is such a report."""
        return False

    def reset(self) -> None:
        """Give up the sum that is being collected."""

    def collect(self, number: int, instance: tuple[int, int], label: int, ready: Mapping[str, Input], now: float) -> list[Command]:
        """Begin to collect the sum of these members' masked updates. label: of the checkpoint that will hold it."""
        return []

    @property
    def collecting(self) -> bool:
        return False

    def concerns(self, event: Event) -> bool:
        """Whether the event is a message or an op of `collect`."""
        return False

    def handle(
        self, event: Event, children: Mapping[str, Child], like: Ref | None, now: float
    ) -> tuple[list[Command], Opened | Abandoned | Broken | None]:
        """Take such an event, or Joined, Left or Woke. Returns commands, and how `collect` has ended. like: None if the round only evaluates."""
        return [], None

    def totals(self, inputs: Iterable[Input]) -> Numbers:
        """Return the channel's own metrics of a round with these inputs."""
        return {}

    def wakes_at(self) -> float | None:
        return None

    def waiting(self, deserted: bool, answers: int, empty: tuple[str, ...], since: float) -> Waiting | None:
        """Return what the sum waits for. deserted, empty: as in ClusterHead."""
        return None

    def problems(self) -> str | None:
        """Return what has gone wrong with the sums, for the user, or None."""
        return None


class MemberChannel(Struct):
    """The member's end: takes calls with whole models, and sends the trained weights as they are."""

    @property
    def stateless(self) -> bool:
        """Whether the channel needs no checkpoint to make the same update again."""
        return True

    def receive(self, event: Event, member: ClusterMember, now: float) -> Received:
        """Take any event before the machine does."""
        match event:
            case Delivered(sender, Call(model=UnsetType()) as call) if member.obeys(sender, call):
                return call
        return None

    def repeat(self, call: Call) -> SentUpdate | None:
        """Return the update that was encoded for this round and model already."""
        return None

    def skip(self, call: Call, tag: Tag) -> Run | None:
        """Return the op of `encode` if the trainer is to send what it has held back, without training."""
        return None

    def encode(self, call: Call, trained: Ref, tag: Tag, examples: int, numbers: Numbers) -> Run | None:
        """Return the op that makes an update of the trained weights; None if they travel as they are."""
        return None

    def encoded(self, call: Call, event: Ran, now: float) -> SentUpdate:
        """Take the end of that op. The machine must save before it sends the update."""
        raise TypeError("a plain channel encodes nothing")

    def answer(self, call: Call, member: ClusterMember) -> list[Command]:
        """Return the messages that give the member's input to the head."""
        return member.answer(call)

    def measure(self, numbers: Numbers) -> list[Command]:
        """Return the gauges of a training that the node may show."""
        return measure_loss(numbers)


PLAIN_HEAD: Final = HeadChannel()
PLAIN_MEMBER: Final = MemberChannel()
