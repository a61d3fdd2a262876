"""The endpoint under random faults of network and hosts: every message arrives once, and no state is left behind."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fog_common.transfer import frame_sizes
from fog_common.transfer.frame_sizes import LinkRates
from fog_common.transfer.messages import BlobMeta, TransferLimits
from support.endpoints import frames_in_flight, unacked_messages
from support.faulty_network import TOPIC_KIND, EndpointHost, FaultyNetwork, NetworkFaults, content
from support.few import example_count

pytestmark = pytest.mark.thorough


@pytest.fixture(autouse=True, scope="module")
def tiny_frames():
    """Let slow links cut even these small blobs anew."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(frame_sizes, "MIN_FRAME_BYTES", 1024)
        yield


network_faults = st.builds(
    NetworkFaults,
    loss=st.sampled_from([0.0, 0.02, 0.1, 0.3]),
    repeat=st.sampled_from([0.0, 0.1]),
    corrupt=st.sampled_from([0.0, 0.05]),
    reorder=st.booleans(),
    until=st.sampled_from([5.0, 60.0]),
)
limits = st.builds(
    TransferLimits,
    chunk_bytes=st.sampled_from([1024, 4096, 8192]),
    inline_bytes=st.sampled_from([0, 500, 5000]),
    window_chunks=st.sampled_from([2, 4, 16]),
)
MISHAPS = [
    "cut",
    "freeze",
    "restart",
    "cut sender",
    "restart sender",
    "smaller chunks",
    "sweep",
    "stale",
    "uplink",
    "downlink",
    "give up",
]


@dataclass
class Scenario:
    """What happens: messages and mishaps at their times, all from one seed."""

    seed: int
    net: FaultyNetwork
    nodes: list[str]
    random: random.Random
    sites: list[EndpointHost]
    """Every instance that ever was."""
    want: dict[tuple[Any, str], tuple[bytes, list[BlobMeta]]] = field(default_factory=dict)
    stale_below: int = 0

    def send(self, key: int, pool: list[bytes], broadcasts: bool) -> None:
        ada = self.net.hosts["ada"]
        blobs = list(
            {
                blob.digest: blob
                for blob in (ada.add(part) for part in self.random.sample(pool, self.random.randint(0, 2)))
            }.values()
        )
        body = self.random.randbytes(self.random.choice([3, 200, 6000]))
        if broadcasts and self.random.random() < 0.5:
            ada.endpoint.broadcast(
                self.net.now,
                "hall",
                "t",
                [self.net.hosts[node].address for node in self.nodes],
                content("s", "t", body, *blobs),
                key,
            )
            self.want |= {(key, node): (body, blobs) for node in self.nodes}
        else:
            node = self.random.choice(self.nodes)
            ada.endpoint.send(self.net.now, self.net.hosts[node].address, content("s", "x", body, *blobs), key)
            self.want[key, node] = (body, blobs)
        self.net.pump(ada)

    def mishap(self, what: str) -> None:
        net, node, until = self.net, self.random.choice(self.nodes), self.net.now + self.random.random() * 20
        match what:
            case "cut" if net.hosts[node].online:
                net.disconnect(node, until)
            case "cut sender" if net.hosts["ada"].online:
                net.disconnect("ada", until)
            case "freeze":
                net.freeze(node, until, keep=30)
            case "restart":
                self.sites.append(net.restart(node))
            case "restart sender":
                self.restart_sender()
            case "smaller chunks":
                ada = net.hosts["ada"]
                ada.limits = TransferLimits(chunk_bytes=1024, inline_bytes=100, window_chunks=ada.limits.window_chunks)
                ada.endpoint.set_limits(ada.limits)
                net.pump(ada)
            case "uplink":
                net.hosts["ada"].endpoint.set_link(LinkRates(up=self.random.choice([0, 50, 400])))
            case "downlink":
                net.hosts[node].endpoint.set_link(LinkRates(down=self.random.choice([0, 50, 400])))
            case "give up":
                self.give_up(node)
            case "sweep":
                net.hosts[node].blobs.clear()
            case "stale":
                self.stale_below = 2
                net.call_at(until, self.renew)

    def renew(self) -> None:
        ada = self.net.hosts["ada"]
        ada.endpoint.set_header(self.net.now, 2, -1)
        self.net.pump(ada)

    def give_up(self, node: str) -> None:
        """The sender forgets the node, as when it is declared gone, and sends again what has not arrived there."""
        ada, there = self.net.hosts["ada"], self.net.hosts[node]
        pending = [key for key, to, _ in unacked_messages(ada.endpoint) if to == node]
        ada.endpoint.forget_peer(node)
        for key in pending:
            body, blobs = self.want[key, node]
            ada.endpoint.send(self.net.now, there.address, content("s", "x", body, *blobs), key)
        self.net.pump(ada)

    def restart_sender(self) -> None:
        """Its host sends again what was not acknowledged, as the spool does."""
        old, new = self.net.hosts["ada"], self.net.restart("ada")
        self.sites.append(new)
        new.blobs.update(old.blobs)
        new.acked = list(old.acked)
        new.endpoint.set_header(self.net.now, self.stale_below, -1)
        for (key, node), (body, blobs) in self.want.items():
            if (key, node) not in old.acked:
                new.endpoint.send(self.net.now, self.net.hosts[node].address, content("s", "x", body, *blobs), key)
        self.net.pump(new)


