"""The record that a `SaveCheckpoint` makes durable: a task's state, the commands behind the Save, and its spool."""

from __future__ import annotations

from functools import cache
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct, field

from fog_common.compat.formats import CHECKPOINT_FORMAT, FORMAT, FormatError, check_format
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
    MAX_FLEET_ITEMS,
    CheckpointLabel,
    Finite,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
    Task,
    decode_checked,
)


class Program(Struct, frozen=True):
    """The part of a method that a host needs; made from fog_learning.core.method.Method."""

    machines: dict[str, type[Machine]]
    """role -> machine type"""
    messages: tuple[type[Struct], ...]
    talks_to: dict[str, tuple[str, ...]] | None = None
    """role -> roles to which its tasks may send; None: every role to every other."""
    broadcasts_to: dict[str, tuple[str, ...]] | None = None
    """The same for casts."""
    lockstep: bool = False
    """See Method."""
    serves: bool = False
    """Its tasks have no rounds and no Saves, so that a letter of an older view still counts."""
    collection_policy: CollectionPolicy | None = None
    """None: the job collects no models of its nodes."""
    format: int = FORMAT
    """The version of the job's checkpoints."""
    aggregating_roles: frozenset[str] = frozenset()
    """Roles that take an update from each of many tasks."""
    checkpoints_calls: bool = False
    """Each model that the root sends is in one of its checkpoints."""
    max_replica_bytes: int = 0
    """Room for the replicas of one other node, on a node whose memory takes models for which the usual room is too small."""
    checkpoint_interval_s: float = 0.0
    """Least time between two checkpoints of the root that are written."""
    replicate_first: bool = False
    """Messages behind a checkpoint wait for its replica too, so that no task falls back behind what it has sent (ADR 66)."""

    def may_send(self, sender: str, role: str) -> bool:
        return self.talks_to is None or role in self.talks_to.get(sender, ())

    def may_broadcast(self, sender: str, role: str) -> bool:
        return self.broadcasts_to is None or role in self.broadcasts_to.get(sender, ())


BlobList = Annotated[tuple[Blob, ...], Meta(max_length=MAX_FLEET_ITEMS)]


