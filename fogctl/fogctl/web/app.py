"""The ASGI application of `fogctl ui`, which serves a web page and an HTTP API for a fleet of nodes.

It checks each request, and answers with a static file of the page or the result of an operation (one endpoint of the
API). Operations reach the fleet's coordinator through a Gateway. Results and errors are wrapped in the same JSON
envelope as the output of `fogctl --json`, so an error also carries the exit code that fogctl would have.
"""

from __future__ import annotations

import asyncio
import logging
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import ClientDisconnect, Request
from starlette.responses import FileResponse, JSONResponse, Response
from starlette.types import Receive, Scope, Send

from fog_common import config
from fog_common.cli import json_envelope
from fog_common.errors import ConfigError, FogError, Unreachable
from fog_common.wire.api.json_form import reply_to_json
from fogctl.web import openapi
from fogctl.web.access import AccessControl
from fogctl.web.gateway import Gateway
from fogctl.web.operations import API_PREFIX, MAX_JSON_BYTES, OPERATIONS, About, Login, Operation, Token
from fogctl.web.workflows import OperationContext

log = logging.getLogger(__name__)

STATIC_FOLDER: Final = Path(__file__).parent / "static"
POLL_PERIOD_S: Final = 2.0
"""How often the web page polls the server."""
MEDIA_TYPES: Final = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
    ".txt": "text/plain",
}
SECURITY_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-store",
}
HTTP_STATUS_BY_EXIT_CODE: Final = {1: 409, 2: 400, 3: 503, 4: 403, 5: 504}
"""fogctl's exit codes are 1 for a failure, 2 for bad input, 3 for unreachable, 4 for refused and 5 for timed out."""


class HttpError(FogError):
    """An error that is answered with a particular HTTP status."""

    def __init__(self, status: int, message: str, headers: dict[str, str] | None = None) -> None:
        super().__init__(message)
        self.status = status
        self.headers = headers
        self.exit_code = 4 if status in (401, 403) else 2


