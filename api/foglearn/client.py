"""The request-reply client through which an operator talks to the coordinator.

Requests travel through the MQTT broker of the fleet, which the code reaches through a `Bus`. Replies arrive in the
user's inbox, the topics addressed to that user. Each client has a random session id, so that one user can run several
at once. The last level of an inbox topic, its `kind`, names the type of traffic and the session, as in `reply~SESSION`.

Each request has an id and is resent until it is answered. Resending is safe: `job.submit` is deduplicated by its
idempotency token, and all other requests are idempotent.

An echo is a message that the client publishes to its own inbox. If it comes back, the broker works.
"""

from __future__ import annotations

import math
import queue
import secrets
import time
from collections.abc import Callable
from typing import Any, Final, Literal, Self

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_common import config
from fog_common.bus.base import ALL_REFUSED_RETRY_S, Bus, BusEvent, Connected, Disconnected, OnEvent, Received
from fog_common.compat.version import VERSION
from fog_common.errors import (
    ConfigError,
    FogError,
    JobFailed,
    Refused,
    StillPlanning,
    TimedOut,
    TooLarge,
    Unreachable,
    WireError,
)
from fog_common.identity.interfaces import CertificateHolder, IdentityKeys
from fog_common.identity.signed_requests import open_reply, sign_request
from fog_common.ids import CLOUD_SITE, COORDINATOR
from fog_common.system.inbox import get_within
from fog_common.wire import topics
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.api.requests import API_REQUESTS, ApiRequest, Ping, ReplyBody
from fog_common.wire.control import messages
from fog_common.wire.control.fragments import ControlCodec
from fog_common.wire.control.messages import Reply, Request
from fog_common.wire.protocol import OtherProtocol, protocol_mismatch
from fog_common.wire.security.signatures import CoordinatorTimestamp
from fog_common.wire.text import printable
from foglearn.settings import Settings

ECHO_INTERVAL_S: Final = 0.75
"""Seconds without an answer before the first echo is sent, and between two echoes."""
SILENCE_THRESHOLD_S: Final = 1.75
"""Seconds after which the broker or the coordinator counts as silent.

With the pause between two requests for a job's status added, a user who watches it learns of an outage within 3 s.
"""


class SilenceDetector(Struct):
    """Works out whether a long wait is due to the broker or to the coordinator.

    One instance covers one wait. Times are seconds on a monotonic clock.
    """

    started_at: float
    echoed_at: float | None = None

    def is_echo_due(self, now: float) -> bool:
        waiting_since = self.started_at if self.echoed_at is None else self.echoed_at
        return now >= waiting_since + ECHO_INTERVAL_S

    def silent_party(
        self, now: float, connected: bool, last_event_at: float
    ) -> Literal["broker", "coordinator"] | None:
        """Return who is not answering, or None while the wait is still short.

        `last_event_at` is when the broker last delivered anything, such as an echo.
        """
        if now < self.started_at + SILENCE_THRESHOLD_S:
            return None
        broker_answers = connected and now < last_event_at + SILENCE_THRESHOLD_S
        return "coordinator" if broker_answers else "broker"


class Signer:
    """Signs the requests of one session with the operator's key, and decrypts and verifies the replies."""

    def __init__(self, keys: IdentityKeys, session: str, insecure: bool) -> None:
        """Create a signer. With `insecure`, it also accepts unsigned replies."""
        self.keys = keys
        self._session = session
        self.insecure = insecure
        self.coordinator: CertificateHolder | None = None
        """The coordinator's identity, which is learnt from its first signed reply."""
        self.timestamp = CoordinatorTimestamp()
        """The timestamp from the coordinator's latest reply. A request repeats it to prove that it is no replay."""

    def sign_request(self, request: Request) -> Request:
        return sign_request(self.keys, self._session, request, self.timestamp)

    def open_reply(self, reply: Reply) -> Reply | None:
        """Verify and decrypt a reply.

        Returns:
            The reply, or None if the request's timestamp was too old, so that it has to be signed and sent again.

        Raises:
            Refused: The reply cannot be shown to come from the coordinator.
        """
        if reply.envelope is None:  # the reply has no signed and encrypted content
            if self.insecure:
                return reply
            if reply.exit_code:
                return replace(reply, error=f"{reply.error} (this answer is not signed)")
            raise Refused(
                "the answer is not signed: the coordinator has no `identity:`, "
                "or something else answers in its name; "
                "until it has an identity, set `insecure: true` under `broker:` in fogctl.yaml"
            )
        try:
            content = open_reply(self.keys, self._session, reply.id, reply.envelope)
        except WireError as error:
            raise Refused(
                f"the answer is not the coordinator's: {error}; "
                "check `identity:` in fogctl.yaml, and who runs the broker"
            ) from None
        self.coordinator = self.coordinator or self.keys.verify_certificate(reply.envelope.certificate)
        self.timestamp = content.stamp
        return content.reply


