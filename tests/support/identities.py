"""Issues keys and certificates in memory, for tests that need signed messages."""

from __future__ import annotations

from fog_common.identity.authority import CertificateAuthority
from fog_common.identity.interfaces import HolderKind
from fog_common.identity.keyring import Keyring
from fog_common.identity.keys import encode_public_key, generate_key

FAR_FUTURE = 4e9
"""A Unix time in the year 2096."""


def keyring(
    authority: CertificateAuthority, name: str, kind: HolderKind = "node", expires_at: float = FAR_FUTURE
) -> Keyring:
    """Return a new private key together with its certificate and that of the authority."""
    key = generate_key()
    return Keyring(key, authority.issue(name, kind, encode_public_key(key.public_key()), expires_at), authority.ca)
