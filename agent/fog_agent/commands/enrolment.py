"""The conversation in which a one-time key is spent for a certificate."""

from __future__ import annotations

import contextlib
import queue
import socket
import ssl
import tempfile
import time
from collections.abc import Iterator
from typing import Final

from cryptography import x509
from msgspec.structs import replace

from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Disconnected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.bus.tls import CLOCK_SET_AT
from fog_common.errors import Refused, Unreachable, WireError
from fog_common.identity.enrolment_token import Invitation
from fog_common.identity.keyring import signature_of, signed_kind
from fog_common.identity.keys import PrivateKey, certificate_text, point_of
from fog_common.wire import topics
from fog_common.wire.clocks import utc
from fog_common.wire.control import messages
from fog_common.wire.security.enrolment import EnrolAnswer, EnrolRefusal, EnrolRequest

CONNECT_S: Final = 10.0
ANSWER_S: Final = 30.0
RESEND_S: Final = 2.0
REFUSALS: Final[dict[EnrolRefusal, str]] = {
    "unknown": (
        "the coordinator does not know this line: it belongs to another fleet, was altered, or was withdrawn by a newer line or by `fogctl node rm`"
    ),
    "altered": "the request was altered on its way to the coordinator; the line is still valid",
    "expired": "the line has expired",
    "used": "the line was used by another machine",
    "barred": "the fleet no longer accepts a node of this name",
}


@contextlib.contextmanager
def one_time_broker(invitation: Invitation) -> Iterator[BrokerConfig]:
    """Access as the one-time user, which trusts only a certificate that the line's CA has issued to a broker. Refused, Unreachable."""
    *others, last = invitation.host.split(",")
    invitation = replace(invitation, host=next((host for host in others if _answers(host, invitation.password_port)), last))
    certificate = _certificate_at(invitation.host, invitation.password_port)
    if signed_kind(certificate, invitation.ca_key) != "broker":
        raise Refused(
            f"{invitation.host}:{invitation.password_port} is not the broker of this line's fleet: its certificate is not a broker "
            "certificate from that fleet's CA. Nothing was sent to it; check the address, or ask the operator for a new line"
        )
    _reach(invitation.host, invitation.port).close()
    with tempfile.NamedTemporaryFile("w", suffix=".crt") as pinned:
        pinned.write(certificate_text(certificate))
        pinned.flush()
        yield BrokerConfig(invitation.host, invitation.password_port, invitation.key.login, invitation.key.password, tls_ca=pinned.name)


def _answers(host: str, port: int) -> bool:
    try:
        return bool(_certificate_at(host, port))
    except Unreachable:
        return False


def _reach(host: str, port: int) -> socket.socket:
    try:
        return socket.create_connection((host, port), CONNECT_S)
    except (OSError, UnicodeError) as error:
        why = getattr(error, "strerror", None) or error
        raise Unreachable(f"cannot reach the broker at {host}:{port}: {why}; the line is still valid, so try it again") from None


def _certificate_at(host: str, port: int) -> bytes:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # nothing is sent over this connection
    try:
        with _reach(host, port) as plain, context.wrap_socket(plain) as secure:
            return secure.getpeercert(binary_form=True) or b""
    except OSError as error:
        raise Unreachable(f"{host}:{port} does not answer with TLS: {error}; the line is still valid") from None


