"""A module that unfreezes layers at different times on each node learns the same as if full models were sent."""

from __future__ import annotations

from collections import defaultdict

import numpy as np
import pytest
import torch

import foglearn
from fog_learning.core.arrays import Arrays
from fog_learning.core.torch_weights import as_arrays
from fog_sim.costs import torch_backend
from fog_sim.disk import SimDisk
from fog_sim.links import LAN, PRESETS, AirModel, CellModel, Fleet, NodeModel
from fog_sim.world import Simulation
from support import exporting
from support.exported import run_export
from support.few import tiered_cases

MODULES = "support.frozen_modules"
MODEL = {"import": f"{MODULES}:Unfreezing"}
CHANGED = {"head.weight", "head.bias", "base.0.weight", "base.0.bias", "base.2.bias"}
FEDAVG, FOG, GOSSIP = ({"name": name, "local_steps": 2} for name in ("fedavg", "fog", "gossip"))
JOB = {
    "name": "late",
    "method": FEDAVG,
    "data": {"name": "digits", "train_limit": 200, "test_limit": 32},
    "train": {"rounds": 4},
}
TREE = {"topology": {"layers": [{"on": "member", "size": 2}]}}
CODED = {"compression": {"up": {"topk": 0.25}, "down": {"topk": 0.5}}}
JOBS = {
    "fedavg": {},
    "compressed": CODED,
    "gossip": {"method": GOSSIP},
    "slices": {"method": {**FOG, "mode": "d2d", "uplink": "diversity"}},
    "server optimiser": {"method": {**FEDAVG, "server_optimizer": "momentum", "prox_mu": 0.1}, "aggregation": "median"},
    "compressed gossip": {"method": GOSSIP, "compression": {"up": {"quantize": 8}}},
    "tree": {"method": {**FOG, "mode": "vertical", "period": [2]}, **TREE},
    "compressed tree": {"method": {**FOG, "mode": "vertical"}, **TREE, **CODED},
    "consensus": {"method": {**FOG, "mode": "d2d"}, **TREE},
    "sampled": {"participation": {"fraction": 0.5, "by": "importance"}},
    "adaptation": {"evaluation": {"where": "federated"}, "adaptation": {"steps": [0, 2]}},
}


def staggered_backend(job, slots, roster_size):
    """Give each task a module of its own, as on real nodes. Each slot unfreezes one round later than the one before."""
    backend, costs = torch_backend(job, slots, roster_size, allow_models=(MODULES,))
    run, modules = backend.run, defaultdict(dict)

    def run_with_module_of(op, task, inputs, numbers):
        backend.models._modules = modules[task]
        if op == "train":
            backend.models.module().after = job.model.get("arguments", {}).get("after") or 2 + 2 * backend.slot_of(
                task, numbers
            )
        return run(op, task, inputs, numbers)

    backend.run = run_with_module_of
    return backend, costs


class Run:
    """A finished job on three nodes. disturb: is called with the simulation once the root has written the checkpoint of
    round 3.
    """

    def __init__(self, sections, links=PRESETS["lan"], disturb=None, **model):
        world = Simulation(3, links, staggered_backend)
        job = world.submit({**JOB, "model": MODEL | model, **sections})
        if disturb is not None:
            labels = set()
            world.on_checkpoint = lambda node, record, replica: labels.add(
                record.label if record.task == "server" else 0
            )
            world.kernel.run(60.0, lambda: 3 in labels)
            disturb(world)
        status = world.run(job, 300.0)
        assert status["state"] == "finished", status["why"] or status["line"]
        self.bytes = status["bytes"]["ideal"]
        self.result = Arrays.decode(world.coordinator.results[job])
        first = as_arrays(world.shared_backend(job).backend.models.initial_weights())
        self.changed = {name for name in first if not np.array_equal(self.result[name], first[name])}
        self.log = "\n".join(line.text for line in world.coordinator.core.job_table[job].log.lines)

    def assert_same_model(self, other):
        assert self.result.keys() == other.result.keys()
        for name, tensor in other.result.items():
            np.testing.assert_allclose(self.result[name], tensor, atol=1e-6, err_msg=name)


