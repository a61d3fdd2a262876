"""The line with which a node joins, and what follows from its secret. Pure."""

from __future__ import annotations

import base64
import hashlib
import hmac
from dataclasses import dataclass, field
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from fog_common.errors import ConfigError
from fog_common.ids import Id

FORMAT: Final = "fog1"
SECRET_BYTES: Final = 16
CHECKSUM_BYTES: Final = 4
USER_PREFIX: Final = "enrol_"
"""An id has no underscore, so no node or operator has such a name."""


@dataclass(frozen=True, slots=True)
class OneTimeKey:
    """Name, password and marks are HMAC-SHA-256 of the secret under different words: the broker, which learns the password, cannot mark."""

    secret: bytes = field(repr=False)

    @property
    def user(self) -> str:
        """The name in topics."""
        return USER_PREFIX + self._derive(b"user").hex()[:16]

    @property
    def login(self) -> str:
        """The name at the broker; mosquitto applies no pattern of its access list to a name with `#`."""
        return f"{self.user}#guest"

    @property
    def password(self) -> str:
        return self._derive(b"password").hex()

    def compute_mac(self, statement: bytes) -> bytes:
        return hmac.digest(self._derive(b"marks"), statement, "sha256")

    def is_valid_mac(self, statement: bytes, mac: bytes) -> bool:
        return hmac.compare_digest(self.compute_mac(statement), mac)

    def _derive(self, purpose: bytes) -> bytes:
        return hmac.digest(self.secret, b"foglearn enrol " + purpose, "sha256")


class EnrolmentToken(Struct, frozen=True, array_like=True):
    """The content of a line."""

    node: Id
    fleet: Id
    host: Annotated[str, Meta(max_length=4096)]
    """The nodes of a cluster are separated by commas."""
    port: Annotated[int, Meta(ge=1, le=65_535)]
    """Of the listener for certificates."""
    password_port: Annotated[int, Meta(ge=0, le=65_535)]
    """Of the listener for the one-time user; 0: the node needs a user of its own."""
    ca_key: Annotated[bytes, Meta(max_length=33)]
    """The CA's public key."""
    secret: Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
    made_at: Annotated[int, Meta(ge=0, le=1 << 36)]
    expires_at: Annotated[int, Meta(ge=0, le=1 << 36)]
    """Unix time. Only the coordinator's clock decides; the node's clock chooses the words of a refusal."""

    def __repr__(self) -> str:
        return f"EnrolmentToken({self.node})"

    @property
    def key(self) -> OneTimeKey:
        return OneTimeKey(self.secret)

    @property
    def text(self) -> str:
        """Letters, digits and `.-_`. The node's name stands in front, for people."""
        body = msgspec.msgpack.encode(msgspec.structs.astuple(self)[1:])
        return (
            f"{FORMAT}.{self.node}.{base64.urlsafe_b64encode(body + _checksum(self.node, body)).decode().rstrip('=')}"
        )


def parse_enrolment_token(line: str) -> EnrolmentToken:
    """ConfigError, which never quotes the line, unless it is whole. White space from a terminal's line breaks does not count."""
    line = "".join(line.split())
    prefix, _, rest = line.partition(".")
    if prefix != FORMAT:
        raise ConfigError(
            f"this is not a line from this version of `fogctl enroll`, whose lines begin with `{FORMAT}.`; give only the part in quotes"
        )
    node, _, encoded_body = rest.partition(".")
    try:
        body = base64.urlsafe_b64decode(encoded_body + "==")[:-CHECKSUM_BYTES]
        token = msgspec.convert([node, *msgspec.msgpack.decode(body, type=list)], EnrolmentToken)
        if token.text == line:
            return token
    except (ValueError, RecursionError, msgspec.MsgspecError):
        pass
    raise ConfigError("the line is damaged: a character is wrong or missing; copy the whole line again")


def _checksum(node: str, body: bytes) -> bytes:
    return hashlib.sha256(node.encode() + body).digest()[:CHECKSUM_BYTES]