def schedule_scenario(
    seed: int,
    faults: NetworkFaults,
    limits: TransferLimits,
    nodes: int,
    messages: int,
    mishaps: list[str],
    broadcasts: bool,
) -> Scenario:
    rng = random.Random(seed)
    net = FaultyNetwork(seed, faults, delay_s=rng.choice([0.001, 0.05]))
    sites = [
        net.add_host("ada", limits=limits),
        *(net.add_host(f"n{i}", roles=["t"], limits=limits) for i in range(nodes)),
    ]
    scenario = Scenario(seed, net, [f"n{i}" for i in range(nodes)], rng, sites)
    net.decide = lambda site, message: "stale_view" if message.view < scenario.stale_below else "accept"
    pool = [rng.randbytes(rng.choice([0, 1, 300, 5000, 40_000])) for _ in range(3)]
    for key in range(messages):
        net.call_at(rng.random() * 10, lambda key=key: scenario.send(key, pool, broadcasts))  # type: ignore[misc]
    for what in mishaps:
        net.call_at(rng.random() * 12, lambda what=what: scenario.mishap(what))  # type: ignore[misc]
    return scenario


def assert_delivered_and_clean(scenario: Scenario) -> None:
    net, ada = scenario.net, scenario.net.hosts["ada"]
    assert set(ada.acked) == set(scenario.want)
    assert unacked_messages(ada.endpoint) == []
    for site in scenario.sites:
        names = [(message.node, message.incarnation, message.id, message.view) for message in site.arrived]
        assert len(names) == len(set(names))
    bodies = {(site.address.node, message.content.body) for site in scenario.sites for message in site.arrived}
    assert {(node, body) for (_, node), (body, _) in scenario.want.items()} <= bodies
    # nothing is left behind
    outbox = ada.endpoint._sender.outbox
    assert not (
        outbox.blobs
        or outbox.messages_by_key
        or outbox.broadcasts
        or outbox.ready_connections
        or outbox.ready_broadcasts
    )
    for connection in outbox.connections.values():
        assert not (
            connection.messages
            or connection.pending_offers
            or connection.unanswered_offers
            or connection.flows
            or connection.flows_by_number
        )
        assert connection.in_flight == 0
    for node in scenario.nodes:
        for source in net.hosts[node].endpoint._receiver._sources.values():
            assert not source.assemblies
            assert all(len(memory) <= len(scenario.want) for memory in source.streams.values())
            assert not any(memory.pending or memory.parked for memory in source.streams.values())


@settings(max_examples=example_count(150))
@given(
    st.integers(0, 10**9),
    network_faults,
    limits,
    st.sampled_from([1, 2, 4, 5]),
    st.sampled_from([1, 5, 20]),
    st.lists(st.sampled_from(MISHAPS), max_size=3, unique=True),
)
def test_every_message_arrives_once_and_nothing_is_left(
    seed: int, faults: NetworkFaults, limits: TransferLimits, nodes: int, message_count: int, mishaps: list[str]
) -> None:
    scenario = schedule_scenario(seed, faults, limits, nodes, message_count, mishaps, broadcasts=True)
    scenario.net.run()
    assert_delivered_and_clean(scenario)


