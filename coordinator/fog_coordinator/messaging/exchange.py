"""Validates what reaches the coordinator from the MQTT broker, hands it to the core, and encodes the core's messages.

Neither it nor this module does I/O: an effect describes I/O that the caller must perform. A user is an account at the
broker, of a node or of an operator.

The live service and the simulator drive the exchange in the same way. They call a handler, then perform in order what
`take_effects()` returns until it returns nothing, and call `on_timer(now)` when `next_timer()` is reached.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.bus.base import BusEvent, Connected, Disconnected, Received, SubscriptionDenied
from fog_common.errors import Refused, TooLarge, WireError
from fog_common.ids import CLOUD_SITE, COORDINATOR
from fog_common.sealing.sealer import Sealer
from fog_common.transfer.blobs import LargeBlobSpace
from fog_common.wire import topics
from fog_common.wire.clocks import earliest
from fog_common.wire.control import heartbeat_delta
from fog_common.wire.control.fragments import MAX_MESSAGE_BYTES, ControlCodec, min_known_limit
from fog_common.wire.control.logs import LogChunk
from fog_common.wire.control.messages import (
    Announce,
    ControlMessage,
    Desired,
    Goodbye,
    Heartbeat,
    HeartbeatDelta,
    Presence,
    Reply,
    Request,
)
from fog_common.wire.data.data_stats import StatsAnswer
from fog_common.wire.data.examples import ExampleAnswer
from fog_common.wire.data.recordings import RecordingAnswer
from fog_common.wire.protocol import PROTOCOL, OtherProtocol, protocol_mismatch
from fog_common.wire.security.enrolment import EnrolRequest
from fog_common.wire.serving.alarms import AlarmReport
from fog_coordinator.core import Core
from fog_coordinator.files.stored_files import FILE_NOT_NAMED
from fog_coordinator.files.uploads import FilePeer
from fog_coordinator.jobs.node_revocation import REVOKED_DESIRED
from fog_coordinator.jobs.result_checks import sender_refusal, validate_personalised_models
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.messaging.link_proof import LinkProof
from fog_coordinator.messaging.result_intake import ReceivedResult, ResultIntake
from fog_coordinator.registry.result_files import ResultFiles, result_files
from fog_coordinator.retraining.controller import step_loops
from fog_coordinator.security import user_directories
from fog_coordinator.security.job_keys import key_recipient
from fog_coordinator.security.rate_limit import RateLimit
from fog_coordinator.state.effects import Effect as CoreEffect
from fog_coordinator.state.effects import EraseResult, SendReply, SendToNode
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.unknown_nodes import UnknownNodes
from fog_coordinator.watching.controller import step_watches

CONTROL_BURST_BYTES: Final = 2 * MAX_MESSAGE_BYTES
"""The bytes of control messages that one user may send at once. Reading 15 MB takes the coordinator about a second."""
CONTROL_BYTES_PER_S: Final = 1_000_000
"""The sustained rate that a user may send after that burst."""


class StoreResult(Struct, frozen=True):
    """Asks the caller to make a result durable and then call `on_stored`. It does not wait for the journal's commit."""

    received: ReceivedResult
    files: tuple[memoryview, ...] = ()
    """The result's blobs that belong in the file store."""


class AcknowledgeResult(Struct, frozen=True):
    """Asks the caller to call `on_accepted` once the journal records before this effect are durable."""

    received: ReceivedResult
    refusal: str | None = None
    """The reason, if the result is refused. A refusal also waits for the commit, because the state that it follows from
    is lost if the write fails.
    """


class ResultRefused(Struct, frozen=True):
    """Reports that a result was refused, after which its node discards it."""

    job: str
    node: str
    reason: str


class DesiredTooLarge(Struct, frozen=True):
    """Reports that a node's Desired is too large to send. It is emitted once for each content."""

    node: str
    reason: str


Effect = CoreEffect | StoreResult | AcknowledgeResult | ResultRefused | DesiredTooLarge


def inbox_filters(fleet: str) -> tuple[str, ...]:
    """Return the topic filters to which the coordinator subscribes."""
    return (
        topics.CROSS_SITE.filter(fleet=fleet, site=CLOUD_SITE, node=COORDINATOR),
        topics.PRESENCE.filter(fleet=fleet),
        topics.REQUEST.filter(fleet=fleet),
    )


