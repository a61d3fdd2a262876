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
from fog_common.identity.interfaces import Holder, Keys
from fog_common.identity.signed_requests import opened_reply, signed_request
from fog_common.ids import CLOUD_SITE, COORDINATOR
from fog_common.wire import topics
from fog_common.wire.api.json_form import shown
from fog_common.wire.api.requests import QUESTIONS, Body, Ping, Question
from fog_common.wire.control import messages
from fog_common.wire.control.fragments import ControlCodec
from fog_common.wire.control.messages import Reply, Request
from fog_common.wire.security.signatures import CoordinatorStamp
from fog_common.wire.text import printable
from fog_common.wire.versions import SEALS_SINCE
from foglearn.settings import Settings

ECHO_S: Final = 0.75
"""Wait for an answer after which an echo is sent, and the time between two echoes."""
SILENT_S: Final = 1.75
"""Wait after which a party counts as silent. With the pause between two polls a watcher knows within 3 s."""


class AnswerWait(Struct):
    """One wait. Times are seconds of a monotonic clock."""

    since: float
    echoed_at: float | None = None
    """Time at which the last echo was sent."""

    def echo_due(self, now: float) -> bool:
        return now >= (self.since if self.echoed_at is None else self.echoed_at) + ECHO_S

    def party(self, now: float, connected: bool, heard_at: float) -> Literal["broker", "coordinator"] | None:
        """None while the wait is short. heard_at: time of the last sign of the broker."""
        if now < self.since + SILENT_S:
            return None
        return "coordinator" if connected and now < heard_at + SILENT_S else "broker"


class Signer:
    """The operator's identity in one session: it signs requests, and opens replies (ADR 38)."""

    def __init__(self, keys: Keys, session: str, insecure: bool) -> None:
        """insecure: unsigned replies count."""
        self.keys, self._session, self.insecure = keys, session, insecure
        self.coordinator: Holder | None = None
        """Known from its first signed reply."""
        self.stamp = CoordinatorStamp()

    def signed(self, request: Request) -> Request:
        return signed_request(self.keys, self._session, request, self.stamp)

    def opened(self, reply: Reply) -> Reply | None:
        """None: the request is to be signed and sent again. Refused for an answer that may not be the coordinator's."""
        if reply.parcel is None:
            if self.insecure:
                return reply
            if reply.exit_code:
                return replace(reply, error=f"{reply.error} (this answer is not signed)")
            raise Refused(
                f"the answer is not signed: the coordinator has no `identity:`, is older than {SEALS_SINCE}, or something else answers in its "
                "name; until it has an identity, set `insecure: true` under `broker:` in fogctl.yaml"
            )
        try:
            content = opened_reply(self.keys, self._session, reply.id, reply.parcel)
        except WireError as error:
            raise Refused(f"the answer is not the coordinator's: {error}; check `identity:` in fogctl.yaml, and who runs the broker") from None
        self.coordinator = self.coordinator or self.keys.holder(reply.parcel.certificate)
        self.stamp = content.stamp
        return content.reply


RESEND_S = 2.0
LISTEN_S = 0.125
"""Time between two checks of a silence."""
LOOK_S = 1.0
"""Longest time between two calls of `look` during a wait."""
Connect = Callable[[Settings, str, OnEvent], Bus]
"""(settings, name of the connection, on_event) -> a bus that is not started."""


