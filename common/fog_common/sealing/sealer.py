"""Seals each frame (one MQTT payload) of a job, which means that it is encrypted and authenticated end to end.

The broker can then neither read nor alter what the job's nodes send each other (ADR 37). A sealed frame has this
layout, in which `view` is the version number of the job's placement of tasks that the sender knows:

    magic | cipher | key id | salt | incarnation | view | counter | encrypted frame | tag

Each sender encrypts with a *subkey*, which is derived from the job's key, the cipher, the sender's name, its
incarnation and the salt. A new random salt is drawn for every connection. The counter is the nonce. It never goes back
within a process, and no other process has the same salt, so no nonce is used twice with one subkey. The header and the
topic are authenticated as associated data.

An *ingress user* is a client that sends requests to a served model, and may run several *sessions* at once. It holds
only a key that is derived for it, and not the job's key.

A topic has the form `fog/v1/FLEET/PLANE/SCOPE/TARGET/SENDER/KIND`, and a `Route` holds its last five levels. The plane
is "cast" for a broadcast. Otherwise the scope is the receiver's site, the target is the receiver, and the kind tells
the receiver's inboxes apart. The ciphers and the random bytes are passed in, so this module does no I/O.
"""

from __future__ import annotations

import math
import struct
from functools import lru_cache
from itertools import count
from typing import Final, get_args

from msgspec import Struct

from fog_common.crypto.cipher import NONCE_BYTES, TAG_BYTES, Cipher, Primitives
from fog_common.errors import WireError
from fog_common.grouping import drop_oldest
from fog_common.wire.tensors import Buffer
from fog_common.wire.topics import SESSION_SEPARATOR, Route
from fog_common.wire.types import CipherName

MAGIC: Final = 0xF9
HEADER: Final = struct.Struct("<BB4s12sQQQ")
SEAL_OVERHEAD_BYTES: Final = HEADER.size + TAG_BYTES
SALT_BYTES: Final = 12
BYTES_PER_SALT: Final = 1 << 36
"""The sender changes its salt, and so its subkey, after this many bytes. That is well within the limits of AES-GCM."""
MAX_CACHED_SUBKEYS: Final = 2048
"""How many subkeys are cached. The oldest is evicted, and is derived again if it is needed."""
MAX_KNOWN_KEYS: Final = 64
"""How many keys are remembered, including those that have been replaced."""
UNKNOWN_KEY: Final = "unknown_key"
OLD_KEY: Final = "old_key"
"""This and UNKNOWN_KEY are reasons of the WireError that `Sealer.open` raises."""
_CIPHERS: Final[tuple[CipherName, ...]] = get_args(CipherName)


class FrameKey(Struct, frozen=True):
    """A job's key, or the key of one of its ingress users."""

    key_id: bytes
    """Four bytes that identify the key and reveal nothing about the secret."""
    secret: bytes

    def __repr__(self) -> str:
        return f"FrameKey({self.key_id.hex()})"


def job_key(primitives: Primitives, secret: bytes) -> FrameKey:
    return FrameKey(primitives.derive_key(secret, b"foglearn name of a key")[:4], secret)


def user_key(primitives: Primitives, key: FrameKey, user: str) -> FrameKey:
    """Derive the key of an ingress user, which opens only the frames from and to that user."""
    return FrameKey(key.key_id, primitives.derive_key(key.secret, b"foglearn ingress: " + user.encode()))


def view_from_header(payload: Buffer) -> int:
    """Return the view in the header of a sealed frame, without authenticating it."""
    *_, view, _counter = HEADER.unpack_from(payload)
    return int(view)


