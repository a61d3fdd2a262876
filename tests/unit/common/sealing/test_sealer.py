"""The seal of a frame: what it binds, whose key opens it, and that no nonce comes twice under one subkey."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fog_common.crypto.primitives import PRIMITIVES
from fog_common.errors import WireError
from fog_common.sealing import sealer as sealing
from fog_common.sealing.sealer import FrameKey, Sealer, user_key
from fog_common.transfer.blobs import MemoryBlobs
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, MessageContent, PublishFrame, TransferLimits
from fog_common.wire import topics
from fog_common.wire.types import CipherName
from support.faulty_network import TOPIC_KIND, new_key, new_sealer
from support.few import example_count

KEY = new_key()
TOPIC = topics.inbox("main", "hall", "bob", "ada", "hall", TOPIC_KIND)
ROUTE = topics.parse(TOPIC)


def refusal(opener: Sealer, route: topics.Route, payload: bytes | bytearray, now: float = 0.0) -> str:
    with pytest.raises(WireError) as caught:
        opener.open(now, route, payload)
    return caught.value.reason


@pytest.mark.parametrize("cipher", get_args(CipherName))
def test_no_bit_of_a_frame_can_change(cipher: CipherName) -> None:
    payload, bob = new_sealer(KEY, "ada", cipher=cipher).seal(TOPIC, b"weights", 3), new_sealer(KEY, "bob")
    assert b"weights" not in payload and len(payload) == 7 + sealing.SEAL_OVERHEAD_BYTES
    for bit in range(8 * len(payload)):
        altered = bytearray(payload)
        altered[bit // 8] ^= 1 << bit % 8
        assert refusal(bob, ROUTE, altered) in ("wrong_seal", "unsealed", "unknown_key")
    assert all(refusal(bob, ROUTE, payload[:length]) for length in range(len(payload)))
    assert bob.open(0.0, ROUTE, payload) == b"weights"


def test_a_frame_counts_only_from_its_sender_to_its_receiver() -> None:
    payload = new_sealer(KEY, "ada").seal(TOPIC, b"ack", 1)
    for receiver, route in [
        ("bob", ROUTE._replace(sender="eve")),
        ("cid", ROUTE),
        ("cid", ROUTE._replace(target="cid")),
        ("bob", ROUTE._replace(plane="cast")),
        ("ada", ROUTE._replace(sender="bob", target="ada")),
    ]:
        assert refusal(new_sealer(KEY, receiver), route, payload) == "wrong_seal"


def test_a_former_key_opens_frames_for_a_while_and_never_seals_again() -> None:
    ada, bob, second = new_sealer(KEY, "ada"), new_sealer(KEY, "bob"), new_key()
    bob.set_key(second, "aes-gcm", old_key_valid_until=60.0)
    assert bob.open(60.0, ROUTE, ada.seal(TOPIC, b"late", 1)) == b"late"
    assert refusal(bob, ROUTE, ada.seal(TOPIC, b"late", 1), now=60.1) == "old_key"
    bob.set_key(KEY, "aes-gcm", old_key_valid_until=99.0)
    back = topics.inbox("main", "hall", "ada", "bob", "hall", TOPIC_KIND)
    assert refusal(ada, topics.parse(back), bob.seal(back, b"new", 2)) == "unknown_key"


def test_the_key_of_a_user_opens_only_its_own_session() -> None:
    def session(user: str, name: str = "a1") -> Sealer:
        return new_sealer(user_key(PRIMITIVES, KEY, user), f"{user}~{name}", kind=f"bulk~{name}")

    bob, up, down = (
        new_sealer(KEY, "bob"),
        TOPIC.replace("/ada/", "/ann/"),
        topics.inbox("main", "cloud", "ann", "bob", "hall", "bulk~a1"),
    )
    request, answer, route = session("ann").seal(up, b"rows", 0), bob.seal(down, b"scores", 1), topics.parse(up)
    assert bob.open(0.0, route._replace(sender="ann~a1"), request) == b"rows"
    assert session("ann").open(0.0, topics.parse(down), answer) == b"scores"
    assert {refusal(bob, route._replace(sender=sender), request) for sender in ("ann", "ann~b2", "eve~a1")} == {
        "wrong_seal"
    }
    assert (
        refusal(new_sealer(user_key(PRIMITIVES, KEY, "eve"), "ann~a1", kind="bulk~a1"), topics.parse(down), answer)
        == "wrong_seal"
    )
    assert (
        refusal(
            new_sealer(user_key(PRIMITIVES, KEY, "ann"), "bob"),
            ROUTE,
            new_sealer(KEY, "ada").seal(TOPIC, b"weights", 1),
        )
        == "wrong_seal"
    )


class Recorder:
    """The real primitives; it notes (subkey, nonce) of every seal."""

    def __init__(self) -> None:
        self.used: list[tuple[bytes, bytes]] = []
        self.made = 0
        self.derive_key, self.random_bytes = PRIMITIVES.derive_key, PRIMITIVES.random_bytes

    def cipher(self, name: CipherName, key: bytes):
        real, used = PRIMITIVES.cipher(name, key), self.used
        self.made += 1

        class Noting:
            open = real.open

            def seal_into(self, nonce: bytes, *rest) -> None:
                used.append((key, nonce))
                real.seal_into(nonce, *rest)

        return Noting()


STEPS = (
    "send",
    "cast",
    "answer",
    "silence",
    "reconnect",
    "crash",
    "crash as the same",
    "other key",
    "other cipher",
    "smaller chunks",
)


@given(st.lists(st.sampled_from(STEPS), max_size=40))
@settings(max_examples=example_count(100))
def test_no_nonce_comes_twice_under_one_subkey(steps: list[str]) -> None:
    recorder, keys, now, incarnation, frames = Recorder(), [KEY], 0.0, 1, 0
    ada, bob = Address("ada", "hall", "edge", TOPIC_KIND), Address("bob", "hall", "edge", TOPIC_KIND)

    def boot() -> tuple[Sealer, Endpoint]:
        sealer = Sealer(recorder, "ada", TOPIC_KIND, incarnation)
        sealer.set_key(keys[-1], "aes-gcm")
        return sealer, Endpoint(
            ada, "main", "digits", incarnation, MemoryBlobs(), TransferLimits(chunk_bytes=4096), sealer=sealer
        )

    sealer, endpoint = boot()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sealing, "MAX_CACHED_SUBKEYS", 2)
        patch.setattr(sealing, "BYTES_PER_SALT", 20_000)
        for number, step in enumerate(["send", *steps]):
            match step:
                case "send" | "answer":
                    to = bob if step == "send" else Address("ann~a1", "cloud", "cloud", "bulk~a1")
                    endpoint.send(now, to, MessageContent("s", "t", bytes(9000)), number)
                case "cast":
                    endpoint.broadcast(now, "hall", "t", [bob], MessageContent("s", "t", b"model"), number)
                case "silence":
                    endpoint.on_timer(now := now + 40.0)
                case "reconnect":
                    endpoint.disconnected(now)
                    endpoint.connected(now)
                case "crash" | "crash as the same":
                    incarnation += step == "crash"
                    sealer, endpoint = boot()
                case "other key":
                    keys.append(new_key())
                    sealer.set_key(keys[-1], "aes-gcm")
                case "other cipher":
                    sealer.set_key(keys[-1], get_args(CipherName)[number % 2])
                case "smaller chunks":
                    endpoint.set_limits(endpoint.limits.for_max_payload(2048))
            frames += sum(isinstance(output, PublishFrame) for output in endpoint.take())
    assert len(set(recorder.used)) == len(recorder.used) == frames > 0


def test_threads_share_no_nonce() -> None:
    sealer = Sealer(recorder := Recorder(), "ada", TOPIC_KIND, 1)
    sealer.set_key(KEY, "aes-gcm")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: [sealer.seal(TOPIC, b"x", 1) for _ in range(500)], range(4)))
    assert len(set(recorder.used)) == 2000


def test_subkeys_are_bounded_and_forged_frames_displace_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sealing, "MAX_CACHED_SUBKEYS", 4)
    bob, ada = Sealer(recorder := Recorder(), "bob", TOPIC_KIND, 1), new_sealer(KEY, "ada")
    bob.set_key(KEY, "aes-gcm")

    def derives() -> bool:
        before = recorder.made
        bob.open(0.0, ROUTE, ada.seal(TOPIC, b"x", 1))
        return recorder.made > before

    assert derives()
    for _ in range(4):
        refusal(bob, ROUTE, new_sealer(FrameKey(KEY.key_id, bytes(32)), "ada").seal(TOPIC, b"x", 1))
    assert not derives()
    for _ in range(4):
        bob.open(0.0, ROUTE, new_sealer(KEY, "ada").seal(TOPIC, b"x", 1))
    assert derives()
