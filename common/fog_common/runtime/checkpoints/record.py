"""The checkpoint record that a `SaveCheckpoint` command makes durable, and its encoding.

A record holds the state of a task's machine, the commands that followed the `SaveCheckpoint` in answer to the same
event, and the task's spool.

The state refers to tensors by refs. They are stored beside the record as blobs, which it names by their hashes. Only a
*transient handle*, a ref to a value that lives in one process, is stored without its value. A checkpoint of the root is
*safe* once it has been replicated to another node, or at once if no replica is kept.
"""

from __future__ import annotations

from functools import cache, reduce
from operator import or_
from typing import Any

import msgspec
from msgspec import Struct, field

from fog_common.compat.formats import CHECKPOINT_FORMAT, FormatError, check_format
from fog_common.errors import WireError
from fog_common.runtime.checkpoints.closed_rounds import ClosedRounds
from fog_common.runtime.machine import (
    Blob,
    Broadcast,
    Cancel,
    CloseRound,
    Command,
    Finish,
    Machine,
    ReportMetric,
    RollBack,
    RunOp,
    SaveCheckpoint,
    Send,
    SetTimer,
)
from fog_common.runtime.personalised_models import CollectionPolicy
from fog_common.runtime.ref_traversal import refs_in
from fog_common.runtime.refs import is_transient
from fog_common.transfer.blobs import Blobs, MemoryBlobs
from fog_common.transfer.frames import is_hash
from fog_common.wire.types import (
    CheckpointLabel,
    Finite,
    FleetItems,
    Items,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
    Task,
    decode_checked,
)


class Program(Struct, frozen=True):
    """What a host needs to know about a learning method. It is derived from `fog_learning.core.method.Method`."""

    machines: dict[str, type[Machine]]
    """The state machine class of each role."""
    messages: tuple[type[Struct], ...]
    talks_to: dict[str, tuple[str, ...]] | None = None
    """For each role, the roles to which its tasks may send. None allows every pair."""
    broadcasts_to: dict[str, tuple[str, ...]] | None = None
    """For each role, the roles to which its tasks may broadcast. None allows every pair."""
    lockstep: bool = False
    """Whether all tasks must resume from checkpoints with the same label."""
    serves: bool = False
    """Whether the job serves a model. Its tasks have no rounds or checkpoints, so a message stays valid even if tasks
    have moved to other nodes since it was sent.
    """
    collection_policy: CollectionPolicy | None = None
    """How the nodes' personalised models are collected at the end, or None if they are not."""
    format: int = CHECKPOINT_FORMAT
    """The format version of the job's checkpoints."""
    aggregating_roles: frozenset[str] = frozenset()
    """The roles that receive an update from each of many tasks."""
    checkpoints_calls: bool = False
    """Whether every model that the root sends in a call (the message that opens a round) is also in a checkpoint."""
    max_replica_bytes: int = 0
    """A higher limit on the replicas held for one other node. It is set on nodes that have the memory for models too
    large for the default limit.
    """
    checkpoint_interval_s: float = 0.0
    """The minimum time between two writes of the root's checkpoints."""
    replicate_first: bool = False
    """Whether messages that follow a checkpoint also wait for its replica, so that no task is ever restored to a state
    older than what it has sent (ADR 66).
    """
    paces_replicas: bool = False
    """Whether large replicas are sent less often than checkpoints are written (see `replicas.pacing`). The root must be
    the only task that has any.
    """

    def may_send(self, sender: str, role: str) -> bool:
        return self.talks_to is None or role in self.talks_to.get(sender, ())

    def may_broadcast(self, sender: str, role: str) -> bool:
        return self.broadcasts_to is None or role in self.broadcasts_to.get(sender, ())


BlobList = FleetItems[Blob]


