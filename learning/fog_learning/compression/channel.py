"""How models and updates travel between a federated server and its clients, either plain or compressed.

A channel is the part of a protocol that decides this. These classes are what the channels of all protocols share, and
each protocol adds its own messages, as `protocols/star/server_channel.py` does. They do no I/O, and hold only refs. The
plain channels have no state.

A client is a number that the protocol chooses, usually its slot.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import ClassVar, Final, TypeAlias

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import Blob, Command, Handle, Metrics, OpCompleted, OpParams, Peer, Ref, RunOp, Tag
from fog_common.wire.control.task_progress import CodecChange
from fog_learning.compression.auto.chooser import SchemeChooser
from fog_learning.compression.change_log import HeldModel, first_reference_op
from fog_learning.compression.descriptor import codec_seed, is_first_model_seeded
from fog_learning.compression.error_feedback import Residual, SentUpdate
from fog_learning.compression.follower import ModelFollower
from fog_learning.compression.messages import ModelDelivery, Receipt, RoundReceipt, UpdateId
from fog_learning.compression.receipts import ReceiptTracker
from fog_learning.compression.reference_model import ReferenceModel, ReplicaChangeLog
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.strategies.commands import accept_update_op, merge_updates_op

SERVER_OP_DESCRIPTIONS: Final = {
    "coded": "compressing the model",
    "bound": "compressing the model",  # packs older changes of the reference model into one file, a "page"
    "rebuilt": "rebuilding the model from the checkpoint's replica",
}
"""Maps the first word of the tag of each op that a server channel starts to a description for error messages."""
_SERVER_SLOT: Final = -1
"""Takes the place of a client's slot in the seed of the server's codec."""

WeightedRef: TypeAlias = tuple[Ref, float]
"""An update or a model, and its weight."""
CountedUpdate: TypeAlias = tuple[int, int, UpdateId | None]
"""The client, the round for which the update was made, and the update's id."""


class PlainServerChannel:
    """Sends full models and takes updates as they are. Its docstrings define the interface of all server channels."""

    __slots__ = ()

    rebuilds_models: ClassVar[bool] = False
    """Whether a checkpoint's replica leaves out the models, so `rebuild` has to make them.

    The protocol must then issue its ops before a SaveCheckpoint, and repeat them after a restart. An op issued after it
    would cause the models to be copied into the replica.
    """
    rebuilding = False
    """Whether the op of `rebuild` is running. Other ops may use its weights, but messages and checkpoints may not."""

    def first_model_op(self, tag: Tag, layers: str = "") -> RunOp:
        """Return the op that makes the first model. `layers` lists the exchanged parts, and is empty for all."""
        return RunOp("init", {}, tag, {"layers": layers})

    def on_first_model(self, refs: Mapping[str, Ref], metrics: Metrics) -> Ref:
        """Take the outputs of that op, and return the first weights."""
        return refs["weights"]

    def add_peer(self, peer: Peer) -> None:
        """Note a live client, whose number is `peer.slot`."""

    def adapt_codecs(
        self, round_number: int, loss: float, live: Collection[int], missed: Collection[int]
    ) -> list[Command]:
        """Choose the codecs of the next round, and return the commands that report them as metrics.

        Call this before `publish`. `missed` are the live clients that did not answer in time.
        """
        return []

    def take_codec_changes(self, round_number: int) -> tuple[CodecChange, ...]:
        """Return the changes of codecs for the record of the round that is closing."""
        return ()

    def publish(self, weights: Ref, round_number: int) -> list[Command]:
        """Prepare a round's new weights for sending.

        If this returns ops, the round closes when `on_op_completed` returns weights.
        """
        return []

    def on_op_completed(self, event: OpCompleted) -> Ref | None:
        """Handle the completion of an op listed in SERVER_OP_DESCRIPTIONS.

        Returns:
            After the last op of `publish`, the weights from which the server continues. Otherwise None.
        """
        return None

    def as_received(self, weights: Ref) -> Ref:
        """Return the model that the clients hold in place of the published weights."""
        return weights

    def record_update_id(self, client: int, update_id: UpdateId | None) -> None:
        """Note any update, whether it counts or not."""

    def record_arrival(self, client: int, seconds: float, update: Ref | None, metrics: Metrics) -> None:
        """Record that an update of the open round arrived `seconds` after its call."""

    def add_update_op(
        self,
        aggregation: Aggregation,
        update: WeightedRef,
        template: Ref,
        into: Handle,
        tag: Tag,
        base: HeldModel | None = None,
    ) -> tuple[RunOp, Ref | None]:
        """Return the op that checks an update, and the client's model if the aggregation rule keeps each one.

        Args:
            template: The server's weights, which the update must match.
            into: The round's sum if the rule sums updates on arrival, and otherwise a place for the client's model.
            base: The model from which a compressed update was made. Only the tcs codec (time-correlated sparsification)
                needs it.
        """
        model, _ = update
        check_op = accept_update_op(aggregation, update, template, into, tag)
        return check_op, None if aggregation.sums_updates_on_arrival else model

    def merge_op(
        self,
        aggregation: Aggregation,
        models: Sequence[WeightedRef],
        template: Ref,
        running_sum: Handle | None,
        tag: Tag,
        round_number: int,
    ) -> RunOp:
        """Return the op that makes one model of what `add_update_op` has kept or added up in this round."""
        return merge_updates_op(aggregation, models, template, running_sum, tag)

    def close_round(self, round_number: int, counted: Iterable[CountedUpdate]) -> None:
        """Note the updates that a round has counted."""

    def rebuild(self, weights: Ref | None, layers: str = "") -> tuple[Ref | None, list[Command]]:
        """Resume from a checkpoint or its replica.

        Returns:
            The server's weights, and the op that makes the models which a replica lacks, if any.
        """
        return weights, []

    @property
    def round_metrics(self) -> Metrics:
        """The metrics that the channel adds to the record of a round."""
        return {}

    def status_note(self, live: Iterable[int] = ()) -> str:
        """Return a remark for the user, or an empty string if there is none."""
        return ""


