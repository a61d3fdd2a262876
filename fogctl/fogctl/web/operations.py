"""The table of the operations (endpoints) in the HTTP API of `fogctl ui`.

Both the routes and the OpenAPI document are built from it. Most operations forward one request to the coordinator of
the fleet. Those that take several steps run a function of the module `workflows`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, get_type_hints

from msgspec import Struct

from fog_common.wire.api import requests
from fog_common.wire.types import StrictStruct
from fogctl.web import labelling, training, watching, workflows
from fogctl.web.workflows import NoArguments, OperationContext

API_PREFIX: Final = "/api/v1/"
MAX_JSON_BYTES: Final = 2**20
MAX_SAMPLES_BYTES: Final = 32 * 2**20
MAX_FILE_BYTES: Final = 2**30
UNEXPOSED_REQUESTS: Final = (
    requests.EnrolNodes,
    requests.OpenInference,
    requests.OpenFile,
    requests.PutFile,
    requests.ReadUpload,
    requests.ReadContents,
    requests.RelayExamples,
    requests.ReadAgentLog,
    requests.StartWatch,
)
"""Requests that the API does not offer, because their replies hold secret keys or belong to one MQTT session.
`data.list` takes the place of `ReadContents`, and `watch` that of `StartWatch`.
"""
_POST_ONLY_REQUESTS: Final = (requests.PlanJob, requests.ReadPush)
"""Requests that change nothing, but whose arguments do not fit into a query string.

`PlanJob` has a whole job file, and `ReadPush`, which asks how the upload of a model went, has a nested object.
"""


class About(Struct, frozen=True):
    """Which fleet this server shows, and whether it may change it (`write`)."""

    fleet: str
    user: str
    """The operator as whom every request is made."""
    write: bool = False
    simulated: bool = False
    label: bool = False
    """It takes labels even without `write`."""


class Login(StrictStruct):
    code: str


class Token(Struct, frozen=True):
    token: str


@dataclass(frozen=True, slots=True)
class Operation:
    """One endpoint of the HTTP API. `writes` says whether it needs a server that was started with --write."""

    arguments: type[Struct]
    returns: Any
    """The type of `data` in the envelope (the JSON object around a result), or Path if the response is a file."""
    description: str
    methods: tuple[str, ...]
    run: Callable[[OperationContext, Any], Any] | None = None
    """The function that performs the operation, or None if WebApp answers it directly."""
    writes: bool = False
    max_upload_bytes: int = 0
    """If this is not 0, the body is a file of at most this size, and the arguments are in the query string."""

    @property
    def has_files(self) -> bool:
        return bool(self.max_upload_bytes) or self.returns is Path


def _request_operation(request_type: type[requests.ApiRequest[Any]]) -> Operation:
    """Return the operation that forwards this type of request to the coordinator."""
    # ReadDataStats is named separately because it changes nothing, but makes a node read its data.
    writes = request_type.required_role != "read" or request_type is requests.ReadDataStats
    methods = ("POST",) if writes or request_type in _POST_ONLY_REQUESTS else ("GET", "POST")
    return Operation(
        request_type,
        request_type.reply_type,
        inspect.cleandoc(request_type.__doc__ or ""),
        methods,
        lambda context, request: context.gateway.ask(request),  # the gateway is the connection to the coordinator
        writes,
    )


def _workflow_operation(
    run: Callable[[OperationContext, Any], Any],
    method: str = "POST",
    *,
    writes: bool = False,
    max_upload_bytes: int = 0,
) -> Operation:
    """Return the operation for a function of `workflows`, whose type hints give the argument and result types."""
    hints = get_type_hints(run)
    return Operation(hints["arguments"], hints["return"], run.__doc__ or "", (method,), run, writes, max_upload_bytes)


OPERATIONS: Final = {
    "login": Operation(Login, Token, "Trade the one-time code of the printed link for the token.", ("POST",)),
    "about": Operation(
        NoArguments, About, "Which fleet this server shows, as whom, and whether it may change it.", ("GET",)
    ),
    "openapi.json": Operation(NoArguments, None, "This document, without an envelope.", ("GET",)),
    **{
        name: _request_operation(request_type)
        for name, request_type in requests.API_REQUESTS.items()
        if request_type not in UNEXPOSED_REQUESTS
    },
    "data.list": _workflow_operation(workflows.list_data, "GET"),
    "jobfile.check": _workflow_operation(workflows.check_job),
    "jobfile.submit": _workflow_operation(workflows.submit_job, writes=True),
    # Choosing makes the nodes read their tables, as `ReadDataStats` does.
    "train.choose": _workflow_operation(training.choose, writes=True),
    "train.submit": _workflow_operation(training.submit, writes=True),
    "serve": _workflow_operation(workflows.serve, writes=True),
    "rollout": _workflow_operation(workflows.roll_out, writes=True),
    "examples.list": _workflow_operation(labelling.list_examples),
    "examples.label": _workflow_operation(labelling.label_examples, writes=True),
    "events.recent": _workflow_operation(labelling.recent_events, "GET"),
    "watch": _workflow_operation(watching.watch, writes=True),
    "watch.sources": _workflow_operation(watching.list_sources, "GET"),
    "alarms.close": _workflow_operation(watching.close_alarms, writes=True),
    "alarms.reopen": _workflow_operation(watching.reopen_alarms, writes=True),
    "alarms.evidence": _workflow_operation(labelling.alarm_evidence, "GET"),
    "alarms.erase": _workflow_operation(labelling.erase_evidence, writes=True),
    "machines.history": _workflow_operation(labelling.machine_history, "GET"),
    "loop.begin": _workflow_operation(workflows.begin_loop, writes=True),
    "infer": _workflow_operation(workflows.infer, max_upload_bytes=MAX_SAMPLES_BYTES),
    "file.store": _workflow_operation(workflows.store_file, writes=True, max_upload_bytes=MAX_FILE_BYTES),
    "file.download": _workflow_operation(workflows.download_file, "GET"),
    "job.download": _workflow_operation(workflows.download_result, "GET"),
}
