"""What is read of a message with another protocol number."""

from __future__ import annotations

import msgspec
import pytest
from packaging.version import Version

from fog_common.compat.version import VERSION
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Announce, Desired, Identify, Presence, Profile, Reply, Request
from fog_common.wire.protocol import PROTOCOL, BasicProfile, OtherProtocol, protocol_mismatch
from support.releases import last_release

NUMBERED = [
    (
        Announce("pi-1", "n", Profile("fog", "hall", version="9.1.0", certificate=b"der")),
        {"node": "pi-1", "nonce": "n", "profile": BasicProfile("fog", "hall", "9.1.0", b"der")},
    ),
    (Desired(1, "n", revoked=True), {"nonce": "n", "revoked": True}),
    (Request("r", "ping"), {"id": "r"}),
    (Reply("r"), {"id": "r"}),
]


@pytest.mark.parametrize("protocol", [0, PROTOCOL + 1])
@pytest.mark.parametrize(("message", "fields"), NUMBERED)
def test_the_shared_fields_are_read_whatever_has_become_of_the_others(message, fields, protocol):
    assert messages.decode(messages.encode(message)) == message
    other = msgspec.msgpack.decode(messages.encode(message)) | {"protocol": protocol, "jobs": 3, "verb": []}
    if not protocol:
        del other["protocol"]
    expected = OtherProtocol(type(message).__name__, protocol, **fields)
    assert messages.decode(msgspec.msgpack.encode(other)) == expected


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        ({"type": "Presence", "node": "pi-1", "nonce": "n", "online": True}, Presence("pi-1", "n", online=True)),
        ({"type": "Identify"}, Identify()),
    ],
)
def test_all_protocols_share_the_messages_by_which_a_node_is_found(payload, message):
    assert messages.decode(msgspec.msgpack.encode(payload)) == message


def test_the_older_side_is_to_be_upgraded():
    assert protocol_mismatch("the coordinator", PROTOCOL - 1, "this agent").endswith("upgrade the coordinator")
    assert protocol_mismatch("the coordinator", PROTOCOL + 1, "this agent").endswith("upgrade this agent")


def test_this_version_follows_the_last_one_in_the_changelog():
    assert Version(last_release().version) < Version(VERSION)
