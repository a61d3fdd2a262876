"""The additional events and commands of a task that serves a model for inference (ADR 32).

The host delivers the events and performs the commands. A serving task takes no checkpoints.
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from fog_common.wire.serving.deployment import Deployment, Signature


class Deployed(Struct, frozen=True, tag="Deployed"):
    """Event that says which model versions to serve. It comes after the task's start, and with every change."""

    deployment: Deployment


class RequestReceived(Struct, frozen=True, tag="Requested", gc=False):
    """Event for a request that entered at this node. It needs exactly one `Respond` with the same `request_id`."""

    request_id: int
    message: Any
    user: str = ""
    """The device (an MQTT client) that sent the request. It is empty for an HTTP client."""


class ShuttingDown(Struct, frozen=True, tag="Dismissed"):
    """Event that the task is leaving the node or its worker is stopping. This is its last chance to reply."""


class Respond(Struct, frozen=True, tag="Respond", gc=False):
    """Command that answers a `RequestReceived`. The host passes it on to the worker, which sends the reply.

    `message` is None if no task could reply.
    """

    request_id: int
    message: Any


class ServedVersions(Struct, frozen=True, tag="Offering"):
    """Command that announces which model versions accept requests from now on.

    The worker reports them at once, and frees the data, such as loaded models, that the task no longer refers to.
    """

    model: str = ""
    default_version: int = 0
    """The version for requests that name none, or 0 if the task is not ready."""
    signatures: dict[int, Signature] = {}
    """The signature (inputs and outputs) of each loaded version."""
    max_request_bytes: int = 0
    loading_finished: bool = False
    """Whether every version of the deployment has either loaded or failed."""