PLAN_POLL_S = 0.3
MAX_PLANNING_S = 120.0
"""How long beyond its timeout a request is repeated while the coordinator says that it is still planning."""
RESEND_INTERVAL_S = 2.0
SILENCE_CHECK_INTERVAL_S = 0.125
"""Seconds between two checks for a silent broker or coordinator."""
WATCHDOG_INTERVAL_S = 1.0
"""Longest time between two calls of `watchdog` during a wait."""
BusFactory = Callable[[Settings, str, OnEvent], Bus]
"""Makes a bus, without starting it, from the settings, the MQTT client id and an event callback."""


class Client:
    """A blocking connection to the coordinator, used as `with Client(settings) as client: client.ask(ListJobs())`.

    Entering the block connects to the broker and subscribes to this session's inbox, and leaving it closes the client
    for good. The bus only puts events into a queue. They are handled, and all callbacks run, on the caller's thread
    while it waits. After a lost connection, an unanswered request is resent once the bus has reconnected.

    Args:
        timeout_s: How long to wait for the connection, and for each answer.
        connect: Makes the bus. The default uses MQTT, and tests pass their own.
        watchdog: Called at least every WATCHDOG_INTERVAL_S during a wait, with the seconds since the connection's last
            event. It can end the wait by raising an error.
    """

    def __init__(
        self,
        settings: Settings,
        timeout_s: float = 10.0,
        connect: BusFactory | None = None,
        watchdog: Callable[[float], None] = lambda silent_s: None,
    ) -> None:
        self.settings = settings
        self.timeout_s = timeout_s
        self.session = secrets.token_hex(6)
        self.user = settings.user
        self.signer = _make_signer(settings, self.session)
        """The signer of requests, or None if the settings have no identity (key and certificate)."""
        self._events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
        self._bus = (connect or _make_mqtt_bus)(settings, f"fogctl-{self.user}", self._events.put)
        self._codec = ControlCodec(self.session, replies_only=True)
        self._watchdog = watchdog
        self._last_event_at = time.monotonic()
        self._connected = self._closed = False
        self._disconnect_reason = "no answer"
        self._lockout: str | None = None
        """Why no request can succeed, while the broker treats the user as revoked."""
        self.max_payload = 0
        """The largest payload that the broker accepts, in bytes, or 0 if that is unknown."""
        self.denied_subscriptions: tuple[str, ...] = ()
        self.on_bulk: Callable[[topics.Route, bytes], None] = lambda route, payload: None
        """Receives the messages that nodes send directly to this session, such as answers to inference requests.

        It is called while a request waits or `process_next_event` runs.
        """
        self.on_file: Callable[[bytes], None] = lambda payload: None
        """Receives the coordinator's file transfer payloads, at the same times as `on_bulk`."""
        self.on_silence: Callable[[str], None] | None = None
        """Receives a message for the user when the broker or the coordinator falls silent, and when it answers again.
        """
        self._silence_detector: SilenceDetector | None = None
        """Tracks the current wait, which can span several requests that time out."""
        self._silent_party: str | None = None
        """The party that was last reported to `on_silence` as silent."""

    def __enter__(self) -> Self:
        kinds = (self._reply_kind, self.bulk_kind, topics.files_kind(self.session))
        # An address includes a site. Users always have that of the cloud.
        inbox = [
            topic_filter
            for kind in kinds
            for topic_filter in topics.inbox_filters(self.settings.fleet, CLOUD_SITE, self.user, kind)
        ]
        self._bus.subscribe(*inbox)
        self._bus.start()
        try:
            deadline = time.monotonic() + self.timeout_s
            while not self._connected:
                self.process_next_event(min(deadline, self._check_silence()))
                if time.monotonic() >= deadline and not self._connected:
                    raise self._unreachable_error()
        except BaseException:
            self._bus.close()
            raise
        self._end_silence()
        return self

    def __exit__(self, *error: object) -> None:
        self._closed = True
        self._bus.close()

    def ask(self, request: ApiRequest[ReplyBody], timeout_s: float | None = None) -> ReplyBody:
        """Send a request and return the coordinator's answer. `timeout_s` defaults to the client's timeout.

        Raises:
            FogError: The coordinator answered with an error, such as ConfigError, Refused or JobFailed.
            Unreachable: No answer came in time.
        """
        try:
            body = self._send_and_wait(request, self.timeout_s if timeout_s is None else timeout_s)
        except ConfigError as error:
            if isinstance(request, Ping) or not str(error).startswith("unknown request"):
                raise
            coordinator_version = printable(self.ask(Ping()).version, 32) or "an unknown version"
            raise ConfigError(
                f"the coordinator has foglearn {coordinator_version}, "
                f"which lacks {request.command} of fogctl {VERSION}: upgrade it"
            ) from None
        try:
            return msgspec.convert(body, request.reply_type)  # type: ignore[return-value]
        except msgspec.ValidationError as error:
            raise WireError(
                f"the coordinator's answer to {request.command} comes from an incompatible version: {error}"
            ) from None

    def request(self, command: str, **arguments: Any) -> dict[str, Any]:
        """Send a request by its command name, and return the answer as the JSON that `--json` prints.

        Arguments that are None are left out. An unknown command raises ConfigError.
        """
        if command not in API_REQUESTS:
            raise ConfigError(
                f"unknown request {command!r}: {config.unknown_name_message(command, list(API_REQUESTS), 'request')}"
            )
        given_arguments = {key: value for key, value in arguments.items() if value is not None}
        return reply_to_json(self.ask(config.convert(given_arguments, API_REQUESTS[command])))

    def _send_and_wait(self, api_request: ApiRequest[ReplyBody], timeout_s: float) -> Any:
        if self._closed:
            raise Unreachable(
                f"the connection to {self.broker_address} is closed; "
                "use the fleet and its jobs inside the `with` block, or connect again"
            )
        request = Request(secrets.token_hex(8), api_request.command, msgspec.to_builtins(api_request))
        topic = topics.REQUEST.format(fleet=self.settings.fleet, sender=self.user, kind=f"request~{self.session}")
        deadline = time.monotonic() + timeout_s
        planned_by = deadline + MAX_PLANNING_S
        resend_at = 0.0
        while (now := time.monotonic()) < deadline:
            # With a long timeout, the request waits for the bus's next attempt.
            if self._lockout and self._events.empty() and deadline <= now + ALL_REFUSED_RETRY_S:
                error = Refused(self._lockout)
                error.may_pass = True
                raise error
            can_send = self._connected and not self._lockout
            if can_send and now >= resend_at:
                outgoing = request if self.signer is None else self.signer.sign_request(request)
                for payload in self._encode_request(outgoing):
                    self._bus.publish(topic, payload, qos=1)
                resend_at = now + RESEND_INTERVAL_S
            wake_at = min(deadline, resend_at if can_send else now + RESEND_INTERVAL_S, self._check_silence())
            reply = self._handle_event(self._next_event(wake_at))
            if reply is None or reply.id != request.id:
                continue
            self._end_silence()
            if self.signer is not None:
                timestamp = self.signer.timestamp
                if (reply := self.signer.open_reply(reply)) is None:
                    if self.signer.timestamp != timestamp:
                        resend_at = 0.0  # resend at once, with the coordinator's new timestamp
                    continue
            if reply.exit_code != StillPlanning.exit_code or now >= planned_by:
                return reply_body(reply)
            resend_at, deadline = time.monotonic() + PLAN_POLL_S, time.monotonic() + PLAN_POLL_S + timeout_s
        if not self._connected or self._silent_party == "broker":
            raise self._unreachable_error()
        raise Unreachable(
            f"the coordinator does not answer (fleet {self.settings.fleet!r}, "
            f"broker {self.broker_address}, {timeout_s:g} s); "
            f"is `fog-coordinator run` up, and may user {self.user!r} send it requests? `fogctl doctor` checks both"
        )

    def _check_silence(self) -> float:
        """Report a newly silent party to `on_silence`, and return the time of the next check."""
        if self.on_silence is None:
            return math.inf
        now = time.monotonic()
        detector = self._silence_detector = self._silence_detector or SilenceDetector(now)
        if self._connected and detector.is_echo_due(now):
            detector.echoed_at = now
            self.send_echo("silence")
        party = detector.silent_party(now, self._connected, self._last_event_at) if self._events.empty() else None
        if self._silent_party == "broker" and party == "coordinator":
            self._end_silence()
            # The broker is back, but the request has yet to be resent, so do not blame the coordinator yet.
            self._silence_detector = SilenceDetector(now + RESEND_INTERVAL_S)
        elif party not in (None, self._silent_party):
            self._silent_party = party
            broker = f"the broker {self.broker_address}"
            if party == "broker":
                problem = f"{broker} does not answer"
            else:
                problem = f"the coordinator does not answer, but {broker} does"
            self.on_silence(f"{problem}; trying again")
        return now + SILENCE_CHECK_INTERVAL_S

    def _end_silence(self) -> None:
        if self._silent_party and self.on_silence is not None:
            self.on_silence(f"the {self._silent_party} answers again")
        self._silence_detector = None
        self._silent_party = None

    def _encode_request(self, request: Request) -> list[bytes]:
        """Encode a request as one or more MQTT payloads. Each attempt is encoded anew, to give them fresh ids."""
        try:
            return self._codec.encode(request)
        except TooLarge as error:
            raise ConfigError(
                f"{request.command}: the job file takes {error.size_bytes} B, "
                f"more than the {error.limit_bytes} B of a message"
            ) from None

    def now(self) -> float:
        """Return the monotonic time in seconds, on the clock that the deadline of `process_next_event` uses."""
        return time.monotonic()

    def process_next_event(self, deadline: float) -> None:
        """Handle one bus event, waiting for it until the monotonic time `deadline` at the latest."""
        self._handle_event(self._next_event(deadline))

    def publish(self, topic: str, payload: bytes | bytearray | memoryview) -> None:
        self._bus.publish(topic, payload)

    def send_echo(self, text: str, sender: str | None = None, padding_bytes: int = 0) -> str:
        """Publish a message to this client's own inbox, and return its id for `wait_for_echo`.

        Args:
            text: The prefix of the id.
            sender: Another user's name to publish under, to check that the broker refuses that.
            padding_bytes: The size of the message's body.

        Raises:
            TooLarge: The message exceeds the limit that the broker has announced.
        """
        id = f"{text}-{secrets.token_hex(8)}"
        # This is the form of topic on which the coordinator's replies arrive.
        topic = topics.CROSS_SITE.format(
            fleet=self.settings.fleet,
            site=CLOUD_SITE,
            node=self.user,
            sender=sender or self.user,
            kind=self._reply_kind,
        )
        # Some brokers answer a forgery by closing the connection, and QoS 1 would repeat it on each new one.
        self._bus.publish(topic, messages.encode(Reply(id, body=bytes(padding_bytes))), qos=0 if sender else 1)
        return id

    def wait_for_echo(self, id: str, timeout_s: float) -> dict[str, float]:
        """Wait until this echo has arrived, or the time is up. Return the monotonic time of each arrival, by id."""
        deadline = time.monotonic() + timeout_s
        arrived_at = dict[str, float]()
        while id not in arrived_at and (event := self._next_event(deadline)) is not None:
            self._handle_event(event)
            if isinstance(event, Received):
                try:
                    message = messages.decode(event.payload)
                except WireError:
                    continue
                if isinstance(message, Reply):
                    arrived_at[message.id] = time.monotonic()
        return arrived_at

    @property
    def broker_address(self) -> str:
        return self.settings.broker.address_text

    @property
    def _reply_kind(self) -> str:
        return f"reply~{self.session}"

    @property
    def bulk_kind(self) -> str:
        """The last topic level of the messages that go to `on_bulk`."""
        return f"bulk~{self.session}"

    def _next_event(self, deadline: float) -> BusEvent | None:
        while True:
            now = time.monotonic()
            self._watchdog(now - self._last_event_at)
            try:
                event = get_within(self._events, min(deadline - now, WATCHDOG_INTERVAL_S))
            except queue.Empty:
                if time.monotonic() >= deadline:
                    return None
            else:
                self._last_event_at = time.monotonic()
                return event

    def _handle_event(self, event: BusEvent | None) -> Reply | None:
        """Track the connection and pass payloads to the callbacks. Return the reply that the event holds, if any."""
        match event:
            case Connected(max_payload, denied_subscriptions):
                self._codec.on_connected(max_payload)
                self.max_payload = max_payload
                self._connected = True
                self.denied_subscriptions = denied_subscriptions
                self._lockout = self._lockout_text() if event.all_refused else None
                self._disconnect_reason = "no answer"
            case Disconnected(reason, is_permanent):
                self._connected = False
                self._disconnect_reason = reason
                if event.revoked:
                    self._lockout = f"the broker {self.broker_address} reports that operator {self.user} is revoked"
                    raise Refused(self._lockout)
                if is_permanent:
                    hint = ", or give --user and --password-file" if reason.endswith("broker.password") else ""
                    # Some reasons begin with the broker's address, of which there may be several. They need "the
                    # broker" before them.
                    starts_with_address = reason.startswith(tuple(self.broker_address.split(", ")))
                    raise Refused(f"the broker {reason}{hint}" if starts_with_address else reason)
            case Received(topic, payload):
                try:
                    route = topics.parse(topic)
                    if route.kind == self.bulk_kind:
                        self.on_bulk(route, payload)
                        return None
                    if route.sender == COORDINATOR and route.kind == topics.files_kind(self.session):
                        self.on_file(payload)
                    if route.sender != COORDINATOR or route.kind != self._reply_kind:
                        return None
                    message = self._codec.decode(route.sender, route.kind, payload)
                except WireError:
                    return None
                if isinstance(message, OtherProtocol):
                    raise Refused(protocol_mismatch("the coordinator", message.protocol, "this client"))
                return message if isinstance(message, Reply) else None
        return None

    def _lockout_text(self) -> str:
        return (
            f"the broker refuses {self.user} every topic of the fleet {self.settings.fleet!r}, "
            "as it does for a revoked operator; if an admin's `fogctl operator list` says otherwise, "
            "check the fleet's name and the broker's access list"
        )

    def _unreachable_error(self) -> Unreachable:
        return Unreachable(
            f"the broker {self.broker_address} cannot be reached ({self._disconnect_reason}); "
            "is it running, and is --broker or $FOGLEARN_BROKER right?"
        )


def reply_body(reply: Reply) -> Any:
    """Return the body of a reply, or raise the type of error that corresponds to its exit code."""
    if not reply.exit_code:
        return reply.body
    error_types: dict[int, type[FogError]] = {1: JobFailed, 2: ConfigError, 3: Unreachable, 4: Refused, 5: TimedOut}
    raise error_types.get(reply.exit_code, FogError)(reply.error or "the coordinator gives no reason")


def _make_signer(settings: Settings, session: str) -> Signer | None:
    if settings.identity is None:
        return None
    from fog_common.identity.keyring import Keyring

    return Signer(Keyring.read(settings.identity), session, settings.broker.insecure)


def _make_mqtt_bus(settings: Settings, client_id: str, on_event: OnEvent) -> Bus:
    from fog_common.bus.backoff import Backoff
    from fog_common.bus.mqtt import MqttBus

    return MqttBus(settings.broker, client_id, on_event, backoff=Backoff(initial_s=0.2, max_s=2.0))
