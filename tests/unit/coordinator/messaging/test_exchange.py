"""The exchange, called directly: which messages reach the core, and the steps by which a result is accepted."""

from __future__ import annotations

from typing import Any

import blake3
import pytest
from msgspec import msgpack
from msgspec.structs import replace

from fog_common.bus.base import Connected, Received, SubscriptionDenied
from fog_common.errors import WireError
from fog_common.runtime.effects import RESULT_ADDRESSEE, Result
from fog_common.runtime.machine import Blob, RoundRecord
from fog_common.transfer.blobs import MemoryBlobs
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, BlobMeta, MessageAcked, MessageContent, MessageRefused, PublishFrame
from fog_common.wire import topics
from fog_common.wire.api.requests import ReadJob
from fog_common.wire.control import messages
from fog_common.wire.control.fragments import MAX_MESSAGE_BYTES, ControlCodec
from fog_common.wire.control.messages import (
    Announce,
    ControlMessage,
    Desired,
    DesiredJob,
    Goodbye,
    Heartbeat,
    MessagePart,
    Presence,
    Profile,
    Reply,
    Request,
)
from fog_common.wire.files import chunks
from fog_coordinator.core import Core
from fog_coordinator.files.uploads import FilePeer
from fog_coordinator.messaging.exchange import (
    CONTROL_BURST_BYTES,
    CONTROL_BYTES_PER_S,
    AcknowledgeResult,
    DesiredTooLarge,
    Exchange,
    ResultRefused,
    StoreResult,
)
from fog_coordinator.state.effects import JournalRecord, SendReply, SendToNode
from support.stand_ins import CoordinatorWorld, FakeNode

CONTENT = b"weights" * 1000
DIGEST = blake3.blake3(CONTENT).hexdigest()


def received_from(sender: str, message: ControlMessage, kind: str = topics.CONTROL) -> Received:
    return Received(topics.to_coordinator("main", sender, kind), messages.encode(message))


def request(command: str, **arguments: Any) -> Received:
    return Received(
        topics.REQUEST.format(fleet="main", sender="ada", kind="request~s1"),
        messages.encode(Request("r1", command, arguments)),
    )


class Sender:
    """The endpoint of a node's worker (or of an operator's session), joined to an exchange."""

    def __init__(
        self, exchange: Exchange, frames: list[tuple[str, bytes]], node: str = "cloud-1", kind: str = "digits"
    ) -> None:
        self.exchange, self.frames, self.blobs = exchange, frames, MemoryBlobs()
        self.blobs.put(DIGEST, CONTENT)
        me, coordinator = (Address(name, "cloud", "cloud", f"bulk~{kind}") for name in (node, "coordinator"))
        self.endpoint = Endpoint(me, "main", kind, 1, self.blobs, address_of={"coordinator": coordinator}.get)
        self.endpoint.connected(0.0)
        exchange.on_bus(0.0, Connected())

    def send(self, task: str = "server", rounds: int = 6, **changes: Any) -> None:
        history = tuple(RoundRecord(number, number / 10) for number in range(1, rounds + 1))
        result = Result("digits", task, {"accuracy": 0.9}, {"weights": Blob(DIGEST, len(CONTENT))}, history)
        content = MessageContent(
            task, RESULT_ADDRESSEE, msgpack.encode(replace(result, **changes)), (BlobMeta(DIGEST, len(CONTENT)),)
        )
        self.endpoint.send(0.0, Address("coordinator", "cloud", "cloud", self.endpoint.me.kind), content, "result")

    def pump(self, now: float = 0.0) -> list[Any]:
        """Frames both ways until nothing moves; what the endpoint says beside them."""
        events: list[Any] = []
        moved = True
        while moved:
            outputs, incoming = self.endpoint.take(), list(self.frames)
            self.frames.clear()
            moved = bool(outputs or incoming)
            for output in outputs:
                if isinstance(output, PublishFrame):
                    self.exchange.on_bus(now, Received(output.topic, bytes(output.payload)))
                else:
                    events.append(output)
            for topic, payload in incoming:
                self.endpoint.on_frame(now, topics.parse(topic), payload)
        return events

    def answered(self, effects: list[Any]) -> list[type]:
        """The kinds of answers that the endpoint gets once these effects are performed, and not before."""
        assert self.pump() == []
        (accept,) = [effect for effect in effects if isinstance(effect, AcknowledgeResult)]
        assert not any(isinstance(effect, JournalRecord) for effect in effects[effects.index(accept) :])
        self.exchange.on_accepted(accept)
        return [type(event) for event in self.pump()]


