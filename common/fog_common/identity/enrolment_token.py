"""The enrolment token with which a node joins a fleet, and the one-time credentials derived from its secret.

`fogctl enroll` prints the token as one line of text. With it, the new node logs in at the MQTT broker as a one-time
user, and asks the coordinator for a certificate. This module does no I/O.
"""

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
"""The prefix of one-time users. Ids cannot contain an underscore, so no node or operator has such a name."""


@dataclass(frozen=True, slots=True)
class OneTimeKey:
    """The credentials that a node uses while it enrols.

    The user name, the password and the MAC key are each an HMAC-SHA-256 of the secret with a different label. The
    broker learns the password, but cannot compute MACs from it.
    """

    secret: bytes = field(repr=False)

    @property
    def user(self) -> str:
        """The name that appears in MQTT topics."""
        return USER_PREFIX + self._derive(b"user").hex()[:16]

    @property
    def login(self) -> str:
        """The login at the broker. It contains `#`, so that mosquitto applies none of its ACL patterns to it."""
        return f"{self.user}#guest"

    @property
    def password(self) -> str:
        return self._derive(b"password").hex()

    def compute_mac(self, statement: bytes) -> bytes:
        """Authenticate a message of the enrolment. "marks" is the fixed label of the MAC key."""
        return hmac.digest(self._derive(b"marks"), statement, "sha256")

    def is_valid_mac(self, statement: bytes, mac: bytes) -> bool:
        return hmac.compare_digest(self.compute_mac(statement), mac)

    def _derive(self, purpose: bytes) -> bytes:
        return hmac.digest(self.secret, b"foglearn enrol " + purpose, "sha256")


class EnrolmentToken(Struct, frozen=True, array_like=True):
    """Everything that a new node needs to reach the broker, to verify the fleet and to prove that it was invited."""

    node: Id
    fleet: Id
    host: Annotated[str, Meta(max_length=4096)]
    """The broker's host. The hosts of a broker cluster are separated by commas."""
    port: Annotated[int, Meta(ge=1, le=65_535)]
    """The port of the listener that authenticates by certificate."""
    password_port: Annotated[int, Meta(ge=0, le=65_535)]
    """The port of the listener for the one-time user. With 0, the node needs a broker user of its own."""
    ca_key: Annotated[bytes, Meta(max_length=33)]
    """The CA's public key."""
    secret: Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
    made_at: Annotated[int, Meta(ge=0, le=1 << 36)]
    expires_at: Annotated[int, Meta(ge=0, le=1 << 36)]
    """The expiry in Unix time. Only the coordinator's clock decides it. The node's clock only affects how a refusal is
    worded.
    """

    def __repr__(self) -> str:
        return f"EnrolmentToken({self.node})"

    @property
    def key(self) -> OneTimeKey:
        return OneTimeKey(self.secret)

    @property
    def text(self) -> str:
        """The token as a line of letters, digits and `.-_`. The node's name is readable near its start."""
        body = msgspec.msgpack.encode(msgspec.structs.astuple(self)[1:])  # all fields but `node`
        encoded_body = base64.urlsafe_b64encode(body + _checksum(self.node, body)).decode().rstrip("=")
        return f"{FORMAT}.{self.node}.{encoded_body}"


def parse_enrolment_token(line: str) -> EnrolmentToken:
    """Parse a token, ignoring any white space that a terminal's line breaks have added.

    Raises:
        ConfigError: The line is damaged or not a token. The message never quotes the line, which is a secret.
    """
    line = "".join(line.split())
    prefix, _, rest = line.partition(".")
    if prefix != FORMAT:
        raise ConfigError(
            f"this is not a line from this version of `fogctl enroll`, whose lines begin with `{FORMAT}.`; "
            "give only the part in quotes"
        )
    node, _, encoded_body = rest.partition(".")
    try:
        # The token has no base64 padding, and the decoder ignores any that is too much.
        body = base64.urlsafe_b64decode(encoded_body + "==")[:-CHECKSUM_BYTES]
        token = msgspec.convert([node, *msgspec.msgpack.decode(body, type=list)], EnrolmentToken)
        if token.text == line:  # encoding it again verifies the checksum
            return token
    except (ValueError, RecursionError, msgspec.MsgspecError):
        pass
    raise ConfigError("the line is damaged: a character is wrong or missing; copy the whole line again")


def _checksum(node: str, body: bytes) -> bytes:
    return hashlib.sha256(node.encode() + body).digest()[:CHECKSUM_BYTES]