class Exchange:
    """Connects one core, which the caller owns, to the messages of nodes and operators.

    It holds the codec, the rate limits, the results in transit and the effects that have not been taken yet. None of
    this is durable. A job's result passes through three steps:

    1. `on_result` validates it and emits StoreResult.
    2. `on_stored` reports the stored result to the core and emits AcknowledgeResult.
    3. `on_accepted`, after the core's records are committed, lets the node discard its copy.

    The node keeps the result until the last step, so a crash between the steps loses nothing.
    """

    def __init__(
        self,
        fleet: str,
        core: Core,
        incarnation: int,
        publish: Callable[[str, bytes], None],
        space: LargeBlobSpace | None = None,
    ) -> None:
        """Create the exchange for a core.

        Args:
            publish: Sends a probe or a frame of a chunked transfer, given as topic and payload, with QoS 0.
        """
        self._core = core
        self._fleet = fleet
        self._publish = publish
        self._link_proof = LinkProof(fleet, core, publish)
        self._codec = ControlCodec(f"coordinator-{incarnation}")
        self._rate_limit = RateLimit(CONTROL_BURST_BYTES, CONTROL_BYTES_PER_S)
        self._max_payload = 0
        """The largest payload that the broker announces, in bytes, or 0 if it is unknown."""
        self._cached_payload_limit = (0.0, 0)
        """The expiry time and the cached value of `_payload_limit`, for file transfers."""
        self._result_intake = ResultIntake(
            fleet, incarnation, publish, self._root_site_and_tier, self._sealer_of, space
        )
        self._notified_revoked = UnknownNodes(core.rules.resend_s)
        """The revoked nodes that have recently been notified of their revocation."""
        self._effects: list[Effect] = []
        self._current_request: tuple[str, str, str] | None = None
        """(user, session, id) of the request that is being answered."""

    # -- outgoing ----------------------------------------------------------------------------

    def take_effects(self) -> list[Effect]:
        """Return the effects to perform now, in order."""
        self._collect_core_effects()
        effects, self._effects = self._effects, []
        return effects

    def discard_effects(self, reason: str) -> SendReply | None:
        """Drop the effects of a handler that raised. If it was handling a request, return the error reply to that."""
        self._core.take_effects()
        self._effects = []
        current_request, self._current_request = self._current_request, None
        if current_request is None:
            return None
        user, session, request_id = current_request
        return SendReply(user, session, Reply(request_id, exit_code=1, error=reason))

    def encode_frames(self, now: float, effect: SendToNode | SendReply) -> list[tuple[str, bytes]]:
        """Encode a control message as (topic, payload) pairs, to be sent in order with QoS 1.

        A reply that is too large is replaced by an error. A message to a node that is too large is dropped, and the
        core is informed.
        """
        # The codec's `on_connected` only sets its payload limit, which depends on the receiver and so is set each time.
        if isinstance(effect, SendReply):
            self._codec.on_connected(self._payload_limit)
            topic = topics.CROSS_SITE.format(
                fleet=self._fleet, site=CLOUD_SITE, node=effect.user, sender=COORDINATOR, kind=f"reply~{effect.session}"
            )
            try:
                payloads = self._codec.encode(effect.reply)
            except TooLarge as error:
                text = (
                    f"the answer is {error.size_bytes} B, more than the {error.limit_bytes} B of a message: "
                    "ask for less"
                )
                payloads = self._codec.encode(Reply(effect.reply.id, exit_code=1, error=text))
            return [(topic, payload) for payload in payloads]
        topic = topics.from_coordinator(self._fleet, effect.site, effect.node, effect.kind)
        node = self._core.node_table.get(effect.node)
        self._codec.on_connected(min_known_limit(self._max_payload, node.profile.payload_bytes if node else 0))
        message = effect.message
        if isinstance(message, Desired) and not message.revoked:
            link = "metered" if node and node.metered else "normal"
            message = replace(message, term=self._core.term.term_for(effect.node) or UNSET, link=link)
        try:
            return [(topic, payload) for payload in self._codec.encode(message)]
        except TooLarge as error:
            if (
                reason := self._core.fleet_state.on_unsent(now, effect.node, error.size_bytes, error.limit_bytes)
            ) is not None:
                self._effects.append(DesiredTooLarge(effect.node, reason))
            return []

    @property
    def _payload_limit(self) -> int:
        """The largest payload in bytes that passes all brokers, or 0 if no limit is known."""
        return min_known_limit(self._max_payload, *(node.profile.payload_bytes for node in self._core.node_table))

    def next_timer(self) -> float | None:
        """Return when `on_timer` is next due, or None if no timer is pending."""
        times = (self._core.next_timer(), self._result_intake.next_timer(), self._core.broker_users.next_timer())
        return earliest(times)

    # -- incoming ----------------------------------------------------------------------------

    def on_bus(self, now: float, event: BusEvent) -> None:
        """Handle an event of the broker connection. Raise WireError, with a `reason`, for a message that is dropped."""
        if isinstance(event, Received):
            self._link_proof.on_message(now, event.topic)
        elif isinstance(event, Connected | Disconnected):
            self._link_proof.on_connection(now, isinstance(event, Connected))
        match event:
            case Connected(max_payload, denied_filters):
                self._max_payload = max_payload
                self._core.denied_subscriptions = denied_filters
                self._core.on_connected(now)
                self._core.broker_users.on_connected()
                self._result_intake.on_connected(now)
            case SubscriptionDenied(denied_filters):
                self._core.denied_subscriptions = (*self._core.denied_subscriptions, *denied_filters)
            case Disconnected():
                self._core.on_disconnected(now)
                self._core.broker_users.on_disconnected()
                self._result_intake.on_disconnected(now)
            case Received(self._link_proof.topic):
                pass
            case Received(user_directories.RESPONSE_TOPIC, payload):  # the broker answers a command about its users
                self._core.on_broker_users(now, payload)
            case Received(topic, payload):
                route = topics.parse(topic)
                if route.sender in self._core.revocations.revoked_operators:
                    if route.plane != "ctl" or not route.kind.startswith("request~"):  # a request is told the reason
                        raise WireError(f"{route.sender!r} is revoked", "revoked")
                elif route.sender in self._core.revocations:
                    # Tell the node, though not too often. A topic names the site of its receiver, so
                    # if that is unknown, all sites are tried.
                    for site in self._notified_revoked.sites_to_ask(now, route.sender, self._core.node_table):
                        self._effects.append(SendToNode(route.sender, site, REVOKED_DESIRED))
                    raise WireError(f"{route.sender!r} is revoked", "revoked")
                try:
                    self._receive(now, route, payload)
                except WireError as error:
                    # An honest node may ask for a file that it is not allowed while its new Desired is on its way.
                    if error.reason != FILE_NOT_NAMED:
                        self._core.refused_senders.record_refusal(route.sender, error.reason)
                    raise

    def on_timer(self, now: float) -> None:
        self._link_proof.check(now)
        self._core.broker_users.on_timer(now)
        due_at = self._core.next_timer()
        if due_at is not None and due_at <= now:
            if self._core.files.uploads.active_digests():  # an operator is uploading a file
                self._core.files.uploads.payload_bytes = self._payload_limit
            step_loops(self._core, now)  # the loops that retrain served models
            step_watches(self._core, now)
            self._core.on_timer(now)
            self._send_files(self._core.files.uploads.take_outgoing())
        due_at = self._result_intake.next_timer()
        if due_at is not None and due_at <= now:
            for received in self._result_intake.on_timer(now):
                self.on_result(now, received)

    def on_result(self, now: float, received: ReceivedResult) -> None:
        """Validate a result that has arrived. The caller calls this again for a result that it could not store."""
        result = received.result
        node = received.message.node
        # None means that the result is expected, '' that its job has ended, and any other text is a refusal's code.
        reason = (
            "revoked"
            if node in self._core.revocations
            else sender_refusal(self._core.job_table.get(result.job), result.task, node)
        )
        if reason is None and (problem := self._validate_result(now, received)):
            self._effects.append(ResultRefused(result.job, node, problem))
            self._queue_acknowledgement(received, "unfit")  # the refusal's code for an invalid result
        elif reason is None:
            contents = received.contents
            self._effects.append(
                StoreResult(received, tuple(contents[digest] for digest in self._files_of(received).digests))
            )
        elif reason:
            self._effects.append(ResultRefused(result.job, node, reason))
            self._queue_acknowledgement(received, reason)
        else:
            self._queue_acknowledgement(received)  # the job has ended already, so the acknowledgement was probably lost

    def on_stored(self, now: float, received: ReceivedResult) -> None:
        """Report a result to the core, now that it is durable."""
        result = received.result
        # `kept_models` are the models of earlier rounds that the job was asked to keep.
        kept_digests = {round_number: blob.digest for round_number, blob in received.kept_models.items()}
        self._core.on_result(
            now,
            result.job,
            result.metrics,
            received.digest,
            result.reason,
            result.history,
            kept_digests,
            self._files_of(received),
        )
        self._queue_acknowledgement(received)

    def on_accepted(self, effect: AcknowledgeResult) -> None:
        """Answer the node that sent a result, now that the core's records are durable."""
        if effect.refusal:
            effect.received.refuse(effect.refusal)
        else:
            effect.received.accept()
        self._result_intake.flush()

    # -- internals ---------------------------------------------------------------------------

    def _queue_acknowledgement(self, received: ReceivedResult, refusal: str | None = None) -> None:
        self._collect_core_effects()
        self._effects.append(AcknowledgeResult(received, refusal))

    def _collect_core_effects(self) -> None:
        for effect in self._core.take_effects():
            if isinstance(effect, EraseResult):
                self._result_intake.forget(effect.job)
            if isinstance(effect, SendReply):  # the reply to a signed request is sealed for its operator
                reply = self._core.callers.seal_reply(effect.user, effect.session, effect.reply)
                self._effects.append(replace(effect, reply=reply))
            else:
                self._effects.append(effect)

    def _files_of(self, received: ReceivedResult) -> ResultFiles:
        entry = self._core.job_table[received.result.job]
        result = received.result
        contents = received.contents
        if result.reason:  # the job has failed
            personalised = {}
        else:
            personalised = validate_personalised_models(
                entry, result.personalised_models or {}, received.weights, contents
            )
        return replace(result_files(entry.method, result, received.digest, contents), personalised=personalised)

    def _validate_result(self, now: float, received: ReceivedResult) -> str | None:
        try:
            self._files_of(received)
        except WireError as error:
            return self._core.validate_result(now, received.result, {}, str(error))
        kept = {round_number: received.content(blob) for round_number, blob in received.kept_models.items()}
        return self._core.validate_result(now, received.result, {0: received.weights} | kept)  # 0 is the final model

    def _root_site_and_tier(self, job: str, node: str) -> tuple[str, str] | None:
        """Return the node's (site, tier) if it may deliver the job's result, or else None.

        Only the node of the root task, such as the FedAvg server, may. If the job is sealed (encrypted end to end),
        that node must also be entitled to its key.
        """
        entry = self._core.job_table.get(job)
        known_node = self._core.node_table.get(node)
        if entry is None or known_node is None:
            return None
        root = entry.job.root_assignment
        if root is None or root.node != node or (entry.job.sealed and key_recipient(known_node) is None):
            return None
        return known_node.profile.site, known_node.profile.tier

    def _sealer_of(self, name: str) -> Sealer | None:
        job = self._core.job_table[name].job
        return self._core.job_keys.sealer(job) if job.sealed else None

    def _receive(self, now: float, route: topics.Route, payload: bytes) -> None:
        core = self._core
        if core.refused_senders.is_quarantined(now, route.sender):
            raise WireError(f"{route.sender!r} is in quarantine: its messages caused internal errors", "quarantined")
        # A route is a parsed topic. Its `plane` is the topic's family, such as "ctl" for requests or "node" for
        # presence. Its `kind` is the last level, followed after a '~' by a job, or by the session that identifies one
        # of an operator's clients.
        if route.kind.startswith(f"{topics.BULK}~"):
            if self._outdated_sender(route) is None:  # or else the node keeps its result until it is upgraded
                self._on_result_frame(now, route, payload)
            return
        kind, _, session = route.kind.partition("~")
        if kind == topics.FILES and core.files.uploads.on_frame(now, FilePeer(route.sender, session), payload):
            self._send_files(core.files.uploads.take_outgoing())
            return
        if not self._rate_limit.try_acquire(now, route.sender, amount=len(payload)):
            raise WireError(
                f"{route.sender!r} sends more than {CONTROL_BYTES_PER_S // 1_000_000} MB of control messages a second",
                "too_many_bytes",
            )
        if kind == topics.FILES:
            self._serve_file(now, FilePeer(route.sender, session), payload)
        else:
            self._on_control_frame(now, route, payload)

    def _on_result_frame(self, now: float, route: topics.Route, payload: bytes) -> None:
        for received in self._result_intake.on_frame(now, route, payload):
            self.on_result(now, received)

    def _serve_file(self, now: float, peer: FilePeer, payload: bytes) -> None:
        expires_at, payload_limit = self._cached_payload_limit
        if now >= expires_at:
            payload_limit = self._payload_limit  # cached, because it looks at all nodes
            self._cached_payload_limit = (now + 1.0, payload_limit)
        self._send_files([(peer, frame) for frame in self._core.files.on_frame(now, peer, payload, payload_limit)])

    def _send_files(self, frames: list[tuple[FilePeer, bytes]]) -> None:
        for peer, payload in frames:
            node = self._core.node_table.get(peer.user)
            site = node.profile.site if node else CLOUD_SITE
            self._publish(
                topics.from_coordinator(self._fleet, site, peer.user, topics.files_kind(peer.session)), payload
            )

    def _on_control_frame(self, now: float, route: topics.Route, payload: bytes) -> None:
        core = self._core
        outdated = self._outdated_sender(route)
        try:
            message = self._codec.decode(route.sender, f"{route.plane} {route.kind}", payload)
        except WireError:
            if outdated is None:
                raise
            message = None
        if outdated is not None and not isinstance(message, Presence | Announce | OtherProtocol):
            core.on_unread_message(now, outdated)
            return
        if message is None:
            return
        if isinstance(message, OtherProtocol):
            self._on_other_protocol(now, route, message)
            return
        if isinstance(message, Request):
            if route.plane != "ctl" or not route.kind.startswith("request~"):
                raise WireError("a request outside the operators' topic", "not_allowed")
            user = route.sender
            session = route.kind.removeprefix("request~")
            if (reply := core.callers.authenticate(now, user, session, message)) is not None:
                core.send_reply(now, user, session, reply)
                return
            self._current_request = (user, session, message.id)
            request_dispatch.handle_request(core, now, user, session, message)
            self._current_request = None
            return
        if route.sender in core.revocations:
            raise WireError(f"{route.sender!r} is revoked", "revoked")
        if (node := core.node_table.get(route.sender)) is not None:
            # A delta is a heartbeat that is compressed against the node's last full one, the keyframe.
            if isinstance(message, HeartbeatDelta) and message.data:
                message = heartbeat_delta.expand_heartbeat(message, node.keyframe) or message
            elif isinstance(message, Heartbeat) and len(payload) <= heartbeat_delta.MAX_KEYFRAME_BYTES:
                node.keyframe = bytes(payload)
        if isinstance(
            message,
            Presence
            | Announce
            | Heartbeat
            | Goodbye
            | LogChunk
            | StatsAnswer
            | RecordingAnswer
            | ExampleAnswer
            | AlarmReport,
        ) and (message.node != route.sender or message.node == COORDINATOR):
            raise WireError(f"{type(message).__name__} of {message.node!r} came from {route.sender!r}", "wrong_sender")
        if (
            isinstance(message, Heartbeat)
            and message.term
            and not core.node_table.records.exclusion_reason(message.node)
        ):
            # As in Raft, the term rises with each start or takeover of a coordinator. If the node reports a higher
            # one, `on_claim` moves past it. A heartbeat of an earlier term confirms a Desired that this process has not
            # sent, so that confirmation is removed.
            core.term.on_claim(now, message.node, message.term)
            if message.term < core.term.term_for(message.node):
                message = replace(message, desired_number=0)
        kind = topics.ENROL if isinstance(message, EnrolRequest) else topics.CONTROL
        if not (route.plane == "node" if isinstance(message, Presence) else route.kind == kind):
            raise _unexpected(message)
        self._dispatch_node_message(now, route, message)

    def _outdated_sender(self, route: topics.Route) -> Node | None:
        """Return the sender if it is a node with another protocol, unless it asks for a certificate."""
        node = self._core.node_table.get(route.sender)
        return node if node is not None and node.protocol != PROTOCOL and route.kind != topics.ENROL else None

    def _on_other_protocol(self, now: float, route: topics.Route, message: OtherProtocol) -> None:
        kind, _, session = route.kind.partition("~")
        if (message.type, route.plane, kind) == ("Request", "ctl", "request"):
            error = protocol_mismatch("this client", message.protocol, "the coordinator")
            self._effects.append(SendReply(route.sender, session, Reply(message.id, None, Refused.exit_code, error)))
        elif (message.type, route.kind) == ("Announce", topics.CONTROL) and message.node == route.sender != COORDINATOR:
            self._core.on_other_protocol(now, message)
        else:
            raise WireError(f"{route.sender!r} speaks protocol {message.protocol}", "unknown_version")

    def _dispatch_node_message(self, now: float, route: topics.Route, message: ControlMessage) -> None:
        core = self._core
        match message:
            case Presence():
                core.on_presence(now, message)
            case Announce():
                core.on_announce(now, message)
            case Heartbeat():
                core.on_heartbeat(now, message)
            case HeartbeatDelta() if route.sender != COORDINATOR:
                core.on_delta(now, route.sender, message)
            case Goodbye():
                core.on_goodbye(now, message)
            case LogChunk() | StatsAnswer() | ExampleAnswer():
                core.relay.on_answer(now, message)
            case AlarmReport():
                core.alarms.on_report(now, message)
            case RecordingAnswer():
                core.recording_relay.on_answer(message)
            case EnrolRequest():
                core.enrolments.on_request(now, route.sender, message)
            case _:
                raise _unexpected(message)


def _unexpected(message: ControlMessage) -> WireError:
    return WireError(f"the coordinator takes no {type(message).__name__} on this topic", "not_for_coordinator")
