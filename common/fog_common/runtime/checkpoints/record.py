"""The record that a `Save` makes durable: a task's state, the commands behind the Save, and its spool."""

from __future__ import annotations

from functools import cache
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from fog_common.compat.formats import CHECKPOINT_FORMAT, FORMAT, FormatError, check_format
from fog_common.errors import WireError
from fog_common.runtime.checkpoints.closed_rounds import ClosedRounds
from fog_common.runtime.machine import Blob, Cancel, Cast, Close, Command, Finish, Machine, Measure, Rewind, Run, Save, Send, WakeAt
from fog_common.runtime.personalised_models import OwnTerms
from fog_common.runtime.ref_traversal import refs_in
from fog_common.runtime.refs import is_transient
from fog_common.transfer.blobs import Blobs, MemoryBlobs
from fog_common.transfer.frames import is_hash
from fog_common.wire.types import MANY, Amount, Finite, Label, Task, Whole, Word, decoded


class Program(Struct, frozen=True):
    """The part of a method that a host needs; made from fog_learning.core.method.Method."""

    machines: dict[str, type[Machine]]
    """role -> machine type"""
    messages: tuple[type[Struct], ...]
    talks_to: dict[str, tuple[str, ...]] | None = None
    """role -> roles to which its tasks may send; None: every role to every other."""
    casts_to: dict[str, tuple[str, ...]] | None = None
    """The same for casts."""
    lockstep: bool = False
    """See Method."""
    serves: bool = False
    """Its tasks have no rounds and no Saves, so that a letter of an older view still counts."""
    own: OwnTerms | None = None
    """None: the job collects no models of its nodes."""
    format: int = FORMAT
    """The version of the job's checkpoints."""
    gathering: frozenset[str] = frozenset()
    """Roles that take an update from each of many tasks."""
    saves_calls: bool = False
    """Each model that the root sends is in one of its checkpoints."""
    replica_bytes: int = 0
    """Room for the replicas of one other node, on a node whose memory takes models for which the usual room is too small."""
    every_s: float = 0.0
    """Least time between two checkpoints of the root that are written."""
    replicate_first: bool = False
    """Messages behind a checkpoint wait for its replica too, so that no task falls back behind what it has sent (ADR 66)."""

    def may_send(self, sender: str, role: str) -> bool:
        return self.talks_to is None or role in self.talks_to.get(sender, ())

    def may_cast(self, sender: str, role: str) -> bool:
        return self.casts_to is None or role in self.casts_to.get(sender, ())


BlobList = Annotated[tuple[Blob, ...], Meta(max_length=MANY)]


class Record(Struct, frozen=True, omit_defaults=True):
    """One Save. machine, rest (commands behind the Save) and kept (the spool) are msgpack of typed structs whose refs are blobs or transient.

    label: -1 if a Rewind took the task back to its beginning, which needs no state. job_now, wake_at: seconds of job time. rounds: of a root task, from
    ClosedRounds.save; its pages are among the blobs, as are those of the spool (`spooled`).
    """

    task: Task
    role: Word
    label: Label
    job_now: Amount
    machine: bytes
    rest: bytes
    kept: bytes
    blobs: BlobList
    wake_at: Finite | None = None
    rounds: bytes = b""
    spooled: BlobList = ()
    covered: Label | None = None
    """Of a lockstep method: the root's newest safe Save that was known. The task's Saves since then stay beside this one (checkpoints.index.kept)."""
    lean: bytes | None = None
    """The machine for the copy, if that is another (Machine.copied); empty in the copy itself."""
    local: BlobList = ()
    """Blobs that the copy lacks."""
    format: Whole = 0
    """The format version; 0 in versions 1 and 2, which fog_learning.migrations tells apart."""

    def digests(self) -> set[str]:
        return {blob.digest for blob in self.blobs}


_encoder = msgspec.msgpack.Encoder()
_map_decoder = msgspec.msgpack.Decoder(dict[str, Any])
_record_decoder = msgspec.msgpack.Decoder(Record)
_commands_decoder = msgspec.msgpack.Decoder(list[Send | Cast | Run | Cancel | WakeAt | Save | Rewind | Close | Measure | Finish])


class _NoMessage(Struct):
    """Stands for the messages of a method that has none: no bytes decode to it."""

    def __post_init__(self) -> None:
        raise ValueError("the method has no messages")