class CompressedServerChannel(Struct, omit_defaults=True):
    """Sends compressed changes of a reference model, decodes updates, and keeps the clients' receipts.

    It holds one reference model for each down scheme (the codec from server to client) in use. The one for
    `down_scheme` is the main reference. A round has these phases:

    1. The protocol calls the clients, with a delivery that brings each to its newest reference model.
    2. Updates are decoded as they arrive, and then merged. `close_round` records which of them counted.
    3. `publish` encodes the change from every reference to the new weights. This ends when the last of its ops
       completes.

    A checkpoint's replica leaves the references out. After a restore from it, `rebuild` makes them again from
    `replica_log`, and no full model can be sent until that op has completed.
    """

    rebuilds_models: ClassVar[bool] = True
    up_scheme: Scheme = field(name="up")
    down_scheme: Scheme = field(name="down")
    """`up_scheme` and `down_scheme` apply to every client without an entry in `schemes`."""
    allowed_schemes: list[Scheme] = field(name="allowed")
    """The up schemes that the server decodes."""
    receipts: ReceiptTracker
    seed: int = 0
    vote_step: float = field(default=0.0, name="step")
    """How far a majority vote of signs moves each weight, or 0 if updates are averaged."""
    references: dict[str, ReferenceModel] = field(default_factory=dict)
    """The reference models by the name of their scheme. It is empty before `on_first_model`, and in a replica."""
    schemes: dict[int, tuple[Scheme, Scheme]] = field(default_factory=dict)
    """The (up, down) schemes of each client that has been assigned some."""
    broadcast_digest: int = field(default=0, name="cast")
    """The digest of the first model, or of the last broadcast."""
    held_digests: dict[int, int] = field(default_factory=dict, name="told")
    """For each client that is not assumed to hold `broadcast_digest`, the digest that it holds, or 0 for no model.

    The protocol keeps this up to date.
    """
    running_encodings: int = field(default=0, name="coding")
    """The number of references whose next change is being encoded."""
    first_model_is_seeded: bool = field(default=True, name="drawn")
    """Whether every node can draw the same first weights from the job's seed."""
    replica_log: ReplicaChangeLog | None = field(default=None, name="trail")
    """The history of the main reference, which a replica holds in place of the models."""
    rebuilding: bool = False
    chooser: SchemeChooser | None = None
    """Chooses each client's schemes from the speed of its link, if the job sets `compression.up: auto`."""
    unpublished_weights: Ref | None = field(default=None, name="publishing")
    """The server's exact weights, while the changes from the references to them are being encoded."""

    @classmethod
    def from_job(cls, job: JobFile, local_steps: int = 1) -> Self | None:
        """Return None unless the job compresses."""
        if (section := job.compression) is None:
            return None
        up, down = section.up_scheme or Scheme(), section.down_scheme or Scheme()
        vote_step = section.step if up.codec == "sign" else 0.0
        chooser = SchemeChooser.from_job(job, local_steps)
        return cls(
            up,
            down,
            [up],
            ReceiptTracker(job.stragglers.max_lateness),
            job.seed,
            vote_step,
            first_model_is_seeded=is_first_model_seeded(job),
            chooser=chooser,
        )

    def first_model_op(self, tag: Tag, layers: str = "") -> RunOp:
        return first_reference_op(tag, layers)

    def on_first_model(self, refs: Mapping[str, Ref], metrics: Metrics) -> Ref:
        keeps_last_change = _needs_last_change(self.up_scheme, self.down_scheme)
        reference = ReferenceModel.begin(self.down_scheme, refs, metrics, keeps_last_change)
        self.references = {str(self.down_scheme): reference}
        self.broadcast_digest = reference.current.digest
        self.replica_log = ReplicaChangeLog.begin(reference, self.first_model_is_seeded)
        if self.chooser is not None:
            self.chooser.value_count = int(metrics["bytes"]) // self.chooser.value_bytes
        return self.main_reference.current.weights

    @property
    def main_reference(self) -> ReferenceModel:
        return self.references[str(self.down_scheme)]

    def reference_for(self, client: int) -> ReferenceModel:
        """Return the reference model that this client follows."""
        if client not in self.schemes:
            return self.main_reference
        _, down = self.schemes[client]
        return self.references[str(down)]

    # -- up: auto --------------------------------------------------------------------------

    def add_peer(self, peer: Peer) -> None:
        if self.chooser is not None:
            self.chooser.add_peer(peer)

    def assign_new_clients(self) -> None:
        """Choose the codecs of the clients that have joined since the last time. Do this before calling them."""
        if self.chooser is not None and self.chooser.unassigned_slots and self.references:
            self.assign_schemes(
                {client: self.chooser.schemes_for(client) for client in self.chooser.assign_new_slots()}
            )

    def assign_schemes(self, schemes: Mapping[int, tuple[Scheme, Scheme]]) -> None:
        """Set the schemes (up, down) of these clients, from their next call on.

        The reference for a new down scheme starts as a copy (fork) of the one that the client has followed so far.
        """
        for client, (up, down) in schemes.items():
            if str(down) not in self.references:
                self.references[str(down)] = self.reference_for(client).fork(down)
            if up not in self.allowed_schemes:
                self.allowed_schemes.append(up)
            self.schemes[client] = up, down

    def adapt_codecs(
        self, round_number: int, loss: float, live: Collection[int], missed: Collection[int]
    ) -> list[Command]:
        """Choose the codecs of the next round.

        Each down scheme continues from the reference of its slowest live link, so that only faster links may need a
        full model.
        """
        if self.chooser is None:
            return []
        self.chooser.close_round(round_number, loss, live, missed)
        schemes = {
            client: self.chooser.schemes_for(client) for client in (*self.chooser.slowest_first(live), *self.schemes)
        }
        references: dict[str, ReferenceModel] = {}
        for client, (_, down) in schemes.items():
            if str(down) not in references:
                current_reference = self.reference_for(client)
                references[str(down)] = (
                    current_reference if current_reference.scheme == down else current_reference.fork(down)
                )
        self.references = references
        self.down_scheme = next(iter(references.values())).scheme
        self.assign_schemes(schemes)
        return [*self.chooser.metric_commands(live)]

    def take_codec_changes(self, round_number: int) -> tuple[CodecChange, ...]:
        return () if self.chooser is None else self.chooser.take_changes(round_number)

    def up_scheme_for(self, client: int) -> Scheme | None:
        """Return the codec that a call asks of this client; None if it is the job's."""
        if client not in self.schemes:
            return None
        up, _ = self.schemes[client]
        return None if up == self.up_scheme else up

    def record_call_size(self, clients: Iterable[int], model: ModelDelivery | None) -> None:
        """Record how many bytes these clients are sent, to measure their links.

        `model` is None if their answers will wait for more than this transfer, and so measure nothing.
        """
        if self.chooser is not None:
            for client in clients:
                down_bytes = None if model is None else self.reference_for(client).log.size_of(model)
                self.chooser.slots[client].down_bytes = down_bytes

    def record_arrival(self, client: int, seconds: float, update: Ref | None, metrics: Metrics) -> None:
        if self.chooser is not None and update is not None:
            up_bytes = update.size if isinstance(update, Blob) else 0
            self.chooser.record_arrival(client, seconds, metrics.get("busy_s"), up_bytes)

    # -- models ----------------------------------------------------------------------------

    def publish(self, weights: Ref, round_number: int) -> list[Command]:
        assert self.replica_log is not None
        used = {str(self.down_scheme), *(str(down) for _, down in self.schemes.values())}
        self.references = {name: reference for name, reference in self.references.items() if name in used}
        self.running_encodings = len(self.references)
        self.unpublished_weights = weights
        encode_ops = [
            reference.advance(weights, ("coded", round_number, name), codec_seed(self.seed, _SERVER_SLOT, round_number))
            for name, reference in self.references.items()
        ]
        return [*self.replica_log.pack_page_ops(("bound", round_number)), *encode_ops]

    def on_op_completed(self, event: OpCompleted) -> Ref | None:
        assert self.replica_log is not None
        match event.tag:
            case ("bound", _):
                self.replica_log.on_page_packed(event.refs)
            case ("rebuilt",):
                self.rebuilding = False
            case ("coded", _, str(name)):
                self.references[name].on_advanced(event.refs, event.numbers)
                self.running_encodings -= 1
                if name == str(self.down_scheme):
                    self.replica_log.add(self.main_reference)
                if not self.running_encodings:
                    weights, self.unpublished_weights = self.unpublished_weights, None
                    # An exact reference differs from the weights only by rounding, so continue from it.
                    return self.main_reference.current.weights if self.main_reference.is_exact else weights
        return None

    def as_received(self, weights: Ref) -> Ref:
        return self.main_reference.current.weights

    def delivery_for(self, client: int, held_digest: int | None = None) -> ModelDelivery:
        """Return the delivery that brings a client from `held_digest` to its newest reference model.

        `held_digest` defaults to the model that the client is assumed to hold. A model that is being rebuilt cannot be
        sent in full, so the client then gets an empty delivery and has to ask again.
        """
        if held_digest is None:
            held_digest = self.held_digests.get(client, self.broadcast_digest)
        delivery = self.reference_for(client).delivery_since(held_digest)
        if self.rebuilding and delivery.full_model is not None:
            return ModelDelivery(delivery.digest)
        return delivery

    def broadcast_delivery(self, clients: Collection[int]) -> ModelDelivery | None:
        """Return the last change for one message to all these clients; None if their codecs differ."""
        if len({self.schemes.get(client, (self.up_scheme, self.down_scheme)) for client in clients}) > 1:
            return None
        any_client = next(iter(clients), -1)
        reference = self.reference_for(any_client)
        self.broadcast_digest = reference.current.digest
        self.held_digests = {}
        self.record_call_size(clients, reference.latest_delivery())
        return self.delivery_for(any_client, reference.previous_digest)

    # -- updates ---------------------------------------------------------------------------

    def record_update_id(self, client: int, update_id: UpdateId | None) -> None:
        if update_id is not None:
            self.receipts.record_update(client, update_id)

    def add_update_op(
        self,
        aggregation: Aggregation,
        update: WeightedRef,
        template: Ref,
        into: Handle,
        tag: Tag,
        base: HeldModel | None = None,
    ) -> tuple[RunOp, Ref | None]:
        return decode_update_op(
            aggregation, update, template, into, tag, base, self.allowed_schemes, vote=self.vote_step > 0
        )

    def merge_op(
        self,
        aggregation: Aggregation,
        models: Sequence[WeightedRef],
        template: Ref,
        running_sum: Handle | None,
        tag: Tag,
        round_number: int,
    ) -> RunOp:
        return merge_decoded_op(
            aggregation,
            models,
            template,
            running_sum,
            tag,
            step=self.vote_step,
            seed=codec_seed(self.seed, _SERVER_SLOT, round_number),
        )

    def close_round(self, round_number: int, counted: Iterable[CountedUpdate]) -> None:
        fingerprints = [
            (client, update_round, update_id.fingerprint if update_id else 0)
            for client, update_round, update_id in counted
        ]
        oldest_open_round = max(0, round_number + 1 - self.receipts.late_rounds)
        self.receipts.close_round(round_number, fingerprints, oldest_open_round)

    # -- replicas --------------------------------------------------------------------------

    def state_for_replica(self) -> Self:
        """Return the channel for a checkpoint's replica, without the models that `rebuild` makes from `replica_log`."""
        return replace(self, references={})

    def rebuild(self, weights: Ref | None, layers: str = "") -> tuple[Ref | None, list[Command]]:
        """Make the reference models again after a restore from a replica.

        Without its exact weights, the server continues from the reference model, and their difference is lost.
        """
        if self.references or self.replica_log is None:
            return weights, []
        keeps_last_change = _needs_last_change(self.up_scheme, self.down_scheme)
        main, rebuild_op = self.replica_log.rebuild(self.down_scheme, keeps_last_change, ("rebuilt",), layers)
        self.references = {str(down): main.fork(down) for _, down in self.schemes.values()}
        self.references[str(self.down_scheme)] = main
        self.rebuilding = True
        if weights is None:
            self.receipts.record_lost_residual(self.replica_log.residual_norm)
            self.replica_log.residual_norm = 0.0
        return weights or main.current.weights, [rebuild_op]

    @property
    def round_metrics(self) -> Metrics:
        return self.receipts.round_metrics

    def status_note(self, live: Iterable[int] = ()) -> str:
        chooser_lines = self.chooser.status_lines(live) if self.chooser else []
        return "; ".join(filter(None, [*chooser_lines, self.receipts.status_note()]))


