"""The effects that a host returns, and the messages that hosts exchange.

A *host* runs the tasks of one job on one node. It does no I/O. Its *shell*, which is the worker process or the
simulator, does that on its behalf. Tensors appear only as refs.
"""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.runtime.checkpoints.record import CheckpointRecord, check_blob_names
from fog_common.runtime.machine import Blob, Handle, Metrics, Ref, RoundRecord, Tag
from fog_common.runtime.serving_events import Respond
from fog_common.transfer.messages import PublishFrame
from fog_common.wire.control.personalised_models import MissingModelReason
from fog_common.wire.types import (
    CheckpointLabel,
    FleetItemsBy,
    ItemsBy,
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
    """Run an op for a task.

    `epoch` identifies the instance of the task. The op's result is ignored if the task has rolled back in the meantime.
    """

    serial: int
    """Unique among all ops of a host. `tag` is not, because the task may use it again after cancelling an op."""
    task: str
    epoch: int
    tag: Tag
    """The task's own identifier for this run of the op, which comes back to it with the outcome."""
    op: str
    refs: dict[str, Ref]
    params: dict[str, float | int | str]
    into: dict[str, Handle]
    """The handles that receive outputs, by the output's name."""
    argument: Any = None
    """A message that the op takes as a further input (see `RunOpWithArgument`)."""
    concurrent: bool = False
    """Whether the op may run in parallel with ordinary ops."""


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
    is_rewrite: bool = False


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
"""`PublishFrame` publishes one MQTT message, and `Respond` answers a request to a served model."""


# -- messages between hosts ----------------------------------------------------------------


class Replica(Struct, frozen=True, tag="Replica", omit_defaults=True):
    """A checkpoint, sent to the node that keeps a copy of it or in answer to a `Fetch`.

    `more` means that the sender has newer checkpoints of the task.
    """

    record: CheckpointRecord
    more: bool = False
    base_label: CheckpointLabel = -1
    delta: bytes = b""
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

    Every message header carries the label of the root task's newest safe (replicated) checkpoint, so this message
    delivers that label. The receiver needs it to discard messages that it keeps for resending. `task` is the root.
    """

    task: Task


class Result(Struct, frozen=True, tag="Result"):
    """The outcome of a job, which the root's host sends to the coordinator.

    `refs` names the blobs of the result, which travel with the message.
    """

    job: ShortStr
    task: Task
    metrics: Metrics
    refs: ItemsBy[ShortStr, Blob]
    history: Annotated[tuple[RoundRecord, ...], Meta(max_length=1 << 20)] = ()
    """The completed rounds that the coordinator has not acknowledged."""
    reason: Text = ""
    """Why the job failed. It is empty if the job succeeded."""
    personalised_models: FleetItemsBy[SlotNumber, Blob | MissingModelReason] | UnsetType = UNSET
    """For each slot, its personalised model, which also travels with the message, or the reason why it is missing.
    """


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
