"""The aggregators and trainers of asynchronous fog learning, in which a tree of clusters has a FedBuff server as root.

They are the state machines of synchronous fog learning, extended so that a direct child of the root acts as a FedBuff
client (buffered asynchronous aggregation, Nguyen et al. 2022).
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from itertools import zip_longest
from typing import Final

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Cancel,
    Command,
    Delivered,
    Event,
    Joined,
    OpCompleted,
    OpFailed,
    Peer,
    Restored,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    Tag,
)
from fog_common.wire.control.slots import Slots
from fog_learning.job.sections import JobFile
from fog_learning.methods.fog.aggregator import Aggregator
from fog_learning.methods.fog.asynchronous.messages import ClusterEmpty, ClusterUpdate
from fog_learning.methods.fog.trainer import LeafTrainer
from fog_learning.protocols.buffered.channel import CompressedBufferTrainerChannel
from fog_learning.protocols.buffered.evaluation import MAX_OPEN_EVALUATIONS, TrainerEvaluations
from fog_learning.protocols.buffered.messages import (
    SERVER,
    CodedLocalRoundCall,
    EvaluationCall,
    LocalRoundCall,
    LocalRoundUpdate,
)
from fog_learning.protocols.buffered.trainer import BufferTrainer
from fog_learning.protocols.tree.messages import CONSENSUS_BOUND, Call, Lineage, MemberUpdate, NoUpdate

MAX_REMEMBERED_UPDATES: Final = 8
"""How many updates a member remembers the slots of, in case the root rolls back and asks for one again."""

StepFunction = Callable[[Event, float], list[Command]]


class RootBridge(Struct):
    """Connects the root's buffered protocol to the synchronous cluster protocol, inside one task.

    The bridge runs a BufferTrainer, which talks to the root. When that trainer starts its `train` op, the bridge
    delivers a Call to the task instead. The task's MemberUpdate then completes the op. In a task whose parent is not
    the root, the BufferTrainer is idle.
    """

    task_id: str = field(name="me")
    trainer: BufferTrainer
    lineage: Lineage = field(default=(0, 0, 0), name="line")
    """The counters that identify the newest Call, and that its answer echoes.

    They are the version of the placement that put this task here, the task's incarnation, and the number of Calls so
    far.
    """
    training_tag: Tag = field(default=(), name="training")
    """The tag of the `train` op that the task is working on, or an empty tuple."""
    other_op_tags: list[Tag] = field(default_factory=list, name="ops")
    """The tags of the BufferTrainer's other running ops."""
    is_cluster_empty: bool = field(default=False, name="empty")
    """Whether the task has no trainer that could work on the Call."""
    recent_updates: list[tuple[int, str, Slots, float | None]] = field(default_factory=list, name="made")
    """The (local round, branch, slots, consensus error) of the newest updates.

    The consensus error is how far the members' models still differed after they had averaged among themselves.
    """
    checkpoint_label: int = field(default=0, name="saved")
    consensus_bounds: list[float | None] | UnsetType = field(default=UNSET, name="bounds")
    """For the last items of `recent_updates`, a bound on the distance from the exact mean of the trainers' updates."""

    @classmethod
    def from_job(cls, job: JobFile, peer: Peer) -> RootBridge:
        """Build the bridge of a task.

        The BufferTrainer needs a slot only to seed its compression, so a head, which has none, gets a hash of its name.
        Its number of local steps is unused, and so 0.
        """
        slot = peer.slot if peer.slot >= 0 else zlib.crc32(peer.task.encode())
        channel = CompressedBufferTrainerChannel.from_job(job, slot)
        if channel and peer.slot < 0:
            # A head cannot run the user's training code (the Learner), so it asks the root for the initial model.
            # The flag keeps the channel from trying to build that model itself.
            channel.first_model_done = job.learner is not UNSET
        return cls(peer.task, BufferTrainer(slot, 0, compressed=channel))

    def wrap_step(self, task_step: StepFunction, event: Event, now: float) -> list[Command]:
        """Handle one event for the task, whose synchronous step function is `task_step`."""
        commands = self._route_event(task_step, event, now)
        for index, command in enumerate(commands):
            # A message with `keep` is resent only until the root has checkpointed that round, which may happen while
            # this cluster still waits for it. With `latest`, it is resent until a newer one replaces it.
            if isinstance(command, Send) and command.keep is not None:
                commands[index] = replace(command, keep=None, latest=True)
            elif isinstance(command, SaveCheckpoint):  # the task and the trainer each count their own checkpoints
                self.checkpoint_label = max(self.checkpoint_label + 1, command.label)
                commands[index] = SaveCheckpoint(self.checkpoint_label)
        return commands

    def _route_event(self, task_step: StepFunction, event: Event, now: float) -> list[Command]:
        commands: list[Command] = []
        match event:
            case Started(roster) | Restored(_, roster):  # the roster lists the live tasks
                for peer in roster:
                    if peer.task == self.task_id:
                        self.lineage = (peer.since, peer.incarnation, self.lineage[2])
                self._abandon_training(now)
                commands = self._step_buffer_trainer(task_step, event, now)
            case Joined():
                commands = self._step_buffer_trainer(task_step, event, now)
            case Delivered(sender, LocalRoundCall() | CodedLocalRoundCall() as call):
                # The last of a call's `bases` is the model that it carries.
                if (
                    self.is_cluster_empty
                    and sender == SERVER
                    and (call.local_round, call.bases[-1].version) >= self.trainer.newest_call
                ):
                    self._abandon_training(now)  # nobody has begun to train, so the newest model is the one to take
                return self._step_buffer_trainer(task_step, event, now)
            case OpCompleted(tag) | OpFailed(tag) if tag in self.other_op_tags:
                self.other_op_tags.remove(tag)
                return self._step_buffer_trainer(task_step, event, now)
        return commands + self._step_cluster_task(task_step, event, now)

    def _abandon_training(self, now: float) -> None:
        """End the `train` op without telling the root, so that the root's next call starts a new one."""
        if tag := self._end_training():
            self.trainer.step(OpFailed(tag, "abandoned"), now)

    def _end_training(self) -> Tag:
        """Forget the running `train` op, and return its tag."""
        tag, self.training_tag = self.training_tag, ()
        self.is_cluster_empty = False
        return tag

    def _step_buffer_trainer(self, task_step: StepFunction, event: Event, now: float) -> list[Command]:
        """Pass an event to the BufferTrainer, and translate its commands."""
        commands: list[Command] = []
        for command in self.trainer.step(event, now):
            match command:
                case RunOp("train"):
                    self.training_tag = command.tag
                    self.is_cluster_empty = False
                    placement_version, incarnation, call_count = self.lineage
                    self.lineage = (placement_version, incarnation, call_count + 1)
                    round_number = self.trainer.base.version + 1
                    call = Call(round_number, round_number, command.refs["weights"], SERVER, self.lineage)
                    commands += self._step_cluster_task(task_step, Delivered(SERVER, call), now)
                case Cancel(self.training_tag):
                    self._end_training()
                case Send(_, LocalRoundUpdate() as update):
                    commands.append(Send(SERVER, self._to_cluster_update(update), latest=True))
                case _:
                    if isinstance(command, RunOp | Cancel):
                        self.other_op_tags = [tag for tag in self.other_op_tags if tag != command.tag]
                    if isinstance(command, RunOp):
                        self.other_op_tags.append(command.tag)
                    commands.append(command)
        return commands

    def _step_cluster_task(self, task_step: StepFunction, event: Event, now: float) -> list[Command]:
        """Pass an event to the synchronous task, and intercept its answers to the root."""
        commands: list[Command] = []
        for command in task_step(event, now):
            if not (
                isinstance(command, Send)
                and command.to == SERVER
                and isinstance(command.message, MemberUpdate | NoUpdate)
            ):
                commands.append(command)
            elif self.training_tag and command.message.lineage == self.lineage:
                commands += self._on_cluster_answer(task_step, command.message, now)
        return commands

    def _on_cluster_answer(self, task_step: StepFunction, answer: MemberUpdate | NoUpdate, now: float) -> list[Command]:
        if isinstance(answer, NoUpdate) and answer.is_empty:
            self.is_cluster_empty = True
            _, newest_version = self.trainer.newest_call
            return [Send(SERVER, ClusterEmpty(self.trainer.local_round, newest_version), latest=True)]
        tag = self._end_training()
        if isinstance(answer, NoUpdate):
            return self._step_buffer_trainer(
                task_step, OpFailed(tag, answer.reason.removeprefix("training failed: ")), now
            )
        update_info = (
            self.trainer.local_round,
            self.trainer.base.branch,
            answer.slots,
            answer.metrics.get("consensus_error"),
        )
        self.recent_updates = [*self.recent_updates, update_info][-MAX_REMEMBERED_UPDATES:]
        if self.consensus_bounds or CONSENSUS_BOUND in answer.metrics:
            bounds = [*(self.consensus_bounds or ()), answer.metrics.get(CONSENSUS_BOUND)]
            self.consensus_bounds = bounds[-MAX_REMEMBERED_UPDATES:]
        return self._step_buffer_trainer(
            task_step,
            OpCompleted(tag, {"weights": answer.weights}, {**answer.metrics, "examples": float(answer.examples)}),
            now,
        )

    def _to_cluster_update(self, update: LocalRoundUpdate) -> ClusterUpdate:
        """Attach the slots and the consensus error of the training behind an update.

        An update that only flushes the error-feedback residual gets the slots of the last training, whose examples it
        also has.
        """
        newest_first = list(zip_longest(self.recent_updates[::-1], (self.consensus_bounds or [])[::-1]))
        round_and_branch = (update.local_round, update.base.branch)
        matching = ((info, bound) for info, bound in newest_first if info[:2] == round_and_branch)
        (*_, slots, error), bound = next(matching, newest_first[0])
        return ClusterUpdate(update, slots, error, bound)