def decode_update_op(
    aggregation: Aggregation,
    update: WeightedRef,
    template: Ref,
    into: Handle,
    tag: Tag,
    base: HeldModel | None,
    allowed: Iterable[Scheme],
    vote: bool = False,
) -> tuple[RunOp, Ref | None]:
    """Return the op that decodes an update, as `PlainServerChannel.add_update_op` describes.

    Servers use this, and so do cluster heads that relay a server's models.
    """
    coded, weight = update
    # The ops call the update "add", the model that it must match "like", and its weight "n".
    refs = {"add": coded, "like": template}
    if base is not None:
        refs |= base.decoder_inputs
    params: OpParams = {"allowed": ",".join(map(str, allowed))}
    if aggregation.sums_updates_on_arrival:
        params = {**params, "n": weight, "vote": int(vote)}
        return RunOp("accumulate_coded", {**refs, "sum": into}, tag, params, {"sum": into}), None
    return RunOp("expand_update", refs, tag, params, {"weights": into}), into


def merge_decoded_op(
    aggregation: Aggregation,
    models: Sequence[WeightedRef],
    template: Ref,
    running_sum: Handle | None,
    tag: Tag,
    **vote_params: float,
) -> RunOp:
    """Return the op that makes one model of what `decode_update_op` has kept or added up.

    `running_sum` holds changes, not models.
    """
    if not aggregation.sums_updates_on_arrival:
        return merge_updates_op(aggregation, models, template, running_sum, tag)
    refs = {"weights": template}
    if running_sum is not None:
        refs["sum"] = running_sum
    return RunOp("apply_sum", refs, tag, dict(vote_params))