class Client:
    """One connection of one invocation. `with Client(settings) as client: client.ask(ListJobs())`.

    timeout_s: for the connection, and for each answer. connect: makes the bus (tests put another one here). look: called at least every
    LOOK_S during a wait, with the seconds since the last event of the connection; it ends the wait by raising an error.
    """

    def __init__(
        self, settings: Settings, timeout_s: float = 10.0, connect: Connect | None = None, look: Callable[[float], None] = lambda silent_s: None
    ) -> None:
        self.settings = settings
        self.timeout_s = timeout_s
        self.session = secrets.token_hex(6)
        self.user = settings.user
        self.signer = _signer(settings, self.session)
        """None without an identity."""
        self._events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
        self._bus = (connect or _mqtt)(settings, f"fogctl-{self.user}", self._events.put)
        self._codec = ControlCodec(self.session)
        self._look = look
        self._heard_at = time.monotonic()
        self._connected = self._closed = False
        self._why = "no answer"
        self.max_payload = 0
        """Largest payload that the broker takes, in bytes; 0 = unknown."""
        self.denied: tuple[str, ...] = ()
        """Subscriptions that the broker refuses us."""
        self.on_bulk: Callable[[topics.Route, bytes], None] = lambda route, payload: None
        """Gets the frames of transfers to this session, on the caller's thread, while a request waits or `pump` runs."""
        self.on_file: Callable[[bytes], None] = lambda payload: None
        """The same for the coordinator's payloads about stored files."""
        self.on_silence: Callable[[str], None] | None = None
        """Gets a line for a person when broker or coordinator falls silent during a wait, and when answers come again."""
        self._silence: AnswerWait | None = None
        """The present wait, which outlasts requests that time out."""
        self._silent: str | None = None
        """The party that on_silence was last told of."""

    def __enter__(self) -> Self:
        kinds = (self._reply_kind, self.bulk_kind, topics.files_kind(self.session))
        inbox = [filter for kind in kinds for filter in topics.inbox_filters(self.settings.fleet, CLOUD_SITE, self.user, kind)]
        self._bus.subscribe(*inbox)
        self._bus.start()
        try:
            deadline = time.monotonic() + self.timeout_s
            while not self._connected:
                self._handle(self._next(min(deadline, self._check())))
                if time.monotonic() >= deadline and not self._connected:
                    raise self._unreachable()
        except BaseException:
            self._bus.close()
            raise
        self._end_silence()
        return self

    def __exit__(self, *error: object) -> None:
        self._closed = True
        self._bus.close()

    def ask(self, question: Question[Body], timeout_s: float | None = None) -> Body:
        """The coordinator's answer. ConfigError, Refused, JobFailed … as it says; Unreachable if it says nothing in time (by default the client's)."""
        try:
            body = self._answer(question, self.timeout_s if timeout_s is None else timeout_s)
        except ConfigError as error:
            if isinstance(question, Ping) or not str(error).startswith("unknown request"):
                raise
            theirs = printable(self.ask(Ping()).version, 32) or "an unknown version"
            raise ConfigError(f"the coordinator has foglearn {theirs}, which lacks {question.verb} of fogctl {VERSION}: upgrade it") from None
        try:
            return msgspec.convert(body, question.body)  # type: ignore[return-value]
        except msgspec.ValidationError as error:
            raise WireError(f"the coordinator's answer to {question.verb} comes from an incompatible version: {error}") from None

    def request(self, verb: str, **arguments: Any) -> dict[str, Any]:
        """As `ask`, by the names of the verb and its arguments; the JSON that `--json` prints. None: not given. ConfigError for an
        unknown verb."""
        if verb not in QUESTIONS:
            raise ConfigError(f"unknown request {verb!r}: {config.suggest(verb, list(QUESTIONS), 'request')}")
        return shown(self.ask(config.convert({key: value for key, value in arguments.items() if value is not None}, QUESTIONS[verb])))

    def _answer(self, question: Question[Body], timeout_s: float) -> Any:
        if self._closed:
            raise Unreachable(f"the connection to {self.where} is closed; use the fleet and its jobs inside the `with` block, or connect again")
        request = Request(secrets.token_hex(8), question.verb, msgspec.to_builtins(question))
        topic = topics.REQUEST.at(fleet=self.settings.fleet, sender=self.user, kind=f"request~{self.session}")
        deadline, again = time.monotonic() + timeout_s, 0.0
        while (now := time.monotonic()) < deadline:
            if self._connected and now >= again:
                for payload in self._payloads(request if self.signer is None else self.signer.signed(request)):
                    self._bus.publish(topic, payload, qos=1)
                again = now + RESEND_S
            reply = self._handle(self._next(min(deadline, again if self._connected else deadline, self._check())))
            if reply is None or reply.id != request.id:
                continue
            self._end_silence()
            if self.signer is not None:
                stamp = self.signer.stamp
                if (reply := self.signer.opened(reply)) is None:
                    again = again if self.signer.stamp == stamp else 0.0
                    continue
            return reply_body(reply)
        if not self._connected or self._silent == "broker":
            raise self._unreachable()
        raise Unreachable(
            f"the coordinator does not answer (fleet {self.settings.fleet!r}, broker {self.where}, {timeout_s:g} s); is `fog-coordinator run` "
            f"up, and may user {self.user!r} send it requests? `fogctl doctor` checks both"
        )

    def _check(self) -> float:
        """Tell on_silence which party is silent, once; returns the time of the next check."""
        if self.on_silence is None:
            return math.inf
        now = time.monotonic()
        silence = self._silence = self._silence or AnswerWait(now)
        if self._connected and silence.echo_due(now):
            silence.echoed_at = now
            self.echo("silence")
        party = silence.party(now, self._connected, self._heard_at) if self._events.empty() else None
        if (self._silent, party) == ("broker", "coordinator"):
            self._end_silence()
            self._silence = AnswerWait(now + RESEND_S)  # the request has yet to reach the coordinator
        elif party not in (None, self._silent):
            self._silent = party
            broker = f"the broker {self.where}"
            lack = f"{broker} does not answer" if party == "broker" else f"the coordinator does not answer, but {broker} does"
            self.on_silence(f"{lack}; trying again")
        return now + LISTEN_S

    def _end_silence(self) -> None:
        if self._silent and self.on_silence is not None:
            self.on_silence(f"the {self._silent} answers again")
        self._silence, self._silent = None, None

    def _payloads(self, request: Request) -> list[bytes]:
        """For every try anew: its parts have ids of their own."""
        try:
            return self._codec.payloads(request)
        except TooLarge as error:
            raise ConfigError(f"{request.verb}: the job file takes {error.size_bytes} B, more than the {error.limit_bytes} B of a message") from None

    def now(self) -> float:
        """Seconds of the clock of `pump`."""
        return time.monotonic()

    def pump(self, until: float) -> None:
        """Take in one event, or none until that moment (monotonic)."""
        self._handle(self._next(until))

    def publish(self, topic: str, payload: bytes | bytearray | memoryview) -> None:
        self._bus.publish(topic, payload)

    def echo(self, text: str, sender: str | None = None, filler: int = 0) -> str:
        """Publish a message to our own inbox, as ourselves or in another's name; its id, for `hear`. filler: bytes that it carries. TooLarge if
        that is more than the broker says that it takes."""
        id = f"{text}-{secrets.token_hex(8)}"
        topic = topics.TO.at(fleet=self.settings.fleet, site=CLOUD_SITE, node=self.user, sender=sender or self.user, kind=self._reply_kind)
        # Some brokers answer a forgery by closing the connection, and QoS 1 would repeat it on each new one.
        self._bus.publish(topic, messages.encode(Reply(id, body=bytes(filler))), qos=0 if sender else 1)
        return id

    def hear(self, ids: set[str], until: set[str], at_most_s: float) -> dict[str, float]:
        """Which echoes came, and when (monotonic): returns once all of `until` have, or the time is over."""
        deadline, came = time.monotonic() + at_most_s, dict[str, float]()
        while not until <= came.keys() and (event := self._next(deadline)) is not None:
            self._handle(event)
            if isinstance(event, Received):
                try:
                    message = messages.decode(event.payload)
                except WireError:
                    continue
                if isinstance(message, Reply) and message.id in ids:
                    came[message.id] = time.monotonic()
        return came

    @property
    def where(self) -> str:
        return self.settings.broker.where

    @property
    def _reply_kind(self) -> str:
        return f"reply~{self.session}"

    @property
    def bulk_kind(self) -> str:
        return f"bulk~{self.session}"

    def _next(self, deadline: float) -> BusEvent | None:
        while True:
            now = time.monotonic()
            self._look(now - self._heard_at)
            try:
                event = self._events.get(timeout=max(0.0, min(deadline - now, LOOK_S)))
            except queue.Empty:
                if time.monotonic() >= deadline:
                    return None
            else:
                self._heard_at = time.monotonic()
                return event

    def _handle(self, event: BusEvent | None) -> Reply | None:
        match event:
            case Connected(max_payload, refused):
                self._codec.connected(max_payload)
                self.max_payload = max_payload
                self._connected, self.denied, self._why = True, refused, "no answer"
            case Disconnected(why, lasting):
                self._connected, self._why = False, why
                if lasting:
                    hint = ", or give --user and --password-file" if why.endswith("broker.password") else ""
                    raise Refused(f"the broker {why}{hint}" if why.startswith(tuple(self.where.split(", "))) else why)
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
                    message = self._codec.message(route.sender, route.kind, payload)
                except WireError:
                    return None
                return message if isinstance(message, Reply) else None
        return None

    def _unreachable(self) -> Unreachable:
        return Unreachable(f"the broker {self.where} cannot be reached ({self._why}); is it running, and is --broker or $FOGLEARN_BROKER right?")


def reply_body(reply: Reply) -> Any:
    """The body, or the error as the type that has its exit code."""
    if not reply.exit_code:
        return reply.body
    kinds: dict[int, type[FogError]] = {1: JobFailed, 2: ConfigError, 3: Unreachable, 4: Refused, 5: TimedOut}
    raise kinds.get(reply.exit_code, FogError)(reply.error or "the coordinator gives no reason")


def _signer(settings: Settings, session: str) -> Signer | None:
    if settings.identity is None:
        return None
    from fog_common.identity.keyring import Keyring

    return Signer(Keyring.read(settings.identity), session, settings.broker.insecure)


def _mqtt(settings: Settings, client_id: str, on_event: OnEvent) -> Bus:
    from fog_common.bus.backoff import Backoff
    from fog_common.bus.mqtt import MqttBus

    return MqttBus(settings.broker, client_id, on_event, backoff=Backoff(first_s=0.2, cap_s=2.0))
