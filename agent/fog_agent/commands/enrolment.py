"""The node's side of enrolment, in which it exchanges a one-time key for a certificate.

`fog-agent join` uses this to add a new machine to a fleet, by sending a request to the coordinator through the MQTT
broker. The one-time key is part of the enrolment token, which an operator prints as one line with `fogctl enroll`.
Error messages therefore call the token "the line".
"""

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
from fog_common.bus.tls import MIN_VALID_CLOCK
from fog_common.errors import Refused, Unreachable, WireError
from fog_common.identity.enrolment_token import EnrolmentToken
from fog_common.identity.keyring import sign_statement, verified_holder_kind
from fog_common.identity.keys import PrivateKey, certificate_pem, encode_public_key
from fog_common.system.inbox import get_within
from fog_common.wire import topics
from fog_common.wire.clocks import format_utc
from fog_common.wire.control import messages
from fog_common.wire.security.enrolment import EnrolAnswer, EnrolRefusal, EnrolRequest

CONNECT_TIMEOUT_S: Final = 10.0
ANSWER_TIMEOUT_S: Final = 30.0
RESEND_INTERVAL_S: Final = 2.0
REFUSAL_MESSAGES: Final[dict[EnrolRefusal, str]] = {
    "unknown": (
        "the coordinator does not know this line: it belongs to another fleet, was altered, "
        "or was withdrawn by a newer line or by `fogctl node rm`"
    ),
    "altered": "the request was altered on its way to the coordinator; the line is still valid",
    "expired": "the line has expired",
    "used": "the line was used by another machine",
    "barred": "the fleet no longer accepts a node of this name",
}


@contextlib.contextmanager
def one_time_broker(token: EnrolmentToken) -> Iterator[BrokerConfig]:
    """Yield the settings for connecting to the broker as the token's one-time user.

    They trust only the broker's own certificate, after it has been verified against the token's CA. The one-time user
    logs in at `token.password_port`. `token.port` is where the node will later log in with its certificate.

    Raises:
        Refused: The server is not a broker of the token's fleet.
        Unreachable: The broker does not answer.
    """
    # A broker cluster has several hosts. Take the first that answers, or else the last, whose error is then reported.
    *other_hosts, last_host = token.host.split(",")
    reachable_hosts = (host for host in other_hosts if _is_reachable(host, token.password_port))
    token = replace(token, host=next(reachable_hosts, last_host))
    certificate = _fetch_certificate(token.host, token.password_port)
    # A certificate names the kind of its holder. The result is empty unless the CA has signed it.
    if verified_holder_kind(certificate, token.ca_key) != "broker":
        raise Refused(
            f"{token.host}:{token.password_port} is not the broker of this line's fleet: "
            "its certificate is not a broker certificate from that fleet's CA. Nothing was sent to it; "
            "check the address, or ask the operator for a new line"
        )
    _connect(token.host, token.port).close()  # fail before the token is used up if this port is unreachable
    with tempfile.NamedTemporaryFile("w", suffix=".crt") as pinned_ca_file:
        pinned_ca_file.write(certificate_pem(certificate))
        pinned_ca_file.flush()
        yield BrokerConfig(
            token.host, token.password_port, token.key.login, token.key.password, tls_ca=pinned_ca_file.name
        )


def _is_reachable(host: str, port: int) -> bool:
    try:
        return bool(_fetch_certificate(host, port))
    except Unreachable:
        return False


def _connect(host: str, port: int) -> socket.socket:
    try:
        return socket.create_connection((host, port), CONNECT_TIMEOUT_S)
    except (OSError, UnicodeError) as error:
        reason = getattr(error, "strerror", None) or error
        raise Unreachable(
            f"cannot reach the broker at {host}:{port}: {reason}; the line is still valid, so try it again"
        ) from None


def _fetch_certificate(host: str, port: int) -> bytes:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Nothing is sent over this connection, so it needs no verification.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        with _connect(host, port) as tcp_socket, context.wrap_socket(tcp_socket) as tls_socket:
            return tls_socket.getpeercert(binary_form=True) or b""
    except OSError as error:
        raise Unreachable(f"{host}:{port} does not answer with TLS: {error}; the line is still valid") from None