class CheckpointRecord(Struct, frozen=True, omit_defaults=True):
    """One Save. machine, rest (commands behind the Save) and kept (the spool) are msgpack of typed structs whose refs are blobs or transient.

    label: -1 if a Rewind took the task back to its beginning, which needs no state. job_now, wake_at: seconds of job time. rounds: of a root task, from
    ClosedRounds.to_checkpoint; its pages are among the blobs, as are those of the spool (`spool_pages`).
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
    """Of a lockstep method: the root's newest safe Save that was known. The task's Saves since then stay beside this one (checkpoints.index.kept)."""
    replica_machine: bytes | None = field(default=None, name="lean")
    """The machine for the copy, if that is another (Machine.state_for_replica); empty in the copy itself."""
    local_only_blobs: BlobList = field(default=(), name="local")
    """Blobs that the copy lacks."""
    format: NonNegativeInt = 0
    """The format version; 0 in versions 1 and 2, which fog_learning.migrations tells apart."""

    def digests(self) -> set[str]:
        return {blob.digest for blob in self.blobs}


_encoder = msgspec.msgpack.Encoder()
_map_decoder = msgspec.msgpack.Decoder(dict[str, Any])
_record_decoder = msgspec.msgpack.Decoder(CheckpointRecord)
_commands_decoder = msgspec.msgpack.Decoder(
    list[Send | Broadcast | RunOp | Cancel | SetTimer | SaveCheckpoint | RollBack | CloseRound | ReportMetric | Finish]
)


class _NoMessage(Struct):
    """Stands for the messages of a method that has none: no bytes decode to it."""

    def __post_init__(self) -> None:
        raise ValueError("the method has no messages")


class MethodCodec:
    """Typed encoding of one method's machines and messages."""

    def __init__(self, program: Program) -> None:
        self._message_decoder = decoder_of(*(program.messages or (_NoMessage,)))
        self._message_union: Any = self._message_decoder.type
        self._machines = program.machines
        self.format = program.format

    def encode_message(self, message: Struct) -> bytes:
        return _encoder.encode(message)

    def decode_message(self, body: bytes) -> Any:
        """WireError if the body is not a message of the method."""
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
        """All refs in machine, rest and kept must be blobs already, or transient. rounds: as of ClosedRounds.to_checkpoint; kept, spooled: as of Spool.to_checkpoint."""
        blobs = {
            blob.digest: blob
            for blob in refs_in((machine, pending_commands, spool, rounds[1], spool_pages))
            if isinstance(blob, Blob)
        }
        replica_machine = machine.state_for_replica()
        replica_refs = (
            ()
            if replica_machine is None
            else refs_in((replica_machine, pending_commands, spool, rounds[1], spool_pages))
        )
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
            rounds=rounds[0],
            spool_pages=spool_pages,
            root_safe_label=root_safe_label,
            replica_machine=None if replica_machine is None else _encoder.encode(replica_machine),
            local_only_blobs=()
            if replica_machine is None
            else tuple(sorted(set(blobs.values()).difference(replica_refs), key=lambda blob: blob.digest)),
            format=self.format,
        )

    def check(self, record: CheckpointRecord, blobs: Blobs | None = None) -> None:
        """WireError if this version of the method cannot go on from the Save, or it needs a blob that it does not list.

        blobs: its blobs; then the older part of its spool is read, too.
        """
        if record.format > CHECKPOINT_FORMAT:
            raise WireError(
                f"checkpoint of {record.task}: it has format version {record.format}, and this foglearn reads versions 1 to {CHECKPOINT_FORMAT}"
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
        if any(ref not in listed_blobs for ref in state_refs) or any(
            ref not in listed_blobs for ref in refs_in(pending_commands) if isinstance(ref, Blob)
        ):
            raise WireError(f"checkpoint of {record.task}: it needs a value that it does not list")
        if any(map(is_transient, refs_in([command for command in pending_commands if not isinstance(command, RunOp)]))):
            raise WireError(f"checkpoint of {record.task}: it sends a transient value")

    def decode_machine(self, record: CheckpointRecord) -> Machine:
        machine: Machine = decoder_of(self._machines[record.role]).decode(record.machine)
        return machine

    def decode_pending_commands(self, record: CheckpointRecord) -> list[Command]:
        return [self._with_typed_message(command) for command in _commands_decoder.decode(record.pending_commands)]

    def decode_spool(self, record: CheckpointRecord) -> list[Send]:
        """The spool without its pages."""
        return self.decode_sends(record.spool)

    def decode_sends(self, content: bytes | memoryview) -> list[Send]:
        """Messages of a spool."""
        return [
            send
            for command in _commands_decoder.decode(content)
            if isinstance(send := self._with_typed_message(command), Send)
        ]

    def _with_typed_message(self, command: Command) -> Command:
        if isinstance(command, Send | Broadcast):
            return msgspec.structs.replace(command, message=msgspec.convert(command.message, self._message_union))
        return command


def encode(record: CheckpointRecord) -> bytes:
    return _encoder.encode(record)


def decode(content: bytes | memoryview) -> CheckpointRecord:
    """WireError if the content is not a record (a torn or foreign file)."""
    record = decode_checked(_record_decoder, content, "checkpoint record")
    check_blob_names(record)
    return record


def read(content: bytes, where: str) -> CheckpointRecord:
    """Decode the file of a checkpoint. In every version that is one msgpack map, and its key `format` names the version.

    Raises:
        FormatError: The file is whole, but of a newer or unknown version.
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
        f"{where} comes from another version of foglearn: its format version is unknown, and this foglearn reads versions 1 to {CHECKPOINT_FORMAT} "
        f"({error}). It is left as it is; continue with the release that wrote it"
    )


def check_blob_names(record: CheckpointRecord) -> None:
    """WireError if the record names a blob otherwise than by its hash, or twice: names become those of files."""
    if not all(is_hash(blob.digest) for blob in record.blobs) or len(record.digests()) < len(record.blobs):
        raise WireError(f"checkpoint of {record.task}: a blob is named twice, or not by its hash")


@cache
def decoder_of(*types: type[Struct]) -> msgspec.msgpack.Decoder[Any]:
    """The decoder of the union of these types, which all hosts of a process share."""
    union: Any = types[0]
    for other in types[1:]:
        union = union | other
    return msgspec.msgpack.Decoder(union)