class AsyncAggregator(Aggregator, kw_only=True):
    """An aggregator that can work for an asynchronous root, and forwards evaluation calls down the tree."""

    root_bridge: RootBridge = field(name="uplink")

    def step(self, event: Event, now: float) -> list[Command]:
        if isinstance(event, Delivered) and isinstance(call := event.message, EvaluationCall):
            # `member` is this task's role in its parent's cluster, and `head` its role in its own.
            if not self.member.accepts_from(event.sender, call):
                return []
            # `newest` limits how many unacknowledged calls are kept for each child.
            return [Send(name, call, newest=MAX_OPEN_EVALUATIONS) for name in self.head.children]
        return self.root_bridge.wrap_step(super().step, event, now)


class AsyncLeafTrainer(LeafTrainer, kw_only=True):
    """A trainer that can work for an asynchronous root, and evaluates the root's models alongside its rounds."""

    root_bridge: RootBridge = field(name="uplink")
    last_declined: tuple[str, Lineage] = field(default=("", ()), name="declined")
    """The head and lineage of the last call that this trainer declined because it had changed its cluster."""
    evaluations: TrainerEvaluations | UnsetType = UNSET

    def step(self, event: Event, now: float) -> list[Command]:
        learner_state = self.learner_state.latest if self.learner_state else None
        if isinstance(event, Delivered) and isinstance(call := event.message, EvaluationCall):
            sender = SERVER if self.member.accepts_from(event.sender, call) else event.sender
            return self.evaluations.step(Delivered(sender, call), learner_state) if self.evaluations else []
        evaluation_commands = self.evaluations.step(event, learner_state) if self.evaluations else []
        return [*evaluation_commands, *self.root_bridge.wrap_step(super().step, event, now)]

    def _on_call(self, call: Call) -> list[Command]:
        """Decline a new head's call if its model is no newer than one that this trainer has already worked on.

        The root would refuse that update. If the cluster is called again with such a model, the root has rolled back or
        lacks the earlier update, so the trainer takes part.
        """
        # `member` is this trainer's role in its cluster. Its last update went to the head `input_sent_to`, and was for
        # the root's round `root_round`.
        member = self.member
        call_key = (call.head, call.lineage[:3])  # the part of the lineage that the RootBridge above has set
        if call.head != member.input_sent_to and call.root_round <= member.root_round:
            declined_head, _ = self.last_declined
            if declined_head != call.head:
                self.last_declined = call_key
            if call_key <= self.last_declined:
                return member.decline_duplicate(call)
            member.root_round = -1  # forget that it has worked on that round
        self.last_declined = ("", ())
        return super()._on_call(call)
