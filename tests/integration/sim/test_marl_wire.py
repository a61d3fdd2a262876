"""The frames on the broker for a team of vdn with batches of 128."""

from __future__ import annotations

from collections import Counter
from functools import cache
from statistics import fmean
from typing import Any, Final, NamedTuple

import msgspec
import pytest
import yaml

from fog_common.runtime.effects import HOST_ADDRESSEE
from fog_common.transfer import frames
from fog_common.wire.topics import BULK
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.world import Simulation
from support.few import tiered_cases
from support.paths import ROOT

MQTT_BYTES: Final = 6
"""Of a PUBLISH of MQTT 5 with QoS 0 beside topic and payload, up to 16 kB: type, length, length of the topic, no
properties.
"""
UPDATES: Final = 40


class Carried(NamedTuple):
    frame: frames.FrameMessage
    size_bytes: int
    message: dict[str, Any]
    """Of a task; {} for any other frame."""


@cache
def carried(links: str) -> list[Carried]:
    """The job's frames, chunks aside."""
    spec = yaml.safe_load((ROOT / "examples" / "marl-uav.yaml").read_text())
    spec["method"] |= {"mix": "vdn", "agents": 3, "updates": UPDATES, "episodes": 8, "rated_episodes": 2}
    spec["train"] |= {"rounds": 2, "batch_size": 128}
    world, seen = Simulation(3, PRESETS[links], torch_backend), []

    def record_frame(topic: str, payload: bytes) -> None:
        if f"/{BULK}~" in topic and payload[0] == frames.MESSAGE_MAGIC:
            frame = frames.decode(payload, len(payload))
            message = (
                msgspec.msgpack.decode(frame.body)
                if isinstance(frame, frames.Offer) and not frame.to.startswith("@")
                else {}
            )
            seen.append(Carried(frame, MQTT_BYTES + len(topic) + len(payload), message))

    world.broker.on_message = record_frame
    assert world.run(world.submit(spec), 600.0)["state"] == "finished"
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("links", tiered_cases(["lan", "lte"], 1))
def test_an_update_is_512_bytes_each_way_with_at_most_200_bytes_of_overhead(links: str):
    """All acknowledgements of the job count, in equal shares for each of its messages. On a slow link fewer messages
    share one.
    """
    every = carried(links)
    messages = [each for each in every if isinstance(each.frame, frames.Offer)]
    acks = sum(each.size_bytes for each in every if not isinstance(each.frame, frames.Offer)) / len(messages)
    for kind, field, side in (("QValues", "values", "sender"), ("QSlopes", "slopes", "to")):
        updates = [each for each in messages if each.message.get("type") == kind]
        assert Counter(getattr(each.frame, side) for each in updates) == {f"agent-{slot}": UPDATES for slot in range(3)}
        assert {len(each.message[field]) for each in updates} == {512}
        assert max(each.size_bytes for each in updates) - 512 <= 200
        assert fmean(each.size_bytes for each in updates) - 512 + acks <= 200


def test_no_message_has_weights_or_their_gradients_before_the_result():
    """Networks leave a node only in the copy of a checkpoint, and at the end as its personalised model."""
    messages = [(each.frame, each.message) for each in carried("lan") if isinstance(each.frame, frames.Offer)]
    assert {message.get("type") or offer.to for offer, message in messages if offer.manifest} == {
        HOST_ADDRESSEE,
        "OwnModel",
        "@coordinator",
    }
    raw = {
        (message["type"], name)
        for _, message in messages
        for name, value in message.items()
        if isinstance(value, bytes)
    }
    assert raw == {
        ("QValues", "values"),
        ("QSlopes", "slopes"),
        ("Sight", "observations"),
        ("Moves", "actions"),
        ("EpisodesOver", "report"),
    }
    kinds = [message.get("type") for _, message in messages]
    assert "QSlopes" not in kinds[kinds.index("OwnModel") :]
