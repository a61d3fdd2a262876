"""The HTTP endpoints of a node that serves a model.

They implement the Open Inference Protocol, version 2, and hand the requests to the worker's serving task, which queues,
batches and computes them. Two additions support retraining: clients can post feedback, the true labels of earlier
requests, and a person can label stored requests on the page `/label`. The worker's `monitor` stores both.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import logging
import re
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache, partial
from typing import Final

import msgspec

from fog_agent.shared.captured_rows import short_id
from fog_agent.shared.http_config import HttpConfig
from fog_agent.worker.http.access import bearer_token
from fog_agent.worker.http.body import BodyBudget, RequestBody, require_memory
from fog_agent.worker.http.connection import HttpConnection, HttpRequest
from fog_agent.worker.http.flat_response import AnswerOrigin, ask_for_flat_answer, encode_flat_answer, row_count
from fog_agent.worker.http.label_page import label_page, next_example
from fog_agent.worker.http.request import JSON_LENGTH_HEADER, parse_request
from fog_agent.worker.http.response import HttpResponse, encode_answer, error_response, model_metadata, needed_outputs
from fog_agent.worker.http.worker_interface import InferenceWorker
from fog_agent.worker.op_threads import InlineRunner
from fog_agent.worker.request_errors import HttpError
from fog_agent.worker.timestamps import iso_now
from fog_common.compat.version import version
from fog_common.runtime.serving_events import ServedVersions
from fog_common.system.log_throttle import LogThrottle
from fog_common.telemetry.inference_counters import count_request, observe_latency
from fog_common.wire.serving.deployment import Signature
from fog_learning.serving.inference.messages import InferRefusal, InferReply, InferRequest

log = logging.getLogger(__name__)

_MODEL: Final = "/v2/models/(?P<model>[^/]+)"
_VERSION: Final = f"{_MODEL}(/versions/(?P<version>[^/]+))?"
ENDPOINTS: Final = {
    "infer": re.compile(f"{_VERSION}/infer(?P<flat>/flat)?"),
    "model_ready": re.compile(f"{_VERSION}/ready"),
    "model": re.compile(_VERSION),
    "live": re.compile("/v2/health/live"),
    "ready": re.compile("/v2/health/ready"),
    "server": re.compile("/v2"),
    "feedback": re.compile(f"{_MODEL}/feedback"),
    "label_page": re.compile("/label"),
    "label_next": re.compile("/label/next"),
    "label_feedback": re.compile("/label/feedback"),
}
PUBLIC_ENDPOINTS: Final = ("live", "ready", "label_page")
LABEL_PAGE_ENDPOINTS: Final = ("label_page", "label_next", "label_feedback")
"""The endpoints of the labelling page, which have a separate token."""
POST_ENDPOINTS: Final = ("infer", "feedback", "label_next", "label_feedback")
MEDIA_TYPES: Final = (
    b"",
    b"application/json",
    b"application/octet-stream",
    b"application/x-www-form-urlencoded",
    b"text/plain",
)
"""The accepted content types of a request. curl and fetch() send one of the last two by default."""
_LOCALHOST_OR_IP: Final = re.compile(rb"(localhost|[0-9.]+|\[[0-9a-f:.]+\])(:[0-9]+)?", re.IGNORECASE)
_JSON_LENGTH_KEY: Final = JSON_LENGTH_HEADER.lower().encode()


class InferenceApp:
    """Checks access, parses requests and hands them to the worker.

    It runs on the thread of one server. Other threads may only copy `counters`.
    """

    def __init__(self, worker: InferenceWorker, config: HttpConfig, node: str = "") -> None:
        """Read the tokens. Raise ConfigError if a token file is unusable. Flat answers name the `node`."""
        self.counters: dict[str, float] = {}
        """Counts the requests that were rejected before the task saw them, and the `network` latency of the rest.

        That latency is the part of a request's time that it did not spend in the task.
        """
        self._worker = worker
        self._node = node
        self._token = bearer_token(config)
        self._label_token = bearer_token(config, "label_token_file")
        self._budget = BodyBudget(config)
        """Limits the memory that the bodies of all open requests and their responses hold together."""
        self._error_log_throttle = LogThrottle()

    def count_error(self, reason: str) -> None:
        count_request(self.counters, reason)

    async def answer(self, request: HttpRequest, connection: HttpConnection) -> None:
        started_at = time.perf_counter()
        body = RequestBody(self._budget)
        read_body = partial(body.read, request.headers, partial(connection.receive, request), request.is_complete)
        endpoint, path_params = _match_route(request.path)
        task_s: float | None = None
        try:
            try:
                self._check_access(endpoint, request.method, request.headers)
                if endpoint == "infer":
                    response, task_s = await self._infer(path_params, request.headers, read_body, connection)
                    body.release()  # in the memory budget, the response takes the place of the request
                    body.reserve(len(response.body))
                elif endpoint == "label_page":
                    response = label_page()
                elif endpoint in POST_ENDPOINTS:
                    response = await self._handle_labels(endpoint, path_params, await read_body())
                else:
                    response = self._metadata_response(endpoint, path_params)
            except Exception as error:
                response, task_s = self._refuse(endpoint, request, error), None
            await connection.send(request, response)
        finally:
            body.release()
        if task_s is not None:
            observe_latency(self.counters, "network", time.perf_counter() - started_at - task_s)

    def _refuse(self, endpoint: str, request: HttpRequest, error: Exception) -> HttpResponse:
        if not isinstance(error, HttpError):
            error = self._log_internal_error(error)
        # "Not ready" is a normal answer to a readiness probe, so it is not counted as an error there.
        is_metadata_request = endpoint not in (*POST_ENDPOINTS, *LABEL_PAGE_ENDPOINTS)
        if not request.is_answered and (endpoint == "infer" or (is_metadata_request and error.reason != "not_ready")):
            self.count_error(error.reason)
        return error_response(error)

    def _check_access(self, endpoint: str, method: str, headers: Mapping[bytes, bytes]) -> None:
        expected_token = self._label_token if endpoint in LABEL_PAGE_ENDPOINTS else self._token
        if not expected_token and endpoint in LABEL_PAGE_ENDPOINTS:
            raise HttpError(
                "not_found", "the labelling page is off; set http.label_token_file in the agent's configuration"
            )
        if expected_token and endpoint not in PUBLIC_ENDPOINTS:
            scheme, _, token = headers.get(b"authorization", b"").partition(b" ")
            if not hmac.compare_digest(token.strip(), expected_token) or scheme.lower() != b"bearer":
                raise HttpError(
                    "unauthorized",
                    "send this node's token as `Authorization: Bearer TOKEN`",
                    headers={"www-authenticate": "Bearer"},
                )
        if not expected_token and b"origin" in headers:  # any web page can make a browser post to loopback
            raise HttpError(
                "unauthorized",
                "requests of web pages need a token; set http.token_file in the agent's configuration",
                403,
            )
        if not expected_token and not _LOCALHOST_OR_IP.fullmatch(headers.get(b"host", b"localhost")):  # DNS rebinding
            raise HttpError(
                "unauthorized",
                "without a token this server answers to localhost and to its address only; see the header Host",
                403,
            )
        if not endpoint:
            raise HttpError(
                "not_found",
                "no such path; "
                "there are /v2, /v2/health/live|ready and /v2/models/NAME[/versions/N][/ready|/infer[/flat]|/feedback]",
            )
        allowed = ("POST",) if endpoint in POST_ENDPOINTS else ("GET", "HEAD")
        if method not in allowed:
            raise HttpError(
                "unsupported", f"this path takes {allowed[0]}, not {method}", 405, {"allow": ", ".join(allowed)}
            )

    def _metadata_response(self, endpoint: str, path_params: Mapping[str, str]) -> HttpResponse:
        served_versions = self._worker.served_versions
        content: object
        match endpoint:
            case "server":
                content = {"name": "foglearn", "version": version(), "extensions": ["binary_tensor_data"]}
            case "live":
                content = {"live": True}
            case "model":
                _, signature = _resolve_version(served_versions, path_params)
                content = model_metadata(served_versions, signature)
            case _:
                _resolve_version(served_versions, path_params)
                content = {"name": served_versions.model, "ready": True} if path_params else {"ready": True}
        return HttpResponse(msgspec.json.encode(content))

    async def _infer(
        self,
        path_params: Mapping[str, str],
        headers: Mapping[bytes, bytes],
        read_body: Callable[[], Awaitable[bytes]],
        connection: HttpConnection,
    ) -> tuple[HttpResponse, float | None]:
        """Answer an inference request.

        Return the response and the seconds that the task spent queueing and computing. The seconds are None if the task
        refused the request, in which case it has also counted it.
        """
        _, signature = _resolve_version(self._worker.served_versions, path_params)
        content_type = headers.get(b"content-type", b"").partition(b";")[0].strip().lower()
        is_file_type = content_type.startswith(b"audio/" if signature.sound else b"image/")
        if content_type not in MEDIA_TYPES and not (signature.takes_files and is_file_type):
            if signature.takes_files:
                hint = f"send the {signature.media_noun} as the whole body: curl --data-binary @FILE"
            else:
                hint = "`fogctl infer` sends files"
            raise HttpError(
                "unsupported", f"Content-Type: expected application/json or application/octet-stream; {hint}"
            )
        content = await read_body()
        served_versions = self._worker.served_versions
        # Resolve the version again, because the loaded ones may have changed while the body was being read.
        version_number, signature = _resolve_version(served_versions, path_params)
        parsed = parse_request(
            content, headers.get(_JSON_LENGTH_KEY), served_versions.max_request_bytes, signature, require_memory
        )
        del content
        if "flat" in path_params:
            parsed = ask_for_flat_answer(parsed)
        outputs = needed_outputs(parsed, signature)
        request = InferRequest(parsed.inputs, short_id(parsed.id), version_number, outputs, parsed.deadline_s)
        reply = await self._submit(request, connection.is_alone)
        if isinstance(reply, InferRefusal):
            return error_response(HttpError(reply.reason, reply.detail)), None
        # The version that answered may have been loaded only while the request was waiting.
        signatures = self._worker.served_versions.signatures | served_versions.signatures
        signature = signatures.get(reply.version, signature)
        task_s = reply.queue_s + reply.compute_s
        if parsed.flat:
            origin = AnswerOrigin(self._node, served_versions.model, iso_now())
            text = encode_flat_answer(origin, signature, parsed, row_count(parsed.inputs), reply, require_memory)
            return HttpResponse(text), task_s
        text, binary_parts = encode_answer(served_versions.model, signature, parsed, reply, require_memory)
        if not binary_parts:
            return HttpResponse(text), task_s
        content = b"".join([text, *binary_parts])
        return HttpResponse(content, 200, {JSON_LENGTH_HEADER.lower(): len(text)}, "application/octet-stream"), task_s

    async def _handle_labels(self, endpoint: str, path_params: Mapping[str, str], content: bytes) -> HttpResponse:
        _resolve_version(self._worker.served_versions, path_params)
        monitor = self._worker.monitor
        assert monitor is not None
        if endpoint == "label_next":
            status = 200
            reply = await asyncio.to_thread(next_example, monitor.require_store(), content)
        else:
            status, reply = await asyncio.wrap_future(monitor.submit_feedback(content))
        return HttpResponse(reply, status, {"cache-control": "no-store"})

    def _submit(self, request: InferRequest, is_alone: bool) -> asyncio.Future[InferReply]:
        """Hand a request to the worker, and return a future for its reply, which may come from any thread."""
        loop = asyncio.get_running_loop()
        loop_thread = threading.get_ident()
        future: asyncio.Future[InferReply] = loop.create_future()

        def deliver(reply: InferReply) -> None:
            if threading.get_ident() != loop_thread:
                with contextlib.suppress(RuntimeError):  # the server has closed
                    loop.call_soon_threadsafe(deliver, reply)
            elif not future.done():
                future.set_result(reply)

        self._worker.submit_request(request, deliver, InlineRunner(loop.call_soon, at_once=is_alone))
        return future

    def _log_internal_error(self, error: Exception) -> HttpError:
        """Log the traceback of an unexpected exception, but not its text, which may quote an input."""
        error_type = type(error).__name__
        count, should_log = self._error_log_throttle.add(error_type)
        if should_log:
            log.error(
                "a request failed error=%s count=%d\n%s",
                error_type,
                count,
                "".join(traceback.format_tb(error.__traceback__)),
            )
        return HttpError("failed", f"internal server error ({error_type}); the worker's log has the details")


@lru_cache(maxsize=16)
def _match_route(path: str) -> tuple[str, Mapping[str, str]]:
    """Return the endpoint for a path and the path's parameters. The endpoint is "" if the path is unknown."""
    for endpoint, pattern in ENDPOINTS.items():
        if match := pattern.fullmatch(path.removesuffix("/")):
            return endpoint, {name: value for name, value in match.groupdict().items() if value}
    return "", {}


def _resolve_version(served_versions: ServedVersions, path_params: Mapping[str, str]) -> tuple[int, Signature]:
    """Return the version that the path names, or 0 for the default version, and its signature.

    Names from the path are only compared, and never used to open a file. Raise HttpError if the model or version is
    unknown (404), or if no model is loaded (503).
    """
    if served_versions.model and path_params.get("model", served_versions.model) != served_versions.model:
        raise HttpError(
            "not_found", f"unknown model {path_params['model'][:80]!r}; this port serves {served_versions.model!r}"
        )
    if not served_versions.default_version:
        raise HttpError("not_ready", "the model is not loaded; `fogctl job status` says why")
    if "version" not in path_params:
        return 0, served_versions.signatures[served_versions.default_version]
    loaded = {str(entry[0]): entry for entry in served_versions.signatures.items()}
    if path_params["version"] not in loaded:
        raise HttpError(
            "not_found",
            f"version {path_params['version'][:80]!r} of {served_versions.model} is not loaded here, "
            f"only {', '.join(loaded)}",
        )
    return loaded[path_params["version"]]
