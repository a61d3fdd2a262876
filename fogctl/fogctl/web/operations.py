"""The operations of the HTTP API: the coordinator's verbs, and the workflows. Routes and OpenAPI document are both made from this table."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, get_type_hints

from msgspec import Struct

from fog_common.wire.api import requests
from fogctl.web import workflows
from fogctl.web.workflows import Call, NoArguments

PREFIX: Final = "/api/v1/"
JSON_BYTES: Final = 2**20
SAMPLES_BYTES: Final = 32 * 2**20
FILE_BYTES: Final = 2**30
WITHHELD: Final = (requests.EnrolNodes, requests.OpenInference, requests.OpenFile, requests.PutFile, requests.ReadUpload)
"""Their replies hold keys, or belong to one MQTT session."""
_NESTED: Final = (requests.PlanJob, requests.ReadPush)
"""They change nothing, but their arguments do not fit into a query."""


class About(Struct, frozen=True):
    fleet: str
    user: str
    """The operator as whom every request is made."""
    write: bool = False
    simulated: bool = False


class Login(Struct, frozen=True, forbid_unknown_fields=True):
    code: str


class Token(Struct, frozen=True):
    token: str


@dataclass(frozen=True, slots=True)
class Operation:
    arguments: type[Struct]
    returns: Any
    """The type of `data`; Path for a file."""
    description: str
    methods: tuple[str, ...]
    run: Callable[[Call, Any], Any] | None = None
    """None: the server answers by itself."""
    writes: bool = False
    upload_bytes: int = 0
    """Not 0: the body is a file of at most this size, and the arguments are in the query."""

    @property
    def has_files(self) -> bool:
        return bool(self.upload_bytes) or self.returns is Path


def _verb(kind: type[requests.Question[Any]]) -> Operation:
    writes = kind.needs != "read" or kind is requests.ReadDataStats
    methods = ("POST",) if writes or kind in _NESTED else ("GET", "POST")
    return Operation(kind, kind.body, inspect.cleandoc(kind.__doc__ or ""), methods, lambda call, asked: call.gateway.ask(asked), writes)


def _workflow(run: Callable[[Call, Any], Any], method: str = "POST", *, writes: bool = False, upload_bytes: int = 0) -> Operation:
    hints = get_type_hints(run)
    return Operation(hints["asked"], hints["return"], run.__doc__ or "", (method,), run, writes, upload_bytes)


OPERATIONS: Final = {
    "login": Operation(Login, Token, "Trade the one-time code of the printed link for the token.", ("POST",)),
    "about": Operation(NoArguments, About, "Which fleet this server shows, as whom, and whether it may change it.", ("GET",)),
    "openapi.json": Operation(NoArguments, None, "This document, without an envelope.", ("GET",)),
    **{verb: _verb(kind) for verb, kind in requests.QUESTIONS.items() if kind not in WITHHELD},
    "jobfile.check": _workflow(workflows.check_job),
    "jobfile.submit": _workflow(workflows.submit_job, writes=True),
    "serve": _workflow(workflows.serve, writes=True),
    "rollout": _workflow(workflows.roll_out, writes=True),
    "infer": _workflow(workflows.infer, upload_bytes=SAMPLES_BYTES),
    "file.store": _workflow(workflows.store_file, writes=True, upload_bytes=FILE_BYTES),
    "file.download": _workflow(workflows.download_file, "GET"),
    "job.download": _workflow(workflows.download_result, "GET"),
}
