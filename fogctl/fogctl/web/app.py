"""The ASGI application: it guards each request, and answers with a file of the page or the result of an operation."""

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
from fog_common.wire.api.json_form import shown
from fogctl.web import openapi
from fogctl.web.access import Access
from fogctl.web.gateway import Gateway
from fogctl.web.operations import JSON_BYTES, OPERATIONS, PREFIX, About, Login, Operation, Token
from fogctl.web.workflows import Call

log = logging.getLogger(__name__)

STATIC: Final = Path(__file__).parent / "static"
POLL_S: Final = 2.0
"""The period of the page's polls."""
MEDIA_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml", ".txt": "text/plain"}
HEADERS: Final = {
    "Content-Security-Policy": "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    "X-Content-Type-Options": "nosniff",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-store",
}
STATUS: Final = {1: 409, 2: 400, 3: 503, 4: 403, 5: 504}
"""Exit code of fogctl -> HTTP status."""


class HttpError(FogError):
    def __init__(self, status: int, message: str, headers: dict[str, str] | None = None) -> None:
        super().__init__(message)
        self.status, self.headers, self.exit_code = status, headers, 4 if status in (401, 403) else 2


class SharedAnswers:
    """Equal questions within one period, or while one is under way, share an answer. So further tabs cost the coordinator nothing."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock, self._period = clock, 0.0
        self._answers: dict[str, asyncio.Task[str]] = {}

    async def get(self, key: str, ask: Callable[[], Coroutine[Any, Any, str]]) -> str:
        if (period := self._clock() // POLL_S) != self._period:
            self._period, self._answers = period, {key: task for key, task in self._answers.items() if not task.done()}
        if key not in self._answers:
            self._answers[key] = asyncio.create_task(ask())
        return await asyncio.shield(self._answers[key])

    def clear(self) -> None:
        self._answers = {}


class WebApp:
    def __init__(self, gateway: Gateway, about: About, access: Access) -> None:
        self._gateway, self._about, self._access = gateway, about, access
        self._shared = SharedAnswers(time.monotonic)
        self._assets = {f"/{path.relative_to(STATIC)}": path for path in STATIC.rglob("*") if path.suffix in MEDIA_TYPES}
        self._assets["/"] = STATIC / "index.html"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with ExitStack() as files:
            try:
                response = await self._respond(Request(scope, receive), files)
            except ClientDisconnect:
                response = Response(status_code=400)
            except asyncio.CancelledError:  # uvicorn would answer in plain text, and log a traceback
                response = _json(json_envelope.failed(Unreachable("`fogctl ui` is stopping; start it again"), 3), 503)
            except HttpError as error:
                response = _json(json_envelope.failed(error, error.exit_code), error.status, error.headers)
            except FogError as error:
                response = _json(json_envelope.failed(error, error.exit_code), STATUS[error.exit_code])
            except Exception as error:
                log.exception("a request has failed")
                response = _json(json_envelope.failed(json_envelope.fault(error, "fogctl ui"), 1), 500)
            response.headers.update(HEADERS)
            await response(scope, receive, send)

    async def _respond(self, request: Request, files: ExitStack) -> Response:
        path, host = request.scope["path"], request.headers.get("host", "")
        if not self._access.knows_host(host):
            raise HttpError(403, "this server does not answer under that name; use the address that `fogctl ui` printed, or one in its certificate")
        if request.headers.get("origin") not in (None, f"{request.scope['scheme']}://{host}"):
            raise HttpError(403, "pages of another origin may not use this server")
        if (asset := self._assets.get(path)) is not None and request.method in ("GET", "HEAD"):
            return Response(asset.read_bytes(), media_type=MEDIA_TYPES[asset.suffix])
        if not path.startswith(PREFIX):
            raise HttpError(404, f"there is no such page; the API is under {PREFIX}")
        name = path.removeprefix(PREFIX)
        if name != "login" and not self._access.admits(request.headers.get("authorization", "")):
            raise HttpError(401, "the token is missing or wrong; send `Authorization: Bearer TOKEN`", {"WWW-Authenticate": "Bearer"})
        if (operation := OPERATIONS.get(name)) is None:
            raise HttpError(404, f"there is no operation {name[:64]!r}; {PREFIX}openapi.json lists them")
        if request.method not in operation.methods:
            raise HttpError(405, f"{name} takes {' or '.join(operation.methods)}", {"Allow": ", ".join(operation.methods)})
        if operation.writes and not self._about.write:
            raise HttpError(403, f"this server is read-only; start it with --write to allow {name}")
        return await self._perform(name, operation, await _arguments(request, operation), request, files)

    async def _perform(self, name: str, operation: Operation, asked: msgspec.Struct, request: Request, files: ExitStack) -> Response:
        if isinstance(asked, Login):
            if not self._access.redeem(asked.code):
                raise HttpError(401, "this link was used already, or is from an earlier start; open the newest one that fogctl has printed")
            return _json(_ok(Token(self._access.token)))
        if (run := operation.run) is None:
            return _json(_ok(self._about)) if operation.returns is About else JSONResponse(openapi.document())
        call = Call(self._gateway)
        if operation.has_files:
            call = Call(self._gateway, Path(files.enter_context(tempfile.TemporaryDirectory(prefix="foglearn-ui-"))))
        if operation.upload_bytes:
            with call.upload.open("wb") as upload:
                async for chunk in _body(request, operation.upload_bytes):
                    upload.write(chunk)
        if operation.returns is Path:
            file = await run_in_threadpool(run, call, asked)
            return FileResponse(file, filename=file.name, media_type="application/octet-stream")

        async def answer() -> str:
            return await run_in_threadpool(lambda: _ok(run(call, asked)))

        try:
            return _json(await (self._shared.get(f"{name} {asked!r}", answer) if request.method == "GET" else answer()))
        finally:
            if operation.writes:
                self._shared.clear()


async def _arguments(request: Request, operation: Operation) -> msgspec.Struct:
    query = request.query_params
    try:
        if request.method == "GET" or operation.upload_bytes:
            if len(query.multi_items()) > len(query):
                raise ConfigError("a parameter is given twice")
            asked = msgspec.convert(dict(query), operation.arguments, strict=False)
        else:
            if query:
                raise ConfigError("a POST takes its arguments as JSON in the body, not in the query")
            given = msgspec.json.decode(b"".join([chunk async for chunk in _body(request, JSON_BYTES)]) or b"{}", type=dict)
            if (key := request.headers.get("idempotency-key")) and "token" in operation.arguments.__struct_fields__:
                given["token"] = key
            asked = msgspec.convert(given, operation.arguments)
            config.convert(given, dict[str, Any])  # limits the depth
        msgspec.msgpack.encode(asked)  # JSON has integers that no message can hold
    except (msgspec.MsgspecError, ValueError, OverflowError, RecursionError) as error:
        raise ConfigError(f"the arguments are wrong: {str(error)[:300]}; {PREFIX}openapi.json describes them") from None
    return asked


async def _body(request: Request, limit: int) -> AsyncIterator[bytes]:
    too_large, size = HttpError(413, f"the request is larger than {limit >> 20} MiB; use fogctl for files of this size"), 0
    if int(request.headers.get("content-length", 0)) > limit:
        raise too_large
    async for chunk in request.stream():
        if (size := size + len(chunk)) > limit:
            raise too_large
        yield chunk


def _ok(data: Any) -> str:
    return msgspec.json.encode(json_envelope.wrapped(shown(data))).decode() if isinstance(data, msgspec.Struct) else json_envelope.ok(data)


def _json(text: str, status: int = 200, headers: dict[str, str] | None = None) -> Response:
    return Response(text, status, headers, "application/json")
