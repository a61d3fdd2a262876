"""The operator's identity in one session: it signs requests, and opens replies (ADR 38)."""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.errors import Refused, WireError
from fog_common.identity.calls import opened_reply, signed_request
from fog_common.identity.roles import Holder, Keys
from fog_common.wire.messages import Reply, Request
from fog_common.wire.proofs import CoordinatorStamp
from fog_common.wire.versions import SEALS_SINCE


class Signer:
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
