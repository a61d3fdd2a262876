"""H6: a member answers the server before its own trainer does, with a malformed update. The training is real, so that
damage to the model would show.
"""

from __future__ import annotations

import struct
from typing import Any

import pytest
from bench.attacks.forging import Frame
from bench.attacks.harness import AttackHarness
from blake3 import blake3

from fog_common.wire import tensors
from fog_testkit.fleets.guarded import MEMBER
from fog_testkit.raw_client import CapturedMessage

pytestmark = pytest.mark.slow

MAX_ATTEMPTS = 200
"""The attacker may lose the race against its own trainer, and the server's note comes with a later heartbeat."""
Entry = tuple[str, str, tuple[int, ...], bytes]


def entries(content: bytes) -> list[Entry]:
    return [(each.name, each.dtype, each.shape, bytes(each.buffer)) for each in tensors.unpack(content)]


def filled(tensor_entries: list[Entry], value: float) -> list[Entry]:
    return [
        (name, dtype, shape, struct.pack("<f", value) * (len(content) // 4))
        for name, dtype, shape, content in tensor_entries
    ]


ATTACKS: dict[str, tuple[Any, dict[str, Any]]] = {
    "one number": (lambda tensor_entries: [("w", "F32", (1,), struct.pack("<f", 1.0))], {}),
    "another shape": (
        lambda tensor_entries: [
            (name, dtype, (len(content) // 4, 1, 1), content) for name, dtype, _, content in tensor_entries
        ],
        {},
    ),
    "not a number": (lambda tensor_entries: filled(tensor_entries, float("nan")), {}),
    "endless": (lambda tensor_entries: filled(tensor_entries, float("inf")), {}),
    "all examples": (lambda tensor_entries: filled(tensor_entries, 100.0), {"examples": (1 << 32) - 1}),
    "no examples": (lambda tensor_entries: filled(tensor_entries, 100.0), {"examples": -5}),
}


@pytest.mark.parametrize("attack", ATTACKS)
def test_a_malformed_update_is_refused_and_leaves_the_model_intact(learning: AttackHarness, attack: str):
    change, fields = ATTACKS[attack]
    before = accuracy(learning, learning.status()["round"])
    shapes = [entry[:3] for entry in entries(weights_of(next_call(learning)))]
    with learning.attacker() as attacker:
        for attempt in range(MAX_ATTEMPTS):
            if attempt >= 2 and has_refused_update(learning):
                break
            call_frame = next_call(learning)
            content = bytes(tensors.pack(change(entries(weights_of(call_frame)))))
            digest = blake3(content).hexdigest()
            known = {
                "round": call_frame.body["number"],
                "branch": call_frame.body["branch"],
                "weights": ["blob", digest, len(content)],
            }
            body = {**learning.recorded_frame(MEMBER, "Update").body, **known, **fields}
            sender = learning.task_on(MEMBER)["task"]
            message = learning.forge_frame(
                MEMBER, body, sender=sender, to="server", manifest=[[digest, len(content), 0, 0]], inline=[content]
            )
            attacker.publish(learning.inbox_topic(learning.root, MEMBER), message.bytes())
    number = learning.wait_for_round_after(learning.status()["round"] + 1, min_updates=2)["round"]
    assert [entry[:3] for entry in entries(weights_of(next_call(learning)))] == shapes
    assert accuracy(learning, number) > before - 0.15
    assert has_refused_update(learning)


def has_refused_update(harness: AttackHarness) -> bool:
    return f"{MEMBER} sent an update that was refused" in harness.task_on(harness.root)["note"]


def next_call(harness: AttackHarness) -> Frame:
    """The next call of the server, with its weights."""

    def is_call(message: CapturedMessage) -> bool:
        return (
            "/cast/" in message.topic
            and message.payload[:1] == b"\xf6"
            and Frame.from_payload(message.payload)["inline"] != []
        )

    return Frame.from_payload(
        harness.watcher.wait_for_message("a call", is_call, len(harness.watcher.captured)).payload
    )


def weights_of(call_frame: Frame) -> bytes:
    return bytes(call_frame["inline"][0])


def accuracy(harness: AttackHarness, number: int) -> float:
    """The first accuracy in the status that follows round `number` + 2."""
    status = harness.wait_for_round_after(number + 2)
    while not (
        accuracies := [record["accuracy"] for record in status["history"] if record.get("accuracy") is not None]
    ):
        status = harness.wait_for_round_after(status["round"])
    return float(accuracies[0])
