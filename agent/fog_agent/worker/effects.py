"""The effects that WorkerCore, the state machine of a job's worker process, returns.

The core does no I/O itself. The code around it, its shell, performs the effects in order and reports the results by
calling the core's `on_…` methods. The shell is `threads.py` on a real node, or the simulator. The imported members of
`Effect`, except StateReport, come from the job's tasks, and the core only passes them on.
"""

from __future__ import annotations

from msgspec import Struct

from fog_agent.shared.pipe_frames import StateReport
from fog_common.runtime.effects import Compute, Persist, WithdrawCompute
from fog_common.runtime.serving_events import Respond
from fog_common.transfer.messages import PublishFrame
from fog_common.wire.control.messages import DesiredJob


class PrepareBackend(Struct, frozen=True):
    """Build the backend that runs the job's tensor computations, and check the node's data, code and resources.

    Then call `on_prepared` or `on_prepare_failed`.
    """

    desired: DesiredJob


class Connect(Struct, frozen=True):
    """Connect the worker to the broker with these subscriptions, and pass the connection's events to `on_bus`."""

    filters: tuple[str, ...]


class Subscribe(Struct, frozen=True):
    filters: tuple[str, ...]


class Unsubscribe(Struct, frozen=True):
    filters: tuple[str, ...]


class AssignSlots(Struct, frozen=True):
    """Tell the backend the model's inputs and this node's slots.

    This must take effect before any later Compute.
    """

    desired: DesiredJob


class PublishReply(PublishFrame, frozen=True):
    """Publish a reply to a device, an MQTT client that runs no agent and has sent an inference request or labels.

    Replies have no flow control, so a shell drops them when its connection is congested.
    """


class SubmitLabels(Struct, frozen=True):
    """Store the true labels that a device has sent for earlier requests, then call `on_feedback_reply`."""

    device: str
    payload: bytes


class LogMessage(Struct, frozen=True):
    """Write one line to the worker's log."""

    text: str
    warning: bool = False


class RecordWithheldError(Struct, frozen=True):
    """Keep the full text of an error, which may quote private data, on the node for `fog-agent check`."""

    text: str


class LogException(Struct, frozen=True):
    """Log an unexpected exception with its traceback."""

    text: str
    error: Exception


Effect = (
    PrepareBackend
    | Connect
    | Subscribe
    | Unsubscribe
    | AssignSlots
    | LogMessage
    | RecordWithheldError
    | LogException
    | StateReport
    | PublishFrame
    | Compute
    | WithdrawCompute
    | Persist
    | Respond
    | SubmitLabels
)
