"""The requests of devices to one worker that serves: one plain message in, one plain message out (ADR 34). Pure.

A request goes to the task as those of HTTP do, under a negative ticket; the shell's tickets are positive.
The address of a reply comes from the table of devices alone, as it is when the reply leaves.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker.devices.formats import RequestForm, form_of
from fog_agent.worker.effects import Note, PublishReply, TakeLabels, Trace
from fog_agent.worker.pending_requests import NO_TASK
from fog_agent.worker.request_errors import HttpError
from fog_common.runtime.host.host import Host
from fog_common.runtime.serving_events import Respond
from fog_common.telemetry.inference_counters import ERRORS, count_request
from fog_common.wire import topics
from fog_common.wire.control.fragments import smallest
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.devices import DeviceTable
from fog_common.wire.text import printable
from fog_learning.serving.inference.checks import IMAGE_STARTS
from fog_learning.serving.inference.messages import InferAnswer, InferRefusal, tensor_bytes

MESSAGE_BYTES: Final = 1_000_000
"""Longest request, and longest reply."""
OPEN_EACH: Final = 8
"""Requests of one device that may wait for their replies, so that one device does not fill the task's queue."""


class _Open(Struct, frozen=True, gc=False):
    user: str
    form: RequestForm
    signature: Signature


class DeviceDoor:
    def __init__(self, setup: WorkerSetup, model: str, host: Host, emit: Callable[[PublishReply | Note | Trace | TakeLabels], None]) -> None:
        self.kind = topics.infer_kind(model)
        self.feedback_kind = topics.feedback_kind(model)
        self.filters = tuple(
            each for kind in (self.kind, self.feedback_kind) for each in topics.inbox_filters(setup.fleet, setup.site, setup.node, kind)
        )
        self.counters: dict[str, float] = {}
        """Of requests that the task has not seen, and of answers that could not be sent."""
        self._setup, self._model, self._host, self._emit = setup, model, host, emit
        self._table, self._reply_bytes = DeviceTable(), MESSAGE_BYTES
        self._open: dict[int, _Open] = {}
        """By ticket; the task's queue bounds their number."""
        self._waiting: Counter[str] = Counter()
        self._ticket = self._strangers = self._faults = 0

    def follow(self, table: DeviceTable | None, payload_bytes: int) -> None:
        """payload_bytes: longest message that the brokers are known to pass on; 0 = of any length."""
        self._table, self._reply_bytes = table or DeviceTable(), smallest(MESSAGE_BYTES, payload_bytes)

    def _admits(self, user: str, payload: bytes, retained: bool) -> bool:
        """user: the sender's level of the topic. An empty message only clears a retained one."""
        if retained or not payload:
            self._count("rejected_retained_total")
        elif not self._table.site_of(user):
            self._stranger(user)
        else:
            return True
        return False

    def on_feedback(self, user: str, payload: bytes, retained: bool) -> None:
        if self._admits(user, payload, retained):
            self._emit(TakeLabels(user, payload))

    def on_request(self, now: float, user: str, payload: bytes, retained: bool) -> None:
        if not self._admits(user, payload, retained):
            return
        form, offering = form_of(payload), self._host.offering
        try:
            if len(payload) > MESSAGE_BYTES:
                remedy = "scale the image down, or send it by HTTP" if payload.startswith(IMAGE_STARTS) else "send fewer samples"
                raise HttpError("too_large", f"the message has {len(payload)} bytes, at most {MESSAGE_BYTES} are accepted; {remedy}")
            if not offering.answering:
                raise HttpError("not_ready", "the model is not loaded on this node; try again later, or ask another one")
            if self._waiting[user] >= OPEN_EACH:
                raise HttpError("queue_full", f"{OPEN_EACH} requests of {user} are open on this node; wait for a reply")
            signature = offering.signatures[offering.answering]
            form, request = form.read(payload, signature, offering.request_bytes)
        except Exception as error:
            refusal = self._refusal(error)
            count_request(self.counters, refusal.reason)
            self.reply(user, form.refusal(refusal))
            del refusal  # its traceback holds the payload
            return
        self._ticket -= 1
        self._open[self._ticket] = _Open(user, form, signature)
        self._waiting[user] += 1
        self._host.on_request(now, self._ticket, request, user)

    def on_respond(self, respond: Respond) -> None:
        """The end of a request with a negative ticket."""
        request, reply = self._open.pop(respond.ticket), respond.message or NO_TASK
        self._waiting[request.user] -= 1
        if not self._waiting[request.user]:
            del self._waiting[request.user]
        if isinstance(reply, InferRefusal):
            self.reply(request.user, request.form.refusal(HttpError(reply.reason, reply.why)))
            return
        try:
            payload = self._encoded(request, reply)
        except Exception as error:
            refusal = self._refusal(error)
            self._count(ERRORS[refusal.reason])
            payload = request.form.refusal(refusal)
            del refusal
        self.reply(request.user, payload)

    def _count(self, name: str) -> None:
        self.counters[name] = self.counters.get(name, 0.0) + 1.0

    def _encoded(self, request: _Open, answer: InferAnswer) -> bytes:
        limit = self._reply_bytes
        if tensor_bytes(answer.outputs) > MESSAGE_BYTES or len(payload := request.form.answer(self._model, request.signature, answer)) > limit:
            raise HttpError("too_large", f"the answer is longer than the {limit} bytes of a message; send fewer samples, or name fewer outputs")
        return payload

    def reply(self, user: str, payload: bytes) -> None:
        setup = self._setup
        if site := self._table.site_of(user):
            topic = topics.inbox(setup.fleet, site, user, setup.node, setup.site, topics.answer_kind(self._model))
            self._emit(PublishReply(topic, payload, "d2d" if site == setup.site else "down"))

    def _stranger(self, user: str) -> None:
        """The log has the 1st, 2nd, 4th, 8th …"""
        count_request(self.counters, "unauthorized")
        self._strangers += 1
        if self._strangers.bit_count() == 1:
            text = f"requests without the right infer are dropped last={printable(user, 40)} so_far={self._strangers}; see `fogctl device add`"
            self._emit(Note(text, warning=True))

    def _refusal(self, error: Exception) -> HttpError:
        """An error of this program is logged without its text, which may quote an input."""
        if isinstance(error, HttpError):
            return error
        self._faults += 1
        kind = type(error).__name__
        if self._faults.bit_count() == 1:
            self._emit(Trace(f"error {self._faults} in the request of a device", RuntimeError(kind).with_traceback(error.__traceback__)))
        return HttpError("failed", f"internal error on the node ({kind}); the worker's log has the details")
