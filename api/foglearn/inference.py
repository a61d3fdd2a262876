"""Sends a user's inference requests through the MQTT broker to the nodes that serve a model.

The coordinator only supplies the route, which lists those nodes (the targets) and the model's signature. Requests and
answers do not pass through it. They travel in frames, which an `Endpoint` acknowledges, resends and reassembles. If the
serving job is sealed, the route also has the key for the frames, encrypted for this user.
"""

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
from fog_common.runtime.delivery.ingress_sessions import SESSION_HEADER, add_session_header
from fog_common.sealing.sealer import UNKNOWN_KEY, FrameKey, Sealer
from fog_common.sealing.signed_tables import USER_KEY_CONTEXT
from fog_common.transfer.blobs import MemoryBlobs
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import (
    Address,
    MessageArrived,
    MessageContent,
    MessageRefused,
    PublishFrame,
    TransferLimits,
)
from fog_common.wire import topics
from fog_common.wire.api.inference import InferenceRoute, InferenceTarget
from fog_common.wire.api.requests import OpenInference
from fog_common.wire.control.fragments import min_known_limit
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.text import printable
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_learning.serving.inference.checks import data_problem
from fog_learning.serving.inference.messages import (
    MAX_TENSOR_BYTES,
    InferAnswer,
    InferRefusal,
    InferReply,
    InferRequest,
    InferTensor,
)
from foglearn.client import Client

HEDGE_DELAY_S: Final = 1.0
"""Seconds of silence before the next node is asked as well. Each pass over all nodes adds this much to the delay."""
RESEND_AFTER_S: Final = 5.0
"""Seconds of silence before a request is resent to a node that has already accepted it."""
MAX_COMPUTING_NODES: Final = 2
"""How many nodes may compute the same request at once, so that slow answers do not load the whole fleet."""
RETRY_DELAY_S: Final = 0.1
"""Seconds before the coordinator, or a node that has refused, is asked again."""
FAILURE_PENALTY_S: Final = 10.0
"""Seconds for which a node that gave no answer is tried last. After that, the route is refreshed."""
FATAL_REFUSALS: Final[dict[str, type[FogError]]] = {
    "bad_input": ConfigError,
    "too_large": ConfigError,
    "failed": JobFailed,
}
"""The refusals that a retry would not cure, and the error that each raises."""
LIMITS: Final = TransferLimits(peer_bytes=2 * MAX_TENSOR_BYTES, unknown_sender_bytes=0, stall_s=0.5, stall_max_s=2.0)
"""The buffer sizes and retry timeouts of an attempt's endpoint."""
KEY_MISMATCH: Final = InferRefusal("not_ready", "its key for the job differs from the one that this fogctl was given")
"""Stands in for the reply of a node whose frames are encrypted with a key that this client lacks."""

_REPLY_DECODER: Final[msgspec.msgpack.Decoder[InferReply]] = msgspec.msgpack.Decoder(InferReply)
_attempt_numbers = count(1)