class Codebook:
    """Typed encoding of one method's machines and messages."""

    def __init__(self, program: Program) -> None:
        self._message_decoder = decoder_of(*(program.messages or (_NoMessage,)))
        self._messages: Any = self._message_decoder.type
        self._machines = program.machines
        self.format = program.format

    def encode_message(self, message: Struct) -> bytes:
        return _encoder.encode(message)

    def decode_message(self, body: bytes) -> Any:
        """WireError if the body is not a message of the method."""
        return decoded(self._message_decoder, body, "message of a task")

    def encode_record(
        self,
        task: str,
        role: str,
        label: int,
        job_now: float,
        machine: Machine,
        rest: list[Command],
        kept: list[Send],
        wake_at: float | None,
        rounds: tuple[bytes, tuple[Blob, ...]] = (b"", ()),
        spooled: tuple[Blob, ...] = (),
        covered: int | None = None,
    ) -> Record:
        """All refs in machine, rest and kept must be blobs already, or transient. rounds: as of ClosedRounds.save; kept, spooled: as of Spool.save."""
        blobs = {blob.digest: blob for blob in refs_in((machine, rest, kept, rounds[1], spooled)) if isinstance(blob, Blob)}
        lean = machine.copied()
        copied = () if lean is None else refs_in((lean, rest, kept, rounds[1], spooled))
        return Record(
            task=task,
            role=role,
            label=label,
            job_now=job_now,
            machine=_encoder.encode(machine),
            rest=_encoder.encode(rest),
            kept=_encoder.encode(kept),
            blobs=tuple(blobs[digest] for digest in sorted(blobs)),
            wake_at=wake_at,
            rounds=rounds[0],
            spooled=spooled,
            covered=covered,
            lean=None if lean is None else _encoder.encode(lean),
            local=() if lean is None else tuple(sorted(set(blobs.values()).difference(copied), key=lambda blob: blob.digest)),
            format=self.format,
        )

    def check(self, record: Record, blobs: Blobs | None = None) -> None:
        """WireError if this version of the method cannot go on from the Save, or it needs a blob that it does not list.

        blobs: its blobs; then the older part of its spool is read, too.
        """
        if record.format > CHECKPOINT_FORMAT:
            raise WireError(
                f"checkpoint of {record.task}: it has format version {record.format}, and this foglearn reads versions 1 to {CHECKPOINT_FORMAT}"
            )
        if record.label < 0:
            return
        pages = [blobs.get(page.digest) for page in record.spooled] if blobs is not None else []
        try:
            spool = [*self.kept(record), *(send for page in pages for send in self.sends(page or b""))]
            state = [ref for ref in refs_in(self.machine(record)) if not is_transient(ref)]
            state += refs_in([spool, ClosedRounds(MemoryBlobs(), record.rounds).pages, record.spooled])
            rest = self.rest(record)
        except (msgspec.MsgspecError, KeyError, ValueError, RecursionError) as error:
            raise WireError(f"checkpoint of {record.task}: {error}") from None
        listed = set(record.blobs)
        if any(ref not in listed for ref in state) or any(ref not in listed for ref in refs_in(rest) if isinstance(ref, Blob)):
            raise WireError(f"checkpoint of {record.task}: it needs a value that it does not list")
        if any(map(is_transient, refs_in([command for command in rest if not isinstance(command, Run)]))):
            raise WireError(f"checkpoint of {record.task}: it sends a transient value")

    def machine(self, record: Record) -> Machine:
        machine: Machine = decoder_of(self._machines[record.role]).decode(record.machine)
        return machine

    def rest(self, record: Record) -> list[Command]:
        return [self._typed(command) for command in _commands_decoder.decode(record.rest)]

    def kept(self, record: Record) -> list[Send]:
        """The spool without its pages."""
        return self.sends(record.kept)

    def sends(self, content: bytes | memoryview) -> list[Send]:
        """Messages of a spool."""
        return [send for command in _commands_decoder.decode(content) if isinstance(send := self._typed(command), Send)]

    def _typed(self, command: Command) -> Command:
        if isinstance(command, Send | Cast):
            return msgspec.structs.replace(command, message=msgspec.convert(command.message, self._messages))
        return command


def encode(record: Record) -> bytes:
    return _encoder.encode(record)


def decode(content: bytes | memoryview) -> Record:
    """WireError if the content is not a record (a torn or foreign file)."""
    record = decoded(_record_decoder, content, "checkpoint record")
    check_names(record)
    return record


def read(content: bytes, where: str) -> Record:
    """Decode the file of a checkpoint. In every version that is one msgpack map, and its key `format` names the version.

    Raises:
        FormatError: The file is whole, but of a newer or unknown version.
        WireError: The file is damaged.
    """
    stored = decoded(_map_decoder, content, "checkpoint record")
    if "format" in stored:
        check_format(where, stored["format"], CHECKPOINT_FORMAT)
        return decode(content)
    try:
        return decode(content)
    except WireError as error:
        raise unknown_version(where, error) from None


def unknown_version(where: str, error: WireError) -> FormatError:
    """Make the error for a checkpoint whose fields are those of no version that this release reads."""
    return FormatError(
        f"{where} comes from another version of foglearn: its format version is unknown, and this foglearn reads versions 1 to {CHECKPOINT_FORMAT} "
        f"({error}). It is left as it is; continue with the release that wrote it"
    )


def check_names(record: Record) -> None:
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
