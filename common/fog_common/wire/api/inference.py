"""The coordinator's reply that tells a user's client where to send inference requests for a served model.

The client then sends them through the broker, straight to the nodes that serve the model.
"""

from __future__ import annotations

from msgspec import Struct

from fog_common.wire.serving.deployment import Signature
from fog_common.wire.types import CipherName


class InferenceTarget(Struct, frozen=True, kw_only=True):
    """A task that takes the user's requests now, with its node, the node's local network (`site`) and its kind
    (`tier`).
    """

    job: str
    task: str
    node: str
    site: str
    tier: str
    incarnation: int
    """The sequence number of the task's worker process, which rises with each restart."""
    payload_bytes: int = 0
    """The longest message that the node's broker passes on, or 0 if no limit is known."""
    key: str = ""
    """The id, in hex digits, of the job's encryption key. It is empty if the job is not encrypted end to end."""


class IngressKey(Struct, frozen=True):
    """The key for one user's requests to an end-to-end encrypted job. It decrypts nothing else of the job."""

    cipher: CipherName
    wrapped: bytes
    """The key, encrypted for the public key in the user's certificate."""


class InferenceRoute(Struct, frozen=True, kw_only=True):
    model: str
    version: int
    """The requested version, or else the one that is being served."""
    signatures: dict[int, Signature]
    """The inputs and outputs of each version that may answer."""
    targets: tuple[InferenceTarget, ...]
    """The tasks that take requests. It is empty until a node has loaded the version and has been told to accept this
    user's requests. While it is empty, the client should ask again.
    """
    jobs: tuple[str, ...]
    """The jobs that serve the model."""
    keys: dict[str, IngressKey] = {}
    """The keys for the requests, by `InferenceTarget.key`."""
