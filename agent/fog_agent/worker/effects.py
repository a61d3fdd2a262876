"""The effects with which WorkerCore asks for I/O, in addition to those that it passes on from its host.

A shell performs them in order: `threads.py` on a real node, or the simulator.
"""

from __future__ import annotations

from msgspec import Struct

from fog_agent.shared.pipe_frames import StateReport
from fog_common.runtime.effects import Compute, Persist, WithdrawCompute
from fog_common.runtime.serving_events import Respond
from fog_common.transfer.messages import PublishFrame
from fog_common.wire.control.messages import DesiredJob


class PrepareBackend(Struct, frozen=True):
    """Build the job's backend and run its preflight check, then call `on_prepared` or `on_prepare_failed`."""

    desired: DesiredJob


class Connect(Struct, frozen=True):
    """Connect the worker to the broker with these subscriptions, and pass the connection's events to `on_bus`."""

    filters: tuple[str, ...]


class Subscribe(Struct, frozen=True):
    filters: tuple[str, ...]


class Unsubscribe(Struct, frozen=True):
    filters: tuple[str, ...]


class AssignSlots(Struct, frozen=True):
    """Give the backend the job's inputs and this node's slots (shares of the training data) before any later op."""

    desired: DesiredJob


class PublishReply(PublishFrame, frozen=True):
    """Publish a reply to a device. Replies have no flow control, so a shell drops them when it is congested."""


class SubmitLabels(Struct, frozen=True):
    """Store the labels that a device has sent, then call `on_feedback_reply`."""

    device: str
    payload: bytes


class LogMessage(Struct, frozen=True):
    """Write one line to the worker's log."""

    text: str
    warning: bool = False


class RecordWithheldError(Struct, frozen=True):
    """Keep the full text of an error on the node, for `fog-agent check`."""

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