class EnrolmentClient:
    """A connection to the broker for one enrolment, used as a context manager.

    `key` is the node's new private key, and `token.key` is the one-time key, from which the one-time user's name is
    derived. `user` is the broker user that this connection uses, which may be that one. It and its `site` (its group of
    nodes on one local network) are part of the topic on which the coordinator's answer arrives.
    """

    def __init__(self, token: EnrolmentToken, key: PrivateKey, broker: BrokerConfig, user: str, site: str) -> None:
        self._token = token
        self._key = key
        self._user = user
        self._broker_address = broker.address_text
        self._request = EnrolRequest(token.node, token.key.user, site, encode_public_key(key.public_key()))
        self._events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
        self._bus = MqttBus(broker, f"{token.node}_join", self._events.put)
        self._bus.subscribe(topics.from_coordinator(token.fleet, site, user, topics.ENROL), qos=1)

    def __enter__(self) -> EnrolmentClient:
        self._bus.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._bus.close()

    def request_certificate(self) -> EnrolAnswer:
        """Request a certificate until the coordinator answers, and return the verified answer.

        Raises:
            Refused: The broker or the coordinator has rejected the request.
            Unreachable: No valid answer came in time. The request may be repeated with the same key.
        """
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        connected = False
        reason = f"the broker at {self._broker_address} does not answer"
        while (remaining_s := deadline - time.monotonic()) > 0:
            try:
                event = get_within(self._events, min(remaining_s, RESEND_INTERVAL_S))
            except queue.Empty:
                if connected:
                    self._send(self._request)
                continue
            match event:
                case Connected(_, refused_filters):
                    if refused_filters:
                        raise Refused(
                            f"the broker at {self._broker_address} refuses user {self._user!r} the topic "
                            f"{refused_filters[0]}; correct its access list"
                        )
                    connected = True
                    reason = f"the coordinator of fleet {self._token.fleet!r} does not answer at {self._broker_address}"
                    self._send(self._request)
                case Disconnected(reason):  # this overwrites `reason` for the error below
                    is_one_time_user = self._user == self._request.user
                    if is_one_time_user and ("Not authorized" in reason or "Bad user name or password" in reason):
                        raise _refusal_error(self._token, unknown_user_reason(self._token, time.time()))
                    if not connected:
                        break
                case Received(_, payload):
                    try:
                        return verify_answer(self._token, self._key, payload)
                    except WireError:
                        reason = f"an answer came from {self._broker_address} that is not from this line's coordinator"
        raise Unreachable(f"{reason}; run the same line again on this machine")

    def confirm_stored(self) -> None:
        """Report that the certificate is stored. If this is lost, the one-time user is removed when it expires."""
        self._send(replace(self._request, certificate_stored=True))

    def _send(self, request: EnrolRequest) -> None:
        signed_request = replace(
            request,
            signature=sign_statement(self._key, request.signed_bytes),
            mac=self._token.key.compute_mac(request.signed_bytes),
        )
        self._bus.publish(
            topics.to_coordinator(self._token.fleet, self._user, topics.ENROL), messages.encode(signed_request), qos=1
        )


def verify_answer(token: EnrolmentToken, key: PrivateKey, payload: bytes) -> EnrolAnswer:
    """Decode and verify an answer with a certificate for `key`.

    Raises:
        Refused: The coordinator has refused, or has a different CA from the token's.
        WireError: The payload is not an authentic answer to this request.
    """
    answer = messages.decode(payload)
    if not isinstance(answer, EnrolAnswer) or answer.public_key != encode_public_key(key.public_key()):
        raise WireError("not the answer to this request")
    if answer.refusal == "cannot_store":
        raise Refused(
            "the coordinator cannot write its journal (`fogctl doctor` says why); run the same line again once it can"
        )
    if answer.refusal is not None:
        raise _refusal_error(token, REFUSAL_MESSAGES[answer.refusal])
    if not token.key.is_valid_mac(answer.signed_bytes, answer.mac):
        raise WireError("the answer is not authenticated with the one-time key")
    if verified_holder_kind(answer.certificate, token.ca_key) != "node":
        raise _refusal_error(token, "the coordinator has a different CA from the one that the line names")
    return answer


def check_not_expired(token: EnrolmentToken, answer: EnrolAnswer, now: float) -> None:
    """Raise Refused if the certificate in a verified answer has expired.

    `now` is Unix time. If it is before MIN_VALID_CLOCK, the clock was never set, and the token's creation time is used.
    """
    expires_at = x509.load_der_x509_certificate(answer.certificate).not_valid_after_utc.timestamp()
    plausible_now = now if now >= MIN_VALID_CLOCK else token.made_at
    if expires_at <= plausible_now:
        raise Refused(
            f"the coordinator has issued a certificate that ended on {format_utc(expires_at)}, but the line was made "
            f"on {format_utc(token.made_at)} and this machine's clock says {format_utc(now)}; set the wrong clock, "
            "the coordinator's or this one (`fogctl doctor` compares clocks), and run the same line again"
        )


def _refusal_error(token: EnrolmentToken, reason: str) -> Refused:
    return Refused(f"{reason}; ask an operator for a new line from `fogctl enroll {token.node}`")


def unknown_user_reason(token: EnrolmentToken, now: float) -> str:
    """Explain why the broker does not know the one-time user, judging by this machine's Unix time `now`."""
    if now < token.made_at:
        return (
            "the line was used, withdrawn or altered, or has expired (this machine's clock is behind, and cannot tell)"
        )
    if now >= token.expires_at:
        return f"the line has expired, at {format_utc(token.expires_at)}"
    return "the line was used already, or was withdrawn or altered: the broker does not know its key"
