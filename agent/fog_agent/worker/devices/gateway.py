"""Passes the MQTT inference requests of devices to the task that serves a model, and sends back replies (ADR 34).

A device sends one plain MQTT message and gets one back. Here it is identified by `user`, its login at the broker, which
is the sender level of the topic.

A request reaches the task in the same way as an HTTP request, but with a negative request id, while HTTP requests have
positive ones. The address of a reply is taken only from the table of registered devices, as it is when the reply is
sent. This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker.devices.formats import RequestFormat, detect_format
from fog_agent.worker.effects import LogException, LogMessage, PublishReply, SubmitLabels
from fog_agent.worker.http.flat_response import AnswerOrigin
from fog_agent.worker.pending_requests import NOT_SERVING_REFUSAL
from fog_agent.worker.request_errors import HttpError
from fog_common.runtime.host.host import Host
from fog_common.runtime.serving_events import Respond
from fog_common.telemetry.inference_counters import ERROR_COUNTERS, count_request
from fog_common.wire import topics
from fog_common.wire.control.fragments import min_known_limit
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.devices import DeviceTable
from fog_common.wire.text import printable
from fog_learning.serving.inference.checks import IMAGE_MAGIC_BYTES
from fog_learning.serving.inference.messages import InferAnswer, InferRefusal, tensor_bytes

MAX_MESSAGE_BYTES: Final = 1_000_000
MAX_PENDING_PER_DEVICE: Final = 8
"""How many requests one device may have open, so that it cannot fill the task's queue on its own."""


class _PendingRequest(Struct, frozen=True, gc=False):
    user: str
    format: RequestFormat
    signature: Signature


