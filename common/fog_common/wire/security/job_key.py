"""The message that delivers the key of a sealed (end-to-end encrypted) job to one node (ADR 37)."""

from __future__ import annotations

from msgspec import UNSET, Struct, UnsetType

from fog_common.wire.types import CertificateBytes, CipherName, ShortBytes, ShortStr


class KeyGrant(Struct, frozen=True):
    """A job's key, encrypted for one node and signed by the coordinator.

    It travels with the placement table, which says where the job's tasks run. A worker ignores a table whose grant is
    missing, altered, made for another node, or older than the table that the worker has.
    """

    cipher: CipherName
    wrapped: ShortBytes
    """The job's key, encrypted for the public key in the node's certificate."""
    certificate: CertificateBytes
    """The coordinator's certificate."""
    challenge: ShortStr = ""
    """The random value that the node's worker last reported, which proves that the grant is fresh."""
    signature: ShortBytes = b""
    """The signature of `fog_common.sealing.signed_tables.grant_bytes_to_sign`."""
    vocabulary_key: ShortBytes | UnsetType = UNSET
    """The key for the job's vocabulary (the values of its categorical columns), encrypted like the job's key. It needs
    no signature, because a forged key would simply fail to decrypt the vocabulary.
    """
