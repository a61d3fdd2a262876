"""Malformed messages on every topic while a job runs are dropped, and the job reaches the same result."""

from __future__ import annotations

import random
import zlib

import pytest

from e2e.conftest import Fleet
from fog_common.bus.base import Connected
from fog_common.bus.mqtt import MqttBus
from fog_common.runtime.machine import Peer
from fog_common.transfer import frames
from fog_common.wire import topics
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Desired, DesiredJob, Placement, Presence
from foglearn.client import Client
from support.broker import Inbox

ROUNDS = {"train": {"rounds": 60}}


def malformed_payloads(rng: random.Random) -> list[bytes]:
    """Random, truncated, of an unknown tag, oversize, well-formed but out of place."""
    chunk = frames.encode_chunk(frames.Chunk(32, 7, 1, 0, 1), memoryview(b"x" * 100), zlib.crc32(b"x" * 100))
    stray = messages.encode(
        Desired(
            99,
            "nobody",
            (DesiredJob("toy", {}, Placement("toy", 9999, "server", (Peer("a", "b", 0, "c", "d", "edge"),))),),
        )
    )
    return [
        b"",
        rng.randbytes(1),
        rng.randbytes(3000),
        bytes([frames.MESSAGE_MAGIC]) + rng.randbytes(200),
        chunk,
        chunk[: len(chunk) // 2],
        chunk[:-1] + b"?",
        b"\x81\xa4type\xa7Unknown",
        b"\x91" * 5000,
        bytes(1_500_000),
        stray,
        messages.encode(Presence("agent-1", "of-somebody-else", online=False)),
    ]


@pytest.mark.slow
def test_malformed_messages_on_every_topic_do_not_change_a_jobs_result(fleet: Fleet, client: Client):
    undisturbed = fleet.finished(client, fleet.submit(client, **ROUNDS))["digest"]
    inbox = Inbox()
    stranger = MqttBus(fleet.broker_config, "stranger", inbox)
    stranger.start()
    inbox.next(Connected)
    job = fleet.submit(client, **ROUNDS)
    rng = random.Random(7)
    bulk = f"{topics.BULK}~{job}"
    places = [("cloud", "cloud-1"), ("cloud", "coordinator"), *(("home", node) for node in fleet.agents)]
    target_topics = [
        topic.format(fleet="main", site=site, node=node, sender="agent-1", kind=kind)
        for topic in (topics.D2D, topics.CROSS_SITE)
        for site, node in places
        for kind in ("ctl", bulk)
    ]
    target_topics += [
        topics.BROADCAST.format(
            fleet="main", scope=scope, group=topics.broadcast_group(job, role), sender="agent-2", kind=bulk
        )
        for scope in ("all", "home")
        for role in ("server", "trainer")
    ]
    target_topics += [topics.PRESENCE.format(fleet="main", node=node) for _, node in places]
    target_topics += [topics.REQUEST.format(fleet="main", sender="operator", kind="request~x")]
    before = fleet.in_round(client, job, 2)
    for topic in target_topics:
        for payload in malformed_payloads(rng):
            stranger.publish(topic, payload, qos=1)
    status = fleet.finished(client, job)
    stranger.close()
    assert [task["incarnation"] for task in status["tasks"]] == [task["incarnation"] for task in before["tasks"]], (
        "no worker fell over it"
    )
    assert [record["round"] for record in status["history"]] == list(range(1, 61))
    assert status["digest"] == undisturbed
