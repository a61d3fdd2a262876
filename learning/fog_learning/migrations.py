"""Converts checkpoints of earlier format versions, so that a job can resume after an upgrade.

A task's checkpoint holds the fields of its state machine ("machine"), the commands that it had yet to carry out, and
its spool. The checkpoint's label is its round number.

Up to version 4, the trunk of `fcddt` stored some fields of the step that had just ended, which are skipped.

Versions 2 and 3 have the fields of version 4, except in compressed jobs of the method `fog` (aggregation in a tree of
clusters, each led by a head) and of asynchronous ("buffered") rounds. There, each kind of task stored its channel, the
state of the compression of models and updates, in a different form under the key "coding".

Version 1 had five methods, whose roots kept the job's history in their state. Such a checkpoint is converted by
building a new task and copying in what had been learned: the weights, the optimiser state, the layers that a node keeps
to itself, and the closed rounds. The round that was open is started again, so its messages are dropped. Every trainer
repeats a round from the state with which it first began it.

The strings in this module are field names as they were stored, so they keep an older vocabulary, in which "rating"
means evaluation. The `field(name=...)` declarations of each machine give the current names.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec
from msgspec import Struct, field
from msgspec.structs import fields, replace

from fog_common.errors import WireError
from fog_common.runtime.checkpoints.closed_rounds import encode_rounds
from fog_common.runtime.checkpoints.record import CheckpointRecord, MethodCodec
from fog_common.runtime.machine import Command, Finish, Machine, Peer, RoundRecord, RunOp, Send
from fog_learning.compression.channel import CompressedClientChannel, CompressedServerChannel
from fog_learning.compression.messages import ModelDelivery
from fog_learning.core.round_log import RoundLog
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.methods.centralized.center import Center
from fog_learning.methods.fcddt.trunk import Trunk
from fog_learning.methods.fog.aggregator import Aggregator
from fog_learning.methods.fog.root import Root
from fog_learning.methods.fog.trainer import LeafTrainer
from fog_learning.methods.gossip.messages import RoundReport
from fog_learning.methods.gossip.observer import Observer
from fog_learning.methods.gossip.peer import GossipPeer
from fog_learning.protocols.buffered.server import BufferServer
from fog_learning.protocols.buffered.trainer import BufferTrainer
from fog_learning.protocols.star.server import Server
from fog_learning.protocols.star.trainer import Trainer
from fog_learning.protocols.tree.head import ClusterHead
from fog_learning.protocols.tree.messages import Child
from fog_learning.validation.job_reader import resolve_method


class _V1Checkpoint(Struct):
    """A checkpoint of version 1 while it is converted."""

    label: int
    state: dict[str, Any]
    remaining_commands: list[Command] = field(name="rest")
    spooled_sends: list[Send] = field(name="kept")
    closed_rounds: list[RoundRecord] = field(default_factory=list, name="closed")
    """The rounds that move out of the machine's state into the checkpoint record."""

    def copy_fields(self, target: Struct, *names: str) -> None:
        """Set fields of the target to the stored values. `names` are the stored names, not those of the attributes."""
        by_stored_name = {info.encode_name: info for info in fields(target)}
        for name in names:
            target_field = by_stored_name[name]
            setattr(target, target_field.name, msgspec.convert(self.state[name], target_field.type))

    def fill_round_log(
        self,
        round_log: RoundLog,
        round_number: int,
        awaiting_evaluation: Iterable[Any],
        never_evaluated: Iterable[Any] = (),
    ) -> None:
        """Move the stored history into a round log whose current round is `round_number`.

        `awaiting_evaluation` holds the records of rounds that are still to be evaluated, and `never_evaluated` those of
        rounds that will not be.
        """
        history = sorted(
            msgspec.convert([*self.state["history"], *never_evaluated], list[RoundRecord]),
            key=lambda record: record.round,
        )
        round_log.round = round_number
        round_log.newest = history[-1] if history else None
        # `unrated` rounds await evaluation, and `rated` ones are complete but wait for an older one.
        round_log.unrated = {
            record.round: record
            for record in msgspec.convert([stored for stored in awaiting_evaluation if stored], list[RoundRecord])
        }
        first_pending_round = min(round_log.unrated, default=round_number + 1)
        round_log.rated = {record.round: record for record in history if record.round > first_pending_round}
        # The job is over if the root was about to finish it.
        round_log.over = any(isinstance(command, Finish) for command in self.remaining_commands)
        self.closed_rounds = [record for record in history if record.round < first_pending_round]

    def drop_open_round(self) -> None:
        """Keep only what belongs to the closed round: its evaluation, or the end of the job."""
        self.remaining_commands = [
            command
            for command in self.remaining_commands
            if isinstance(command, Finish) or (isinstance(command, RunOp) and command.op == "evaluate")
        ]
        self.spooled_sends = []