class InferenceClient:
    """Sends one inference request at a time, with hedging and failover, on the thread of its Client.

    For each request, the nodes are ranked by rendezvous hashing of the request's id. If a node refuses or stays silent,
    the next one is asked while the earlier attempts stay open, and the first answer wins. The route is refreshed after
    each pass over the nodes. The last route is kept, so requests still work while the coordinator is down.
    """

    request_bytes: Final = 1 << 19

    def __init__(self, client: Client, model: str, node: str = "") -> None:
        """Fetch the route, and wait up to the client's timeout for a node to be ready.

        Args:
            model: NAME, NAME:NUMBER or NAME:TAG. A bare name means whichever version is being served.
            node: The only node to ask. If it is empty, any node may answer.

        Raises:
            ConfigError: No job serves the model.
            Refused: The coordinator refuses the request.
            Unreachable: The coordinator does not answer.
            TimedOut: No node became ready.
        """
        self._client = client
        self._clock = client.now
        self._route_request = OpenInference(model, node)
        self._attempts: dict[str, _Attempt] = {}
        self._failed_at: dict[str, float] = {}
        self._keys: dict[str, FrameKey] = {}
        """The frame key that was last decrypted, under its name. A target's `key` is such a name, not the key."""
        deadline = client.now() + client.timeout_s
        while not (route := client.ask(self._route_request)).targets:
            if client.now() >= deadline:
                subject = f"{node} is not" if node else "no node is"
                raise TimedOut(
                    f"{subject} ready for {model} after {client.timeout_s:g} s; "
                    f"`fogctl job status {route.jobs[0]}` says why"
                )
            client.process_next_event(client.now() + RETRY_DELAY_S)
        self.route: InferenceRoute = route
        self._version = route.version if ":" in model else 0
        if self._version:  # ask by number from now on, because a tag may move to another version
            self._route_request = OpenInference(f"{route.model}:{route.version}", node)

    @classmethod
    def for_samples(cls, client: Client, model: str, node: str) -> InferenceClient:
        """Do the same as the constructor, and raise ConfigError if the answers would depend on a node not named."""
        served = cls(client, model, node=node)
        if served.signature.own_scale and not node:
            raise ConfigError(
                f"{model} scales its inputs differently on each node (data.scale: per_node); "
                "pass --node, in Python node=, to name the node that these samples come from"
            )
        return served

    @property
    def signature(self) -> Signature:
        return self.route.signatures[self.route.version]

    def signature_of(self, version: int) -> Signature:
        """Return the signature of a version that has answered. Raise FogError if the job no longer knows it."""
        if version not in self.route.signatures:
            self.route = self._client.ask(self._route_request)
        if version not in self.route.signatures:
            raise FogError(
                f"{self.route.model}:{version} has answered, but is no longer served; "
                f"ask for {self.route.model}:{self.route.version}"
            )
        return self.route.signatures[version]

    def infer(
        self, inputs: Sequence[InferTensor], id: str = "", deadline_s: float = 10.0, version: int = 0
    ) -> tuple[str, InferAnswer]:
        """Send one request, and return the node that answered and its answer.

        Args:
            inputs: The input tensors.
            id: The id that all attempts share, by default a random one. The same id goes to the same node first.
            deadline_s: Seconds for all attempts together.
            version: The version that must answer, or 0 for the one that the client was opened with.

        Raises:
            ConfigError: The model does not take these inputs.
            JobFailed: The model failed on them.
            TimedOut: No node answered within `deadline_s`.
        """
        if sum(len(tensor.data) for tensor in inputs) > MAX_TENSOR_BYTES:
            raise ConfigError(f"a request may have {MAX_TENSOR_BYTES} bytes; send fewer samples at a time")
        request = InferRequest(tuple(inputs), id or secrets.token_hex(12), version or self._version)
        deadline = self._clock() + deadline_s
        self._attempts = {}
        self._client.on_bulk = self._on_frame  # "bulk" topics carry frames, as opposed to control messages
        if self._failed_at and min(self._failed_at.values()) + FAILURE_PENALTY_S <= self._clock():
            self._failed_at = {}
            self._refresh_route(deadline - deadline_s / 2)  # leaves at least half of the time for the request
        reason = "no node was asked"
        pass_number = 0
        while self._clock() < deadline:
            pass_number += 1
            route = self.route
            for target in self._rank_targets(request.id):
                if (now := self._clock()) >= deadline:
                    break
                attempt = self._attempts.get(target.node)
                if attempt is None or attempt.target != target or not attempt.is_in_progress(now):
                    # The cap limits only how many nodes are drawn in. A node that was asked before may be asked again.
                    if attempt is None and self._count_computing_nodes(now) >= MAX_COMPUTING_NODES:
                        break
                    node_request = replace(request, deadline_s=min(deadline - now, MAX_SAFE_INTEGER))
                    number = next(_attempt_numbers)
                    sealer = self._make_sealer(route, target, number)
                    attempt = _Attempt(self._client, target, node_request, now, number, sealer)
                    self._attempts[target.node] = attempt
                attempt.last_activity_at = now
                if answer := self._wait_for_answer(attempt, HEDGE_DELAY_S * pass_number, deadline):
                    return answer
                self._failed_at[target.node] = self._clock()
                if isinstance(attempt.reply, InferRefusal):
                    reason = f"{target.node}: {printable(attempt.reply.detail, 1000)}"
                    if attempt.reply.reason in FATAL_REFUSALS:
                        raise FATAL_REFUSALS[attempt.reply.reason](reason)
                else:
                    reason = f"{target.node} is silent"
                if target.key and attempt.reply in (None, KEY_MISMATCH):
                    # The job's key may have been replaced. That is not the node's fault, so start a new pass.
                    self._refresh_route(deadline)
                    if target.key not in self.route.keys:
                        del self._failed_at[target.node]
                        break
            self._refresh_route(deadline)
            if answer := self._wait_for_answer(None, RETRY_DELAY_S, deadline):
                return answer
        raise TimedOut(
            f"no answer from {self._route_request.model} within {deadline_s:g} s ({reason}); "
            f"see `fogctl job status {self.route.jobs[0]}`"
        )

    def _count_computing_nodes(self, now: float) -> int:
        return sum(attempt.is_computing(now) for attempt in self._attempts.values())

    def _make_sealer(self, route: InferenceRoute, target: InferenceTarget, attempt_number: int) -> Sealer | None:
        """Return the sealer that encrypts one attempt, or None if it is sent unencrypted.

        Raises Refused if the job is not sealed and the settings do not allow that.
        """
        client = self._client
        signer = self._client.signer  # holds the user's keys, and is None if the user has none
        if signer is None or (not target.key and signer.insecure):
            return None
        if not target.key:
            raise Refused(
                f"job {target.job} is not sealed; stop it and serve the model again, or set `insecure: "
                "true` under `broker:` in fogctl.yaml"
            )
        key = route.keys[target.key]
        if target.key not in self._keys:
            key_name = bytes.fromhex(target.key)
            self._keys = {target.key: FrameKey(key_name, signer.keys.unwrap(key.wrapped, USER_KEY_CONTEXT))}
        sealer = Sealer(
            signer.keys.primitives,  # the implementations of key derivation, ciphers and randomness
            f"{client.user}{topics.SESSION_SEPARATOR}{client.session}",
            client.bulk_kind,
            attempt_number,
        )
        sealer.set_key(self._keys[target.key], key.cipher)
        return sealer

    def _rank_targets(self, id: str) -> list[InferenceTarget]:
        """Order the nodes by rendezvous hashing of the id, with those that failed recently at the end."""

        def rank(target: InferenceTarget) -> tuple[float, bytes]:
            return self._failed_at.get(target.node, -math.inf), blake3(f"{target.node} {id}".encode()).digest()

        return sorted(self.route.targets, key=rank)

    def _wait_for_answer(
        self, attempt: _Attempt | None, timeout_s: float, deadline: float
    ) -> tuple[str, InferAnswer] | None:
        """Wait for an answer from any node that has been asked.

        Returns None once `attempt` is refused or has been silent for `timeout_s`, or at the deadline.
        """
        started_at = self._clock()
        while True:
            for node, open_attempt in self._attempts.items():
                if isinstance(open_attempt.reply, InferAnswer):
                    return node, open_attempt.reply
            silent_since = attempt.last_activity_at if attempt else started_at
            wait_until = min(deadline, silent_since + timeout_s)
            if self._clock() >= wait_until or (attempt is not None and attempt.reply is not None):
                return None
            timers = [open_attempt.next_timer() for open_attempt in self._attempts.values()]
            self._client.process_next_event(min([wait_until, *timers]))
            for open_attempt in self._attempts.values():
                open_attempt.on_timer(self._clock())

    def _refresh_route(self, deadline: float) -> None:
        with contextlib.suppress(Unreachable):
            route = self._client.ask(self._route_request, timeout_s=min(HEDGE_DELAY_S, deadline - self._clock()))
            if route.targets:
                self.route = route

    def _on_frame(self, parsed_topic: topics.Route, payload: bytes) -> None:
        if (attempt := self._attempts.get(parsed_topic.sender)) is not None:
            attempt.on_frame(self._clock(), parsed_topic, payload)


