"""A job keeps the rules by which it reads and divides its data, whichever machines are upgraded while it runs.

`test_fleets.py` shows that recorded jobs with local data resume to the same weights as before.
"""

from __future__ import annotations

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.compat.version import VERSION
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_coordinator.security.table_mac import TableMac
from fog_learning.training.backends.torch import TorchBackend
from fog_sim.costs import nominal_costs
from fog_sim.links import fleet
from fog_sim.world import Simulation
from fog_testkit.campaigns.bad_links import SizedBackend

JOB = {
    "name": "plant",
    "method": {"name": "fedavg", "local_steps": 1},
    "model": {"name": "mlp", "input_shape": [1], "classes": 2},
    "data": {"name": "plant", "local": True},
    "evaluation": {"where": "federated"},
    "train": {"rounds": 1000},
    "nodes": {"count": 2},
}


@pytest.mark.parametrize("loses_journal", [False, True])
@pytest.mark.parametrize(("version", "sizes"), [(VERSION, (160, 40)), ("0.2.0", (128, 32))])
def test_a_job_keeps_the_rules_that_all_its_nodes_knew_when_it_began(tmp_path, version, sizes, loses_journal):
    (tmp_path / "plant.csv").write_text("heat,label\n" + "".join(f"{row * row},{row % 2}\n" for row in range(200)))

    def open_backend(job, slots, roster_size):
        backend = TorchBackend(job, slots, roster_size, {"plant": str(tmp_path)}, device="cpu")
        return backend, nominal_costs(job, 1000)

    def run_until_round(number):
        def has_reached_round():
            entry = world.coordinator.core.job_table.get(name)
            return entry is not None and entry.history.newest_round >= number

        world.kernel.run(world.kernel.now + 600, has_reached_round)
        assert has_reached_round()
        return world.coordinator.core.job_table[name]

    world = Simulation(2, fleet("wifi"), open_backend)
    node = world.nodes["node-1"]
    node.profile = replace(node.profile, version=version)
    world.start(limit_s=60.0)
    name = world.submit(JOB)
    run_until_round(2)
    rows = world.shared_backend(name).backend.rows
    assert (len(rows.train(0)), len(rows.held_out(0))) == sizes

    node.profile = replace(node.profile, version=VERSION)
    node.restart()
    world.coordinator.kill()
    if loses_journal:
        world.coordinator.rows = {table: rows for table, rows in world.coordinator.rows.items() if table == "nodes"}
    world.coordinator.boot()
    job = run_until_round(20).job
    assert job.adopted == loses_journal
    assert bool(job.new_data_rules) == (version == VERSION)


def test_a_node_that_joins_with_an_older_agent_keeps_the_older_rules():
    world = Simulation(2, fleet("wifi"), open_sized_backend)
    late = world.nodes["node-2"]
    world.start(limit_s=60.0)
    late.stop()
    world.kernel.run(world.kernel.now + 60)
    all_nodes = {"select": {"tier": [late.profile.tier]}}
    name = world.submit(JOB | {"nodes": all_nodes, "train": {"rounds": 100_000}, "evaluation": {"where": "none"}})
    world.kernel.run(world.kernel.now + 60, lambda: world.status(name)["round"] >= 1)
    rules_by_version = {}
    prepare_backend = world.prepare_backend

    def record_rules(desired):
        rules_by_version[version] = desired.new_data_rules
        return prepare_backend(desired)

    world.prepare_backend = record_rules
    for version in ("0.2.0", VERSION):
        late.power_loss(silent=False)
        late.profile = replace(late.profile, version=version)
        late.boot()
        world.kernel.run(world.kernel.now + 60, lambda version=version: version in rules_by_version)
    assert world.coordinator.core.job_table[name].job.new_data_rules
    assert rules_by_version == {"0.2.0": UNSET, VERSION: UNSET}


def open_sized_backend(job, slots, roster_size):
    return SizedBackend(job, slots, roster_size, 4000), nominal_costs(job, 1000)


@pytest.mark.parametrize("new_data_rules", [True, UNSET])
def test_the_mac_of_a_table_decides_its_rules(new_data_rules):
    table_mac = TableMac("secret")
    table = DesiredJob("plant", JOB, Placement("plant", 1, "server", ()), new_data_rules=new_data_rules)
    table = replace(table, mac=table_mac.compute(table))
    assert table_mac.with_data_rules(replace(table, new_data_rules=UNSET)) == table, "as an older agent returns it"
    assert table_mac.verify(replace(table, new_data_rules=True)) == bool(new_data_rules)
