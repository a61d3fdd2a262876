"""An operator's connection: requests to the coordinator over the same broker as everything else, replies on the user's own inbox.

Requests carry an id and are sent again until they are answered; the coordinator answers a repeated one without doing it twice
(`job.submit` by its token, all others by being idempotent).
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
from fog_common.bus.base import Bus, BusEvent, Connected, Disconnected, OnEvent, Received
from fog_common.compat.version import VERSION
from fog_common.errors import ConfigError, FogError, JobFailed, Refused, TimedOut, TooLarge, Unreachable, WireError
from fog_common.identity.interfaces import CertificateHolder, IdentityKeys
from fog_common.identity.signed_requests import open_reply, sign_request
from fog_common.ids import CLOUD_SITE, COORDINATOR
from fog_common.wire import topics
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.api.requests import API_REQUESTS, ApiRequest, Ping, ReplyBody
from fog_common.wire.control import messages
from fog_common.wire.control.fragments import ControlCodec
from fog_common.wire.control.messages import Reply, Request
from fog_common.wire.security.signatures import CoordinatorTimestamp
from fog_common.wire.text import printable
from fog_common.wire.versions import MIN_VERSION_FOR_SEALING
from foglearn.settings import Settings

ECHO_INTERVAL_S: Final = 0.75
"""Wait for an answer after which an echo is sent, and the time between two echoes."""
SILENCE_THRESHOLD_S: Final = 1.75
"""Wait after which a party counts as silent. With the pause between two polls a watcher knows within 3 s."""


class SilenceDetector(Struct):
    """One wait. Times are seconds of a monotonic clock."""

    started_at: float
    echoed_at: float | None = None
    """Time at which the last echo was sent."""

    def is_echo_due(self, now: float) -> bool:
        return now >= (self.started_at if self.echoed_at is None else self.echoed_at) + ECHO_INTERVAL_S

    def silent_party(
        self, now: float, connected: bool, last_event_at: float
    ) -> Literal["broker", "coordinator"] | None:
        """None while the wait is short. heard_at: time of the last sign of the broker."""
        if now < self.started_at + SILENCE_THRESHOLD_S:
            return None
        return "coordinator" if connected and now < last_event_at + SILENCE_THRESHOLD_S else "broker"


class Signer:
    """The operator's identity in one session: it signs requests, and opens replies (ADR 38)."""

    def __init__(self, keys: IdentityKeys, session: str, insecure: bool) -> None:
        """insecure: unsigned replies count."""
        self.keys, self._session, self.insecure = keys, session, insecure
        self.coordinator: CertificateHolder | None = None
        """Known from its first signed reply."""
        self.timestamp = CoordinatorTimestamp()

    def sign_request(self, request: Request) -> Request:
        return sign_request(self.keys, self._session, request, self.timestamp)

    def open_reply(self, reply: Reply) -> Reply | None:
        """None: the request is to be signed and sent again. Refused for an answer that may not be the coordinator's."""
        if reply.envelope is None:
            if self.insecure:
                return reply
            if reply.exit_code:
                return replace(reply, error=f"{reply.error} (this answer is not signed)")
            raise Refused(
                f"the answer is not signed: the coordinator has no `identity:`, is older than {MIN_VERSION_FOR_SEALING}, or something else answers in its "
                "name; until it has an identity, set `insecure: true` under `broker:` in fogctl.yaml"
            )
        try:
            content = open_reply(self.keys, self._session, reply.id, reply.envelope)
        except WireError as error:
            raise Refused(
                f"the answer is not the coordinator's: {error}; check `identity:` in fogctl.yaml, and who runs the broker"
            ) from None
        self.coordinator = self.coordinator or self.keys.verify_certificate(reply.envelope.certificate)
        self.timestamp = content.stamp
        return content.reply


RESEND_INTERVAL_S = 2.0
SILENCE_CHECK_INTERVAL_S = 0.125
"""Time between two checks of a silence."""
WATCHDOG_INTERVAL_S = 1.0
"""Longest time between two calls of `watchdog` during a wait."""
BusFactory = Callable[[Settings, str, OnEvent], Bus]
"""(settings, name of the connection, on_event) -> a bus that is not started."""