class ResponseCache:
    """Shares one response among identical requests, so that more browser tabs add no load on the coordinator.

    A response is reused until the end of the polling period, and for as long as it is still being fetched.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._period = 0.0
        """The number of the current polling period."""
        self._responses: dict[str, asyncio.Task[str]] = {}

    async def get(self, key: str, fetch: Callable[[], Coroutine[Any, Any, str]]) -> str:
        period = self._clock() // POLL_PERIOD_S
        if period != self._period:
            self._period = period
            self._responses = {key: task for key, task in self._responses.items() if not task.done()}
        if key not in self._responses:
            self._responses[key] = asyncio.create_task(fetch())
        # Other requests may share this task, so it must go on if this request is cancelled.
        return await asyncio.shield(self._responses[key])

    def clear(self) -> None:
        self._responses = {}


class WebApp:
    """Serves the page's static files and the operations of the API.

    Every request must have an allowed host and origin. Every operation except `login` also needs the token, and one
    that changes the fleet needs a server that was started with --write. One from `fogctl label` takes labels too.
    """

    def __init__(self, gateway: Gateway, server_info: About, access: AccessControl) -> None:
        self._gateway = gateway
        self._server_info = server_info
        self._access = access
        self._response_cache = ResponseCache(time.monotonic)
        self._assets = {
            f"/{path.relative_to(STATIC_FOLDER)}": path
            for path in STATIC_FOLDER.rglob("*")
            if path.suffix in MEDIA_TYPES
        }
        self._assets["/"] = STATIC_FOLDER / "index.html"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with ExitStack() as cleanup_stack:
            try:
                response = await self._respond(Request(scope, receive), cleanup_stack)
            except ClientDisconnect:
                response = Response(status_code=400)
            except asyncio.CancelledError:  # uvicorn would answer in plain text, and log a traceback
                stopping = Unreachable("`fogctl ui` is stopping; start it again")
                response = _json_response(json_envelope.error_json(stopping, exit_code=3), 503)
            except HttpError as error:
                response = _json_response(json_envelope.error_json(error, error.exit_code), error.status, error.headers)
            except FogError as error:
                body = json_envelope.error_json(error, error.exit_code)
                response = _json_response(body, HTTP_STATUS_BY_EXIT_CODE[error.exit_code])
            except Exception as error:
                log.exception("a request has failed")
                body = json_envelope.error_json(json_envelope.internal_error(error, "fogctl ui"), exit_code=1)
                response = _json_response(body, 500)
            response.headers.update(SECURITY_HEADERS)
            await response(scope, receive, send)

    async def _respond(self, request: Request, cleanup_stack: ExitStack) -> Response:
        path = request.scope["path"]
        host = request.headers.get("host", "")
        if not self._access.is_allowed_host(host):
            raise HttpError(
                403,
                "this server does not answer under that name; "
                "use the address that `fogctl ui` printed, or one in its certificate",
            )
        if request.headers.get("origin") not in (None, f"{request.scope['scheme']}://{host}"):
            raise HttpError(403, "pages of another origin may not use this server")
        if (asset := self._assets.get(path)) is not None and request.method in ("GET", "HEAD"):
            return Response(asset.read_bytes(), media_type=MEDIA_TYPES[asset.suffix])
        if not path.startswith(API_PREFIX):
            raise HttpError(404, f"there is no such page; the API is under {API_PREFIX}")
        name = path.removeprefix(API_PREFIX)
        if name != "login" and not self._access.is_authorised(request.headers.get("authorization", "")):
            raise HttpError(
                401, "the token is missing or wrong; send `Authorization: Bearer TOKEN`", {"WWW-Authenticate": "Bearer"}
            )
        if (operation := OPERATIONS.get(name)) is None:
            raise HttpError(404, f"there is no operation {name[:64]!r}; {API_PREFIX}openapi.json lists them")
        if request.method not in operation.methods:
            raise HttpError(
                405, f"{name} takes {' or '.join(operation.methods)}", {"Allow": ", ".join(operation.methods)}
            )
        is_allowed = self._server_info.write or (self._server_info.label and name == "examples.label")
        if operation.writes and not is_allowed:
            if self._server_info.label:
                raise HttpError(403, f"this server only takes labels; `fogctl ui --write` allows {name}")
            raise HttpError(403, f"this server is read-only; start it with --write to allow {name}")
        arguments = await _parse_arguments(request, operation)
        return await self._run_operation(name, operation, arguments, request, cleanup_stack)

    async def _run_operation(
        self, name: str, operation: Operation, arguments: msgspec.Struct, request: Request, cleanup_stack: ExitStack
    ) -> Response:
        # The link that fogctl prints has a one-time code, which the page exchanges for the token.
        if isinstance(arguments, Login):
            if not self._access.redeem_code(arguments.code):
                raise HttpError(
                    401,
                    "this link was used already, or is from an earlier start; "
                    "open the newest one that fogctl has printed",
                )
            return _json_response(_ok_envelope(Token(self._access.token)))
        if (run := operation.run) is None:  # the operations "about" and "openapi.json"
            if operation.returns is About:
                return _json_response(_ok_envelope(self._server_info))
            return JSONResponse(openapi.openapi_document())
        context = OperationContext(self._gateway, may_write=self._server_info.write)
        if operation.has_files:  # an upload or a download
            folder = cleanup_stack.enter_context(tempfile.TemporaryDirectory(prefix="foglearn-ui-"))
            context = OperationContext(self._gateway, Path(folder))
        if operation.max_upload_bytes:
            with context.upload_path.open("wb") as upload:
                async for chunk in _stream_body(request, operation.max_upload_bytes):
                    upload.write(chunk)
        if operation.returns is Path:
            file = await run_in_threadpool(run, context, arguments)
            return FileResponse(file, filename=file.name, media_type="application/octet-stream")

        async def compute_response() -> str:
            return await run_in_threadpool(lambda: _ok_envelope(run(context, arguments)))

        try:
            if request.method == "GET":
                body = await self._response_cache.get(f"{name} {arguments!r}", compute_response)
            else:
                body = await compute_response()
            return _json_response(body)
        finally:
            if operation.writes:
                self._response_cache.clear()


async def _parse_arguments(request: Request, operation: Operation) -> msgspec.Struct:
    query = request.query_params
    try:
        if request.method == "GET" or operation.max_upload_bytes:
            if len(query.multi_items()) > len(query):
                raise ConfigError("a parameter is given twice")
            arguments = msgspec.convert(dict(query), operation.arguments, strict=False)
        else:
            if query:
                raise ConfigError("a POST takes its arguments as JSON in the body, not in the query")
            body = b"".join([chunk async for chunk in _stream_body(request, MAX_JSON_BYTES)])
            raw_arguments = msgspec.json.decode(body or b"{}", type=dict)
            # An argument named `token` is an idempotency key, and has nothing to do with the bearer token.
            if (key := request.headers.get("idempotency-key")) and "token" in operation.arguments.__struct_fields__:
                raw_arguments["token"] = key
            arguments = msgspec.convert(raw_arguments, operation.arguments)
            config.convert(raw_arguments, dict[str, Any])  # raises if the nesting is too deep
        msgspec.msgpack.encode(arguments)  # raises for integers that JSON allows but MessagePack does not
    except (msgspec.MsgspecError, ValueError, OverflowError, RecursionError) as error:
        raise ConfigError(
            f"the arguments are wrong: {str(error)[:300]}; {API_PREFIX}openapi.json describes them"
        ) from None
    return arguments


async def _stream_body(request: Request, max_bytes: int) -> AsyncIterator[bytes]:
    too_large = HttpError(413, f"the request is larger than {max_bytes >> 20} MiB; use fogctl for files of this size")
    size = 0
    if int(request.headers.get("content-length", 0)) > max_bytes:
        raise too_large
    async for chunk in request.stream():
        size += len(chunk)
        if size > max_bytes:
            raise too_large
        yield chunk


def _ok_envelope(data: Any) -> str:
    if isinstance(data, msgspec.Struct):
        return msgspec.json.encode(json_envelope.success_envelope(reply_to_json(data))).decode()
    return json_envelope.success_json(data)


def _json_response(text: str, status: int = 200, headers: dict[str, str] | None = None) -> Response:
    return Response(text, status, headers, "application/json")