class Sealer:
    """Seals and opens the frames of one endpoint, which is a job's worker on a node, or a client's session."""

    def __init__(self, primitives: Primitives, name: str, kind: str, incarnation: int) -> None:
        """Create a sealer, which has no key until `set_key` is called.

        `name` is the node's name, or `USER~SESSION` for a session of an ingress user, which uses that user's key.
        `kind` is the last level of the endpoint's inbox topic.
        """
        self._primitives = primitives
        self._name = name
        self._inbox_kind = kind
        self._incarnation = incarnation
        self._user, _, session = name.partition(SESSION_SEPARATOR)
        self._has_job_key = not session
        self._sending_key: tuple[FrameKey, int] | None = None
        """The current key, and the index of its cipher in `_CIPHERS`."""
        self._known_keys: dict[bytes, tuple[FrameKey, float]] = {}
        """For each key id, the key and the time until which frames sealed with it are accepted."""
        self._subkeys: dict[tuple[object, ...], Cipher] = {}
        self._counter = count()
        self._salt = b""
        self._sealed_bytes = 0
        self.renew_salt()

    def set_key(self, key: FrameKey, cipher: CipherName, old_key_valid_until: float = -math.inf) -> None:
        """Seal with this key from now on, unless it is an old key that has already been replaced.

        Frames sealed with the previous key are accepted until `old_key_valid_until`.
        """
        current_key = self._sending_key[0] if self._sending_key is not None else key
        if key != current_key:
            if key.key_id in self._known_keys:
                return
            self._known_keys[current_key.key_id] = (current_key, old_key_valid_until)
        self._sending_key = (key, _CIPHERS.index(cipher))
        self._known_keys[key.key_id] = (key, math.inf)
        drop_oldest(self._known_keys, keep=MAX_KNOWN_KEYS)

    @property
    def has_key(self) -> bool:
        return self._sending_key is not None

    def renew_salt(self) -> None:
        self._salt = self._primitives.random_bytes(SALT_BYTES)
        self._sealed_bytes = 0

    def seal(self, topic: str, frame: Buffer, view: int) -> bytearray:
        """Return the sealed payload to publish on `topic`. A key must have been set."""
        assert self._sending_key is not None
        if self._sealed_bytes >= BYTES_PER_SALT:
            self.renew_salt()
        self._sealed_bytes += len(frame)
        key, cipher_index = self._sending_key
        topic_suffix, target, kind = _split_topic(topic)
        counter = next(self._counter)
        # If a worker sends to another kind of inbox than its own, the receiver is an ingress user's session. That lacks
        # the job's key, so the frame is sealed with the user's key.
        ingress_user = target if self._has_job_key and kind != self._inbox_kind else ""
        cache_key = (key.key_id, cipher_index, ingress_user, self._name, self._incarnation, self._salt)
        subkey = self._subkeys.get(cache_key)
        if not subkey:
            subkey = self._derive_subkey(key, cipher_index, ingress_user, self._name, self._incarnation, self._salt)
            self._cache_subkey(cache_key, subkey)
        header = HEADER.pack(MAGIC, cipher_index, key.key_id, self._salt, self._incarnation, view, counter)
        payload = bytearray(len(frame) + SEAL_OVERHEAD_BYTES)
        payload[: HEADER.size] = header
        associated_data = header + topic_suffix
        subkey.seal_into(
            counter.to_bytes(NONCE_BYTES, "big"), frame, associated_data, memoryview(payload)[HEADER.size :]
        )
        return payload

    def open(self, now: float, route: Route, payload: Buffer) -> bytes:
        """Verify and decrypt a payload. If it is from a session, `route.sender` must be `USER~SESSION`.

        Raises:
            WireError: With the reason unsealed, unknown_key, old_key or wrong_seal.
        """
        if len(payload) < SEAL_OVERHEAD_BYTES or payload[0] != MAGIC:
            raise WireError("the frame has no seal", "unsealed")
        _, cipher_index, key_id, salt, incarnation, _, counter = HEADER.unpack_from(payload)
        if (
            cipher_index >= len(_CIPHERS)
            or route.kind != self._inbox_kind
            or (route.plane != "cast" and route.target != self._user)
        ):
            raise WireError("the frame is sealed for another receiver, or with an unknown cipher", "wrong_seal")
        if key_id not in self._known_keys:
            raise WireError("the frame is sealed with a key that is not here", UNKNOWN_KEY)
        key, valid_until = self._known_keys[key_id]
        if now > valid_until:
            raise WireError("the frame is sealed with a key that was replaced", OLD_KEY)
        sender, _, session = route.sender.partition(SESSION_SEPARATOR)
        ingress_user = sender if self._has_job_key and session else ""
        cache_key = (key_id, cipher_index, ingress_user, route.sender, incarnation, salt)
        cached_subkey = self._subkeys.get(cache_key)
        payload_memory = memoryview(payload)
        subkey = cached_subkey or self._derive_subkey(key, cipher_index, ingress_user, route.sender, incarnation, salt)
        topic_suffix = f"{route.plane}/{route.scope}/{route.target}/{sender}/{route.kind}".encode()
        associated_data = bytes(payload_memory[: HEADER.size]) + topic_suffix
        frame = subkey.open(counter.to_bytes(NONCE_BYTES, "big"), payload_memory[HEADER.size :], associated_data)
        if cached_subkey is None:  # cached only once verified, so that forged headers evict no subkey
            self._cache_subkey(cache_key, subkey)
        return frame

    def _derive_subkey(
        self, key: FrameKey, cipher_index: int, user: str, sender: str, incarnation: int, salt: bytes
    ) -> Cipher:
        """Derive a sender's subkey from the job's key.

        If `user` is not empty, that ingress user's key is used instead.
        """
        secret = (user_key(self._primitives, key, user) if user else key).secret
        info = b"foglearn frames: " + struct.pack("<BQ", cipher_index, incarnation) + salt + sender.encode()
        return self._primitives.cipher(_CIPHERS[cipher_index], self._primitives.derive_key(secret, info))

    def _cache_subkey(self, cache_key: tuple[object, ...], subkey: Cipher) -> None:
        self._subkeys[cache_key] = subkey
        drop_oldest(self._subkeys, keep=MAX_CACHED_SUBKEYS)


@lru_cache(maxsize=MAX_CACHED_SUBKEYS)
def _split_topic(topic: str) -> tuple[bytes, str, str]:
    """Return the topic's levels after the fleet, and among them its target and its kind."""
    levels = topic.split("/")[3:]
    target, kind = levels[2], levels[4]
    return "/".join(levels).encode(), target, kind