@pytest.mark.parametrize("name", tiered_cases(JOBS, 1, 6))
def test_the_result_equals_that_of_full_models_and_frozen_layers_are_not_sent(name):
    run, full = Run(JOBS[name]), Run(JOBS[name], send_frozen=True)
    run.assert_same_model(full)
    assert run.changed == CHANGED
    assert (
        run.bytes < full.bytes / 4 or "compression" in JOBS[name]
    )  # compression leaves unchanged tensors out in both jobs


def test_a_buffer_of_asynchronous_updates_may_mix_frozen_and_unfrozen_layers():
    slow_nodes = Fleet(
        link=LAN, node=NodeModel(op_overhead_s=0.2), spread=0.3
    )  # so that the updates' sizes do not decide their order
    sections = {"rounds": {"mode": "async", "buffer": 2}, "train": {"rounds": 6}}
    run = Run(sections, slow_nodes)
    run.assert_same_model(Run(sections, slow_nodes, send_frozen=True))
    assert run.changed == CHANGED


def test_gradient_tracking_follows_a_layer_that_all_nodes_unfreeze_in_the_first_round():
    sections = {"method": {**GOSSIP, "local_steps": 4, "tracking": True}, "train": {"rounds": 2, "momentum": 0}}
    run = Run(sections, arguments={"after": 1})
    run.assert_same_model(Run(sections, arguments={"after": 1}, send_frozen=True))
    assert run.changed == CHANGED


def test_over_the_air_aggregation_includes_unfrozen_layers():
    cell = Fleet(cell=CellModel(air=AirModel()))
    run = Run({}, cell)
    run.assert_same_model(Run({}, cell, send_frozen=True))
    assert run.changed == CHANGED


def restart_fleet(world):
    for node in world.nodes.values():
        node.restart()


def lose_root(world):
    world.nodes["cloud-1"].power_loss(silent=False)
    world.nodes["cloud-1"].disk = SimDisk()
    world.nodes["cloud-1"].boot()


@pytest.mark.parametrize(
    ("sections", "disturb"), [({}, restart_fleet), (CODED, lose_root)], ids=["checkpoint", "compressed replica"]
)
def test_a_resumed_job_keeps_its_unfrozen_layers(sections, disturb):
    sections = {**sections, "train": {"rounds": 5}}
    run = Run(sections, disturb=disturb)
    run.assert_same_model(Run(sections, disturb=disturb, send_frozen=True))
    assert "server restarts on cloud-1" in run.log
    assert run.changed == CHANGED


def test_unfreezing_under_secure_aggregation_fails_with_a_remedy():
    world = Simulation(3, PRESETS["lan"], staggered_backend, sealed=True)
    job = world.submit({**JOB, "model": MODEL | {"arguments": {"after": 1}}, "privacy": {"secure_aggregation": True}})
    status = world.run(job, 300.0)
    assert status["state"] == "failed"
    assert "training changed base.0.bias" in status["why"] and "send_frozen: true" in status["why"]


@pytest.mark.slow
def test_a_result_with_unfrozen_layers_loads_and_exports(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    fleet = exporting.ExportFleet(monkeypatch, allow_models=(MODULES,))
    fleet.train(method=FEDAVG, model=MODEL, train={"rounds": 3})
    fleet.run_command("job result m")
    fleet.run_command("model export m --precision float32")
    loaded, rows = foglearn.load("m.safetensors", allow_models=[MODULES]), torch.arange(128.0).reshape(2, 1, 8, 8) % 16
    first = fleet.world.shared_backend("m").backend.models.initial_weights()
    assert {
        name for name, tensor in loaded.model.state_dict().items() if not torch.equal(tensor, first[name])
    } == CHANGED
    np.testing.assert_allclose(run_export(fleet.files("float32"), input=rows.numpy()), loaded(rows).detach(), atol=1e-5)