class Asking:
    """One connection, as a context manager. user, site: of the inbox at that broker."""

    def __init__(self, invitation: Invitation, key: PrivateKey, broker: BrokerConfig, user: str, site: str) -> None:
        self._invitation, self._key, self._user, self._where = invitation, key, user, broker.where
        self._request = EnrolRequest(invitation.node, invitation.key.user, site, point_of(key.public_key()))
        self._events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
        self._bus = MqttBus(broker, f"{invitation.node}_join", self._events.put)
        self._bus.subscribe(topics.from_coordinator(invitation.fleet, site, user, topics.ENROL), qos=1)

    def __enter__(self) -> Asking:
        self._bus.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._bus.close()

    def answer(self) -> EnrolAnswer:
        """The checked answer with a certificate. Refused; Unreachable, after which the same key may ask again."""
        deadline, connected = time.monotonic() + ANSWER_S, False
        why = f"the broker at {self._where} does not answer"
        while (left_s := deadline - time.monotonic()) > 0:
            try:
                event = self._events.get(timeout=min(left_s, RESEND_S))
            except queue.Empty:
                if connected:
                    self._send(self._request)
                continue
            match event:
                case Connected(_, refused):
                    if refused:
                        raise Refused(f"the broker at {self._where} refuses user {self._user!r} the topic {refused[0]}; correct its access list")
                    connected, why = True, f"the coordinator of fleet {self._invitation.fleet!r} does not answer at {self._where}"
                    self._send(self._request)
                case Disconnected(why):
                    if self._user == self._request.user and ("Not authorized" in why or "Bad user name or password" in why):
                        raise _refused(self._invitation, unknown_user(self._invitation, time.time()))
                    if not connected:
                        break
                case Received(_, payload):
                    try:
                        return checked_answer(self._invitation, self._key, payload)
                    except WireError:
                        why = f"an answer came from {self._where} that is not from this line's coordinator"
        raise Unreachable(f"{why}; run the same line again on this machine")

    def confirm(self) -> None:
        """Say that the certificate is stored. If that is lost, the one-time user goes at its expiry."""
        self._send(replace(self._request, stored=True))

    def _send(self, request: EnrolRequest) -> None:
        proven = replace(request, signature=signature_of(self._key, request.statement), mark=self._invitation.key.mark(request.statement))
        self._bus.publish(topics.to_coordinator(self._invitation.fleet, self._user, topics.ENROL), messages.encode(proven), qos=1)


def checked_answer(invitation: Invitation, key: PrivateKey, payload: bytes) -> EnrolAnswer:
    """The answer with a certificate for this key. Refused for a refusal, WireError for bytes that the line's coordinator has not sent."""
    answer = messages.decode(payload)
    if not isinstance(answer, EnrolAnswer) or answer.public_key != point_of(key.public_key()):
        raise WireError("not the answer to this request")
    if answer.refusal == "cannot_store":
        raise Refused("the coordinator cannot write its journal (`fogctl doctor` says why); run the same line again once it can")
    if answer.refusal is not None:
        raise _refused(invitation, REFUSALS[answer.refusal])
    if not invitation.key.has_marked(answer.statement, answer.mark):
        raise WireError("the answer is not authenticated with the one-time key")
    if signed_kind(answer.certificate, invitation.ca_key) != "node":
        raise _refused(invitation, "the coordinator has a different CA from the one that the line names")
    return answer


def check_valid(invitation: Invitation, answer: EnrolAnswer, now: float) -> None:
    """Refused if the certificate of a checked answer has expired. now: Unix time; on a board whose clock is not set, the line's date counts."""
    ends_at = x509.load_der_x509_certificate(answer.certificate).not_valid_after_utc.timestamp()
    if ends_at <= (now if now >= CLOCK_SET_AT else invitation.made_at):
        raise Refused(
            f"the coordinator has issued a certificate that ended on {utc(ends_at)}, but the line was made on {utc(invitation.made_at)} and this "
            f"machine's clock says {utc(now)}; set the wrong clock, the coordinator's or this one (`fogctl doctor` compares clocks), and run the "
            "same line again"
        )


def _refused(invitation: Invitation, why: str) -> Refused:
    return Refused(f"{why}; ask an operator for a new line from `fogctl enroll {invitation.node}`")


def unknown_user(invitation: Invitation, now: float) -> str:
    """Why the broker does not know the one-time user, as far as this machine's clock tells. now: Unix time."""
    if now < invitation.made_at:
        return "the line was used, withdrawn or altered, or has expired (this machine's clock is behind, and cannot tell)"
    if now >= invitation.expires_at:
        return f"the line has expired, at {utc(invitation.expires_at)}"
    return "the line was used already, or was withdrawn or altered: the broker does not know its key"
