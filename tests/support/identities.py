"""A CA and keyrings in memory."""

from __future__ import annotations

from fog_common.identity.authority import Authority
from fog_common.identity.interfaces import HolderKind
from fog_common.identity.keyring import Keyring
from fog_common.identity.keys import new_key, point_of

FAR = 4e9
"""A Unix time in the year 2096."""


def keyring(authority: Authority, name: str, kind: HolderKind = "node", expires_at: float = FAR) -> Keyring:
    key = new_key()
    return Keyring(key, authority.issue(name, kind, point_of(key.public_key()), expires_at), authority.ca)
