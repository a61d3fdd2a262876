"""Requests to the nodes that serve a model, over the broker. The coordinator names the nodes; requests and answers do not pass it."""

from __future__ import annotations

import contextlib
import math
import secrets
from collections.abc import Sequence
from itertools import count
from typing import Final

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from fog_common.errors import ConfigError, FogError, JobFailed, Refused, TimedOut, Unreachable
from fog_common.ids import CLOUD_SITE
from fog_common.runtime.delivery.ingress_sessions import HEAD, in_session
from fog_common.sealing.sealer import UNKNOWN_KEY, FrameKey, Sealer
from fog_common.sealing.signed_tables import USER_WRAPPING
from fog_common.transfer.blobs import MemoryBlobs
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, Arrived, Content, LetterRefused, PublishFrame, TransferLimits
from fog_common.wire import topics
from fog_common.wire.api.inference import InferenceRoute, InferenceTarget
from fog_common.wire.api.requests import OpenInference
from fog_common.wire.control.fragments import smallest
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.text import printable
from fog_common.wire.types import LARGEST
from fog_learning.serving.inference.checks import data_problem
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES, InferAnswer, InferRefusal, InferReply, InferRequest, InferTensor
from foglearn.client import Client

PATIENCE_S: Final = 1.0
"""Silence after which the next node is asked as well; it grows by as much whenever all were asked."""
REPEAT_S: Final = 5.0
"""Silence after which a worker that has accepted a request gets it again."""
MOST_COMPUTING: Final = 2
"""Nodes that may compute one request at a time, so that slow answers do not load the whole fleet."""
PAUSE_S: Final = 0.1
"""Time before the coordinator, or a node that has refused, is asked again."""
SHUN_S: Final = 10.0
"""Time for which a node that gave no answer is asked last; then the coordinator says whether it still serves."""
FINAL: Final[dict[str, type[FogError]]] = {"bad_input": ConfigError, "too_large": ConfigError, "failed": JobFailed}
"""Refusals that another try would meet, too."""
LIMITS: Final = TransferLimits(peer_bytes=2 * MAX_TENSOR_BYTES, guest_bytes=0, stall_s=0.5, stall_max_s=2.0)
OTHER_KEY: Final = InferRefusal("not_ready", "its key for the job differs from the one that this fogctl was given")

_REPLY: Final[msgspec.msgpack.Decoder[InferReply]] = msgspec.msgpack.Decoder(InferReply)
_numbers = count(1)


