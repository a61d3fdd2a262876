"""Effects that a host asks of its shell, and the letters between hosts."""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.runtime.checkpoints.record import CheckpointRecord, check_blob_names
from fog_common.runtime.machine import Blob, Handle, Metrics, Ref, RoundRecord, Tag
from fog_common.runtime.serving_events import Respond
from fog_common.transfer.messages import PublishFrame
from fog_common.wire.control.personalised_models import MissingModelReason
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    MAX_ITEMS,
    CheckpointLabel,
    ShortStr,
    SlotNumber,
    Task,
    Text,
    decode_checked,
)

HOST_ADDRESSEE: Final = "@host"
"""Addressee of letters between hosts (replicas of Saves)."""
RESULT_ADDRESSEE: Final = "@coordinator"
"""Addressee of a job's result."""

# -- effects -------------------------------------------------------------------------------


class Compute(Struct, frozen=True):
    """Run `op` for a task. epoch: that of the task; the op's end carries it, and is ignored if the task was rewound meanwhile."""

    serial: int
    """Unique among all Computes of a host; a tag may come again after a Cancel."""
    task: str
    epoch: int
    tag: Tag
    op: str
    refs: dict[str, Ref]
    params: dict[str, float | int | str] = field(name="numbers")
    into: dict[str, Handle]
    argument: Any = None
    concurrent: bool = field(default=False, name="aside")
    """Both as in RunOpOnMessage."""


class WithdrawCompute(Struct, frozen=True):
    """Drop a Compute that has not begun and report it by `on_withdrawn`; one that has begun ends as usual."""

    serial: int


class Persist(Struct, frozen=True):
    """Write a Save to the disk. replica: the record belongs to a task of another node and is only kept here. again: a task went back to it, so that
    it is no new work."""

    record: CheckpointRecord
    replica: bool = False
    is_rewrite: bool = field(default=False, name="again")


class SubscribeBroadcasts(Struct, frozen=True):
    """Receive these casts of the job, and no others: (role to which they go, node that publishes them; '' = any node)."""

    broadcasts: tuple[tuple[str, str], ...]


class ReportChanged(Struct, frozen=True):
    """The worker's report changed. urgent: send it now, rather than with the next one that is due."""

    urgent: bool


class LogError(Struct, frozen=True):
    """An error in this program, for the log. It cost what `where` names, and nothing else."""

    where: str
    error: Exception


Effect = PublishFrame | Compute | WithdrawCompute | Persist | SubscribeBroadcasts | ReportChanged | LogError | Respond


# -- letters between hosts -----------------------------------------------------------------


class Replica(Struct, frozen=True, tag="Replica", omit_defaults=True):
    """A Save for a buddy to keep, or the answer to a Fetch. more: the sender has newer ones."""

    record: CheckpointRecord
    more: bool = False
    base_label: CheckpointLabel = field(default=-1, name="base")
    delta: bytes = field(default=b"", name="packed")
    """The Save as its difference to the receiver's copy with the label `base_label` (fog_common.runtime.replicas.deltas); `record` only names it then."""


class Fetch(Struct, frozen=True, tag="Fetch", omit_defaults=True):
    """Request for the receiver's newest Save of a task. after: for the oldest above this label, if there is one."""

    task: Task
    after: CheckpointLabel | None = None


class Missing(Struct, frozen=True, tag="Missing"):
    """Answer to a Fetch: the sender has no Save of that task."""

    task: Task


class SafeLabelNotice(Struct, frozen=True, tag="Tidings"):
    """To a node that has had no other letter for long: every letter carries the root's newest safe Save. task: that root."""

    task: Task


class Result(Struct, frozen=True, tag="Result"):
    """Root's host -> coordinator: the job is done. refs: the result's blobs by name, which travel with the letter."""

    job: ShortStr
    task: Task
    metrics: Metrics = field(name="numbers")
    refs: Annotated[dict[ShortStr, Blob], Meta(max_length=MAX_ITEMS)]
    history: Annotated[tuple[RoundRecord, ...], Meta(max_length=1 << 20)] = ()
    """Rounds that the coordinator has not acknowledged."""
    reason: Text = field(default="", name="why")
    """Reason of a failed job; '' if it succeeded."""
    personalised_models: (
        Annotated[dict[SlotNumber, Blob | MissingModelReason], Meta(max_length=MAX_FLEET_ITEMS)] | UnsetType
    ) = field(default=UNSET, name="own")
    """Slot -> its node's own model, which travels with the letter too, or why it has none."""


HostMessage = Replica | Fetch | Missing | SafeLabelNotice
_decoder: msgspec.msgpack.Decoder[HostMessage] = msgspec.msgpack.Decoder(HostMessage)
_result_decoder = msgspec.msgpack.Decoder(Result)


def decode_host_message(body: bytes) -> HostMessage:
    """WireError if the body is not a letter between hosts."""
    message = decode_checked(_decoder, body, "message between hosts")
    if isinstance(message, Replica):
        check_blob_names(message.record)
    return message


def decode_result(body: bytes) -> Result:
    """WireError if the body is not a Result."""
    return decode_checked(_result_decoder, body, "result of a job")
