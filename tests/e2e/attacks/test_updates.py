"""H6: a member answers the server before its own trainer does, with an update that is none. Real training, so that there is a model to lose."""

from __future__ import annotations

import struct
from typing import Any

import pytest
from bench.attacks.fleet import MEMBER
from bench.attacks.forging import Frame
from bench.attacks.harness import AttackHarness
from bench.attacks.raw_client import CapturedMessage
from blake3 import blake3

from fog_common.wire import tensors

pytestmark = pytest.mark.slow

TRIES = 200
"""The attacker may lose the race against its own trainer, and the server's note comes with a later heartbeat."""
Entry = tuple[str, str, tuple[int, ...], bytes]


def entries(content: bytes) -> list[Entry]:
    return [(each.name, each.dtype, each.shape, bytes(each.buffer)) for each in tensors.unpack(content)]


def filled(numbers: list[Entry], value: float) -> list[Entry]:
    return [
        (name, dtype, shape, struct.pack("<f", value) * (len(content) // 4)) for name, dtype, shape, content in numbers
    ]


ATTACKS: dict[str, tuple[Any, dict[str, Any]]] = {
    "one number": (lambda numbers: [("w", "F32", (1,), struct.pack("<f", 1.0))], {}),
    "another shape": (
        lambda numbers: [(name, dtype, (len(content) // 4, 1, 1), content) for name, dtype, _, content in numbers],
        {},
    ),
    "not a number": (lambda numbers: filled(numbers, float("nan")), {}),
    "endless": (lambda numbers: filled(numbers, float("inf")), {}),
    "all examples": (lambda numbers: filled(numbers, 100.0), {"examples": (1 << 32) - 1}),
    "no examples": (lambda numbers: filled(numbers, 100.0), {"examples": -5}),
}


@pytest.mark.parametrize("attack", ATTACKS)
def test_no_update_replaces_the_model(learning: AttackHarness, attack: str):
    change, fields = ATTACKS[attack]
    before = accuracy(learning, learning.status()["round"])
    shapes = [entry[:3] for entry in entries(model(call(learning)))]
    with learning.attacker() as attacker:
        for tried in range(TRIES):
            if tried >= 2 and refused(learning):
                break
            asked = call(learning)
            content = bytes(tensors.pack(change(entries(model(asked)))))
            digest = blake3(content).hexdigest()
            known = {
                "round": asked.body["number"],
                "branch": asked.body["branch"],
                "weights": ["blob", digest, len(content)],
            }
            body = {**learning.recorded_frame(MEMBER, "Update").body, **known, **fields}
            sender = learning.task_on(MEMBER)["task"]
            message = learning.forge_frame(
                MEMBER, body, sender=sender, to="server", parts=[[digest, len(content), 0, 0]], inline=[content]
            )
            attacker.publish(learning.inbox_topic(learning.root, MEMBER), message.bytes())
    number = learning.wait_for_round_after(learning.status()["round"] + 1, min_updates=2)["round"]
    assert [entry[:3] for entry in entries(model(call(learning)))] == shapes
    assert accuracy(learning, number) > before - 0.15
    assert refused(learning)


def refused(siege: AttackHarness) -> bool:
    return f"{MEMBER} sent an update that was refused" in siege.task_on(siege.root)["note"]


def call(siege: AttackHarness) -> Frame:
    """The next call of the server, with its weights."""

    def found(heard: CapturedMessage) -> bool:
        return (
            "/cast/" in heard.topic
            and heard.payload[:1] == b"\xf6"
            and Frame.from_payload(heard.payload)["inline"] != []
        )

    return Frame.from_payload(siege.watcher.wait_for_message("a call", found, len(siege.watcher.captured)).payload)


def model(asked: Frame) -> bytes:
    return bytes(asked["inline"][0])


def accuracy(siege: AttackHarness, number: int) -> float:
    """Of the first round behind that one which was rated."""
    status = siege.wait_for_round_after(number + 2)
    while not (rated := [record["accuracy"] for record in status["history"] if record.get("accuracy") is not None]):
        status = siege.wait_for_round_after(status["round"])
    return float(rated[0])
