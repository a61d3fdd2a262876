"""The one-time keys that `fogctl enroll` gets."""

from __future__ import annotations

from msgspec import Struct


class EnrolmentTokenInfo(Struct, frozen=True, kw_only=True):
    node: str
    tier: str
    site: str
    secret: bytes
    made_at: float
    expires_at: float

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