CallModel: TypeAlias = Ref | ModelDelivery
"""A model as a call carries it: either the full weights, or a delivery that leads to a reference model."""


class PlainClientChannel:
    """Trains on the call's model and sends the result as it is.

    Its docstrings define the interface of all client channels.
    """

    __slots__ = ()

    def fetch(self, model: CallModel, tag: Tag, layers: str = "") -> Ref | RunOp | None:
        """Return the weights of a call, or the next op towards them, after which `fetch` is called again.

        None means that the client must ask the server for the model.
        """
        return None if isinstance(model, ModelDelivery) else model

    def skip_training_op(
        self, round_number: int, model: CallModel, tag: Tag, up_scheme: Scheme | None = None
    ) -> RunOp | None:
        """Return the op of `encode` if the residual is to be sent without training, and otherwise None.

        That happens after several updates in a row were not counted.
        """
        return None

    def encode(
        self,
        round_number: int,
        model: CallModel,
        trained: Ref,
        tag: Tag,
        examples: int,
        metrics: Metrics,
        up_scheme: Scheme | None = None,
    ) -> RunOp | None:
        """Return the op that makes an update of the `trained` weights, or None if they are sent as they are.

        Args:
            model: The model with which the training began.
            examples: The number of examples in the training, which is kept with the update.
            metrics: The metrics of the training, which are kept with it too.
            up_scheme: The codec that the call asks for in place of the job's.
        """
        return None

    def status_note(self) -> str:
        """Return a remark for the user, or an empty string if there is none."""
        return ""