@pytest.fixture
def running() -> CoordinatorWorld:
    """A job of three nodes in RUNNING; its root is on cloud-1."""
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), FakeNode("pi-1"), FakeNode("pi-2"))
    for name in world.nodes:
        world.boot(name)
    world.run(1.0)
    world.submit()
    world.run(5.0)
    assert world.status()["state"] == "running"
    return world


def joined(world: CoordinatorWorld, node: str = "cloud-1") -> tuple[Exchange, Sender]:
    frames: list[tuple[str, bytes]] = []
    assert world.core is not None
    exchange = Exchange("main", world.core, 1, lambda topic, payload: frames.append((topic, payload)))
    return exchange, Sender(exchange, frames, node)


# -- messages ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        (Received("weather/today", b""), "unknown_topic"),
        (Received(topics.to_coordinator("main", "pi-1"), b"\x93\x01\x02"), "malformed"),
        (received_from("mallory", Announce("pi-1", "n", Profile("edge", "home"))), "wrong_sender"),
        (received_from("mallory", Heartbeat("pi-1", "n")), "wrong_sender"),
        (received_from("mallory", Goodbye("pi-1", "n")), "wrong_sender"),
        (received_from("mallory", Presence("pi-1", "n", False)), "wrong_sender"),
        (received_from("pi-2", Announce("pi-2", "n", Profile("edge", "a/b"))), "bad_value"),
        (received_from("pi-2", Announce("pi-2", "n", Profile("moon", "home"))), "bad_value"),
        (received_from("coordinator", Announce("coordinator", "n", Profile("cloud", "cloud"))), "wrong_sender"),
        (received_from("pi-1", Announce("pi-1", "n", Profile("edge", "home")), kind="other"), "not_for_coordinator"),
        (received_from("pi-1", Presence("pi-1", "n", True)), "not_for_coordinator"),
        (received_from("pi-1", Desired(1, "n")), "not_for_coordinator"),
        (received_from("ada", Request("r1", "ping")), "not_allowed"),
        (Received(topics.to_coordinator("main", "pi-1", "bulk~nosuch"), b"\x00" * 40), "unknown_job"),
    ],
)
def test_a_message_that_must_not_be_acted_on_is_refused_with_its_reason(event: Received, reason: str):
    core = Core("c1")
    exchange = Exchange("main", core, 1, lambda topic, payload: None)
    with pytest.raises(WireError) as caught:
        exchange.on_bus(0.0, event)
    assert caught.value.reason == reason
    assert list(core.node_table) == []


def test_an_announced_node_is_known_and_a_request_is_answered():
    core = Core("c1")
    exchange = Exchange("main", core, 1, lambda topic, payload: None)
    exchange.on_bus(0.0, Connected(refused=("a/+",)))
    exchange.on_bus(0.0, SubscriptionDenied(("b/+",)))
    exchange.on_bus(1.0, received_from("pi-1", Announce("pi-1", "n", Profile("edge", "home"))))
    exchange.on_bus(1.0, received_from("pi-1", Heartbeat("pi-1", "n")))
    exchange.on_bus(1.0, request("ping"))
    record, *rest = exchange.take_effects()
    assert isinstance(record, JournalRecord)
    (answer,) = [effect for effect in rest if isinstance(effect, SendReply)]
    ((topic, payload),) = exchange.encode_frames(1.0, answer)
    assert topic == "fog/v1/main/to/cloud/ada/coordinator/reply~s1"
    reply = messages.decode(payload)
    assert isinstance(reply, Reply)
    assert reply.body["denied"] == ["a/+", "b/+"]
    (send,) = [effect for effect in rest if isinstance(effect, SendToNode)]
    assert [topic for topic, _ in exchange.encode_frames(1.0, send)] == ["fog/v1/main/to/home/pi-1/coordinator/ctl"]
    assert exchange.take_effects() == []


