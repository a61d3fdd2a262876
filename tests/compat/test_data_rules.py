"""After a lost journal, a table's MAC tells whether its job read its data by the rules of release 0.2.

`test_fleets.py` shows what the journal's migration does with such a job.
"""

import pytest
from msgspec.structs import replace

from fog_agent.daemon.node.assignment_files import AssignmentFiles
from fog_coordinator.restart.journal_migrations import OLD_DATA_RULES_REASON
from fog_coordinator.security.table_mac import TableMac
from fog_sim.costs import nominal_costs
from fog_sim.links import fleet
from fog_sim.world import Simulation
from fog_testkit.campaigns.bad_links import SizedBackend
from support.recordings import Recording

JOB = {
    "name": "plant",
    "method": {"name": "fedavg"},
    "model": {"name": "mlp", "input_shape": [1, 8, 8], "classes": 10},
    "train": {"rounds": 200},
    "nodes": {"count": 2},
}


@pytest.mark.parametrize(("version", "is_old"), [(3, True), ("3-0.3.0", False)])
@pytest.mark.parametrize("name", ["dp", "secure", "fog-compressed", "loop"])
def test_stored_tables_verify_and_show_their_rules(tmp_path, version, is_old, name):
    folder = Recording(version, name, tmp_path).folder
    tables = AssignmentFiles(folder / "agent-1", "main", "agent-1").read().tables
    assert len(tables) == (2 if name == "loop" else 1)
    for table in tables:
        assert TableMac("").verify(table) and not TableMac("other").verify(table)
        assert not TableMac("").verify(replace(table, user="another"))
        assert TableMac("").has_old_data_rules(table) == (is_old or table.job == "serving")


@pytest.mark.parametrize("is_paused", [False, True])
@pytest.mark.parametrize(
    ("data", "is_old", "reason"), [("mnist", True, OLD_DATA_RULES_REASON), ("digits", True, ""), ("mnist", False, "")]
)
def test_an_adopted_job_is_stopped_if_its_rows_may_change(monkeypatch, data, is_old, reason, is_paused):
    def open_backend(job, slots, roster_size):
        return SizedBackend(job, slots, roster_size, 4000), nominal_costs(job, 1000)

    world = Simulation(2, fleet("wifi"), open_backend)
    world.start(limit_s=60.0)
    with monkeypatch.context() as patch:
        if is_old:
            patch.setattr(TableMac, "compute", lambda mac, table: mac._mac(mac._content(table)))
        name = world.submit(JOB | {"data": {"name": data}})
        world.kernel.run(world.kernel.now + 600, lambda: world.status(name)["round"] >= 2)
        if is_paused:
            world.coordinator.request("job.pause", job=name)
            world.kernel.run(world.kernel.now + 30)
        world.coordinator.kill()
    world.coordinator.rows = {"nodes": world.coordinator.rows["nodes"]}
    world.coordinator.boot()
    world.kernel.run(world.kernel.now + 600, lambda: name in world.coordinator.core.job_table)
    job = world.coordinator.core.job_table[name].job
    assert (job.adopted, job.stop_reason, job.state == "paused") == (True, reason, is_paused and not reason)
    if reason:
        status = world.run(name, 600.0)
        assert (status["state"], status["why"]) == ("finished", reason)
        assert world.coordinator.results[name]
