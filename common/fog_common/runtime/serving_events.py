"""The further events and commands of a machine that serves (ADR 32). Such a machine makes no Saves."""

from __future__ import annotations

from typing import Any

from msgspec import Struct, field

from fog_common.wire.serving.deployment import Deployment, Signature


class Deployed(Struct, frozen=True, tag="Deployed"):
    """Event: the node is to serve this. It comes after Started, and with every change."""

    deployment: Deployment


class RequestReceived(Struct, frozen=True, tag="Requested", gc=False):
    """Event: a request from this node itself, which needs exactly one Respond with its ticket."""

    request_id: int = field(name="ticket")
    message: Any
    user: str = ""
    """The device that has sent it; '' for a client of HTTP."""


class ShuttingDown(Struct, frozen=True, tag="Dismissed"):
    """Event: the task leaves the node, or its worker stops. This is its last chance to reply."""


class Respond(Struct, frozen=True, tag="Respond", gc=False):
    """Command, and effect of the host: the end of a Requested. message: None if no task could reply."""

    request_id: int = field(name="ticket")
    message: Any


class ServedVersions(Struct, frozen=True, tag="Offering"):
    """Command: these versions take requests from now on. The worker reports at once, and frees values that the state has dropped."""

    model: str = ""
    default_version: int = field(default=0, name="answering")
    """Version for requests that name none; 0: not ready."""
    signatures: dict[int, Signature] = {}
    """Of each loaded version."""
    max_request_bytes: int = field(default=0, name="request_bytes")
    """Of the tensors of the largest request that is taken."""
    loading_finished: bool = field(default=False, name="settled")
    """Each version of the Deployment is loaded or has failed."""
