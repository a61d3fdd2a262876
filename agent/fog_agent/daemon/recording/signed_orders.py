"""Lets a node with a certificate carry out only those orders that the coordinator has just signed.

The node answers an order with a random challenge, and the coordinator sends it again with a signature that covers the
challenge. A challenge works once and briefly, so a broker can neither repeat an order nor keep it for later, whatever
the date on the node. A child process checks the signature, so that the daemon needs no cryptography.
"""

from __future__ import annotations

import secrets
from typing import Final

from fog_agent.daemon.run_in_child import call_in_child
from fog_common.disclosure import Problem
from fog_common.errors import FogError, Refused
from fog_common.grouping import drop_oldest
from fog_common.identity.config import IdentityConfig
from fog_common.wire.data.recordings import RecordingQuery

CHALLENGE_LIFETIME_S: Final = 60.0
MAX_CHALLENGES: Final = 64
UNSIGNED: Final = (
    "the node has a certificate, and so takes only signed orders; the coordinator "
    "needs `identity:` in its configuration"
)
"""Only a coordinator that cannot answer the challenge passes this on."""


class OrderCheck:
    def __init__(self, node: str, identity: IdentityConfig) -> None:
        self._node = node
        self._identity = identity
        self._challenges: dict[str, tuple[bytes, float]] = {}
        """Each open challenge with its end, by the token of its order."""

    def challenge(self, query: RecordingQuery, now: float) -> bytes | None:
        """Return what the coordinator has yet to sign, or None if the order may be carried out. `now` is monotonic.

        Raises:
            Refused: The signature is wrong, or cannot be checked.
        """
        challenge, ends_at = self._challenges.pop(query.order.token, (b"", now))
        if now >= ends_at:
            challenge, ends_at = secrets.token_bytes(16), now + CHALLENGE_LIFETIME_S
        if query.challenge != challenge:
            self._challenges[query.order.token] = (challenge, ends_at)
            drop_oldest(self._challenges, keep=MAX_CHALLENGES)
            return challenge
        is_signed = call_in_child(is_genuine, self._node, self._identity, query)
        if isinstance(is_signed, Problem):
            raise Refused(
                f"the order's signature cannot be checked: {is_signed.public}; run `fog-agent check` on the node"
            )
        if not is_signed:
            raise Refused("the order is not signed by this fleet's coordinator; check who controls the broker")
        return None


def is_genuine(node: str, identity: IdentityConfig, query: RecordingQuery) -> bool:
    from fog_common.identity.keyring import Keyring

    keys = Keyring.read(identity)
    try:
        signer = keys.verify_certificate(query.certificate)
    except FogError:
        return False
    return signer.kind == "coordinator" and keys.is_valid_signature(query.bytes_to_sign(node), query.signature, signer)