class CompressedClientChannel(Struct):
    """Follows the server's reference model, and encodes updates with error feedback."""

    slot: int
    up_scheme: Scheme = field(name="up")
    seed: int
    follower: ModelFollower
    residual: Residual
    first_model_done: bool = field(default=False, name="started")
    """Whether the op that makes the first model has ended, or this task cannot run it."""
    blocked: bool = False
    """Whether a call is waiting for that op, or for the server's answer."""
    pending_request_round: int = field(default=0, name="asked")
    """The round of the request to the server that is still unanswered, or 0 if there is none."""
    calls_received: int = field(default=0, name="calls")
    """The number of calls so far. The protocol maintains this field and the two above, if it needs them."""
    base: HeldModel | None = None
    examples: int = 0
    training_metrics: Metrics = field(default_factory=dict, name="measured")
    """`base`, `examples` and `training_metrics` belong to the update that is being encoded."""
    called_at: float | None = None
    """When the newest call arrived, in seconds of the job's clock. It is None unless the job sets `up: auto`."""

    @classmethod
    def from_job(cls, job: JobFile, slot: int) -> Self | None:
        """Return None unless the job compresses."""
        if (section := job.compression) is None:
            return None
        up, down = section.up_scheme or Scheme(), section.down_scheme or Scheme()
        residual = Residual(section.feedback and up.codec != "sign", job.stragglers.max_lateness)
        return cls(
            slot,
            up,
            job.seed,
            ModelFollower(_needs_last_change(up, down)),
            residual,
            called_at=0.0 if section.up == "auto" else None,
        )

    def record_delivery(
        self, model: ModelDelivery, receipt: Receipt | RoundReceipt | None, called_at: float | None = None
    ) -> None:
        """Record the model and the receipt of any message, even during a training.

        `called_at` is the current time if the message is a call.
        """
        self.follower.record_delivery(model)
        # The size of the model limits how many changes are kept. Only a Blob, a ref to stored bytes, knows its size.
        if not self.follower.log.model_bytes and isinstance(model.full_model, Blob):
            self.follower.log.model_bytes = model.full_model.size
        if self.called_at is not None and called_at is not None:
            self.called_at = called_at
        if isinstance(receipt, Receipt):
            self.residual.apply_receipt(receipt)
        elif receipt is not None:
            self.residual.apply_round_receipt(receipt, self.slot)

    def find_for_resend(self, round_number: int, model: CallModel) -> SentUpdate | None:
        """Return the update that was already made for this round and model, if there is one.

        Encoding a second one would take its values from the residual twice.
        """
        return self.residual.find_for_resend(round_number, _digest(model))

    def fetch(self, model: CallModel, tag: Tag, layers: str = "") -> Ref | RunOp | None:
        if (held := self.follower.find_model(_digest(model))) is not None:
            return held.weights
        if (follow_op := self.follower.follow_op(_digest(model), tag)) is not None:
            return follow_op
        return None if self.first_model_done else first_reference_op(tag, layers)

    def on_fetched(self, event: OpCompleted) -> None:
        """Handle the completion of an op from `fetch` or `first_reference_op`."""
        # `numbers` holds the op's metrics, and only the op that makes the first model reports a size.
        if "bytes" in event.numbers:
            self.follower.on_first_model(event.refs, event.numbers)
        else:
            self.follower.on_followed(event.refs, event.numbers)
        self.first_model_done = True

    def on_fetch_failed(self, model: CallModel) -> bool:
        """Record that a fetch op has failed, and return whether to try again.

        Trying again is useless if the model came in full.
        """
        full_model = self.follower.full_model
        self.first_model_done = True
        self.follower.on_follow_failed()
        return full_model is None or full_model.digest != _digest(model)

    def skip_training_op(
        self, round_number: int, model: CallModel, tag: Tag, up_scheme: Scheme | None = None
    ) -> RunOp | None:
        if not self.residual.should_skip_training:
            return None
        last_sent = self.residual.sent_updates[-1]
        return self.encode(
            round_number, model, self._held_model(model).weights, tag, last_sent.examples, last_sent.metrics, up_scheme
        )

    def encode(
        self,
        round_number: int,
        model: CallModel,
        trained: Ref,
        tag: Tag,
        examples: int,
        metrics: Metrics,
        up_scheme: Scheme | None = None,
    ) -> RunOp:
        self.base = self._held_model(model)
        self.examples = examples
        self.training_metrics = metrics
        seed = codec_seed(self.seed, self.slot, round_number)
        return self.residual.encode(trained, self.base, up_scheme or self.up_scheme, round_number, seed, tag)

    def on_encoded(self, round_number: int, event: OpCompleted, now: float) -> SentUpdate:
        """Handle the completion of the op from `encode`. The caller must checkpoint before it sends the update."""
        assert self.base is not None
        sent = self.residual.on_encoded(round_number, self.base, event.refs, event.numbers)
        if self.called_at is not None:
            self.training_metrics = {**self.training_metrics, "busy_s": now - self.called_at}
        sent.examples = self.examples
        sent.metrics = self.training_metrics
        self.base = None
        return sent

    def status_note(self) -> str:
        return self.residual.status_note()

    def _held_model(self, model: CallModel) -> HeldModel:
        """Return the model that a call refers to.

        A client that follows newer models while it trains passes its base model as a `HeldModel.full_delivery`.
        """
        if (held := self.follower.find_model(_digest(model))) is not None:
            return held
        assert isinstance(model, ModelDelivery)
        assert model.full_model is not None
        return HeldModel(model.digest, model.full_model, model.last_change)


ServerChannel: TypeAlias = PlainServerChannel | CompressedServerChannel
PLAIN_SERVER: Final = PlainServerChannel()


def _digest(model: CallModel) -> int:
    assert isinstance(model, ModelDelivery)
    return model.digest


def _needs_last_change(up: Scheme, down: Scheme) -> bool:
    """Whether the reference's last change must be kept. The tcs codec predicts from it which values change next."""
    return "tcs" in (up.codec, down.codec)