class CheckpointRecord(Struct, frozen=True, omit_defaults=True):
    """One checkpoint of one task.

    `machine`, `pending_commands` and `spool` are msgpack encodings of typed structs, whose refs are blobs or transient
    handles. `label` is -1 if a rollback took the task back to its start, which needs no state. `job_now` and `wake_at`
    (the pending timer) count the seconds for which the job has run. For a root task, `rounds` encodes the completed
    rounds that the coordinator has not acknowledged. `blobs` includes the pages, which are the blobs that hold older
    rounds and older spooled messages (`spool_pages`).

    The `name=` strings are the field names on the disk.
    """

    task: Task
    role: ShortStr
    label: CheckpointLabel
    job_now: NonNegativeFloat
    machine: bytes
    pending_commands: bytes = field(name="rest")
    spool: bytes = field(name="kept")
    blobs: BlobList
    wake_at: Finite | None = None
    rounds: bytes = b""
    spool_pages: BlobList = field(default=(), name="spooled")
    root_safe_label: CheckpointLabel | None = field(default=None, name="covered")
    """In a lockstep method, the newest safe label of the root that the task knew. The task's checkpoints since then are
    retained along with this one (see `checkpoints.index.labels_to_keep`).
    """
    replica_machine: bytes | None = field(default=None, name="lean")
    """The smaller state for the replica, if `Machine.state_for_replica` gives one. It is empty in the replica itself.
    """
    local_only_blobs: BlobList = field(default=(), name="local")
    """The blobs that the replica leaves out."""
    format: NonNegativeInt = 0
    """The format version. It is 0 in versions 1 and 2, which `fog_learning.migrations` tells apart."""
    anchors: Items[CheckpointLabel] | None = None
    """See `SaveCheckpoint.anchors`."""

    @property
    def is_replicated(self) -> bool:
        return self.anchors is None or self.label in self.anchors

    def digests(self) -> set[str]:
        return {blob.digest for blob in self.blobs}


def empty_record(task: str, role: str, root_safe_label: int | None = None) -> CheckpointRecord:
    """Return the record of a task without state. A disk that stores it drops the task's other checkpoints."""
    return CheckpointRecord(
        task, role, -1, 0.0, b"", b"", b"", (), root_safe_label=root_safe_label, format=CHECKPOINT_FORMAT
    )


_encoder = msgspec.msgpack.Encoder()
_map_decoder = msgspec.msgpack.Decoder(dict[str, Any])
_record_decoder = msgspec.msgpack.Decoder(CheckpointRecord)
_commands_decoder = msgspec.msgpack.Decoder(
    list[Send | Broadcast | RunOp | Cancel | SetTimer | SaveCheckpoint | RollBack | CloseRound | ReportMetric | Finish]
)


class _NoMessage(Struct):
    """The placeholder message type of a method that has no messages. Decoding it always fails."""

    def __post_init__(self) -> None:
        raise ValueError("the method has no messages")


