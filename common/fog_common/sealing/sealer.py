"""The seal around each frame of a sealed job (ADR 37). Pure: ciphers and random bytes are handed in.

    magic | cipher | name of the key | salt | incarnation | view | counter | the frame, encrypted | tag

The subkey follows from the key, the cipher, the sender's name, its incarnation and the salt, which is drawn anew for every connection. The
counter is the nonce; it never goes back in one process, and no other process has the salt. The head and the topic are associated data.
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
from fog_common.wire.tensors import Buffer
from fog_common.wire.topics import SESSION_MARK, Route
from fog_common.wire.types import CipherName

MAGIC: Final = 0xF9
HEAD: Final = struct.Struct("<BB4s12sQQQ")
SEAL_BYTES: Final = HEAD.size + TAG_BYTES
"""Bytes that a seal adds to a frame."""
SALT_BYTES: Final = 12
BYTES_PER_SALT: Final = 1 << 36
"""Bytes after which the sender takes another subkey, well within the limits of AES-GCM."""
SUBKEYS: Final = 2048
"""Subkeys that are kept; the oldest one is derived again if it is needed."""
KEYS: Final = 64
"""Keys whose names are remembered."""
UNKNOWN_KEY: Final = "unknown_key"
OLD_KEY: Final = "old_key"
_CIPHERS: Final[tuple[CipherName, ...]] = get_args(CipherName)


class FrameKey(Struct, frozen=True):
    """A job's key, or the key of one of its ingress users."""

    name: bytes
    """4 bytes that tell nothing of the secret."""
    secret: bytes

    def __repr__(self) -> str:
        return f"FrameKey({self.name.hex()})"


def job_key(primitives: Primitives, secret: bytes) -> FrameKey:
    return FrameKey(primitives.derived(secret, b"foglearn name of a key")[:4], secret)


def user_key(primitives: Primitives, key: FrameKey, user: str) -> FrameKey:
    """The key of an ingress user, which opens only frames from and to that user."""
    return FrameKey(key.name, primitives.derived(key.secret, b"foglearn ingress: " + user.encode()))


def view_in(payload: Buffer) -> int:
    """The view of which the head of a sealed frame tells, unchecked."""
    return int(HEAD.unpack_from(payload)[5])


class Sealer:
    """Seals and opens the frames of one endpoint."""

    def __init__(self, primitives: Primitives, name: str, kind: str, incarnation: int) -> None:
        """name: of the node, or `USER~SESSION`; the keys of a session are those of its user. kind: of the endpoint's inbox."""
        self._primitives, self._name, self._kind, self._incarnation = primitives, name, kind, incarnation
        self._user, _, session = name.partition(SESSION_MARK)
        self._has_job_key = not session
        self._sending: tuple[FrameKey, int] | None = None
        """(key, number of the cipher)."""
        self._heard: dict[bytes, tuple[FrameKey, float]] = {}
        """Name -> (key, time until which frames under it count)."""
        self._subkeys: dict[tuple[object, ...], Cipher] = {}
        self._counter = count()
        self._salt, self._sealed_bytes = b"", 0
        self.draw_salt()

    def use(self, key: FrameKey, cipher: CipherName, earlier_until: float = -math.inf) -> None:
        """Seal with this key from now on, unless it was replaced before. earlier_until: time until which the key that it replaces is heard."""
        present = self._sending[0] if self._sending is not None else key
        if key != present:
            if key.name in self._heard:
                return
            self._heard[present.name] = (present, earlier_until)
        self._sending, self._heard[key.name] = (key, _CIPHERS.index(cipher)), (key, math.inf)
        if len(self._heard) > KEYS:
            del self._heard[next(iter(self._heard))]

    @property
    def has_key(self) -> bool:
        return self._sending is not None

    def draw_salt(self) -> None:
        self._salt, self._sealed_bytes = self._primitives.random(SALT_BYTES), 0

    def seal(self, topic: str, frame: Buffer, view: int) -> bytearray:
        """The payload for a topic. Needs a key."""
        assert self._sending is not None
        if self._sealed_bytes >= BYTES_PER_SALT:
            self.draw_salt()
        self._sealed_bytes += len(frame)
        (key, cipher), (levels, target, kind), number = self._sending, _taken_apart(topic), next(self._counter)
        names = (key.name, cipher, target if self._has_job_key and kind != self._kind else "", self._name, self._incarnation, self._salt)
        subkey = self._subkeys.get(names) or self._keep(names, self._derived(key, *names[1:]))
        head = HEAD.pack(MAGIC, cipher, key.name, self._salt, self._incarnation, view, number)
        payload = bytearray(len(frame) + SEAL_BYTES)
        payload[: HEAD.size] = head
        subkey.seal_into(number.to_bytes(NONCE_BYTES), frame, head + levels, memoryview(payload)[HEAD.size :])
        return payload

    def open(self, now: float, route: Route, payload: Buffer) -> bytes:
        """The frame inside. route: with `USER~SESSION` as the sender of a session. WireError: unsealed, unknown_key, old_key, wrong_seal."""
        if len(payload) < SEAL_BYTES or payload[0] != MAGIC:
            raise WireError("the frame has no seal", "unsealed")
        _, cipher, name, salt, incarnation, _, number = HEAD.unpack_from(payload)
        if cipher >= len(_CIPHERS) or route.kind != self._kind or (route.plane != "cast" and route.target != self._user):
            raise WireError("the frame is sealed for another receiver, or with an unknown cipher", "wrong_seal")
        if name not in self._heard:
            raise WireError("the frame is sealed with a key that is not here", UNKNOWN_KEY)
        key, until = self._heard[name]
        if now > until:
            raise WireError("the frame is sealed with a key that was replaced", OLD_KEY)
        sender, _, session = route.sender.partition(SESSION_MARK)
        names = (name, cipher, sender if self._has_job_key and session else "", route.sender, incarnation, salt)
        known, whole = self._subkeys.get(names), memoryview(payload)
        subkey = known or self._derived(key, *names[1:])
        levels = f"{route.plane}/{route.scope}/{route.target}/{sender}/{route.kind}".encode()
        frame = subkey.open(number.to_bytes(NONCE_BYTES), whole[HEAD.size :], bytes(whole[: HEAD.size]) + levels)
        if known is None:  # only now, so that forged heads displace no subkey
            self._keep(names, subkey)
        return frame

    def _derived(self, key: FrameKey, cipher: int, user: str, sender: str, incarnation: int, salt: bytes) -> Cipher:
        """user: the ingress user whose key counts in place of the job's; '' for none."""
        secret = (user_key(self._primitives, key, user) if user else key).secret
        info = b"foglearn frames: " + struct.pack("<BQ", cipher, incarnation) + salt + sender.encode()
        return self._primitives.cipher(_CIPHERS[cipher], self._primitives.derived(secret, info))

    def _keep(self, names: tuple[object, ...], subkey: Cipher) -> Cipher:
        if len(self._subkeys) >= SUBKEYS:
            del self._subkeys[next(iter(self._subkeys))]
        self._subkeys[names] = subkey
        return subkey


@lru_cache(maxsize=SUBKEYS)
def _taken_apart(topic: str) -> tuple[bytes, str, str]:
    """(the levels behind the fleet, the receiver or the group, the kind)."""
    levels = topic.split("/")[3:]
    return "/".join(levels).encode(), levels[2], levels[4]