class DeviceGateway:
    """Checks, parses and tracks the requests that devices send to one served model on this node."""

    def __init__(
        self,
        setup: WorkerSetup,
        model: str,
        host: Host,
        emit: Callable[[PublishReply | LogMessage | LogException | SubmitLabels], None],
        wall_clock: Callable[[], str],
    ) -> None:
        """`host` is the runtime that runs the serving task. `emit` asks the surrounding process to perform I/O.

        `wall_clock` gives the time of a flat answer, in ISO 8601.
        """
        self.kind = topics.infer_kind(model)
        """The last level of the topic of a request."""
        self.flat_kind = topics.flat_infer_kind(model)
        """The same for a request that asks for a flat answer."""
        self.feedback_kind = topics.feedback_kind(model)
        """The same for feedback, in which a device sends the true labels of earlier requests."""
        self.filters = tuple(
            topic_filter
            for kind in (self.kind, self.flat_kind, self.feedback_kind)
            for topic_filter in topics.inbox_filters(setup.fleet, setup.site, setup.node, kind)
        )
        self.counters: dict[str, float] = {}
        """Counts the requests that never reached the task, and the answers that could not be sent."""
        self._setup = setup
        self._model = model
        self._host = host
        self._emit = emit
        self._wall_clock = wall_clock
        self._devices = DeviceTable()
        self._max_reply_bytes = MAX_MESSAGE_BYTES
        self._pending: dict[int, _PendingRequest] = {}
        """The open requests by request id. The task's queue limit bounds their number."""
        self._pending_per_device: Counter[str] = Counter()
        self._last_request_id = 0
        self._unauthorised_count = 0
        self._internal_error_count = 0

    def update_devices(self, table: DeviceTable | None, payload_bytes: int) -> None:
        """Set the registered devices, and the largest payload that the brokers forward (0 if no limit is known)."""
        self._devices = table or DeviceTable()
        self._max_reply_bytes = min_known_limit(MAX_MESSAGE_BYTES, payload_bytes)

    def _admit_message(self, user: str, payload: bytes, retained: bool) -> bool:
        """Return whether a message should be handled, and count it if not.

        Retained messages are dropped, and so are empty ones, which only clear a retained message.
        """
        if retained or not payload:
            self._increment("rejected_retained_total")
            return False
        if not self._devices.site_of(user):  # only a registered device has a site, the name of its local network
            self._record_unauthorised(user)
            return False
        return True

    def on_feedback(self, user: str, payload: bytes, retained: bool) -> None:
        if self._admit_message(user, payload, retained):
            self._emit(SubmitLabels(user, payload))

    def on_request(self, now: float, user: str, payload: bytes, retained: bool, flat: bool) -> None:
        if not self._admit_message(user, payload, retained):
            return
        request_format = detect_format(payload, flat)
        served_versions = self._host.served_versions
        try:
            if len(payload) > MAX_MESSAGE_BYTES:
                is_image = payload.startswith(IMAGE_MAGIC_BYTES)
                remedy = "scale the image down, or send it by HTTP" if is_image else "send fewer samples"
                raise HttpError(
                    "too_large",
                    f"the message has {len(payload)} bytes, at most {MAX_MESSAGE_BYTES} are accepted; {remedy}",
                )
            if not served_versions.default_version:
                raise HttpError(
                    "not_ready", "the model is not loaded on this node; try again later, or ask another one"
                )
            if self._pending_per_device[user] >= MAX_PENDING_PER_DEVICE:
                raise HttpError(
                    "queue_full", f"{MAX_PENDING_PER_DEVICE} requests of {user} are open on this node; wait for a reply"
                )
            signature = served_versions.signatures[served_versions.default_version]
            request_format, request = request_format.parse(payload, signature, served_versions.max_request_bytes)
        except Exception as error:
            http_error = self._to_http_error(error)
            count_request(self.counters, http_error.reason)
            self.send_reply(user, request_format.encode_error(http_error))
            del http_error  # its traceback holds the payload
            return
        self._last_request_id -= 1
        self._pending[self._last_request_id] = _PendingRequest(user, request_format, signature)
        self._pending_per_device[user] += 1
        self._host.on_request(now, self._last_request_id, request, user)

    def on_respond(self, respond: Respond) -> None:
        """Send the task's reply to the device that made the request."""
        request = self._pending.pop(respond.request_id)
        reply = respond.message or NOT_SERVING_REFUSAL
        self._pending_per_device[request.user] -= 1
        if not self._pending_per_device[request.user]:
            del self._pending_per_device[request.user]
        if isinstance(reply, InferRefusal):
            self.send_reply(request.user, request.format.encode_error(HttpError(reply.reason, reply.detail)))
            return
        try:
            payload = self._encode_answer(request, reply)
        except Exception as error:
            http_error = self._to_http_error(error)
            self._increment(ERROR_COUNTERS[http_error.reason])
            payload = request.format.encode_error(http_error)
            del http_error  # its traceback holds the answer
        self.send_reply(request.user, payload)

    def _increment(self, name: str) -> None:
        self.counters[name] = self.counters.get(name, 0.0) + 1.0

    def _encode_answer(self, request: _PendingRequest, answer: InferAnswer) -> bytes:
        limit = self._max_reply_bytes
        if tensor_bytes(answer.outputs) <= MAX_MESSAGE_BYTES:  # otherwise it is refused without the cost of encoding
            origin = AnswerOrigin(self._setup.node, self._model, self._wall_clock())
            payload = request.format.encode_answer(origin, request.signature, answer)
            if len(payload) <= limit:
                return payload
        raise HttpError(
            "too_large",
            f"the answer is longer than the {limit} bytes of a message; send fewer samples, or name fewer outputs",
        )

    def send_reply(self, user: str, payload: bytes) -> None:
        setup = self._setup
        if site := self._devices.site_of(user):
            topic = topics.inbox(setup.fleet, site, user, setup.node, setup.site, topics.answer_kind(self._model))
            # The traffic counts as "d2d" (device to device) within a site, and as "down" (towards the edge) otherwise.
            self._emit(PublishReply(topic, payload, "d2d" if site == setup.site else "down"))

    def _record_unauthorised(self, user: str) -> None:
        """Count a message from an unregistered sender, and log the 1st, 2nd, 4th, 8th and so on."""
        count_request(self.counters, "unauthorized")
        self._unauthorised_count += 1
        if self._unauthorised_count.bit_count() == 1:
            # "infer" names the right to send inference requests, which a device gets when it is registered.
            text = (
                f"requests without the right infer are dropped last={printable(user, 40)} "
                f"so_far={self._unauthorised_count}; see `fogctl device add`"
            )
            self._emit(LogMessage(text, warning=True))

    def _to_http_error(self, error: Exception) -> HttpError:
        """Return the error for the device. An unexpected one is logged without its text, which may quote an input."""
        if isinstance(error, HttpError):
            return error
        self._internal_error_count += 1
        error_type = type(error).__name__
        if self._internal_error_count.bit_count() == 1:  # the 1st, 2nd, 4th, 8th and so on
            self._emit(
                LogException(
                    f"error {self._internal_error_count} in the request of a device",
                    RuntimeError(error_type).with_traceback(error.__traceback__),
                )
            )
        return HttpError("failed", f"internal error on the node ({error_type}); the worker's log has the details")