class InferenceClient:
    """One request at a time, on the thread of its Client. A node that stays known is asked also while the coordinator is away."""

    def __init__(self, client: Client, model: str, version: int = 0, node: str = "") -> None:
        """Waits within the client's timeout until a node is ready. model: NAME[:N|:TAG]; a name alone, and version 0, mean the version that
        answers. node: '' = any. ConfigError if no job serves that; Refused, Unreachable, TimedOut."""
        self._client, self._clock = client, client.now
        self._question = OpenInference(f"{model}:{version}" if version else model, node)
        self._calls: dict[str, _Call] = {}
        self._failed_at: dict[str, float] = {}
        self._keys: dict[str, FrameKey] = {}
        """The last one that was unwrapped, by InferenceTarget.key."""
        until = client.now() + client.timeout_s
        while not (route := client.ask(self._question)).targets:
            if client.now() >= until:
                who = f"{node} is not" if node else "no node is"
                raise TimedOut(f"{who} ready for {self._question.model} after {client.timeout_s:g} s; `fogctl job status {route.jobs[0]}` says why")
            client.pump(client.now() + PAUSE_S)
        self.route: InferenceRoute = route
        self._version = route.version if ":" in self._question.model else 0
        if self._version:  # a tag may move
            self._question = OpenInference(f"{route.model}:{route.version}", node)

    @property
    def signature(self) -> Signature:
        return self.route.signatures[self.route.version]

    def signature_of(self, version: int) -> Signature:
        """Of a version that has answered. FogError if the job does not know it any more."""
        if version not in self.route.signatures:
            self.route = self._client.ask(self._question)
        if version not in self.route.signatures:
            raise FogError(f"{self.route.model}:{version} has answered, but is no longer served; ask for {self.route.model}:{self.route.version}")
        return self.route.signatures[version]

    def infer(self, inputs: Sequence[InferTensor], id: str = "", deadline_s: float = 10.0, version: int = 0) -> tuple[str, InferAnswer]:
        """(the node that answered, its answer). All tries have the same id, by default a random one, and an id goes first to the same node.

        version: 0 = as the client was opened. ConfigError for inputs that the model does not take, JobFailed if it fails on them, TimedOut after `deadline_s`.
        """
        if sum(len(tensor.data) for tensor in inputs) > MAX_TENSOR_BYTES:
            raise ConfigError(f"a request may have {MAX_TENSOR_BYTES} bytes; send fewer samples at a time")
        request, until = InferRequest(tuple(inputs), id or secrets.token_hex(12), version or self._version), self._clock() + deadline_s
        self._calls, self._client.on_bulk = {}, self._on_frame
        if self._failed_at and min(self._failed_at.values()) + SHUN_S <= self._clock():
            self._failed_at = {}
            self._refresh(until - deadline_s / 2)
        why, turns = "no node was asked", 0
        while self._clock() < until:
            turns, route = turns + 1, self.route
            for target in self._ranked(request.id):
                if (now := self._clock()) >= until:
                    break
                call = self._calls.get(target.node)
                if call is None or call.target != target or not call.goes_on(now):
                    if call is None and sum(each.is_computed(now) for each in self._calls.values()) >= MOST_COMPUTING:
                        break
                    asked, number = replace(request, deadline_s=min(until - now, LARGEST)), next(_numbers)
                    call = self._calls[target.node] = _Call(self._client, target, asked, now, number, self._sealer(route, target, number))
                call.heard_at = now
                if answered := self._wait(call, PATIENCE_S * turns, until):
                    return answered
                self._failed_at[target.node] = self._clock()
                if isinstance(call.reply, InferRefusal):
                    why = f"{target.node}: {printable(call.reply.why, 1000)}"
                    if call.reply.reason in FINAL:
                        raise FINAL[call.reply.reason](why)
                else:
                    why = f"{target.node} is silent"
                if target.key and call.reply in (None, OTHER_KEY):
                    self._refresh(until)
                    if target.key not in self.route.keys:
                        del self._failed_at[target.node]
                        break
            self._refresh(until)
            if answered := self._wait(None, PAUSE_S, until):
                return answered
        raise TimedOut(f"no answer from {self._question.model} within {deadline_s:g} s ({why}); see `fogctl job status {self.route.jobs[0]}`")

    def _sealer(self, route: InferenceRoute, target: InferenceTarget, call: int) -> Sealer | None:
        """None for a job that is not sealed. Refused if this fogctl may not ask such a job."""
        client, signer = self._client, self._client.signer
        if signer is None or (not target.key and signer.insecure):
            return None
        if not target.key:
            raise Refused(
                f"job {target.job} is not sealed; stop it and serve the model again, or set `insecure: true` under `broker:` in fogctl.yaml"
            )
        key = route.keys[target.key]
        if target.key not in self._keys:
            self._keys = {target.key: FrameKey(bytes.fromhex(target.key), signer.keys.unwrap(key.wrapped, USER_WRAPPING))}
        sealer = Sealer(signer.keys.primitives, f"{client.user}{topics.SESSION_MARK}{client.session}", client.bulk_kind, call)
        sealer.use(self._keys[target.key], key.cipher)
        return sealer

    def _ranked(self, id: str) -> list[InferenceTarget]:
        """By rendezvous hashing, with nodes that failed lately at the end."""
        return sorted(self.route.targets, key=lambda each: (self._failed_at.get(each.node, -math.inf), blake3(f"{each.node} {id}".encode()).digest()))

    def _wait(self, call: _Call | None, patience_s: float, until: float) -> tuple[str, InferAnswer] | None:
        """The answer of any node that was asked; None once `call` is refused, or silent for `patience_s`."""
        began = self._clock()
        while True:
            for node, each in self._calls.items():
                if isinstance(each.reply, InferAnswer):
                    return node, each.reply
            end = min(until, (call.heard_at if call else began) + patience_s)
            if self._clock() >= end or (call is not None and call.reply is not None):
                return None
            self._client.pump(min([end, *(each.next_timer() for each in self._calls.values())]))
            for each in self._calls.values():
                each.on_timer(self._clock())

    def _refresh(self, until: float) -> None:
        with contextlib.suppress(Unreachable):
            route = self._client.ask(self._question, timeout_s=min(PATIENCE_S, until - self._clock()))
            if route.targets:
                self.route = route

    def _on_frame(self, route: topics.Route, payload: bytes) -> None:
        if (call := self._calls.get(route.sender)) is not None:
            call.on_frame(self._clock(), route, payload)


