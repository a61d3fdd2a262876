"""A coordinator tells the silence of nodes from that of its own link."""

from __future__ import annotations

from functools import partial

import pytest

from fog_common.wire import topics
from fog_coordinator.messaging.link_proof import GIVE_UP_S
from fog_coordinator.state.timeouts import Rules
from fog_sim import network
from fog_sim.links import PRESETS
from fog_sim.world import Simulation
from fog_testkit.standins.opening import standin_backend

JOB = {"name": "job", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "train": {"rounds": 100_000}}
PROBE = f"/coordinator/coordinator/{topics.PROBE}"
TIMEOUT_S = Rules().offline_after_s


@pytest.fixture
def world(monkeypatch):
    """Three trainers. No keepalive runs out, so only the coordinator's own timeouts act."""
    monkeypatch.setattr(network, "KEEPALIVE_S", 1e6)
    world = Simulation(3, PRESETS["lte"], partial(standin_backend, size=500))
    world.start(60.0)
    return world


def wait(world, seconds):
    world.kernel.run(world.kernel.now + seconds)


def online_since(world):
    return {node.node: node.since for node in world.coordinator.core.node_table if node.online}


def hold_back(world, seconds):
    world.broker.black_hole(world.coordinator.port, seconds)
    wait(world, seconds - 0.1)
    assert not world.coordinator.core.alarms.states.is_connected
    wait(world, 0.1)


def lose_everything(world, seconds):
    world.coordinator.port.is_cut = True
    wait(world, seconds)
    world.coordinator.port.is_cut = False


def freeze(world, seconds):
    """The process runs its timers before it reads its socket."""
    world.coordinator.alive = False
    wait(world, seconds)
    world.coordinator.alive = True
    world.coordinator._on_timer()


@pytest.mark.parametrize("fault", [hold_back, lose_everything, freeze])
def test_a_deaf_coordinator_declares_nobody_gone_and_every_round_has_all_updates(world, fault):
    job = world.submit(JOB)
    wait(world, 10.0)
    before, rounds_before = online_since(world), world.status(job)["round"]

    fault(world, 2 * TIMEOUT_S)
    wait(world, TIMEOUT_S)

    core = world.coordinator.core
    assert online_since(world) == before
    assert core.alarms.states.is_connected
    updates = [each.record.updates for each in core.job_table[job].history.rounds_after(0)]
    assert len(updates) > 2 * rounds_before > 0
    assert set(updates) == {3}


def test_nodes_that_die_expire_on_time_although_nobody_else_speaks(world):
    probes = []
    world.broker.on_message = lambda topic, payload: probes.append(topic) if PROBE in topic else None
    wait(world, 60.0)
    assert not probes
    for node in world.nodes.values():
        node.power_loss(silent=True)

    wait(world, TIMEOUT_S + Rules().sweep_s)

    core = world.coordinator.core
    assert not online_since(world)
    assert all(TIMEOUT_S < node.since - node.gone_at <= TIMEOUT_S + Rules().sweep_s for node in core.node_table)
    assert vars(core.refused_senders) == vars(type(core.refused_senders)())
    sent = len(probes)
    wait(world, 60.0)
    assert len(probes) == sent > 0


def test_a_node_that_dies_in_a_silent_spell_expires_after_it(world):
    world.nodes["node-1"].power_loss(silent=True)
    lose_everything(world, 2 * TIMEOUT_S)
    wait(world, TIMEOUT_S + 2 * Rules().sweep_s)
    assert sorted(online_since(world)) == ["cloud-1", "node-2", "node-3"]


@pytest.mark.parametrize("speaks_every_s", [3.0, 60.0, 1e6])
def test_dead_nodes_expire_even_if_the_broker_drops_every_probe(world, monkeypatch, speaks_every_s):
    publish = world.broker.publish
    monkeypatch.setattr(
        world.broker, "publish", lambda sender, topic, *rest: PROBE in topic or publish(sender, topic, *rest)
    )

    def speak():
        world.coordinator.connection.publish(topics.to_coordinator(world.fleet, "stranger"), b"noise", qos=1)
        world.kernel.after(speaks_every_s, speak)

    speak()
    for node in world.nodes.values():
        node.power_loss(silent=True)
    wait(world, GIVE_UP_S + 2 * TIMEOUT_S)

    assert not online_since(world)
    assert world.coordinator.core.alarms.states.is_connected