class MethodCodec:
    """Encodes and decodes the machines, messages and checkpoints of one method, with their types."""

    def __init__(self, program: Program) -> None:
        self._message_decoder = decoder_of(*(program.messages or (_NoMessage,)))
        self._message_union: Any = self._message_decoder.type
        self._machines = program.machines
        self.format = program.format

    def encode_message(self, message: Struct) -> bytes:
        return _encoder.encode(message)

    def decode_message(self, body: bytes) -> Any:
        """Decode a message. Raises `WireError` if the body is not a message of this method."""
        return decode_checked(self._message_decoder, body, "message of a task")

    def encode_record(
        self,
        task: str,
        role: str,
        label: int,
        job_now: float,
        machine: Machine,
        pending_commands: list[Command],
        spool: list[Send],
        wake_at: float | None,
        rounds: tuple[bytes, tuple[Blob, ...]] = (b"", ()),
        spool_pages: tuple[Blob, ...] = (),
        root_safe_label: int | None = None,
    ) -> CheckpointRecord:
        """Build the record of a checkpoint.

        Every ref in `machine`, `pending_commands` and `spool` must already be a blob or a transient handle. `rounds`
        comes from `ClosedRounds.to_checkpoint`, and `spool` and `spool_pages` come from `Spool.to_checkpoint`.
        """
        encoded_rounds, round_pages = rounds
        refs = refs_in((machine, pending_commands, spool, round_pages, spool_pages))
        blobs = {ref.digest: ref for ref in refs if isinstance(ref, Blob)}
        replica_machine = machine.state_for_replica()
        local_only_blobs: tuple[Blob, ...] = ()
        if replica_machine is not None:
            replica_refs = refs_in((replica_machine, pending_commands, spool, round_pages, spool_pages))
            omitted_blobs = set(blobs.values()).difference(replica_refs)
            local_only_blobs = tuple(sorted(omitted_blobs, key=lambda blob: blob.digest))
        return CheckpointRecord(
            task=task,
            role=role,
            label=label,
            job_now=job_now,
            machine=_encoder.encode(machine),
            pending_commands=_encoder.encode(pending_commands),
            spool=_encoder.encode(spool),
            blobs=tuple(blobs[digest] for digest in sorted(blobs)),
            wake_at=wake_at,
            rounds=encoded_rounds,
            spool_pages=spool_pages,
            root_safe_label=root_safe_label,
            replica_machine=None if replica_machine is None else _encoder.encode(replica_machine),
            local_only_blobs=local_only_blobs,
            format=self.format,
        )

    def check(self, record: CheckpointRecord, blobs: Blobs | None = None) -> None:
        """Check that this version of the method can continue from a checkpoint.

        Args:
            blobs: The store with its blobs. If given, the pages of its spool are checked too.

        Raises:
            WireError: The record cannot be decoded, needs a blob that it does not list, or sends a transient value.
        """
        if record.format > CHECKPOINT_FORMAT:
            raise WireError(
                f"checkpoint of {record.task}: it has format version {record.format}, "
                f"and this foglearn reads versions 1 to {CHECKPOINT_FORMAT}"
            )
        if record.label < 0:
            return
        pages = [blobs.get(page.digest) for page in record.spool_pages] if blobs is not None else []
        try:
            spool = [*self.decode_spool(record), *(send for page in pages for send in self.decode_sends(page or b""))]
            state_refs = [ref for ref in refs_in(self.decode_machine(record)) if not is_transient(ref)]
            state_refs += refs_in([spool, ClosedRounds(MemoryBlobs(), record.rounds).pages, record.spool_pages])
            pending_commands = self.decode_pending_commands(record)
        except (msgspec.MsgspecError, KeyError, ValueError, RecursionError) as error:
            raise WireError(f"checkpoint of {record.task}: {error}") from None
        listed_blobs = set(record.blobs)
        command_blobs = [ref for ref in refs_in(pending_commands) if isinstance(ref, Blob)]
        if any(ref not in listed_blobs for ref in (*state_refs, *command_blobs)):
            raise WireError(f"checkpoint of {record.task}: it needs a value that it does not list")
        non_op_commands = [command for command in pending_commands if not isinstance(command, RunOp)]
        if any(map(is_transient, refs_in(non_op_commands))):
            raise WireError(f"checkpoint of {record.task}: it sends a transient value")

    def decode_machine(self, record: CheckpointRecord) -> Machine:
        machine: Machine = decoder_of(self._machines[record.role]).decode(record.machine)
        return machine

    def decode_pending_commands(self, record: CheckpointRecord) -> list[Command]:
        return [self._with_typed_message(command) for command in _commands_decoder.decode(record.pending_commands)]

    def decode_spool(self, record: CheckpointRecord) -> list[Send]:
        """Decode the spooled messages in the record itself, without those in pages."""
        return self.decode_sends(record.spool)

    def decode_sends(self, content: bytes | memoryview) -> list[Send]:
        """Decode the messages of a spool or of one of its pages."""
        commands = map(self._with_typed_message, _commands_decoder.decode(content))
        return [command for command in commands if isinstance(command, Send)]

    def _with_typed_message(self, command: Command) -> Command:
        if isinstance(command, Send | Broadcast):
            return msgspec.structs.replace(command, message=msgspec.convert(command.message, self._message_union))
        return command


def encode(record: CheckpointRecord) -> bytes:
    return _encoder.encode(record)


def decode(content: bytes | memoryview) -> CheckpointRecord:
    """Decode a record. Raises `WireError` if the content is not one, as with a torn write or an unrelated file."""
    record = decode_checked(_record_decoder, content, "checkpoint record")
    check_blob_names(record)
    return record


def read(content: bytes, where: str) -> CheckpointRecord:
    """Decode a checkpoint file. In every version it is one msgpack map, whose key `format` gives the version.

    Args:
        where: How error messages should refer to the file.

    Raises:
        FormatError: The file is intact, but of a newer or unknown version.
        WireError: The file is damaged.
    """
    stored = decode_checked(_map_decoder, content, "checkpoint record")
    if "format" in stored:
        check_format(where, stored["format"], CHECKPOINT_FORMAT)
        return decode(content)
    try:
        return decode(content)
    except WireError as error:
        raise unknown_version_error(where, error) from None


def unknown_version_error(where: str, error: WireError) -> FormatError:
    """Make the error for a checkpoint whose fields are those of no version that this release reads."""
    return FormatError(
        f"{where} comes from another version of foglearn: its format version is unknown, and this foglearn reads "
        f"versions 1 to {CHECKPOINT_FORMAT} ({error}). It is left as it is; continue with the release that wrote it"
    )


def check_blob_names(record: CheckpointRecord) -> None:
    """Raise `WireError` if a blob is listed twice or is not named by a hash. The names become file names."""
    if not all(is_hash(blob.digest) for blob in record.blobs) or len(record.digests()) < len(record.blobs):
        raise WireError(f"checkpoint of {record.task}: a blob is named twice, or not by its hash")


@cache
def decoder_of(*types: type[Struct]) -> msgspec.msgpack.Decoder[Any]:
    """Return a decoder for the union of these types. All hosts of a process share it."""
    union: Any = reduce(or_, types)
    return msgspec.msgpack.Decoder(union)