def _convert_server(server: Server, old: _V1Checkpoint) -> None:
    # "branch" is a hash of the updates in the model, "moments" the optimiser's state, "heard" the slots whose updates
    # arrived in each round, and "late" the updates that missed their round.
    old.copy_fields(server, "weights", "branch", "moments", "heard", "late")
    server.received_slots.pop(old.label + 1, None)
    server.closing_policy.recent_arrivals = old.state["recent"]
    server.phase = "rating" if old.state["phase"] == "rating" else "idle"
    old.fill_round_log(server.round_log, old.label, [old.state["unrated"]])
    old.drop_open_round()


def _convert_trainer(trainer: Trainer, old: _V1Checkpoint) -> None:
    # "newest" is the last round that the trainer began. "own" and "grown" are its state before and after round "at".
    old.copy_fields(trainer, "newest", "branch", "own", "grown", "at")
    old.drop_open_round()


def _convert_center(center: Center, old: _V1Checkpoint) -> None:
    """Convert the task of centralised training, to which all nodes send their data."""
    old.copy_fields(center, "weights", "opt", "sources", "samples", "counts")
    center.phase = "training"
    center.task_by_slot = {slot: task for task, slot in center.sources.items()}
    old.fill_round_log(center.round_log, old.state["round"], [old.state["unrated"]])


def _convert_trunk(trunk: Trunk, old: _V1Checkpoint) -> None:
    """Convert the task that trains the later layers of a split model."""
    old.copy_fields(trunk, "number", "attempt", "local", "trunk", "opt")
    trunk.phase = "ending" if old.state["phase"] == "ending" else "idle"
    old.fill_round_log(trunk.round_log, old.label, [old.state["unrated"]])


def _convert_root(root: Root, old: _V1Checkpoint) -> None:
    """Convert the top of a `fog` tree."""
    # "base" is the full model.
    old.copy_fields(root, "weights", "base")
    root.head.size_bytes = old.state["head"]["size_bytes"]
    root.head.closing_policy.recent_arrivals = old.state["head"]["recent"]
    root.phase = "rating" if old.state["phase"] == "rating" else "idle"
    _keep_child_heads(root.head, old)
    awaiting_evaluation = old.state["unrated"]
    old.fill_round_log(
        root.round_log,
        old.label,
        [record for record in awaiting_evaluation if record["round"] == old.label],
        [record for record in awaiting_evaluation if record["round"] < old.label],
    )
    old.drop_open_round()


def _convert_aggregator(aggregator: Aggregator, old: _V1Checkpoint) -> None:
    """Convert an inner node of a `fog` tree."""
    # "base" is the full model, "basis" its round, "period" the number of rounds within the cluster for each round of
    # its parent, and "saved" the label of the last checkpoint.
    old.copy_fields(aggregator, "newest", "base", "basis", "period", "saved")
    aggregator.head.closing_policy.recent_arrivals = old.state["head"]["recent"]
    _keep_child_heads(aggregator.head, old)
    old.drop_open_round()


def _keep_child_heads(head: ClusterHead, old: _V1Checkpoint) -> None:
    """Keep the children that are cluster heads, so that the next round waits for one that starts after this task."""
    head.children = {
        name: Child("", is_head=True) for name in old.state["head"]["children"] if name.startswith("aggregator-")
    }


def _convert_leaf(leaf: LeafTrainer, old: _V1Checkpoint) -> None:
    """Convert a trainer of a `fog` tree, whose fields mean the same as in the converters above."""
    old.copy_fields(leaf, "newest", "own", "grown", "at", "basis", "saved")
    old.drop_open_round()


def _convert_observer(observer: Observer, old: _V1Checkpoint) -> None:
    """Convert the task that records the rounds of gossip learning from the reports of the peers."""
    # "told" is each peer's progress, "ahead" what it reported early, and "asked" the requests for a peer's model.
    old.copy_fields(observer, "peers", "told", "ahead", "reports", "asked", "result")
    observer.reports = {
        round_number: {peer: _without_sketch(report) for peer, report in reports.items()}
        for round_number, reports in observer.reports.items()
    }
    old.fill_round_log(observer.round_log, old.state["round"], old.state["measuring"].values())


