"""The endpoints of the Open Inference Protocol, version 2, as an ASGI application."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import logging
import re
import threading
import time
import traceback
from collections import deque
from collections.abc import Mapping
from typing import Final

import msgspec
from starlette.responses import Response
from starlette.routing import compile_path
from starlette.types import Receive, Scope, Send

from fog_agent.shared.captured_rows import short_id
from fog_agent.shared.http_config import HttpConfig
from fog_agent.worker.http.access import bearer_token
from fog_agent.worker.http.body import ARRIVED, FREE_BYTES, BodyBudget, RequestBody
from fog_agent.worker.http.label_page import label_page, next_example
from fog_agent.worker.http.request import JSON_LENGTH, parse_request
from fog_agent.worker.http.response import encode_answer, model_metadata, needed_outputs
from fog_agent.worker.http.worker_interface import Inference
from fog_agent.worker.request_errors import HttpError
from fog_common.compat.version import version
from fog_common.runtime.serving_events import Offering
from fog_common.system.log_throttle import Repeats
from fog_common.telemetry.inference_counters import count_request, observe
from fog_common.wire.serving.deployment import Signature
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.messages import InferRefusal, InferReply, InferRequest, InferTensor

log = logging.getLogger(__name__)

ENDPOINTS: Final = {
    "/v2/models/{model}/infer": "infer",
    "/v2/models/{model}/versions/{version}/infer": "infer",
    "/v2/models/{model}/ready": "model_ready",
    "/v2/models/{model}/versions/{version}/ready": "model_ready",
    "/v2/models/{model}": "model",
    "/v2/models/{model}/versions/{version}": "model",
    "/v2/health/live": "live",
    "/v2/health/ready": "ready",
    "/v2": "server",
    "/v2/models/{model}/feedback": "feedback",
    "/label": "label_page",
    "/label/next": "label_next",
    "/label/feedback": "label_feedback",
}
WITHOUT_TOKEN: Final = ("live", "ready", "label_page")
PAGE: Final = ("label_page", "label_next", "label_feedback")
"""These have a token of their own."""
POSTED: Final = ("infer", "feedback", "label_next", "label_feedback")
MEDIA_TYPES: Final = (b"", b"application/json", b"application/octet-stream", b"application/x-www-form-urlencoded", b"text/plain")
"""Of a request. curl and fetch() say one of the last two unless they are told otherwise."""
JSON: Final = "application/json"

_ROUTES: Final = [(compile_path(path)[0], endpoint) for path, endpoint in ENDPOINTS.items()]
_THIS_MACHINE: Final = re.compile(rb"(localhost|[0-9.]+|\[[0-9a-f:.]+\])(:[0-9]+)?", re.IGNORECASE)
_JSON_LENGTH: Final = JSON_LENGTH.lower().encode()


class InferenceApp:
    """For the thread of one server. Only `counters` may be copied by another."""

    def __init__(self, worker: Inference, config: HttpConfig) -> None:
        """ConfigError for the token's file."""
        self.counters: dict[str, float] = {}
        """Requests that were refused before the task saw them, and the stage `network` of answered ones."""
        self._worker = worker
        self._token = bearer_token(config)
        self._label_token = bearer_token(config, "label_token_file")
        self._budget = BodyBudget(config)
        self._faults = Repeats()
        self._replies: deque[tuple[asyncio.Future[InferReply], InferReply]] = deque()
        self._woken = False

    def count_error(self, reason: str) -> None:
        count_request(self.counters, reason)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        began, body, (endpoint, names), task_s = time.perf_counter(), RequestBody(self._budget), _route(scope["path"]), None
        try:
            headers = dict(scope["headers"])
            self._admit(endpoint, scope["method"], headers)
            if endpoint == "infer":
                response, task_s = await self._infer(names, headers, body, receive, ARRIVED in scope.get("state", ()))
            elif endpoint == "label_page":
                response = label_page()
            elif endpoint in POSTED:
                response = await self._labels(endpoint, names, await body.read(headers, receive))
            else:
                response = self._describe(endpoint, names)
        except Exception as error:
            refusal = error if isinstance(error, HttpError) else self._fault(error)
            if endpoint == "infer" or (
                refusal.reason != "not_ready" and endpoint not in (*POSTED, *PAGE)
            ):  # a probe that hears "not yet" has its answer
                self.count_error(refusal.reason)
            response = _refusal(refusal)
            del refusal  # its traceback holds the body
        try:
            long = len(response.body) > FREE_BYTES
            await send({"type": "http.response.start", "status": response.status_code, "headers": response.raw_headers})
            await send({"type": "http.response.body", "body": response.body, "more_body": long})
            if long:  # waits for the client, so that unread bytes count against the budget
                await send({"type": "http.response.body"})
        finally:
            body.release()
        if task_s is not None:
            observe(self.counters, "network", time.perf_counter() - began - task_s)

    def _admit(self, endpoint: str, method: str, headers: Mapping[bytes, bytes]) -> None:
        own = self._label_token if endpoint in PAGE else self._token
        if not own and endpoint in PAGE:
            raise HttpError("not_found", "the labelling page is off; set http.label_token_file in the agent's configuration")
        if own and endpoint not in WITHOUT_TOKEN:
            scheme, _, token = headers.get(b"authorization", b"").partition(b" ")
            if not hmac.compare_digest(token.strip(), own) or scheme.lower() != b"bearer":
                raise HttpError("unauthorized", "send this node's token as `Authorization: Bearer TOKEN`", headers={"www-authenticate": "Bearer"})
        if not own and b"origin" in headers:  # any web page can make a browser post to loopback
            raise HttpError("unauthorized", "requests of web pages need a token; set http.token_file in the agent's configuration", 403)
        if not own and not _THIS_MACHINE.fullmatch(headers.get(b"host", b"localhost")):  # DNS rebinding
            raise HttpError("unauthorized", "without a token this server answers to localhost and to its address only; see the header Host", 403)
        if not endpoint:
            raise HttpError(
                "not_found", "no such path; there are /v2, /v2/health/live|ready and /v2/models/NAME[/versions/N][/ready|/infer|/feedback]"
            )
        if method not in (allowed := ("POST",) if endpoint in POSTED else ("GET", "HEAD")):
            raise HttpError("unsupported", f"this path takes {allowed[0]}, not {method}", 405, {"allow": ", ".join(allowed)})

    def _describe(self, endpoint: str, names: Mapping[str, str]) -> Response:
        offering = self._worker.offering
        content: object
        match endpoint:
            case "server":
                content = {"name": "foglearn", "version": version(), "extensions": ["binary_tensor_data"]}
            case "live":
                content = {"live": True}
            case "model":
                content = model_metadata(offering, _chosen(offering, names)[1])
            case _:
                _chosen(offering, names)
                content = {"name": offering.model, "ready": True} if names else {"ready": True}
        return Response(msgspec.json.encode(content), media_type=JSON)

    async def _infer(
        self, names: Mapping[str, str], headers: Mapping[bytes, bytes], body: RequestBody, receive: Receive, arrived: bool
    ) -> tuple[Response, float | None]:
        """(the response, seconds of queue and compute; None if the task has refused the request, and counted it)."""
        takes_images = _chosen(self._worker.offering, names)[1].image
        kind = headers.get(b"content-type", b"").partition(b";")[0].strip().lower()
        if kind not in MEDIA_TYPES and not (takes_images and kind.startswith(b"image/")):
            hint = "send an image as the whole body: curl --data-binary @FILE" if takes_images else "`fogctl infer` sends files"
            raise HttpError("unsupported", f"Content-Type: expected application/json or application/octet-stream; {hint}")
        content = await body.read(headers, receive, arrived)
        offering = self._worker.offering
        number, signature = _chosen(offering, names)
        posted = parse_request(content, headers.get(_JSON_LENGTH), offering.request_bytes, signature)
        del content
        reply = await self._ask(InferRequest(posted.inputs, short_id(posted.id), number, needed_outputs(posted, signature), posted.deadline_s))
        if isinstance(reply, InferRefusal):
            return _refusal(HttpError(reply.reason, reply.why)), None
        signature = offering.signatures.get(reply.version) or self._worker.offering.signatures.get(reply.version, signature)
        text, parts = encode_answer(offering.model, signature, posted, reply, _best_columns)
        if parts:
            response = Response(b"".join([text, *parts]), headers={JSON_LENGTH: str(len(text))}, media_type="application/octet-stream")
        else:
            response = Response(text, media_type=JSON)
        body.release()
        body.hold(len(response.body))
        return response, reply.queue_s + reply.compute_s

    async def _labels(self, endpoint: str, names: Mapping[str, str], content: bytes) -> Response:
        _chosen(self._worker.offering, names)
        monitor = self._worker.monitor
        assert monitor is not None
        if endpoint == "label_next":
            status, reply = 200, await asyncio.to_thread(next_example, monitor.allowed_store(), content)
        else:
            status, reply = await asyncio.wrap_future(monitor.feedback(content))
        return Response(reply, status, {"cache-control": "no-store"}, JSON)

    def _ask(self, request: InferRequest) -> asyncio.Future[InferReply]:
        loop, thread = asyncio.get_running_loop(), threading.get_ident()
        future: asyncio.Future[InferReply] = loop.create_future()

        def on_reply(reply: InferReply) -> None:
            self._replies.append((future, reply))
            if threading.get_ident() == thread:
                self._deliver()
            elif not self._woken:  # the replies of a batch share one wake-up
                self._woken = True
                with contextlib.suppress(RuntimeError):  # the server has closed
                    loop.call_soon_threadsafe(self._deliver)

        self._worker.ask(request, on_reply, loop.call_soon)
        return future

    def _deliver(self) -> None:
        self._woken = False
        while self._replies:
            future, reply = self._replies.popleft()
            if not future.done():
                future.set_result(reply)

    def _fault(self, error: Exception) -> HttpError:
        """Log where an error of this program arose, without its text, which may quote an input."""
        count, told = self._faults.add(kind := type(error).__name__)
        if told:
            log.error("a request failed error=%s count=%d\n%s", kind, count, "".join(traceback.format_tb(error.__traceback__)))
        return HttpError("failed", f"internal server error ({kind}); the worker's log has the details")


