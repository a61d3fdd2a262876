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
        """Without the secret."""
        return f"EnrolmentTokenInfo({self.node})"


class EnrolmentTokenList(Struct, frozen=True, kw_only=True):
    tickets: tuple[EnrolmentTokenInfo, ...]
    password_port: int
    """Of the broker's listener for one-time users; 0: the coordinator makes no users at its broker."""
    pending: str = ""
    """Why the broker does not know the one-time users yet, for a person; '' once it does."""
    certificate_ends_at: float | None = None
    """Unix time at which a certificate ends that the coordinator issues now."""