def _convert_peer(peer: GossipPeer, old: _V1Checkpoint) -> None:
    old.copy_fields(peer, "done", "new", "weights", "examples", "loss", "begun")
    peer.sync_number = old.state["meetings"]
    reports = [
        command
        for command in (*old.spooled_sends, *old.remaining_commands)
        if isinstance(command, Send) and isinstance(command.message, RoundReport)
    ]
    old.remaining_commands = []
    old.spooled_sends = [replace(send, message=_without_sketch(send.message)) for send in reports]


def _without_sketch(report: RoundReport) -> RoundReport:
    """Drop the sketch, a short summary of a peer's model by which the observer measures how much the peers disagree.

    Version 1 scaled it by the peer's averaging weight, which the observer would take for disagreement.
    """
    return replace(report, sketch=None)


_V1_CONVERTERS: Final[
    dict[type[Machine], tuple[Callable[[dict[str, Any]], bool], Callable[[Any, _V1Checkpoint], None]]]
] = {
    Server: (lambda state: "history" in state, _convert_server),
    Trainer: (lambda state: "stock" not in state, _convert_trainer),
    Center: (lambda state: "history" in state, _convert_center),
    Trunk: (lambda state: "history" in state, _convert_trunk),
    Root: (lambda state: "history" in state, _convert_root),
    Aggregator: (lambda state: "calling" not in state["head"], _convert_aggregator),
    LeafTrainer: (lambda state: "stock" not in state, _convert_leaf),
    Observer: (lambda state: "history" in state, _convert_observer),
    GossipPeer: (lambda state: "meetings" in state, _convert_peer),
}
"""For each machine, a test of whether its stored fields are of version 1, and the function that converts them.

Each test looks for a field that only version 1 had, or that it lacked.
"""


def _stored_server_channel(job: JobFile, old: dict[str, Any], **extra_fields: Any) -> dict[str, Any]:
    """Return the stored form of a server's channel that continues from the fields in `old`.

    "reference" is the approximation of the model that the clients hold, "trail" the log of its compressed changes, and
    "down" the codec from server to clients. "receipts" records which updates have been counted.
    """
    fresh_fields = _to_stored_fields(CompressedServerChannel.from_job(job))
    references = {} if old["reference"] is None else {str(msgspec.convert(old["down"], Scheme)): old["reference"]}
    return {**fresh_fields, "references": references, "trail": old["trail"], **extra_fields}


def _stored_client_channel(job: JobFile, slot: int, **stored: Any) -> dict[str, Any]:
    """Return the stored form of a new client channel, with the fields in `stored` replaced.

    "follower" tracks the server's model by applying its compressed changes, "residual" is the error feedback, and
    "started" (formerly also "drawn") says that the task is done with making the first model.
    """
    return {**_to_stored_fields(CompressedClientChannel.from_job(job, slot)), **stored}


def _to_stored_fields(value: Struct | None) -> dict[str, Any]:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=dict[str, Any])


def _convert_buffer_server(state: dict[str, Any], job: JobFile) -> None:
    old = state["coding"]
    # "cast" is the digest of the last broadcast model, and "told" that of the model which each client holds.
    state["coding"] = _stored_server_channel(job, old, receipts=old["receipts"], cast=old["first"], told=old["holds"])


def _convert_buffer_trainer(state: dict[str, Any], job: JobFile) -> None:
    old = state["coding"]
    channel = _stored_client_channel(
        job, state["slot"], follower=old["follower"], residual=old["residual"], started=old["drawn"]
    )
    # "made" holds the updates that the trainer remembers, and "saves" is its number of checkpoints.
    state |= {"coding": channel, "made": old["made"], "saves": old["saves"]}


