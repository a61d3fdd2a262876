"""Effects of the worker's core beside those of its host, performed in order by a shell (threads live, or the simulator)."""

from __future__ import annotations

from msgspec import Struct

from fog_agent.shared.pipe_frames import StateReport
from fog_common.runtime.effects import Compute, Persist, WithdrawCompute
from fog_common.runtime.serving_events import Respond
from fog_common.transfer.messages import PublishFrame
from fog_common.wire.control.messages import DesiredJob


class PrepareBackend(Struct, frozen=True):
    """Build the job's backend and run its preflight; ends as on_prepared or on_refused."""

    desired: DesiredJob


class Connect(Struct, frozen=True):
    """Open the worker's own connection to the broker with these subscriptions; its events come by on_bus."""

    filters: tuple[str, ...]


class Subscribe(Struct, frozen=True):
    filters: tuple[str, ...]


class Unsubscribe(Struct, frozen=True):
    filters: tuple[str, ...]


class AssignSlots(Struct, frozen=True):
    """Tell the backend the data slots of this table and the job's inputs, before the ops that follow."""

    desired: DesiredJob


class PublishReply(PublishFrame, frozen=True):
    """The reply to a device. No window bounds these, so a shell whose connection is congested drops them."""


class SubmitLabels(Struct, frozen=True):
    """A device's message with labels; ends as on_labelled."""

    device: str
    payload: bytes


class LogMessage(Struct, frozen=True):
    """One fact for the log."""

    text: str
    warning: bool = False


class RecordWithheldError(Struct, frozen=True):
    """Keep the full text of an error on the node, for `fog-agent check`."""

    text: str


class LogException(Struct, frozen=True):
    """An error of this program, for the log."""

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
