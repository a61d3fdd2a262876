"""Which requests count as an operator's own, whatever the broker does, and the seals on their replies (ADR 38). Pure."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from fog_common.errors import Refused, WireError
from fog_common.identity.interfaces import Holder
from fog_common.identity.signed_requests import StampedReply, is_signed_by, sealed_reply
from fog_common.wire.api.jobs import JobResult
from fog_common.wire.api.models import ModelDetails
from fog_common.wire.api.requests import QUESTIONS, OpenFile
from fog_common.wire.clocks import utc
from fog_common.wire.control.messages import Reply, Request
from fog_common.wire.security.signatures import CoordinatorStamp
from fog_common.wire.versions import SEALS_SINCE
from fog_coordinator.security.error_details import ErrorDetailsTable
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.wall_clock import WallClock
from fog_learning.core.model_card import without_words

FRESH_S: Final = 300.0
"""Age of its stamp up to which a request counts."""
KEPT_S: Final = 2 * FRESH_S
"""Time for which a request is remembered: beyond the life of its stamp."""
REMEDY: Final = "name the files of `fogctl broker init --operator {user}` under `identity:` in fogctl.yaml"


@dataclass(slots=True)
class _Call:
    operator: Holder
    at: float
    changes: bool
    reply: Reply | None = None
    """Of a request that changes something: a repetition gets it again, and has no effect."""


class Callers:
    """Checks the signatures and the age of operators' requests, and seals the replies."""

    def __init__(self, nonce: str, credentials: Credentials, wall: WallClock) -> None:
        self._nonce, self._credentials, self._wall = nonce, credentials, wall
        self._calls: OrderedDict[tuple[str, str], _Call] = OrderedDict()
        """(user, id) -> signed request, the oldest first."""
        self._now = 0.0
        self.error_details = ErrorDetailsTable()

    def holder(self, user: str, id: str) -> Holder | None:
        """Of the certificate with which the request of that id is signed; None for an unsigned one."""
        call = self._calls.get((user, id))
        return call.operator if call is not None else None

    def screen(self, now: float, user: str, session: str, request: Request) -> Reply | None:
        """None if the request is to be done; otherwise its reply. WireError for a forged one."""
        self._now, keys, proof = now, self._credentials.keys, request.proof
        while self._calls and now >= next(iter(self._calls.values())).at + KEPT_S:
            self._calls.popitem(last=False)
        kind = QUESTIONS.get(request.verb)
        changes = kind is not None and kind.needs != "read"
        operator = self._credentials.holder(proof.certificate, user, "operator") if proof is not None else None
        if keys is None or proof is None or operator is None:
            if (user, request.id) in self._calls:
                raise WireError("an unsigned request with the id of a signed one", "wrong_seal")
            if keys is not None and proof is not None:
                return _refusal(request, f"fogctl's certificate does not belong to operator {user} in this fleet", user)
            if self._credentials.seals and (changes or kind is OpenFile):
                needs = f"the operator's certificate and fogctl {SEALS_SINCE} or later"
                return _refusal(request, f"this fleet is sealed, and {request.verb} needs {needs}", user)
            return None
        if not is_signed_by(keys, operator, session, request):
            raise WireError("the request does not match its signature", "wrong_seal")
        if proof.stamp.nonce != self._nonce or not now - FRESH_S < proof.stamp.at <= now:  # `now`, so that no setting of the clock revives a stamp
            return sealed_reply(keys, operator, session, request.id, StampedReply(self._stamp))
        call = self._calls.setdefault((user, request.id), _Call(operator, now, changes))
        if call.reply is None and operator.expires_at <= self._wall.at(now):  # kept, so that it is not done when it comes again after a correction
            dates = f"it ended on {utc(operator.expires_at)}, and the coordinator's clock says {utc(self._wall.at(now))}"
            refusal = _refusal(request, f"fogctl's certificate has expired: {dates}; if that is wrong, set the coordinator's clock; otherwise", user)
            call.reply = sealed_reply(keys, operator, session, request.id, StampedReply(self._stamp, refusal))
        return call.reply

    def sealed(self, user: str, session: str, reply: Reply) -> Reply:
        """The reply as it travels."""
        call, keys = self._calls.get((user, reply.id)), self._credentials.keys
        if call is None or keys is None or reply.parcel is not None:
            return _without_words(reply) if self._credentials.seals else reply
        reply = sealed_reply(keys, call.operator, session, reply.id, StampedReply(self._stamp, self.error_details.completed(reply)))
        if call.changes:
            call.reply = reply
        return reply

    @property
    def _stamp(self) -> CoordinatorStamp:
        return CoordinatorStamp(self._nonce, self._now)


def _without_words(reply: Reply) -> Reply:
    """A reply that the broker can read carries no vocabulary."""
    body = reply.body
    if isinstance(body, JobResult) and body.model is not None:
        return replace(reply, body=replace(body, model=without_words(body.model)))
    if isinstance(body, ModelDetails) and body.version.card is not None:
        return replace(reply, body=replace(body, version=replace(body.version, card=without_words(body.version.card))))
    return reply


def _refusal(request: Request, why: str, user: str) -> Reply:
    return Reply(request.id, exit_code=Refused.exit_code, error=f"{why}: {REMEDY.format(user=user)}")