def _convert_fog_channels(state: dict[str, Any], job: JobFile) -> None:
    """Convert the channel of a root, an aggregator or a leaf trainer of the method `fog`."""
    old = state["coding"]
    # A head's "intake" receives its members' updates. It now has a list of allowed codecs, where "up" was the only one.
    if member_coding := state.get("head", {}).get("intake", {}).get("coding"):
        member_coding["allowed"] = [member_coding["up"]]
    if "accounts" in old:  # the root, which keeps this record of the tasks that send compressed updates
        state["coding"] = _stored_server_channel(job, old, receipts=old["accounts"]["receipts"])
        state["senders"] = old["accounts"]
        return
    # "member" is the side of the task that faces its head. See `_stored_client_channel` for its fields.
    member = old["member"]
    # An aggregator has no slot, so a hash of its task id ("me") seeds its codec.
    slot = state["slot"] if "slot" in state else zlib.crc32(state["me"].encode())
    channel = _stored_client_channel(job, slot, follower=member["follower"], started=member["started"])
    if "slot" not in state:  # an aggregator
        state["residual"] = {**old["residual"], "learner": old.get("learner", False)}
    else:
        channel["residual"] = old["residual"]
        # The commands that follow the checkpoint may encode just the error-feedback residual. For that, the channel
        # needs the model of the request that the trainer is working on ("doing").
        if model := (state["doing"] or {}).get("model"):
            base = msgspec.convert(model, ModelDelivery)
            last_sent = (old["residual"]["sent"] or [{}])[-1]
            channel |= {
                "base": (base.digest, base.full_model, base.last_change),
                "examples": last_sent.get("examples", 0),
                "measured": last_sent.get("numbers", {}),
            }
    state["coding"] = {**member, "channel": channel}


_V3_CONVERTERS: Final[dict[type[Machine], Callable[[dict[str, Any], JobFile], None]]] = {
    BufferServer: _convert_buffer_server,
    BufferTrainer: _convert_buffer_trainer,
    Root: _convert_fog_channels,
    Aggregator: _convert_fog_channels,
    LeafTrainer: _convert_fog_channels,
}
"""For each machine, the function that converts its fields of version 2 or 3 in place, if it uses compression."""


def _convert_channel_state(
    record: CheckpointRecord, job: JobFile, codebook: MethodCodec, machine: type[Machine]
) -> CheckpointRecord:
    """Convert a checkpoint of version 2 or 3, together with the smaller state that is replicated to another node."""

    def convert(content: bytes) -> bytes:
        state = msgspec.msgpack.decode(content)
        if not state.get("coding"):
            return content
        _V3_CONVERTERS[machine](state, job)
        converted_record = replace(record, machine=msgspec.msgpack.encode(state))
        return msgspec.msgpack.encode(codebook.decode_machine(converted_record))

    if machine not in _V3_CONVERTERS:
        return record
    return replace(
        record,
        machine=convert(record.machine),
        replica_machine=record.replica_machine and convert(record.replica_machine),
        format=codebook.format,
    )


def convert_checkpoint(record: CheckpointRecord, job: JobFile, codebook: MethodCodec) -> CheckpointRecord:
    """Convert a checkpoint to the current format. The result refers to no blob (stored tensor data) that is new.

    `codebook` encodes and decodes the checkpoints of the job's method.

    Raises:
        WireError: The record's fields match no known version.
    """
    # A negative label marks a task that was rolled back to its start, so there is nothing to convert. Nor is there
    # in version 4, whose decoder skips the fields that are gone.
    if record.format >= 4 or record.label < 0:
        return record
    method, plan = resolve_method(job)
    try:
        machine_type = method.role(record.role).machine
        # `format` is 0 in both versions 1 and 2, so these are told apart by their fields.
        if record.format or machine_type not in _V1_CONVERTERS:
            return _convert_channel_state(record, job, codebook, machine_type)
        is_version_1, convert = _V1_CONVERTERS[machine_type]
        state = msgspec.msgpack.decode(record.machine)
        if not is_version_1(state):
            return _convert_channel_state(record, job, codebook, machine_type)
        old = _V1Checkpoint(
            record.label, state, codebook.decode_pending_commands(record), codebook.decode_spool(record)
        )
        machine = method.build(job, plan, _peer_from_state(record, state))
        convert(machine, old)
    except (msgspec.MsgspecError, LookupError, TypeError, ValueError, StopIteration) as error:
        raise WireError(f"save of {record.task}: {type(error).__name__}: {error}") from None
    rounds = (encode_rounds(old.closed_rounds), ())
    return codebook.encode_record(
        record.task,
        record.role,
        record.label,
        record.job_now,
        machine,
        old.remaining_commands,
        old.spooled_sends,
        None,
        rounds,
    )


def _peer_from_state(record: CheckpointRecord, state: dict[str, Any]) -> Peer:
    """Derive the task's place in the job from its state. A node that only holds a replica may not know it otherwise."""
    parent = state["member"]["head"] if "member" in state else ""
    layer = int(record.task.split("-")[1]) if record.role == "aggregator" else 0  # aggregator-LAYER-NUMBER
    return Peer(record.task, record.role, state.get("slot", -1), "", "", "", parent=parent, layer=layer)
