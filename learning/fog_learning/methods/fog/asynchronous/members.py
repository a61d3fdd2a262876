"""The aggregators and trainers of asynchronous fog. They are those of synchronous fog, and each can also take turns with the root."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from itertools import zip_longest
from typing import Final

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Cancel, Command, Delivered, Event, Failed, Joined, Peer, Ran, Rewound, Run, Save, Send, Started, Tag
from fog_common.wire.control.slots import Slots
from fog_learning.job.sections import JobFile
from fog_learning.methods.fog.aggregator import Aggregator
from fog_learning.methods.fog.asynchronous.messages import ClusterEmpty, ClusterUpdate
from fog_learning.methods.fog.trainer import Leaf
from fog_learning.protocols.buffered.channel import CompressedTrainerEnd
from fog_learning.protocols.buffered.evaluation import MOST_OPEN, TrainerEvaluations
from fog_learning.protocols.buffered.messages import SERVER, CodedTurnCall, EvaluationCall, TurnCall, TurnUpdate
from fog_learning.protocols.buffered.trainer import BufferTrainer
from fog_learning.protocols.tree.messages import BOUND, Call, Contribution, Line, NoContribution

REMEMBERED: Final = 8
"""Updates whose slots a member keeps, for a root that falls back and asks for an update again."""

Step = Callable[[Event, float], list[Command]]


class Uplink(Struct):
    """Joins the two protocols inside one task: the op `train` of a BufferTrainer becomes a Call to the task, and its Contribution ends the op.

    It is idle in a task whose parent is not the root.
    """

    me: str
    trainer: BufferTrainer
    line: Line = (0, 0, 0)
    """Of the newest Call: view and incarnation of this instance, and the number of its Calls."""
    training: Tag = ()
    """The trainer's op that the task is working on."""
    ops: list[Tag] = field(default_factory=list)
    """Its other running ops."""
    empty: bool = False
    """The task has no trainer for the Call."""
    made: list[tuple[int, str, Slots, float | None]] = field(default_factory=list)
    """(turn, branch of the base, slots, consensus error) of the newest updates."""
    saved: int = 0
    bounds: list[float | None] | UnsetType = UNSET
    """The consensus bounds of the newest of `made`."""

    @classmethod
    def of(cls, job: JobFile, peer: Peer) -> Uplink:
        """The trainer's slot only seeds its codec, and its steps are never taken."""
        slot = peer.slot if peer.slot >= 0 else zlib.crc32(peer.task.encode())
        if (channel := CompressedTrainerEnd.of(job, slot)) and peer.slot < 0:
            channel.started = job.learner is not UNSET  # a head cannot run the Learner, so it asks the root for the first model
        return cls(peer.task, BufferTrainer(slot, 0, compressed=channel))

    def around(self, task: Step, event: Event, now: float) -> list[Command]:
        """Run one step of the task."""
        commands = self._route(task, event, now)
        for index, command in enumerate(commands):
            if isinstance(command, Send) and command.keep is not None:  # the root's checkpoints would free it while its cluster still waits
                commands[index] = replace(command, keep=None, latest=True)
            elif isinstance(command, Save):  # the task and the trainer each count their own checkpoints
                self.saved = max(self.saved + 1, command.label)
                commands[index] = Save(self.saved)
        return commands

    def _route(self, task: Step, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster) | Rewound(_, roster):
                self.line = next(((peer.since, peer.incarnation, self.line[2]) for peer in roster if peer.task == self.me), self.line)
                self._abandon(now)
                return [*self._up(task, event, now), *self._down(task, event, now)]
            case Joined():
                return [*self._up(task, event, now), *self._down(task, event, now)]
            case Delivered(sender, TurnCall() | CodedTurnCall() as call):
                if self.empty and sender == SERVER and (call.turn, call.bases[-1].version) >= self.trainer.newest:
                    self._abandon(now)  # nobody has begun to train, so the newest model is the one to take
                return self._up(task, event, now)
            case Ran(tag) | Failed(tag) if tag in self.ops:
                self.ops.remove(tag)
                return self._up(task, event, now)
        return self._down(task, event, now)

    def _abandon(self, now: float) -> None:
        """End the trainer's op without a word to the root, so that the next invitation begins anew."""
        tag, self.training, self.empty = self.training, (), False
        if tag:
            self.trainer.step(Failed(tag, "abandoned"), now)

    def _up(self, task: Step, event: Event, now: float) -> list[Command]:
        """Run one step of the trainer."""
        commands: list[Command] = []
        for command in self.trainer.step(event, now):
            match command:
                case Run("train"):
                    self.training, self.empty, self.line = command.tag, False, (*self.line[:2], self.line[2] + 1)
                    number = self.trainer.base.version + 1
                    commands += self._down(task, Delivered(SERVER, Call(number, number, command.refs["weights"], SERVER, self.line)), now)
                case Cancel(tag) if tag == self.training:
                    self.training, self.empty = (), False
                case Send(_, TurnUpdate() as update):
                    commands.append(Send(SERVER, self._named(update), latest=True))
                case _:
                    if isinstance(command, Run | Cancel):
                        self.ops = [tag for tag in self.ops if tag != command.tag]
                    if isinstance(command, Run):
                        self.ops.append(command.tag)
                    commands.append(command)
        return commands

    def _down(self, task: Step, event: Event, now: float) -> list[Command]:
        """Run one step of the task as a member of a synchronous cluster."""
        commands: list[Command] = []
        for command in task(event, now):
            if not (isinstance(command, Send) and command.to == SERVER and isinstance(command.message, Contribution | NoContribution)):
                commands.append(command)
            elif self.training and command.message.line == self.line:
                commands += self._answered(task, command.message, now)
        return commands

    def _answered(self, task: Step, answer: Contribution | NoContribution, now: float) -> list[Command]:
        if isinstance(answer, NoContribution) and answer.empty:
            self.empty = True
            return [Send(SERVER, ClusterEmpty(self.trainer.turn, self.trainer.newest[1]), latest=True)]
        tag, self.training, self.empty = self.training, (), False
        if isinstance(answer, NoContribution):
            return self._up(task, Failed(tag, answer.why.removeprefix("training failed: ")), now)
        made = (self.trainer.turn, self.trainer.base.branch, answer.slots, answer.numbers.get("consensus_error"))
        self.made = [*self.made, made][-REMEMBERED:]
        if self.bounds or BOUND in answer.numbers:
            self.bounds = [*(self.bounds or ()), answer.numbers.get(BOUND)][-REMEMBERED:]
        return self._up(task, Ran(tag, {"weights": answer.weights}, {**answer.numbers, "examples": float(answer.examples)}), now)

    def _named(self, update: TurnUpdate) -> ClusterUpdate:
        """An update that only empties a full residual has the slots of the last training, as it has its examples."""
        newest_first = list(zip_longest(self.made[::-1], (self.bounds or [])[::-1]))
        (*_, slots, error), bound = next((each for each in newest_first if each[0][:2] == (update.turn, update.base.branch)), newest_first[0])
        return ClusterUpdate(update, slots, error, bound)


