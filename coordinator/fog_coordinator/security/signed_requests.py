"""Authenticates operators' requests without trusting the MQTT broker, and seals (encrypts) the replies (ADR 38).

A signed request has a proof: the operator's certificate, a signature, and a timestamp that this coordinator has issued,
which limits how long it can be replayed. Within that time, a repeated write (a request that needs more than the role
"read") gets the stored reply and has no further effect. A fleet is sealed if it encrypts its jobs end to end. It then
accepts no unsigned writes or downloads of files. This module does no I/O.
"""

from __future__ import annotations

from collections import OrderedDict
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import Refused, WireError
from fog_common.grouping import drop_oldest
from fog_common.identity.interfaces import CertificateHolder, IdentityKeys
from fog_common.identity.signed_requests import StampedReply, is_signed_by, seal_reply
from fog_common.sealing.error_details import REFERENCE_PATTERN, open_error_details
from fog_common.wire.api.jobs import JobResult
from fog_common.wire.api.models import ModelDetails
from fog_common.wire.api.requests import API_REQUESTS, OpenFile
from fog_common.wire.clocks import format_utc
from fog_common.wire.control.messages import Reply, Request, WorkerState
from fog_common.wire.security.signatures import CoordinatorTimestamp
from fog_common.wire.text import printable
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.wall_clock import WallClock
from fog_learning.core.model_card import without_vocabulary

MAX_REQUEST_AGE_S: Final = 300.0
"""A request is accepted only while its timestamp is younger than this."""
REQUEST_RETENTION_S: Final = 2 * MAX_REQUEST_AGE_S
"""How long a request is remembered. This must exceed the lifetime of its timestamp."""
REMEDY: Final = "name the files of `fogctl broker init --operator {user}` under `identity:` in fogctl.yaml"
MAX_STORED_ERRORS: Final = 2000
MAX_TEXT_CHARS: Final = 64_000


class ErrorDetailsTable:
    """Maps the references in short error texts to the full texts, for the most recent errors.

    Jobs, logs and the coordinator's database hold only a short text, which the MQTT broker may read and which contains
    a reference to the full one. The full text replaces it only in sealed (end-to-end encrypted) replies to users.
    """

    def __init__(self) -> None:
        self._by_reference: dict[str, tuple[str, str]] = {}
        """The short and the full text for each reference, oldest first."""

    def receive(self, keys: IdentityKeys, node: str, old_report: WorkerState | None, new_report: WorkerState) -> None:
        """Store the full texts in a worker's report, if they are new and were sealed by that node."""
        if new_report.error_details is UNSET:
            return
        if old_report and old_report.error_details == new_report.error_details:
            return
        with suppress(WireError):
            full_texts = open_error_details(
                keys, node, (new_report.job, new_report.submitted_at), new_report.error_details
            )
            for short_text, full_text in full_texts.items():
                reference = REFERENCE_PATTERN.findall(short_text)[-1]  # a short text ends with its own reference
                self._by_reference.setdefault(reference, (short_text, printable(full_text)))
        drop_oldest(self._by_reference, keep=MAX_STORED_ERRORS)

    def with_full_texts(self, reply: Reply) -> Reply:
        """Return the reply with the full texts. It must not travel unsealed."""
        if not self._by_reference:
            return reply
        encoded = msgspec.msgpack.encode(reply)
        if b" (error " not in encoded:  # every reference begins like this
            return reply
        return replace(
            reply,
            body=self._expand_references(msgspec.msgpack.decode(encoded)["body"]),
            error=self._expand_references(reply.error),
        )

    def _expand_references(self, value: Any) -> Any:
        if isinstance(value, dict):
            return {key: self._expand_references(item) for key, item in value.items()}
        if isinstance(value, list):
            return [self._expand_references(item) for item in value]
        if isinstance(value, str):
            for reference in set(REFERENCE_PATTERN.findall(value)) & self._by_reference.keys():
                short_text, full_text = self._by_reference[reference]
                value = value.replace(short_text, full_text)[:MAX_TEXT_CHARS]
        return value


@dataclass(slots=True)
class _SignedRequest:
    operator: CertificateHolder
    received_at: float
    is_write: bool
    reply: Reply | None = None
    """The stored reply to a write, which a repetition of the request gets again."""