class _Call:
    """One request to one node (fog_common.runtime.delivery.ingress_sessions)."""

    def __init__(self, client: Client, target: InferenceTarget, request: InferRequest, now: float, number: int, sealer: Sealer | None) -> None:
        """number: higher than that of any earlier call of this process."""
        self.target, self.heard_at, self._frame_at = target, now, now
        self.reply: InferReply | None = None
        self._client, self._number, self._wanted = client, number, (request.id, request.digest())
        me = Address(client.user, CLOUD_SITE, "cloud", client.bulk_kind)
        to = Address(target.node, target.site, target.tier, f"{topics.BULK}~{target.job}")
        limits = LIMITS.within(smallest(LIMITS.chunk_bytes, client.max_payload, target.payload_bytes) - HEAD.size)
        self._endpoint = Endpoint(me, client.settings.fleet, target.job, self._number, MemoryBlobs(), limits, {to.node: to}.get, sealer)
        content = Content(f"{client.user}{topics.SESSION_MARK}{client.session}", target.task, msgspec.msgpack.encode(request))
        self._endpoint.send(now, to, content, self._number)
        self._perform()

    def goes_on(self, now: float) -> bool:
        """Whether the request is still on its way, which the endpoint sees to, or is probably being computed."""
        return self.reply is None and (self._endpoint.has(self._number) or now < self._frame_at + REPEAT_S)

    def is_computed(self, now: float) -> bool:
        return self.goes_on(now) and not self._endpoint.has(self._number)

    def next_timer(self) -> float:
        at = self._endpoint.next_timer()
        return math.inf if at is None else at

    def on_timer(self, now: float) -> None:
        self._endpoint.on_timer(now)
        self._perform()

    def on_frame(self, now: float, route: topics.Route, payload: bytes) -> None:
        if not (why := self._endpoint.on_frame(now, route, payload)):
            self.heard_at = self._frame_at = now
        elif why == UNKNOWN_KEY:
            self.reply = self.reply or OTHER_KEY
        self._perform()

    def _perform(self) -> None:
        while outputs := self._endpoint.arrivals() or self._endpoint.take():
            for output in outputs:
                match output:
                    case PublishFrame(topic, payload):
                        self._client.publish(topic, in_session(self._client.session, self._number, payload))
                    case Arrived(letter):
                        self._endpoint.accept(letter)
                        self.reply = self.reply or self._read(letter.content.body)
                    case LetterRefused(_, _, reason):
                        self.reply = self.reply or InferRefusal("not_ready", f"its worker refuses the request ({reason})")

    def _read(self, body: bytes) -> InferReply | None:
        """None for the reply to an earlier request, and for nonsense."""
        try:
            reply = _REPLY.decode(body)
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return None
        tensors = reply.outputs if isinstance(reply, InferAnswer) else ()
        whole = not any(map(data_problem, tensors))
        return reply if whole and (reply.id, reply.digest) == self._wanted else None