class AsyncAggregator(Aggregator, kw_only=True):
    """An aggregator that can take turns with the root, and passes the calls for a federated evaluation down."""

    uplink: Uplink

    def step(self, event: Event, now: float) -> list[Command]:
        if isinstance(event, Delivered) and isinstance(call := event.message, EvaluationCall):
            return [Send(name, call, newest=MOST_OPEN) for name in self.head.children if self.member.obeys(event.sender, call)]
        return self.uplink.around(super().step, event, now)


class AsyncLeaf(Leaf, kw_only=True):
    """A trainer that can take turns with the root, and evaluates the root's models beside its rounds."""

    uplink: Uplink
    declined: tuple[str, Line] = ("", ())
    """The head and the turn of the last call that this trainer declined because it had changed its cluster."""
    evaluations: TrainerEvaluations | UnsetType = UNSET

    def step(self, event: Event, now: float) -> list[Command]:
        state = self.state.newest if self.state else None
        if isinstance(event, Delivered) and isinstance(call := event.message, EvaluationCall):
            sender = SERVER if self.member.obeys(event.sender, call) else event.sender
            return self.evaluations.step(Delivered(sender, call), state) if self.evaluations else []
        return [*(self.evaluations.step(event, state) if self.evaluations else ()), *self.uplink.around(super().step, event, now)]

    def _called(self, call: Call) -> list[Command]:
        """Sit out the turn of a new cluster whose model is no newer than one that this trainer has worked on, since the root would refuse it.

        If the cluster is called again with such a model, the root has fallen back or lacks the earlier update.
        """
        member, turn = self.member, (call.head, call.line[:3])
        if call.head != member.given_to and call.root <= member.root:
            if self.declined[0] != call.head or turn <= self.declined:
                self.declined = max(turn, self.declined) if self.declined[0] == call.head else turn
                return member.elsewhere(call)
            member.root = -1
        self.declined = ("", ())
        return super()._called(call)