def _route(path: str) -> tuple[str, dict[str, str]]:
    """(endpoint, the names in its path); '' for an unknown path."""
    for pattern, endpoint in _ROUTES:
        if match := pattern.fullmatch(path.removesuffix("/")):
            return endpoint, match.groupdict()
    return "", {}


def _chosen(offering: Offering, names: Mapping[str, str]) -> tuple[int, Signature]:
    """(the version that the path names, or 0; the signature). Names are only compared, never opened. HttpError (404, 503)."""
    if offering.model and names.get("model", offering.model) != offering.model:
        raise HttpError("not_found", f"unknown model {names['model'][:80]!r}; this port serves {offering.model!r}")
    if not offering.answering:
        raise HttpError("not_ready", "the model is not loaded; `fogctl job status` says why")
    if "version" not in names:
        return 0, offering.signatures[offering.answering]
    loaded = {str(number): (number, signature) for number, signature in offering.signatures.items()}
    if names["version"] not in loaded:
        raise HttpError("not_found", f"version {names['version'][:80]!r} of {offering.model} is not loaded here, only {', '.join(loaded)}")
    return loaded[names["version"]]


def _refusal(error: HttpError) -> Response:
    return Response(error.body, error.status, error.headers, JSON)


def _best_columns(scores: InferTensor) -> list[int]:
    columns: list[int] = tensor_array(scores).argmax(1).tolist()
    return columns
