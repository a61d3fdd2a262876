"""Where an operator's requests for inference go."""

from __future__ import annotations

from msgspec import Struct

from fog_common.wire.serving.deployment import Signature
from fog_common.wire.types import CipherName


class InferenceTarget(Struct, frozen=True, kw_only=True):
    """A task that takes the operator's requests now."""

    job: str
    task: str
    node: str
    site: str
    tier: str
    incarnation: int
    """Of its worker."""
    payload_bytes: int = 0
    """As in Profile."""
    key: str = ""
    """Name of the job's key, in hex digits; '': the job is not sealed."""


class IngressKey(Struct, frozen=True):
    """The key for one user's requests to a sealed job. It opens nothing else of the job."""

    cipher: CipherName
    wrapped: bytes
    """For the key of the user's certificate."""


class InferenceRoute(Struct, frozen=True, kw_only=True):
    model: str
    version: int
    """The one that was named, or else the one that serves."""
    signatures: dict[int, Signature]
    """Of each version that may answer."""
    targets: tuple[InferenceTarget, ...]
    """() while no node is ready, or knows the operator: ask again."""
    jobs: tuple[str, ...]
    keys: dict[str, IngressKey] = {}
    """By InferenceTarget.key."""