class _Attempt:
    """One request to one node, with an endpoint of its own.

    Each frame starts with the client's session id and the attempt's number, so that the node can tell the user's
    clients apart and drop older attempts. See fog_common.runtime.delivery.ingress_sessions for the node's side.
    """

    def __init__(
        self,
        client: Client,
        target: InferenceTarget,
        request: InferRequest,
        now: float,
        number: int,
        sealer: Sealer | None,
    ) -> None:
        """Send the request. `number` must be higher than that of any earlier attempt of this process."""
        self.target = target
        self.last_activity_at = now
        self._last_frame_at = now
        self.reply: InferReply | None = None
        self._client = client
        self._number = number
        self._expected_id_and_digest = (request.id, request.digest())
        # An address is a name, a site (local network), a tier (kind of machine), and the last level of the topic on
        # which it receives. A user counts as being in the cloud.
        sender = Address(client.user, CLOUD_SITE, "cloud", client.bulk_kind)
        recipient = Address(target.node, target.site, target.tier, f"{topics.BULK}~{target.job}")
        max_payload = min_known_limit(LIMITS.chunk_bytes, client.max_payload, target.payload_bytes)
        limits = LIMITS.for_max_payload(max_payload - SESSION_HEADER.size)
        self._endpoint = Endpoint(
            sender,
            client.settings.fleet,
            target.job,
            self._number,  # must be higher than that of any earlier endpoint at this address
            MemoryBlobs(),
            limits,
            {recipient.node: recipient}.get,  # looks up who may send to this endpoint
            sealer,
        )
        # `target.task` names the recipient within the node's worker, the process that runs the serving job there.
        content = MessageContent(
            f"{client.user}{topics.SESSION_SEPARATOR}{client.session}", target.task, msgspec.msgpack.encode(request)
        )
        # The attempt's number also serves as the message's key, by which `is_pending` asks about it.
        self._endpoint.send(now, recipient, content, self._number)
        self._drain_endpoint()

    def is_in_progress(self, now: float) -> bool:
        """Whether the endpoint is still delivering the request, or the node is probably computing it."""
        return self.reply is None and (
            self._endpoint.is_pending(self._number) or now < self._last_frame_at + RESEND_AFTER_S
        )

    def is_computing(self, now: float) -> bool:
        return self.is_in_progress(now) and not self._endpoint.is_pending(self._number)

    def next_timer(self) -> float:
        timer_at = self._endpoint.next_timer()
        return math.inf if timer_at is None else timer_at

    def on_timer(self, now: float) -> None:
        self._endpoint.on_timer(now)
        self._drain_endpoint()

    def on_frame(self, now: float, parsed_topic: topics.Route, payload: bytes) -> None:
        drop_reason = self._endpoint.on_frame(now, parsed_topic, payload)
        if not drop_reason:
            self.last_activity_at = self._last_frame_at = now
        elif drop_reason == UNKNOWN_KEY:
            self.reply = self.reply or KEY_MISMATCH
        self._drain_endpoint()

    def _drain_endpoint(self) -> None:
        """Publish the frames that the endpoint wants sent, and keep the first reply or refusal that it reports."""
        while outputs := self._endpoint.take_arrivals() or self._endpoint.take():
            for output in outputs:
                match output:
                    case PublishFrame(topic, payload):
                        self._client.publish(topic, add_session_header(self._client.session, self._number, payload))
                    case MessageArrived(message):
                        self._endpoint.accept(message)
                        self.reply = self.reply or self._decode_reply(message.content.body)
                    case MessageRefused(_, _, reason):
                        self.reply = self.reply or InferRefusal(
                            "not_ready", f"its worker refuses the request ({reason})"
                        )

    def _decode_reply(self, body: bytes) -> InferReply | None:
        """Decode a reply. Return None if it is malformed or belongs to an earlier request."""
        try:
            reply = _REPLY_DECODER.decode(body)
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return None
        tensors = reply.outputs if isinstance(reply, InferAnswer) else ()
        is_valid = not any(map(data_problem, tensors))
        return reply if is_valid and (reply.id, reply.digest) == self._expected_id_and_digest else None
