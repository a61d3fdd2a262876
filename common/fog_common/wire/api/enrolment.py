"""The coordinator's reply to `fogctl enroll`, with which an operator admits new nodes.

Each node gets a token: a one-time secret that it exchanges for its first certificate. To reach the coordinator before
it has one, it logs in to the broker as a one-time user.
"""

from __future__ import annotations

from msgspec import Struct


class EnrolmentTokenInfo(Struct, frozen=True, kw_only=True):
    """One node's token, with the tier and the site that it will have."""

    node: str
    tier: str
    site: str
    secret: bytes
    made_at: float
    expires_at: float
    on_disk: tuple[str, ...] = ()
    """What a new disk would lack, in words: tests of confirmed faults, recordings, and other evidence."""

    def __repr__(self) -> str:
        """Leave out the secret, so that it cannot end up in a log."""
        return f"EnrolmentTokenInfo({self.node})"


class EnrolmentTokenList(Struct, frozen=True, kw_only=True):
    tickets: tuple[EnrolmentTokenInfo, ...]
    """The enrolment tokens, one for each node."""
    password_port: int
    """The port of the broker's listener for one-time users, or 0 if the coordinator does not create broker users."""
    pending: str = ""
    """Why the broker does not know the one-time users yet. It is empty once it does."""
    certificate_ends_at: float | None = None
    """The Unix time at which a certificate that is issued now would expire."""
