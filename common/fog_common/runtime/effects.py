"""The effects that a host asks its shell to perform, and the messages that hosts exchange.

The host does no I/O. Its shell, which is the live worker or the simulator, does it on the host's behalf. The `tag=` and
`name=` strings are the names on the wire.
"""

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
"""The addressee of messages that are meant for a host rather than for a task, such as replicas of checkpoints."""
RESULT_ADDRESSEE: Final = "@coordinator"
"""The addressee of a job's result."""

# -- effects -------------------------------------------------------------------------------


class Compute(Struct, frozen=True):
    """Run an op (a named tensor computation) for a task.

    `epoch` identifies the instance of the task. The op's result is ignored if the task has rolled back in the meantime.
    """

    serial: int
    """Unique among all ops of a host. The tag is not, because it may be used again after a `Cancel`."""
    task: str
    epoch: int
    tag: Tag
    op: str
    refs: dict[str, Ref]
    params: dict[str, float | int | str] = field(name="numbers")
    into: dict[str, Handle]
    argument: Any = None
    concurrent: bool = field(default=False, name="aside")
    """This field and `argument` are those of `RunOpOnMessage`."""


class WithdrawCompute(Struct, frozen=True):
    """Drop an op that has not begun, and call `Host.on_op_withdrawn`. An op that has begun ends as usual."""

    serial: int


class Persist(Struct, frozen=True):
    """Write a checkpoint to the disk.

    `replica` means that the checkpoint belongs to a task on another node. `is_rewrite` means that a task has rolled
    back to this checkpoint, so that it represents no new work.
    """

    record: CheckpointRecord
    replica: bool = False
    is_rewrite: bool = field(default=False, name="again")


class SubscribeBroadcasts(Struct, frozen=True):
    """Subscribe to exactly these broadcasts of the job.

    Each is a pair of the receiving role and the publishing node. An empty node name stands for any node.
    """

    broadcasts: tuple[tuple[str, str], ...]


class ReportChanged(Struct, frozen=True):
    """The worker's status report has changed. If `urgent`, it should be sent now rather than when it is next due."""

    urgent: bool


class LogError(Struct, frozen=True):
    """Log an unexpected exception. It has affected only the message or event that `where` names."""

    where: str
    error: Exception


Effect = PublishFrame | Compute | WithdrawCompute | Persist | SubscribeBroadcasts | ReportChanged | LogError | Respond


# -- messages between hosts ----------------------------------------------------------------


class Replica(Struct, frozen=True, tag="Replica", omit_defaults=True):
    """A checkpoint, sent to its replica holder or in answer to a `Fetch`.

    `more` means that the sender has newer checkpoints of the task.
    """

    record: CheckpointRecord
    more: bool = False
    base_label: CheckpointLabel = field(default=-1, name="base")
    delta: bytes = field(default=b"", name="packed")
    """The checkpoint, compressed against the receiver's replica with the label `base_label` (see `replicas.deltas`). If
    this is set, `record` is a stub that only identifies the checkpoint.
    """


class Fetch(Struct, frozen=True, tag="Fetch", omit_defaults=True):
    """A request for the receiver's newest checkpoint of a task.

    With `after`, it asks for the oldest checkpoint above that label instead, if there is one.
    """

    task: Task
    after: CheckpointLabel | None = None


class Missing(Struct, frozen=True, tag="Missing"):
    """The answer to a `Fetch` from a node that has no checkpoint of the task."""

    task: Task


class SafeLabelNotice(Struct, frozen=True, tag="Tidings"):
    """An otherwise empty message to a node that has had no other message for a long time.

    Every message header carries the label of the root task's newest safe (replicated) checkpoint, which the receiver
    needs to discard messages that it keeps for resending. `task` is the root.
    """

    task: Task


class Result(Struct, frozen=True, tag="Result"):
    """The outcome of a job, which the root's host sends to the coordinator.

    `refs` names the blobs of the result, which travel with the message.
    """

    job: ShortStr
    task: Task
    metrics: Metrics = field(name="numbers")
    refs: Annotated[dict[ShortStr, Blob], Meta(max_length=MAX_ITEMS)]
    history: Annotated[tuple[RoundRecord, ...], Meta(max_length=1 << 20)] = ()
    """The closed rounds that the coordinator has not acknowledged."""
    reason: Text = field(default="", name="why")
    """Why the job failed. It is empty if the job succeeded."""
    personalised_models: (
        Annotated[dict[SlotNumber, Blob | MissingModelReason], Meta(max_length=MAX_FLEET_ITEMS)] | UnsetType
    ) = field(default=UNSET, name="own")
    """For each slot, its personalised model, which also travels with the message, or the reason why it is missing."""


HostMessage = Replica | Fetch | Missing | SafeLabelNotice
_decoder: msgspec.msgpack.Decoder[HostMessage] = msgspec.msgpack.Decoder(HostMessage)
_result_decoder = msgspec.msgpack.Decoder(Result)


def decode_host_message(body: bytes) -> HostMessage:
    """Decode a message between hosts. Raises `WireError` if the body is not one."""
    message = decode_checked(_decoder, body, "message between hosts")
    if isinstance(message, Replica):
        check_blob_names(message.record)
    return message


def decode_result(body: bytes) -> Result:
    """Decode a job's result. Raises `WireError` if the body is not one."""
    return decode_checked(_result_decoder, body, "result of a job")