@settings(max_examples=example_count(60))
@given(st.integers(0, 10**9), network_faults, limits, st.lists(st.sampled_from(MISHAPS), max_size=2, unique=True))
def test_windows_are_respected_under_any_network_faults(
    seed: int, faults: NetworkFaults, limits: TransferLimits, mishaps: list[str]
) -> None:
    scenario = schedule_scenario(seed, faults, limits, nodes=2, messages=10, mishaps=mishaps, broadcasts=False)

    def watch(net: FaultyNetwork) -> None:
        for node in scenario.nodes:  # one message may always go, so that chunks never hold up all messages
            assert frames_in_flight(net.hosts["ada"].endpoint, node) <= limits.window_chunks + 1

    scenario.net.on_step = watch
    scenario.net.run()
    assert_delivered_and_clean(scenario)


@settings(max_examples=example_count(60))
@given(st.integers(0, 10**9), network_faults, limits, st.booleans())
def test_peers_that_exchange_the_same_blobs_deliver_each_message_once(
    seed: int, faults: NetworkFaults, limits: TransferLimits, restart: bool
) -> None:
    """Every node is sender and receiver, and one blob may come from several sides at once."""
    rng = random.Random(seed)
    net = FaultyNetwork(seed, faults)
    names = ["n0", "n1", "n2"]
    every = [net.add_host(name, roles=["peer"], limits=limits) for name in names]
    pool = [rng.randbytes(size) for size in (300, 9000, 60_000)]
    want: dict[str, set[tuple[Any, str]]] = {name: set() for name in names}

    def send(name: str, key: int) -> None:
        site = net.hosts[name]
        others = [net.hosts[other].address for other in names if other != name]
        blobs = [site.add(part) for part in rng.sample(pool, 2)]
        if rng.random() < 0.5:
            site.endpoint.broadcast(net.now, "hall", "peer", others, content(name, "peer", b"", *blobs), key)
            want[name] |= {(key, other.node) for other in others}
        else:
            site.endpoint.send(net.now, others[0], content(name, "x", b"", *blobs), key)
            want[name].add((key, others[0].node))
        net.pump(site)

    for key in range(12):
        net.call_at(rng.random() * 8, lambda key=key: send(rng.choice(names[: 2 if restart else 3]), key))  # type: ignore[misc]
    if restart:
        net.call_at(rng.random() * 10, lambda: every.append(net.restart("n2")))
    net.run()
    for name in names:
        endpoint = net.hosts[name].endpoint
        assert set(net.hosts[name].acked) == want[name]
        assert unacked_messages(endpoint) == []
        assert endpoint.digests() == set()
        assert not any(source.assemblies for source in endpoint._receiver._sources.values())
    for site in every:
        messages = [(message.node, message.id) for message in site.arrived]
        assert len(messages) == len(set(messages))


@settings(max_examples=example_count(30))
@given(st.integers(0, 10**9), st.sampled_from([0.0, 0.01, 0.05]))
def test_retransmitted_bytes_are_proportional_to_the_loss(seed: int, loss: float) -> None:
    """A connection keeps the order of its frames, so a gap is a loss: repairs are those chunks that were lost, and a
    part of one window where what was lost is an acknowledgement.
    """
    net = FaultyNetwork(seed, NetworkFaults(loss=loss))
    small = TransferLimits(chunk_bytes=4096, window_chunks=16)
    ada, bob = net.add_host("ada", limits=small), net.add_host("bob", limits=small)
    model = random.Random(seed).randbytes(500_000)
    ada.endpoint.send(0.0, bob.address, content("s", "t", b"", ada.add(model)), "k")
    net.run(until=600.0)
    assert bytes(next(iter(bob.blobs.values()))) == model
    assert (
        net.payload_bytes["d2d"] < len(model) * (1.02 + 4 * loss) + (8 + small.window_chunks // 2) * small.chunk_bytes
    )


def test_the_faulty_network_really_loses_repeats_and_corrupts_frames() -> None:
    """A storm in which nothing is lost would prove nothing."""
    scenario = schedule_scenario(
        7,
        NetworkFaults(loss=0.3, repeat=0.1, corrupt=0.05, reorder=True),
        TransferLimits(chunk_bytes=1024),
        4,
        20,
        ["cut", "freeze", "restart"],
        True,
    )
    scenario.net.run()
    ada, others = scenario.net.hosts["ada"].endpoint, [scenario.net.hosts[node].endpoint for node in scenario.nodes]
    assert ada.counters["repaired_chunks"] > 10
    assert ada.counters["probes"] > 0
    assert sum(other.rejected.get("wrong_crc", 0) for other in others) > 0
    assert sum(other.counters.get("duplicate_chunks", 0) for other in others) > 0
    assert {TOPIC_KIND} == {site.address.kind for site in scenario.sites}
