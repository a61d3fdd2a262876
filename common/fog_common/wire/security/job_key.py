"""The key of a sealed job on its way to one node (ADR 37)."""

from __future__ import annotations

from msgspec import UNSET, Struct, UnsetType

from fog_common.wire.types import CertificateBytes, CipherName, ShortBytes, ShortStr


class KeyGrant(Struct, frozen=True):
    """A worker ignores a table whose grant is missing, altered, made for another node, or of an older view than it has."""

    cipher: CipherName
    wrapped: ShortBytes
    """The job's key, for the key of the node's certificate."""
    certificate: CertificateBytes
    """Of the coordinator."""
    challenge: ShortStr = ""
    """As the node's worker has reported it last."""
    signature: ShortBytes = b""
    """Of fog_common.sealing.signed_tables.grant_bytes_to_sign."""
    vocabulary_key: ShortBytes | UnsetType = UNSET
    """The key of `Inputs.vocabulary`, wrapped like the job's. No other key opens that, so it needs no signature."""
