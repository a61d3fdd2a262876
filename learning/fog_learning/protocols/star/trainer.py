"""The trainer of synchronous federated averaging, which trains on one node's data whenever the server asks.

`fog_learning.protocols.star.descriptor` describes the protocol and its ops.
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.buffers import is_large
from fog_common.runtime.machine import (
    MAX_SPOOLED_PER_TYPE,
    Blob,
    Cancel,
    Command,
    Delivered,
    Event,
    Handle,
    Joined,
    Metrics,
    OpCompleted,
    OpFailed,
    OpParams,
    Ref,
    Restored,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    Waiting,
)
from fog_common.wire.control.slots import Slots
from fog_learning.compression.error_feedback import SentUpdate
from fog_learning.core.evaluation.evaluation_sums import primary_metric_value
from fog_learning.core.op import CONSUME_PARAM, FINAL_EVALUATION_PARAM
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.sections import Adaptation
from fog_learning.protocols.offload.sharing.sharer import SampleSharer
from fog_learning.protocols.rounds.adapted_metrics import adaptation_ops, adapted_metric_name
from fog_learning.protocols.rounds.first_weights import gives_first_weights
from fog_learning.protocols.rounds.local_steps import step_params, with_training_time
from fog_learning.protocols.rounds.op_inputs import present_refs
from fog_learning.protocols.rounds.reports import LATE_UPDATE
from fog_learning.protocols.rounds.sampling import gain_params, reported_metrics
from fog_learning.protocols.rounds.slow_members import queue_length
from fog_learning.protocols.star.messages import AnyCall, Branch, CodedUpdate, NoUpdate, Update, branch_from_digest
from fog_learning.protocols.star.trainer_channel import (
    CallObsolete,
    ModelUnavailable,
    ReceivedCall,
    RetryFetch,
    TrainerEvent,
    TrainerWithChannel,
)


class TrainerOps(Struct, frozen=True):
    """The ops with which a trainer trains and evaluates. A personalised method substitutes its own.

    `train` and `rate` (the evaluation op) must have the same inputs, params and outputs as their defaults.
    """

    train: str = "train"
    rate: str = "evaluate_local"
    numbers: OpParams = {}
    """Extra params for both ops."""
    keeps: bool = False
    """Whether the training op returns a local state, as its output "own", even if the job sets no `layers`."""
    derive: str = ""
    """The op that derives a node's personalised model from the job's result. It takes the same params as the others.

    If this is empty, the trainer's local state is that model.
    """

    def personalised_model(self, shared: Ref | None, state: Ref | None, params: OpParams) -> Ref | RunOp | None:
        """Return a trainer's personalised model, or the op that derives it from the job's final weights `shared`."""
        return RunOp(self.derive, {"weights": shared}, (), params) if self.derive and shared is not None else state


FEDAVG_OPS: Final = TrainerOps()


CONSUMED: Final = Handle("~consumed")
"""A placeholder for the weights of a call after the training op has taken ownership of them."""
MAX_UNDO_ROUNDS: Final = MAX_SPOOLED_PER_TYPE
"""How many of its latest trainings a trainer can undo. It keeps as many sent updates for resending."""


class UndoEntry(Struct, frozen=True, array_like=True):
    """The local state from before one training, which is needed to repeat that round."""

    round: int
    branch: Branch
    state_before: Ref | None


def _is_call_to_train(event: Event) -> bool:
    return isinstance(event, Delivered) and isinstance(event.message, AnyCall) and event.message.train


class Trainer(TrainerWithChannel):
    """Answers the server's calls.

    Its `channel` decides how models and updates travel: plain, compressed, or masked for secure aggregation. It may
    keep a *local state* that it never sends: model layers that are not averaged, a personalised model, or the
    `round.state` of a Learner. Ops take and return that state under the name "own". None stands for an empty state.

    Phases:

    - Idle: `current_call` is None, until a call arrives.
    - Fetching: with compression, the channel reconstructs the call's model, and may have to ask the server for it.
    - Working: the evaluation (tagged "scored"), the training and any compression run as ops. The trainer then sends an
      update, or NoUpdate if an op failed, and begins `next_call` if there is one.

    Invariants:

    - One call runs at a time, and only the newest other call waits.
    - A round that is called again starts from the same local state as the first time, so the state reflects each round
      once (ADR 9). If the server rolls back by more than MAX_UNDO_ROUNDS trainings, the oldest kept state is used.
    - A checkpoint is saved before an update is sent, unless the call alone is enough to compute the update again.

    After either side restarts, the server may have rolled back, so the trainer accepts a call for an earlier round.
    """

    plan: StarSettings
    """The job's `method` section. If it names `layers`, only those are averaged."""
    slot: int
    late_policy: Literal["drop", "accept"] = field(default="drop", name="late")
    late_rounds: int = 0
    """With `late_policy` "accept", how many rounds late an update may be and still count."""
    newest_round: int = field(default=0, name="newest")
    branch: Branch = ""
    """The branch (a hash of the model's history) of the weights from which `newest_round` began."""
    current_call: ReceivedCall | None = field(default=None, name="doing")
    next_call: ReceivedCall | None = field(default=None, name="next")
    """The newest call that arrived during a training. Older ones are dropped, so that a slow node builds no backlog."""
    evaluation_metrics: Metrics = field(default_factory=dict, name="scores")
    server_restarted: bool = field(default=False, name="renewed")
    """Whether the server may have restarted and rolled back, so that a lower round number may be current."""
    waiting_since: float = field(default=0.0, name="since")
    sharer: SampleSharer | None = None
    """Exchanges training rows with other nodes. It is None if each node trains on its own rows only."""
    ops: TrainerOps | UnsetType = UNSET
    """UNSET means the ops of federated averaging."""
    adaptation: Adaptation | UnsetType = UNSET
    """Set if the trainer fine-tunes the final model before it evaluates it."""
    state_before: Ref | None = field(default=None, name="own")
    """The local state before round `last_trained_round`."""
    state_after: Ref | None = field(default=None, name="grown")
    """The local state after round `last_trained_round`."""
    last_trained_round: int = field(default=0, name="at")
    state_in_use: Ref | None = field(default=None, name="using")
    """The state with which the running round began."""
    undo_log: list[UndoEntry] | UnsetType = field(default=UNSET, name="undo")
    """The latest trainings, up to and including that of `last_trained_round`."""
    last_sent_round: int = field(default=0, name="answered")

    @property
    def is_held_out(self) -> bool:
        """Whether the trainer only fine-tunes and evaluates the result, as those of the first `held_out` slots do."""
        return self.adaptation is not UNSET and self.slot < self.adaptation.held_out

    @property
    def keeps_local_state(self) -> bool:
        """Whether the method gives the trainer a personalised model or layers of one."""
        return bool(self.plan.layers) or (self.ops or FEDAVG_OPS).keeps

    @gives_first_weights  # answers the server's request for initial weights, in any phase
    def step(self, event: Event, now: float) -> list[Command]:
        if self.is_held_out and _is_call_to_train(event):
            return []
        sharing_commands = [] if self.sharer is None else self.sharer.step(event)
        commands, events = self.channel.receive(event, self.current_call, ",".join(self.plan.layers), now)
        for trainer_event in events:
            commands += self._handle_event(trainer_event, now)
        return [*sharing_commands, *commands]

    def _handle_event(self, event: TrainerEvent, now: float) -> list[Command]:
        match event:
            case Started():
                self.waiting_since = now
            case Restored():
                # The server may have rolled back together with this trainer.
                self.waiting_since = now
                self.server_restarted = True
            case Joined(peer) if peer.role == "server":  # a new instance of the server has started
                self.server_restarted = True
            case ReceivedCall():
                return self._on_call(event)
            case RetryFetch():
                return self._fetch_model()
            case CallObsolete():  # the server no longer has the call's model
                self.newest_round -= 1  # so that another call of this round is accepted
                return self._begin_next_call(now)
            case SentUpdate():
                return self._on_encoded(event, now)
            case OpCompleted(("adapted", round_number, steps), _, metrics) if self._is_running_round(round_number):
                if (metric := primary_metric_value(metrics)) is not None:
                    self.evaluation_metrics = {**self.evaluation_metrics, adapted_metric_name(int(steps)): metric}
            case OpCompleted(("scored", round_number), _, metrics) if self._is_running_round(round_number):
                return self._on_evaluated(metrics, now)
            case OpCompleted(("trained", round_number), refs, metrics, seconds) if (
                self.current_call and self._is_running_round(round_number)
            ):
                timed_metrics = with_training_time(metrics, seconds, self.current_call.message.steps)
                return self._on_trained(refs, timed_metrics, now)
            case OpFailed((op_kind, round_number, *_), reason) if self._is_running_round(round_number):
                return self._on_op_failed(str(op_kind), reason, now)
        return []

    def on_job_changed(self, fresh: Trainer) -> None:
        """Turn compression on if a link has become thin. The server then repeats the open round's call."""
        if self.compressed is None and fresh.compressed is not None:
            self.compressed = replace(fresh.compressed, first_model_done=True)
            self.current_call = self.next_call = None

    def waiting(self, now: float) -> Waiting | None:
        if self.channel.blocked:  # the current call's model is still being fetched or reconstructed
            return Waiting("the model", since=self.waiting_since)
        if self.current_call:
            return None
        return Waiting("the end of the training" if self.is_held_out else "the next round", since=self.waiting_since)

    def status_note(self) -> str:
        return self.channel.status_note()

    def progress(self) -> int:
        return self.newest_round

    def personalised_model(self, shared: Ref | None) -> Ref | RunOp | None:
        # A Learner's state is not a model, so it is not passed on.
        return (self.ops or FEDAVG_OPS).personalised_model(
            shared, self.state_after if self.keeps_local_state else None, self._op_params
        )

    def state_before_round(self, round_number: int) -> Ref | None:
        """Return the local state from which that round begins."""
        if round_number > self.last_trained_round:
            return self.state_after
        return next(
            (entry.state_before for entry in self.undo_log or () if entry.round >= round_number), self.state_before
        )

    def _commit_local_state(self, round_number: int, branch: Branch, state: Ref | None) -> None:
        """Store the state that a training has produced from `state_in_use`.

        An exact repeat of an earlier training changes nothing, because the updates of later ones may still count.
        """
        undo_log = self.undo_log or []
        if any((entry.round, entry.branch) == (round_number, branch) for entry in undo_log):
            return
        self.state_before = self.state_in_use
        self.state_after = state
        self.last_trained_round = round_number
        if state is not None or undo_log:
            entries = [entry for entry in undo_log if entry.round < round_number]
            entries.append(UndoEntry(round_number, branch, self.state_in_use))
            self.undo_log = entries[-MAX_UNDO_ROUNDS:]

    def _is_running_round(self, round_number: str | int) -> bool:
        return self.current_call is not None and self.current_call.message.round_number == round_number

    def _on_call(self, call: ReceivedCall) -> list[Command]:
        round_number = call.message.round_number
        is_on_new_branch = self._is_on_new_branch(call.message)
        # A call that still waits for its model has run nothing, so it can simply be replaced.
        if self.channel.blocked and (round_number >= self.newest_round or self.server_restarted):
            return self._begin_call(call)
        # Under secure aggregation the update may already be waiting here, and the server only needs to be told again.
        if ready_notice := self.channel.held_update_for(call.message):
            return [Send(call.sender, ready_notice)]
        is_new_call = (
            round_number > self.newest_round or self.server_restarted or is_on_new_branch or not call.message.train
        )
        if not is_new_call or (self._is_running_round(round_number) and not is_on_new_branch):
            return []
        if self.current_call is None:
            return self._begin_call(call)
        if self.next_call is None or self.server_restarted or round_number >= self.next_call.message.round_number:
            self.next_call = call
        return []

    def _is_on_new_branch(self, call: AnyCall) -> bool:
        """Whether the call invalidates the training that was begun, because the server redid the previous round."""
        return call.round_number == self.newest_round and call.branch != self.branch

    def _begin_call(self, call: ReceivedCall) -> list[Command]:
        self.current_call = call
        self.newest_round = call.message.round_number
        self.branch = call.message.branch
        self.server_restarted = False
        self.evaluation_metrics = {}
        return self._fetch_model()

    def _fetch_model(self) -> list[Command]:
        """Start the current call's ops if its model is available, and otherwise take the next step to obtain it."""
        assert self.current_call is not None
        match self.channel.resolve_model(self.current_call):
            case RunOp() as rebuild_op:
                return [rebuild_op]
            case ModelUnavailable(request):
                return request if self.next_call is None else [*request, *self._begin_next_call(self.waiting_since)]
            case SentUpdate() as sent:
                return [
                    Send(self.current_call.sender, self._coded_update(sent)),
                    *self._begin_next_call(self.waiting_since),
                ]
            case model:
                return self._start_ops(self.current_call, model)

    def _start_ops(self, call: ReceivedCall, model: Ref) -> list[Command]:
        round_number = call.message.round_number
        self.state_in_use = self.state_before_round(round_number)
        inputs = present_refs(weights=model, own=self.state_in_use)
        commands: list[Command] = []
        if not call.message.train:
            commands = adaptation_ops(self.adaptation, inputs, ("adapted", round_number), self._op_params)
        if call.message.evaluate or not call.message.train:
            # A call without training evaluates the job's result, for which differential privacy reserves some budget.
            final_params = {} if call.message.train else {FINAL_EVALUATION_PARAM: 1}
            commands.append(
                RunOp(
                    (self.ops or FEDAVG_OPS).rate, inputs, ("scored", round_number), {**self._op_params, **final_params}
                )
            )
        if call.message.train:
            # The channel may decide to send only what compression has left out of earlier updates, without training.
            # `up_scheme` is the codec that the call asks for in place of the job's.
            residual_only_op = self.channel.skip_training_op(
                round_number, call.message.model, ("encoded", round_number), call.message.up_scheme
            )
            commands += [residual_only_op] if residual_only_op else self._training_ops(call.message, inputs)
            if self._should_release_model(model):
                self.current_call = ReceivedCall(call.sender, replace(call.message, weights=CONSUMED))
        return commands

    def _training_ops(self, call: AnyCall, inputs: dict[str, Ref]) -> list[Command]:
        """Return the ops of one training. The last has the tag ("trained", round)."""
        params: OpParams = {
            **self._op_params,
            "round": call.round_number,
            **step_params(
                call.steps, self.plan.initial_local_steps
            ),  # the call's number of local steps, or else the job's
            "prox_mu": self.plan.prox_mu,
            **gain_params(call.gain),  # under importance sampling, the factor by which the update is scaled
        }
        if self._should_release_model(inputs["weights"]):
            params[CONSUME_PARAM] = 1  # the op takes ownership of the weights
        shared_rows = {} if self.sharer is None else self.sharer.training_inputs()
        return [RunOp((self.ops or FEDAVG_OPS).train, inputs | shared_rows, ("trained", call.round_number), params)]

    @property
    def _op_params(self) -> OpParams:
        return {"slot": self.slot, "layers": ",".join(self.plan.layers), **(self.ops or FEDAVG_OPS).numbers}

    def _on_evaluated(self, metrics: Metrics, now: float) -> list[Command]:
        assert self.current_call is not None
        self.evaluation_metrics = {**self.evaluation_metrics, **metrics}
        call = self.current_call.message
        if call.train:
            return []
        update = Update(call.round_number, None, 0, Slots.of(self.slot), {}, call.branch, self.evaluation_metrics)
        # With `latest`, a newer message of the same type replaces this one if it is still waiting to be delivered.
        answer = Send(self.current_call.sender, self.channel.prepare_update(update), latest=True)
        return [answer, *self._begin_next_call(now)]

    def _on_trained(self, refs: dict[str, Ref], metrics: Metrics, now: float) -> list[Command]:
        assert self.current_call is not None
        sender, call = self.current_call.sender, self.current_call.message
        round_number, branch = call.round_number, call.branch
        self._commit_local_state(round_number, branch, refs.get("own"))
        examples = int(metrics["examples"])
        weights = refs["weights"] if examples else None
        if weights:
            tag = ("encoded", round_number)
            encode_op = self.channel.encode(
                round_number, call.model, weights, tag, examples, reported_metrics(metrics), call.up_scheme
            )
            if encode_op:
                return [encode_op]
        update, follow_up_commands = self._complete_update(
            Update(
                round_number,
                weights,
                examples,
                Slots.of(self.slot),
                reported_metrics(metrics),
                branch,
                self.evaluation_metrics,
            )
        )
        update = self.channel.prepare_update(update)
        next_call_commands = self._begin_next_call(now)
        has_moved_on = next_call_commands and (self.newest_round, self.branch) != (round_number, branch)
        if self.late_policy == "drop" and has_moved_on:
            # The round has closed or has restarted from other weights, so the update would not count.
            return [LATE_UPDATE, *next_call_commands]
        keep_until_round = round_number + self.late_rounds if self.late_policy == "accept" else round_number
        if self._is_repeatable and call.model == CONSUMED:
            # With `once`, the large update is sent without being hashed or stored.
            send = Send(sender, update, latest=True, once=True)
        else:
            # `keep` retains the update for resending until the server's checkpoint of that round is safe, and `newest`
            # limits how many unacknowledged updates stay queued.
            send = Send(sender, update, keep=keep_until_round, newest=self._next_queue_length(round_number))
        checkpoint = [] if self._is_repeatable else [SaveCheckpoint(self._checkpoint_label(round_number))]
        return [*checkpoint, send, *follow_up_commands, *self.channel.metric_commands(metrics), *next_call_commands]

    def _next_queue_length(self, round_number: int) -> int:
        """Record that this round's update is being sent, and return how many updates may stay in the send queue."""
        previous_round, self.last_sent_round = self.last_sent_round, round_number
        return queue_length(previous_round, round_number, self.late_rounds if self.late_policy == "accept" else 0)

    def _complete_update(self, update: Update) -> tuple[Update, list[Command]]:
        """Return the update and any messages to send after it. Subclasses override this to add to both."""
        return update, []

    def _checkpoint_label(self, round_number: int) -> int:
        """Return the number under which the checkpoint after a round's training is saved."""
        return round_number

    @property
    def _is_repeatable(self) -> bool:
        """Whether a call alone is enough to compute its update again, so that no checkpoint is needed (ADR 27)."""
        return self.late_policy == "drop" and not self.keeps_local_state and not self.undo_log and self.sharer is None

    def _should_release_model(self, model: Ref) -> bool:
        """Whether to free a large model as soon as it is loaded, and its update as soon as it is delivered (ADR 65)."""
        return (
            isinstance(model, Blob)
            and is_large(model.size)
            and self._is_repeatable
            and not self.channel.keeps_model
            and self.ops is UNSET
        )

    def _on_op_failed(self, op_kind: str, reason: str, now: float) -> list[Command]:
        assert self.current_call is not None
        round_number = self.current_call.message.round_number
        activity = _OP_DESCRIPTIONS.get(op_kind, op_kind)
        no_update = NoUpdate(round_number, Slots.of(self.slot), f"{activity} failed: {reason}")
        self.newest_round = round_number - 1  # another call of this round tries again
        return [
            Cancel(("trained", round_number)),
            *self.channel.cancel_round(round_number),
            Send(self.current_call.sender, no_update, latest=True),
            *self._begin_next_call(now),
        ]

    def _begin_next_call(self, now: float) -> list[Command]:
        """End the current call, and begin the next if one waits."""
        call = self.next_call
        self.current_call = None
        self.next_call = None
        self.waiting_since = now
        return [] if call is None else self._begin_call(call)

    def _on_encoded(self, sent: SentUpdate, now: float) -> list[Command]:
        """Save a checkpoint and send a compressed update.

        The error-feedback residual (what compression has left out so far) must be on disk before the update leaves. An
        update that can no longer count is not sent. Its values go back into the residual, and its status is "returned".
        """
        assert self.current_call is not None
        sent.evaluation = self.evaluation_metrics
        send_or_count: Command = LATE_UPDATE
        if sent.status != "returned" or self.next_call is None:
            update = self._coded_update(sent)
            send_or_count = Send(self.current_call.sender, update, newest=self._next_queue_length(sent.round))
        next_call_commands = self._begin_next_call(now)
        checkpoint = SaveCheckpoint(self._checkpoint_label(sent.round))
        return [checkpoint, send_or_count, *self.channel.metric_commands(sent.metrics), *next_call_commands]

    def _coded_update(self, sent: SentUpdate) -> CodedUpdate:
        slots = Slots.of(self.slot)
        branch = branch_from_digest(sent.base_digest)
        return CodedUpdate(
            sent.round,
            sent.coded,
            sent.examples,
            slots,
            sent.metrics,
            branch,
            sent.evaluation,
            update_id=sent.update_id,
        )


# What error messages call an op, by the first element of its tag.
_OP_DESCRIPTIONS = {
    "adapted": "adaptation",
    "scored": "evaluation",
    "trained": "training",
    "followed": "rebuilding the model",
    "encoded": "compressing the update",
}