class Client:
    """One connection of one invocation. `with Client(settings) as client: client.ask(ListJobs())`.

    timeout_s: for the connection, and for each answer. connect: makes the bus (tests put another one here). look: called at least every
    WATCHDOG_INTERVAL_S during a wait, with the seconds since the last event of the connection; it ends the wait by raising an error.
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
        """None without an identity."""
        self._events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
        self._bus = (connect or _make_mqtt_bus)(settings, f"fogctl-{self.user}", self._events.put)
        self._codec = ControlCodec(self.session)
        self._watchdog = watchdog
        self._last_event_at = time.monotonic()
        self._connected = self._closed = False
        self._disconnect_reason = "no answer"
        self.max_payload = 0
        """Largest payload that the broker takes, in bytes; 0 = unknown."""
        self.denied_subscriptions: tuple[str, ...] = ()
        """Subscriptions that the broker refuses us."""
        self.on_bulk: Callable[[topics.Route, bytes], None] = lambda route, payload: None
        """Gets the frames of transfers to this session, on the caller's thread, while a request waits or `process_next_event` runs."""
        self.on_file: Callable[[bytes], None] = lambda payload: None
        """The same for the coordinator's payloads about stored files."""
        self.on_silence: Callable[[str], None] | None = None
        """Gets a line for a person when broker or coordinator falls silent during a wait, and when answers come again."""
        self._silence_detector: SilenceDetector | None = None
        """The present wait, which outlasts requests that time out."""
        self._silent_party: str | None = None
        """The party that on_silence was last told of."""

    def __enter__(self) -> Self:
        kinds = (self._reply_kind, self.bulk_kind, topics.files_kind(self.session))
        inbox = [
            filter
            for kind in kinds
            for filter in topics.inbox_filters(self.settings.fleet, CLOUD_SITE, self.user, kind)
        ]
        self._bus.subscribe(*inbox)
        self._bus.start()
        try:
            deadline = time.monotonic() + self.timeout_s
            while not self._connected:
                self._handle_event(self._next_event(min(deadline, self._check_silence())))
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
        """The coordinator's answer. ConfigError, Refused, JobFailed … as it says; Unreachable if it says nothing in time (by default the client's)."""
        try:
            body = self._send_and_wait(request, self.timeout_s if timeout_s is None else timeout_s)
        except ConfigError as error:
            if isinstance(request, Ping) or not str(error).startswith("unknown request"):
                raise
            coordinator_version = printable(self.ask(Ping()).version, 32) or "an unknown version"
            raise ConfigError(
                f"the coordinator has foglearn {coordinator_version}, which lacks {request.command} of fogctl {VERSION}: upgrade it"
            ) from None
        try:
            return msgspec.convert(body, request.reply_type)  # type: ignore[return-value]
        except msgspec.ValidationError as error:
            raise WireError(
                f"the coordinator's answer to {request.command} comes from an incompatible version: {error}"
            ) from None

    def request(self, command: str, **arguments: Any) -> dict[str, Any]:
        """As `ask`, by the names of the verb and its arguments; the JSON that `--json` prints. None: not given. ConfigError for an
        unknown verb."""
        if command not in API_REQUESTS:
            raise ConfigError(
                f"unknown request {command!r}: {config.unknown_name_message(command, list(API_REQUESTS), 'request')}"
            )
        return reply_to_json(
            self.ask(
                config.convert(
                    {key: value for key, value in arguments.items() if value is not None}, API_REQUESTS[command]
                )
            )
        )

    def _send_and_wait(self, api_request: ApiRequest[ReplyBody], timeout_s: float) -> Any:
        if self._closed:
            raise Unreachable(
                f"the connection to {self.broker_address} is closed; use the fleet and its jobs inside the `with` block, or connect again"
            )
        request = Request(secrets.token_hex(8), api_request.command, msgspec.to_builtins(api_request))
        topic = topics.REQUEST.format(fleet=self.settings.fleet, sender=self.user, kind=f"request~{self.session}")
        deadline, resend_at = time.monotonic() + timeout_s, 0.0
        while (now := time.monotonic()) < deadline:
            if self._connected and now >= resend_at:
                for payload in self._encode_request(
                    request if self.signer is None else self.signer.sign_request(request)
                ):
                    self._bus.publish(topic, payload, qos=1)
                resend_at = now + RESEND_INTERVAL_S
            reply = self._handle_event(
                self._next_event(min(deadline, resend_at if self._connected else deadline, self._check_silence()))
            )
            if reply is None or reply.id != request.id:
                continue
            self._end_silence()
            if self.signer is not None:
                timestamp = self.signer.timestamp
                if (reply := self.signer.open_reply(reply)) is None:
                    resend_at = resend_at if self.signer.timestamp == timestamp else 0.0
                    continue
            return reply_body(reply)
        if not self._connected or self._silent_party == "broker":
            raise self._unreachable_error()
        raise Unreachable(
            f"the coordinator does not answer (fleet {self.settings.fleet!r}, broker {self.broker_address}, {timeout_s:g} s); is `fog-coordinator run` "
            f"up, and may user {self.user!r} send it requests? `fogctl doctor` checks both"
        )

    def _check_silence(self) -> float:
        """Tell on_silence which party is silent, once; returns the time of the next check."""
        if self.on_silence is None:
            return math.inf
        now = time.monotonic()
        detector = self._silence_detector = self._silence_detector or SilenceDetector(now)
        if self._connected and detector.is_echo_due(now):
            detector.echoed_at = now
            self.send_echo("silence")
        party = detector.silent_party(now, self._connected, self._last_event_at) if self._events.empty() else None
        if (self._silent_party, party) == ("broker", "coordinator"):
            self._end_silence()
            self._silence_detector = SilenceDetector(
                now + RESEND_INTERVAL_S
            )  # the request has yet to reach the coordinator
        elif party not in (None, self._silent_party):
            self._silent_party = party
            broker = f"the broker {self.broker_address}"
            problem = (
                f"{broker} does not answer"
                if party == "broker"
                else f"the coordinator does not answer, but {broker} does"
            )
            self.on_silence(f"{problem}; trying again")
        return now + SILENCE_CHECK_INTERVAL_S

    def _end_silence(self) -> None:
        if self._silent_party and self.on_silence is not None:
            self.on_silence(f"the {self._silent_party} answers again")
        self._silence_detector, self._silent_party = None, None

    def _encode_request(self, request: Request) -> list[bytes]:
        """For every try anew: its parts have ids of their own."""
        try:
            return self._codec.encode(request)
        except TooLarge as error:
            raise ConfigError(
                f"{request.command}: the job file takes {error.size_bytes} B, more than the {error.limit_bytes} B of a message"
            ) from None

    def now(self) -> float:
        """Seconds of the clock of `process_next_event`."""
        return time.monotonic()

    def process_next_event(self, deadline: float) -> None:
        """Take in one event, or none until that moment (monotonic)."""
        self._handle_event(self._next_event(deadline))

    def publish(self, topic: str, payload: bytes | bytearray | memoryview) -> None:
        self._bus.publish(topic, payload)

    def send_echo(self, text: str, sender: str | None = None, padding_bytes: int = 0) -> str:
        """Publish a message to our own inbox, as ourselves or in another's name; its id, for `wait_for_echoes`. filler: bytes that it carries. TooLarge if
        that is more than the broker says that it takes."""
        id = f"{text}-{secrets.token_hex(8)}"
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

    def wait_for_echoes(self, ids: set[str], required_ids: set[str], timeout_s: float) -> dict[str, float]:
        """Which echoes came, and when (monotonic): returns once all of `until` have, or the time is over."""
        deadline, arrived_at = time.monotonic() + timeout_s, dict[str, float]()
        while not required_ids <= arrived_at.keys() and (event := self._next_event(deadline)) is not None:
            self._handle_event(event)
            if isinstance(event, Received):
                try:
                    message = messages.decode(event.payload)
                except WireError:
                    continue
                if isinstance(message, Reply) and message.id in ids:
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
        return f"bulk~{self.session}"

    def _next_event(self, deadline: float) -> BusEvent | None:
        while True:
            now = time.monotonic()
            self._watchdog(now - self._last_event_at)
            try:
                event = self._events.get(timeout=max(0.0, min(deadline - now, WATCHDOG_INTERVAL_S)))
            except queue.Empty:
                if time.monotonic() >= deadline:
                    return None
            else:
                self._last_event_at = time.monotonic()
                return event

    def _handle_event(self, event: BusEvent | None) -> Reply | None:
        match event:
            case Connected(max_payload, refused):
                self._codec.on_connected(max_payload)
                self.max_payload = max_payload
                self._connected, self.denied_subscriptions, self._disconnect_reason = True, refused, "no answer"
            case Disconnected(reason, is_permanent):
                self._connected, self._disconnect_reason = False, reason
                if is_permanent:
                    hint = ", or give --user and --password-file" if reason.endswith("broker.password") else ""
                    raise Refused(
                        f"the broker {reason}{hint}"
                        if reason.startswith(tuple(self.broker_address.split(", ")))
                        else reason
                    )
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
                return message if isinstance(message, Reply) else None
        return None

    def _unreachable_error(self) -> Unreachable:
        return Unreachable(
            f"the broker {self.broker_address} cannot be reached ({self._disconnect_reason}); is it running, and is --broker or $FOGLEARN_BROKER right?"
        )


def reply_body(reply: Reply) -> Any:
    """The body, or the error as the type that has its exit code."""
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
