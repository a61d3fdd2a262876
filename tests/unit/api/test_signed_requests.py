"""fogctl and the coordinator's exchange, with a broker between them that reads, forges and replays."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from fog_common.bus.base import BrokerConfig, Connected, OnEvent, Received
from fog_common.errors import FogError, Refused, WireError
from fog_common.files.sealed_chunks import ChunkSealer
from fog_common.files.store import stored_file
from fog_common.identity.keyring import Keyring
from fog_common.identity.signed_requests import StampedReply, seal_reply
from fog_common.wire import topics
from fog_common.wire.api.requests import DrainNode, ListNodes, OpenFile, Ping, PutFile
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Announce, Profile, Reply, Request
from fog_common.wire.security.signatures import CoordinatorTimestamp
from fog_coordinator.core import Core
from fog_coordinator.messaging.exchange import Exchange
from fog_coordinator.security.signed_requests import MAX_REQUEST_AGE_S, REQUEST_RETENTION_S
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.effects import SendReply
from foglearn import files
from foglearn.client import Client
from foglearn.files import download, upload
from foglearn.fleet.identities import Identities
from foglearn.settings import Settings

CONTENT = random.Random(1).randbytes(100_000)


class InterceptingBus:
    """A bus that leads to a coordinator with the node pi-1."""

    def __init__(self, folder: Path, certified: bool = True, insecure: bool = False) -> None:
        self.identities = Identities(folder, "main")
        self.credentials = Credentials(
            Keyring.read(self.identities.issue("coordinator", "coordinator")) if certified else None, insecure=insecure
        )
        self.now, self.traffic, self.requests = time.time(), bytearray(), list[Received]()
        self.on_reply: Callable[[Reply], Reply] = lambda reply: reply
        self.restart("c1")

    def restart(self, nonce: str) -> None:
        self.core = Core(nonce, credentials=self.credentials)
        self.core.on_announce(self.now, Announce("pi-1", "n", Profile("edge", "home")))
        self.exchange = Exchange("main", self.core, 1, self._deliver)

    def client(self, certified: bool = True, insecure: bool = False, valid_s: float = 1e6, name: str = "ada") -> Client:
        identity = self.identities.issue(name, "operator", valid_s=valid_s) if certified else None
        return Client(
            Settings(user="ada", broker=BrokerConfig(insecure=insecure), identity=identity), connect=self._connect
        )

    def _connect(self, settings: Settings, name: str, on_event: OnEvent) -> InterceptingBus:
        self._on_event = on_event
        return self

    def start(self) -> None:
        self._on_event(Connected())

    def subscribe(self, *filters: str) -> None: ...

    def close(self) -> None: ...

    def publish(self, topic: str, payload: bytes, qos: int = 0) -> None:
        self.traffic += payload
        if topics.parse(topic).plane == "ctl":
            self.requests.append(Received(topic, payload))
        self.exchange.on_bus(self.now, Received(topic, payload))
        for answer in (effect for effect in self.exchange.take_effects() if isinstance(effect, SendReply)):
            for frame in self.exchange.encode_frames(self.now, replace(answer, reply=self.on_reply(answer.reply))):
                self._deliver(*frame)
        self.exchange.on_timer(self.now)

    def _deliver(self, topic: str, payload: bytes) -> None:
        self.traffic += payload
        self._on_event(Received(topic, payload))

    @property
    def drained(self) -> bool:
        return self.core.node_table.get("pi-1").drain


@pytest.mark.parametrize(
    ("coordinator", "fogctl", "readable"),
    [
        ({}, {}, False),
        ({"insecure": True}, {}, False),
        ({"insecure": True}, {"certified": False}, True),
        ({"certified": False}, {"insecure": True}, True),
    ],
)
def test_files_and_replies_are_sealed_once_both_have_identities(
    tmp_path: Path, coordinator: dict, fogctl: dict, readable: bool
):
    bus = InterceptingBus(tmp_path, **coordinator)
    with bus.client(**fogctl) as client:
        download(client, upload(client, CONTENT), tmp_path / "back")
        assert client.ask(ListNodes()).nodes[0].node == "pi-1"
    assert (tmp_path / "back").read_bytes() == CONTENT
    assert (bus.traffic.count(CONTENT[500:516]), b"pi-1" in bus.traffic) == (2 * readable, readable)


def test_an_operator_without_an_identity_can_only_read_and_gets_a_remedy(tmp_path: Path):
    bus = InterceptingBus(tmp_path)
    file = bus.core.files.store.put(CONTENT)
    with bus.client(certified=False) as client:
        assert client.ask(Ping()).nodes == 1
        for request in (
            OpenFile(file.digest, client.session),
            PutFile(file.digest, 1, client.session),
            DrainNode("pi-1"),
        ):
            with pytest.raises(Refused, match=r"this fleet is sealed.*broker init --operator ada.*identity:"):
                client.ask(request)
    assert not bus.drained


@pytest.mark.parametrize("certificate", [{"valid_s": -10.0}, {"name": "bob"}])
def test_an_expired_certificate_or_that_of_another_user_is_refused(tmp_path: Path, certificate: dict):
    with (
        InterceptingBus(tmp_path).client(**certificate) as client,
        pytest.raises(Refused, match="has expired" if "valid_s" in certificate else "does not belong to operator ada"),
    ):
        client.ask(Ping())


def test_only_the_coordinators_sealed_reply_to_this_request_is_accepted(tmp_path: Path):
    bus, replies = InterceptingBus(tmp_path), list[Reply]()
    node, false = Keyring.read(bus.identities.issue("pi-1", "node")), stored_file(b"false weights")
    request = OpenFile(bus.core.files.store.put(CONTENT).digest, "s")
    with bus.client() as client:
        bus.on_reply = lambda reply: replies.append(reply) or reply
        client.ask(request)
        stamp = CoordinatorTimestamp("c1", bus.now)
        for forged in (
            lambda reply: Reply(reply.id, false),
            lambda reply: replace(replies[-1], id=reply.id),
            lambda reply: seal_reply(
                node,
                client.signer.keys.local_holder,
                client.session,
                reply.id,
                StampedReply(stamp, Reply(reply.id, false)),
            ),
        ):
            bus.on_reply = forged
            with pytest.raises(Refused, match="the answer is not"):
                client.ask(request)


def test_an_altered_request_does_nothing(tmp_path: Path):
    bus = InterceptingBus(tmp_path)
    with bus.client() as client:
        client.ask(DrainNode("pi-1", undo=True))
    topic, request = bus.requests[-1].topic, messages.decode(bus.requests[-1].payload)
    assert isinstance(request, Request)
    for forged in (
        replace(request, id="other", arguments={"node": "pi-1"}),
        replace(request, arguments={"node": "pi-1"}, proof=None),
    ):
        with pytest.raises(WireError):
            bus.publish(topic, messages.encode(forged))
    with pytest.raises(WireError):
        bus.publish(topic[:-1] + "x", messages.encode(request))
    assert not bus.drained


@pytest.mark.parametrize("later_s", [0.0, MAX_REQUEST_AGE_S - 1, MAX_REQUEST_AGE_S, REQUEST_RETENTION_S, "restart"])
def test_a_replayed_request_does_nothing_and_the_session_goes_on(tmp_path: Path, later_s: float | str):
    bus = InterceptingBus(tmp_path)
    with bus.client() as client:
        client.ask(DrainNode("pi-1"))
        recorded = list(bus.requests)
        client.ask(DrainNode("pi-1", undo=True))
        if isinstance(later_s, str):
            bus.restart("c2")
        else:
            bus.now += later_s
        for request in recorded:
            bus.publish(request.topic, request.payload)
        assert not bus.drained
        client.ask(DrainNode("pi-1"))
        assert bus.drained


@pytest.mark.parametrize("sealer", ["bob", None])
def test_an_upload_accepts_only_chunks_that_its_operator_has_sealed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sealer: str | None
):
    bus = InterceptingBus(tmp_path)
    other = Keyring.read(bus.identities.issue("bob", "operator"))
    monkeypatch.setattr(files, "ChunkSealer", lambda keys, to: ChunkSealer(other, to) if sealer else None)
    with bus.client(insecure=True) as client, pytest.raises(FogError, match="a chunk was refused"):
        upload(client, CONTENT)
    assert not bus.core.files.store.names()
