"""The trainer (client) of buffered asynchronous federated learning (FedBuff, Nguyen et al. 2022).

`descriptor.py` describes the protocol and its ops.
"""

from __future__ import annotations

from msgspec import UNSET, UnsetType, field

from fog_common.runtime.machine import (
    Cancel,
    Command,
    Delivered,
    Event,
    Joined,
    Metrics,
    OpCompleted,
    OpFailed,
    OpParams,
    Peer,
    Ref,
    Restored,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    Tag,
    Waiting,
)
from fog_learning.compression.channel import CallModel
from fog_learning.compression.messages import ModelDelivery
from fog_learning.protocols.buffered.channel import TrainerWithChannel
from fog_learning.protocols.buffered.evaluation import TrainerEvaluations
from fog_learning.protocols.buffered.messages import (
    SERVER,
    CodedLocalRoundCall,
    EvaluationCall,
    FullModelRequest,
    LocalRoundCall,
    LocalRoundFailed,
    LocalRoundUpdate,
    ModelVersion,
)
from fog_learning.protocols.rounds.first_weights import gives_first_weights
from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.rounds.train_metrics import report_loss, train_metrics
from fog_learning.protocols.star.trainer import FEDAVG_OPS, TrainerOps


class BufferTrainer(TrainerWithChannel):
    """Computes one update for each *local round*, which is one training that the server requests with a *call*.

    A local round runs these ops one after another: "fetched" reconstructs the model if it is compressed, "trained"
    trains, and "encoded" computes the change to send. The trainer then waits for the next call. A repeated call gets
    the same update, and a call for other work cancels the running op.

    The trainer only saves checkpoints if it or its channel has state. Otherwise a call is all that it needs to compute
    an update again after a crash.
    """

    slot: int
    steps: int
    prox_mu: float = 0.0
    """The weight of FedProx's proximal term."""
    server_instance: tuple[str, int, int] = field(default=("", 0, 0), name="server")
    """Identifies the server's process, by its node, the number of its placement there, and its restart count."""
    newest_call: tuple[int, int] = field(default=(0, 0), name="newest")
    """The local round and model version of the newest call from that server instance."""
    local_round: int = field(default=0, name="turn")
    base: ModelVersion = ModelVersion(0, "")
    """The server's model from which the local round begins: its round (`version`), and a hash of its updates
    (`branch`), which tells apart the models of a round that was repeated after a rollback.
    """
    running_tag: Tag = field(default=(), name="running")
    """The tag of the running op, whose first item says which op it is. It is empty while none runs."""
    base_weights: Ref | None = field(default=None, name="weights")
    """The model from which the running training began."""
    training_metrics: Metrics = field(default_factory=dict, name="measured")
    """The metrics of the last training."""
    update: LocalRoundUpdate | None = None
    """The finished update of `local_round`, for a server that asks again."""
    waiting_since: float = field(default=0.0, name="since")
    state: LearnerState | UnsetType = UNSET
    """What a user's training code keeps between rounds, or the personalised state if `ops` keeps one."""
    checkpoint_count: int | UnsetType = field(default=UNSET, name="saves")
    """The number of checkpoints so far, which also labels them."""
    evaluations: TrainerEvaluations | UnsetType = UNSET
    wanted_model: ModelDelivery | UnsetType = field(default=UNSET, name="wanted")
    """How a compressed channel identifies the model of this local round."""
    remembered_updates: list[LocalRoundUpdate] | UnsetType = field(default=UNSET, name="made")
    """The updates that must be resent unchanged if their call is repeated."""
    ops: TrainerOps | UnsetType = UNSET
    """The method's training and evaluation ops. UNSET means those of federated averaging.

    If only some layers are averaged, their names are in the param "layers".
    """

    @gives_first_weights  # also answers the server's request for initial weights
    def step(self, event: Event, now: float) -> list[Command]:
        evaluation_commands: list[Command] = []
        if self.evaluations:
            evaluation_commands = self.evaluations.step(event, self.state.latest if self.state else None)
        return [*evaluation_commands, *self._handle_event(event, now)]

    def _handle_event(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster) | Restored(_, roster):
                self.waiting_since = now
                for peer in roster:
                    self._track_server(peer)
            case Joined(peer):
                self._track_server(peer)
            case Delivered(sender, LocalRoundCall() | CodedLocalRoundCall() as call) if (
                sender == SERVER and (call.local_round, call.bases[-1].version) >= self.newest_call
            ):
                self.newest_call = (call.local_round, call.bases[-1].version)
                return self._on_call(call)
            case Delivered(sender, EvaluationCall(base)) if (
                sender == SERVER and self.evaluations and base.version == self.evaluations.last_round
            ):
                # This is the job's final evaluation, so no round would use the update. Finishing the training would
                # also change the local state, which must stay as it is evaluated.
                return self._abandon_local_round()
            case OpCompleted((op_kind, *_)) if event.tag == self.running_tag:
                self.running_tag = ()
                self.waiting_since = now
                if op_kind == "fetched" and self.wanted_model:
                    self.channel.on_fetched(event)
                    return [self._fetch_model(self.wanted_model)]
                return [self._on_trained(event)] if op_kind == "trained" else self._on_encoded(event, now)
            case OpFailed((op_kind, *_), reason) if event.tag == self.running_tag:
                self.running_tag = ()
                self.base_weights = None
                self.waiting_since = now
                # With `latest`, a newer message of the same type makes this one obsolete.
                if op_kind == "fetched" and self.wanted_model and self.channel.on_fetch_failed(self.wanted_model):
                    return [Send(SERVER, FullModelRequest(self.local_round), latest=True)]
                return [Send(SERVER, LocalRoundFailed(self.local_round, f"training failed: {reason}"), latest=True)]
        return []

    def waiting(self, now: float) -> Waiting | None:
        return None if self.running_tag else Waiting("the next round", since=self.waiting_since)

    def progress(self) -> int:
        return self.base.version + 1 if self.local_round else 0

    def personalised_model(self, shared: Ref | None) -> Ref | RunOp | None:
        """Return this trainer's own model, or the op that derives it from the job's final weights `shared`."""
        if not self.ops:
            return None
        return self.ops.personalised_model(shared, self.state.latest if self.state else None, self._op_params)

    @property
    def _op_params(self) -> OpParams:
        return {"slot": self.slot, **(self.ops or FEDAVG_OPS).numbers}

    def _track_server(self, peer: Peer) -> None:
        if peer.role != SERVER:
            return
        instance = (peer.node, peer.since, peer.incarnation)
        if instance != self.server_instance:
            self.server_instance = instance
            self.newest_call = (0, 0)  # a new instance may have rolled back

    def _on_call(self, call: LocalRoundCall | CodedLocalRoundCall) -> list[Command]:
        wanted_model = self.channel.receive(call)
        updates = (*(self.remembered_updates or ()), self.update)
        existing_update = next(
            (
                update
                for update in updates
                if update and update.local_round == call.local_round and update.base in call.bases
            ),
            None,
        )
        is_running = self.base_weights is not None and call.local_round == self.local_round and self.base in call.bases
        if existing_update is None and is_running:
            return []
        cancellations = self._abandon_local_round()
        self.local_round = call.local_round
        self.base = existing_update.base if existing_update else call.bases[-1]
        self.update = existing_update
        if existing_update is not None:
            return [*cancellations, Send(SERVER, existing_update, latest=True)]
        self.wanted_model = wanted_model
        return [*cancellations, self._fetch_model(call.model)]

    def _abandon_local_round(self) -> list[Command]:
        """Cancel the running local round, which then leaves no trace in the state."""
        tag = self.running_tag
        self.running_tag = ()
        self.base_weights = None
        if self.state:
            self.state.discard_training()
        return [Cancel(tag)] if tag else []

    def _op_tag(self, op_kind: str) -> Tag:
        return op_kind, self.local_round, self.base.branch

    def _track_op(self, run: RunOp) -> RunOp:
        self.running_tag = run.tag
        return run

    def _fetch_model(self, model: CallModel) -> Command:
        """Take the next step to obtain the local round's model, or start training if it is available."""
        weights_or_op = self.channel.fetch(model, self._op_tag("fetched"), str(self._op_params.get("layers", "")))
        if weights_or_op is None:
            return Send(SERVER, FullModelRequest(self.local_round), latest=True)
        if isinstance(weights_or_op, RunOp):
            return self._track_op(weights_or_op)
        self.base_weights = weights_or_op
        # After several updates that did not count, a compressed channel skips the training, and sends only
        # its error-feedback residual (what it has not yet delivered).
        skip_op = self.channel.skip_training_op(self.local_round, model, self._op_tag("encoded"))
        return self._track_op(skip_op or self._training_op(weights_or_op))

    def _training_op(self, weights: Ref) -> RunOp:
        params: OpParams = {**self._op_params, "round": self.local_round, "steps": self.steps, "prox_mu": self.prox_mu}
        inputs = {"weights": weights, **(self.state.begin(self.local_round) if self.state else {})}
        return RunOp((self.ops or FEDAVG_OPS).train, inputs, self._op_tag("trained"), params)

    def _on_trained(self, event: OpCompleted) -> RunOp:
        """Return the op that computes the update, which is the change of the weights, compressed or not."""
        assert self.base_weights is not None
        self.training_metrics = event.numbers
        trained_weights = event.refs["weights"]
        tag = self._op_tag("encoded")
        if self.state:
            self.state.on_trained(event.refs)
        encode_op = self.channel.encode(
            self.local_round,
            self.wanted_model or self.base_weights,
            trained_weights,
            tag,
            int(event.numbers["examples"]),
            {},  # no metrics to keep with the update, because `_on_encoded` adds them
        )
        return self._track_op(
            encode_op or RunOp("difference", {"trained": trained_weights, "base": self.base_weights}, tag)
        )

    def _on_encoded(self, event: OpCompleted, now: float) -> list[Command]:
        change = event.refs.get("change") or event.refs["coded"]
        examples = int(self.training_metrics["examples"])
        metrics = train_metrics(self.training_metrics)
        update = LocalRoundUpdate(
            self.local_round,
            self.base,
            change,
            examples,
            self.training_metrics.get("loss", UNSET),
            metrics=metrics or UNSET,
        )
        update = self.channel.prepare_update(update, event, now)
        candidates = (*(self.remembered_updates or ()), update)
        self.remembered_updates = [sent for sent in candidates if self.channel.remembers_update(sent)] or UNSET
        self.update = update
        self.base_weights = None
        return [*self._commit_and_checkpoint(), Send(SERVER, update, latest=True), *report_loss(self.training_metrics)]

    def _commit_and_checkpoint(self) -> list[Command]:
        """Commit the training, and save any state and error-feedback residual before the update is sent."""
        had_state = bool(self.state and self.state.is_used)
        if self.state:
            self.state.commit()
        if not (self.channel.has_state or had_state or (self.state and self.state.is_used)):
            return []
        self.checkpoint_count = (self.checkpoint_count or 0) + 1
        return [SaveCheckpoint(self.checkpoint_count)]
