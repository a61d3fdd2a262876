"""Messages of a sealed job, through a network that alters, repeats and records them."""

from __future__ import annotations

import random

import pytest

from fog_common.crypto.primitives import PRIMITIVES
from fog_common.sealing.sealer import Sealer
from fog_common.transfer import endpoint, frames, outgoing
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import PublishFrame, TransferLimits
from fog_common.wire import topics
from support.faulty_network import JOB, TOPIC_KIND, EndpointHost, FaultyNetwork, NetworkFaults, content, new_key

BLOB = random.Random(0).randbytes(30_000)
LIMITS = TransferLimits(chunk_bytes=4096)


def pair(net: FaultyNetwork) -> tuple[EndpointHost, EndpointHost]:
    return net.add_host("ada", limits=LIMITS), net.add_host("bob", roles=["t"], limits=LIMITS)


def send(net: FaultyNetwork, ada: EndpointHost, bob: EndpointHost) -> None:
    """A message and a broadcast. The first has a blob without a hash, which only the seal protects."""
    ada.endpoint.send(net.now, bob.address, content("s", "x", b"a secret body", ada.add(BLOB, "~ada-1-1")), 1)
    ada.endpoint.broadcast(
        net.now, "hall", "t", [bob.address], content("s", "t", b"a secret body", ada.add(BLOB[::-1])), 2
    )


@pytest.mark.parametrize("seed", range(4))
def test_altered_frames_change_nothing_and_replays_deliver_nothing(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (frames, outgoing):
        monkeypatch.delattr(module, "crc32")
    net, seen = (
        FaultyNetwork(seed, NetworkFaults(loss=0.1, repeat=0.1, corrupt=0.3, reorder=True), key=new_key()),
        list[PublishFrame](),
    )
    net.should_drop = lambda frame, receiver: bool(seen.append(frame))
    ada, bob = pair(net)
    send(net, ada, bob)
    net.run()
    assert (
        len(ada.acked) == len(bob.arrived) == 2
        and bob.blobs.get("~ada-1-1") == BLOB
        and bob.endpoint.rejected["wrong_seal"]
    )
    assert 4000 < max(len(frame.payload) for frame in seen) <= LIMITS.chunk_bytes
    secrets = (b"a secret body", BLOB[100:116], ada.add(BLOB[::-1]).digest.encode())
    assert not any(secret in frame.payload for frame in seen for secret in secrets)
    for frame in random.Random(seed).sample(seen, len(seen)):
        for site in (ada, bob):
            site.endpoint.on_frame(net.now, topics.parse(frame.topic), frame.payload)
    net.run()
    assert len(ada.acked) == len(bob.arrived) == 2 and "internal" not in bob.endpoint.rejected


def test_no_frame_leaves_before_the_first_key() -> None:
    net = FaultyNetwork(key=new_key())
    ada, bob = pair(net)
    keyless = Sealer(PRIMITIVES, "ada", TOPIC_KIND, 1)
    ada.endpoint = Endpoint(ada.address, "main", JOB, 1, ada.blobs, LIMITS, net.address_of, keyless)
    send(net, ada, bob)
    net.run(5.0)
    assert net.frame_count == 0
    keyless.set_key(net.key, "aes-gcm")
    net.run()
    assert len(ada.acked) == 2


def test_frames_that_come_before_their_key_count_when_it_comes() -> None:
    net, second = FaultyNetwork(key=new_key()), new_key()
    ada, bob = pair(net)
    ada.sealer.set_key(second, "chacha20-poly1305")
    send(net, ada, bob)
    net.run(1.0)
    assert not bob.arrived
    bob.sealer.set_key(second, "aes-gcm")
    bob.endpoint.on_table_changed(net.now)
    net.run(1.5)
    assert len(ada.acked) == 2 and not ada.endpoint.counters and not bob.endpoint.rejected


@pytest.mark.parametrize(
    ("reason", "words"),
    [("unknown_key", "a key that this node lacks"), ("old_key", "an old key"), ("unsealed", "not sealed")],
)
def test_a_lasting_failure_is_a_problem_until_it_ends(reason: str, words: str) -> None:
    net, second = FaultyNetwork(key=new_key()), new_key()
    ada, bob = pair(net)
    if reason == "unsealed":
        net.key = None
        ada = net.restart("ada")
    else:
        (ada if reason == "unknown_key" else bob).sealer.set_key(second, "aes-gcm")
    send(net, ada, bob)
    net.run(endpoint.REPORT_FAILURES_AFTER_S / 2)
    assert bob.endpoint.problems == []
    net.run(2 * endpoint.MAX_KEY_WAIT_S)
    (problem,) = bob.endpoint.problems
    assert (
        "frames of ada" in problem and words in problem and list(bob.endpoint.rejected) == [reason] and not bob.arrived
    )
    if reason != "unsealed":
        for site in (ada, bob):
            site.sealer.set_key(second, "aes-gcm")
        net.run()
        assert bob.endpoint.problems == [] and len(ada.acked) == 2