def test_an_answer_that_is_too_large_is_an_error_with_the_numbers():
    exchange = Exchange("main", Core("c1"), 1, lambda topic, payload: None)
    ((_, payload),) = exchange.encode_frames(0.0, SendReply("ada", "s1", Reply("r1", {"log": "x" * MAX_MESSAGE_BYTES})))
    reply = messages.decode(payload)
    assert isinstance(reply, Reply)
    assert (reply.id, reply.exit_code) == ("r1", 1)
    assert f"more than the {MAX_MESSAGE_BYTES} B of a message" in reply.error


def test_a_request_in_parts_is_answered_once():
    exchange = Exchange("main", Core("c1"), 1, lambda topic, payload: None)
    exchange.on_bus(0.0, Connected(10_000))
    operator, topic = ControlCodec("s1"), topics.REQUEST.format(fleet="main", sender="ada", kind="request~s1")
    payloads = operator.encode(Request("r1", "ping", {"ballast": "x" * 250_000}))
    assert len(payloads) == 3
    for payload in [*payloads, *payloads]:
        exchange.on_bus(0.0, Received(topic, payload))
    (answer,) = [effect for effect in exchange.take_effects() if isinstance(effect, SendReply)]
    assert "ballast" in answer.reply.error


def test_a_node_over_its_control_byte_rate_is_refused_until_it_slows_down():
    exchange = Exchange("main", Core("c1"), 1, lambda topic, payload: None)
    part = received_from("pi-1", MessagePart("m1", 0, 2, b"x" * 99_000))
    for _ in range(CONTROL_BURST_BYTES // len(part.payload)):
        exchange.on_bus(0.0, part)
    with pytest.raises(WireError) as refused:
        exchange.on_bus(0.0, part)
    assert refused.value.reason == "too_many_bytes"
    exchange.on_bus(0.0, received_from("pi-2", Heartbeat("pi-2", "n2")))  # others are heard
    exchange.on_bus(0.1 + len(part.payload) / CONTROL_BYTES_PER_S, part)


def test_an_oversized_table_is_reported_once_and_shown_as_a_wait_of_the_job(running: CoordinatorWorld):
    core = running.core
    assert core is not None
    exchange = Exchange("main", core, 1, lambda topic, payload: None)
    placement = core.fleet_state.desired_state.placement(core.job_table["digits"].job)
    send = SendToNode(
        "pi-1", "home", Desired(9, "c1", (DesiredJob("digits", {"ballast": "x" * MAX_MESSAGE_BYTES}, placement),))
    )
    assert exchange.encode_frames(running.now, send) == []
    (unsent,) = [effect for effect in exchange.take_effects() if isinstance(effect, DesiredTooLarge)]
    assert (unsent.node, f"more than the {MAX_MESSAGE_BYTES} B of a message" in unsent.reason) == ("pi-1", True)
    assert exchange.encode_frames(running.now, send) == []
    assert not any(isinstance(effect, DesiredTooLarge) for effect in exchange.take_effects()), "reported once"
    waits = running.query(ReadJob("digits")).waits
    assert any("pi-1 cannot be sent its tasks" in wait.what for wait in waits), waits
    running.ask("node.drain", node="pi-2")
    running.run(30.0)  # another table
    assert not any("cannot be sent its tasks" in wait.what for wait in running.query(ReadJob("digits")).waits)


# -- results -------------------------------------------------------------------------------


def test_a_result_is_stored_then_recorded_then_accepted(running: CoordinatorWorld):
    exchange, sender = joined(running)
    sender.send()
    assert sender.pump() == []
    (store,) = [effect for effect in exchange.take_effects() if isinstance(effect, StoreResult)]
    assert (bytes(store.received.weights or b""), store.received.digest) == (CONTENT, DIGEST)
    exchange.on_stored(running.now, store.received)
    effects = exchange.take_effects()
    assert any(isinstance(effect, JournalRecord) for effect in effects)
    assert sender.answered(effects) == [MessageAcked]
    assert running.core is not None
    assert (running.core.job_table["digits"].job.state, running.core.job_table["digits"].job.digest) == (
        "finished",
        DIGEST,
    )


def test_an_unstored_result_is_retried_and_a_repeated_one_is_acknowledged(
    running: CoordinatorWorld,
):
    exchange, sender = joined(running)
    sender.send()
    sender.pump()
    (store,) = [effect for effect in exchange.take_effects() if isinstance(effect, StoreResult)]
    exchange.on_result(running.now, store.received)  # the disk was full
    assert [effect for effect in exchange.take_effects() if isinstance(effect, StoreResult)] == [store]
    exchange.on_stored(running.now, store.received)
    exchange.take_effects()
    exchange.on_result(running.now, store.received)  # its acknowledgement was lost
    effects = exchange.take_effects()
    assert not any(isinstance(effect, StoreResult) for effect in effects)
    assert sender.answered(effects) == [MessageAcked]


def test_a_result_from_a_node_without_the_root_is_refused(running: CoordinatorWorld):
    exchange, sender = joined(running, "pi-1")
    sender.send("trainer-0")
    with pytest.raises(WireError, match="one that is not its own"):
        sender.pump()
    assert not exchange.take_effects() and running.status()["state"] == "running"


def test_refused_messages_leave_no_blobs_behind(running: CoordinatorWorld):
    exchange, sender = joined(running)
    for number in range(3):
        content = bytes([number]) * 100_000
        name = blake3.blake3(content).hexdigest()
        sender.blobs.put(name, content)
        for to, body in (("@other", b""), (RESULT_ADDRESSEE, b"no result")):
            sender.endpoint.send(
                0.0,
                Address("coordinator", "cloud", "cloud", "bulk~digits"),
                MessageContent("server", to, body, (BlobMeta(name, len(content)),)),
                (number, to),
            )
            assert isinstance(sender.pump()[0], MessageRefused)
    sender.send(task="trainer-0")
    assert sender.pump() == []
    assert sender.answered(exchange.take_effects()) == [MessageRefused]
    assert [len(mailbox.blobs) for mailbox in exchange._result_intake._inboxes.values()] == [0]


def test_a_downloads_frames_respect_the_brokers_payload_limit(running: CoordinatorWorld):
    _, sender = joined(running)
    frames: list[tuple[str, bytes]] = []
    exchange = Exchange("main", sender.exchange._core, 1, lambda topic, payload: frames.append((topic, payload)))
    exchange.on_bus(0.0, received_from("pi-1", Announce("pi-1", "n", Profile("edge", "home", payload_bytes=4096))))
    exchange._core.files.open(FilePeer("ada", "s1"), exchange._core.files.store.put(CONTENT).digest, None)
    exchange.on_bus(
        0.0,
        Received(
            topics.to_coordinator("main", "ada", "files~s1"), chunks.encode(chunks.ChunkQuery(1, DIGEST, 0, 1 << 20))
        ),
    )
    assert frames and max(len(payload) for _, payload in frames) <= 4096 < len(CONTENT)


def test_control_messages_respect_the_payload_limits_of_the_nodes_brokers():
    exchange = Exchange("main", Core("c1"), 1, lambda topic, payload: None)
    exchange.on_bus(0.0, Connected(50_000))
    answer = SendReply("ada", "s1", Reply("r1", {"log": "x" * 90_000}))
    assert len(exchange.encode_frames(0.0, answer)) == 2
    exchange.on_bus(1.0, received_from("pi-1", Announce("pi-1", "n", Profile("edge", "home", payload_bytes=16_384))))
    frames = exchange.encode_frames(1.0, answer)
    assert len(frames) == 6 and max(len(payload) for _, payload in frames) <= 16_384


def test_an_invalid_result_is_not_stored_and_fails_the_job_naming_its_node(running: CoordinatorWorld):
    exchange, sender = joined(running)
    sender.send(rounds=0)  # "finished, accuracy 0.9", without one round
    assert sender.pump() == [], "the job's failure may still be lost with a write that fails"
    effects = exchange.take_effects()
    assert not any(isinstance(effect, StoreResult) for effect in effects)
    (refusal,) = [effect for effect in effects if isinstance(effect, ResultRefused)]
    assert (refusal.node, "it ends after round" in refusal.reason) == ("cloud-1", True)
    assert sender.answered(effects) == [MessageRefused]
    assert running.core is not None
    job = running.core.job_table["digits"].job
    assert (job.state, "server on cloud-1 delivered an invalid result" in job.reason) == ("failed", True)