class RequestAuthenticator:
    """Checks the signatures and the age of operators' requests, and seals the replies."""

    def __init__(self, nonce: str, credentials: Credentials, wall_clock: WallClock) -> None:
        """`nonce` identifies this instance, so that timestamps from before a restart are refused."""
        self._nonce = nonce
        self._credentials = credentials
        self._wall_clock = wall_clock
        self._signed_requests: OrderedDict[tuple[str, str], _SignedRequest] = OrderedDict()
        """The recent signed requests by user and request id, oldest first."""
        self._now = 0.0
        self.error_details = ErrorDetailsTable()
        """The full texts of nodes' errors, which replace the short ones only in encrypted replies."""

    def signer_of(self, user: str, request_id: str) -> CertificateHolder | None:
        """Return the holder of the certificate that signed the request, or None if it was not signed."""
        signed_request = self._signed_requests.get((user, request_id))
        return signed_request.operator if signed_request else None

    def authenticate(self, now: float, user: str, session: str, request: Request) -> Reply | None:
        """Return None if the request should be carried out, and otherwise the reply to send instead.

        That reply is a refusal, a fresh timestamp to replace a stale one, or the stored reply to a repeated write.
        `session` identifies one of the user's connections.

        Raises:
            WireError: The request is forged.
        """
        self._now = now
        keys = self._credentials.keys
        proof = request.proof
        self._forget_old_requests(now)
        request_type = API_REQUESTS.get(request.command)
        is_write = request_type is not None and request_type.required_role != "read"
        operator = self._credentials.verify_certificate(proof.certificate, user, "operator") if proof else None
        # No signature can be checked: the coordinator has no keys, or the request has no proof or a bad certificate.
        if keys is None or proof is None or operator is None:
            if (user, request.id) in self._signed_requests:
                raise WireError("an unsigned request with the id of a signed one", "wrong_seal")
            if keys and proof:
                return _refusal_reply(
                    request, f"fogctl's certificate does not belong to operator {user} in this fleet", user
                )
            if self._credentials.seals_jobs and (is_write or request_type is OpenFile):
                reason = f"this fleet is sealed, and {request.command} needs the operator's certificate"
                return _refusal_reply(request, reason, user)
            return None
        if not is_signed_by(keys, operator, session, request):
            raise WireError("the request does not match its signature", "wrong_seal")
        # `now` never goes back, so setting the wall clock cannot revive a timestamp.
        if proof.timestamp.nonce != self._nonce or not now - MAX_REQUEST_AGE_S < proof.timestamp.issued_at <= now:
            return seal_reply(keys, operator, session, request.id, StampedReply(self._timestamp))
        signed_request = self._signed_requests.setdefault((user, request.id), _SignedRequest(operator, now, is_write))
        if signed_request.reply is None and operator.expires_at <= self._wall_clock.unix_time(now):
            # The refusal is stored, so that a replay after the clock is corrected has no effect.
            dates = (
                f"it ended on {format_utc(operator.expires_at)}, "
                f"and the coordinator's clock says {format_utc(self._wall_clock.unix_time(now))}"
            )
            refusal = _refusal_reply(
                request,
                f"fogctl's certificate has expired: {dates}; if that is wrong, set the coordinator's clock; otherwise",
                user,
            )
            signed_request.reply = seal_reply(
                keys, operator, session, request.id, StampedReply(self._timestamp, refusal)
            )
        return signed_request.reply

    def seal_reply(self, user: str, session: str, reply: Reply) -> Reply:
        """Return the reply as it is to be sent, which is encrypted for the operator if the request was signed."""
        signed_request = self._signed_requests.get((user, reply.id))
        keys = self._credentials.keys
        # A reply with an envelope is already encrypted.
        if signed_request is None or keys is None or reply.envelope is not None:
            return _without_vocabulary(reply) if self._credentials.seals_jobs else reply
        stamped_reply = StampedReply(self._timestamp, self.error_details.with_full_texts(reply))
        reply = seal_reply(keys, signed_request.operator, session, reply.id, stamped_reply)
        if signed_request.is_write:
            signed_request.reply = reply
        return reply

    def _forget_old_requests(self, now: float) -> None:
        while self._signed_requests:
            oldest = next(iter(self._signed_requests.values()))
            if now < oldest.received_at + REQUEST_RETENTION_S:
                return
            self._signed_requests.popitem(last=False)

    @property
    def _timestamp(self) -> CoordinatorTimestamp:
        return CoordinatorTimestamp(self._nonce, self._now)


def _without_vocabulary(reply: Reply) -> Reply:
    """Remove the model's vocabulary, such as its class names, from a reply that the broker can read."""
    body = reply.body
    if isinstance(body, JobResult) and body.model:
        return replace(reply, body=replace(body, model=without_vocabulary(body.model)))
    if isinstance(body, ModelDetails) and body.version.card:
        version = replace(body.version, card=without_vocabulary(body.version.card))
        return replace(reply, body=replace(body, version=version))
    return reply


def _refusal_reply(request: Request, reason: str, user: str) -> Reply:
    return Reply(request.id, exit_code=Refused.exit_code, error=f"{reason}: {REMEDY.format(user=user)}")
