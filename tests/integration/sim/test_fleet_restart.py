"""A job whose whole fleet is killed goes on from its checkpoint, and sends no more than an undisturbed job."""

from __future__ import annotations

from functools import partial

from fog_sim.links import PRESETS
from fog_sim.world import Simulation
from fog_testkit.standins.opening import standin_backend

JOB = {"name": "job", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "train": {"rounds": 8}}
TRAINERS = ("node-1", "node-2", "node-3")


def submitted():
    world = Simulation(len(TRAINERS), PRESETS["wifi"], partial(standin_backend, size=500))
    return world, world.submit(JOB)


def test_a_root_does_not_repeat_its_call_while_restarted_trainers_wait_for_their_table():
    baseline, job = submitted()
    undisturbed = baseline.run(job, 60.0)

    world, job = submitted()
    labels = set()
    world.on_checkpoint = lambda node, record, replica: labels.add(record.label)
    world.kernel.run(60.0, lambda: 4 in labels)
    world.coordinator.kill()
    for node in world.nodes.values():
        node.power_loss(silent=False)

    world.coordinator.boot()
    world.nodes["cloud-1"].boot()
    log = world.coordinator.core.job_table[job].log
    world.kernel.run(60.0, lambda: log.lines[-1].text == "server restarts on cloud-1")
    for name in TRAINERS:
        world.nodes[name].boot()
    world.kernel.run(60.0, lambda: all(job in world.nodes[name].workers for name in TRAINERS))
    world.coordinator.kill()  # the table still names the trainers' old workers, so the new ones refuse the root's call
    world.kernel.run(world.kernel.now + 5.0)
    assert all(world.nodes[name].workers[job].core.host.counters["rejected_no_such_task_total"] for name in TRAINERS)
    world.coordinator.boot()

    resumed = world.run(job, 60.0)
    assert resumed["digest"] == undisturbed["digest"]
    assert resumed["bytes"]["total"] < 1.25 * undisturbed["bytes"]["total"]
