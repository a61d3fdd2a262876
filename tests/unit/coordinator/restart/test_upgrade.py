"""A coordinator of this version goes on with the journal of an earlier one."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from fog_common.errors import ConfigError
from fog_coordinator.jobs.admission import parse_job_spec
from fog_coordinator.restart.journal_migrations import migrate_rows
from fog_coordinator.state.jobs.job import Job
from fog_learning.validation.job_reader import job_from, resolve_method
from support.running_jobs import trained_world
from support.stand_ins import CoordinatorWorld

NEW = {"tops", "insight", "layout", "adopted"}
"""Keys of a job that the rows of version 0.1 lack."""


def restarted(world: CoordinatorWorld) -> CoordinatorWorld:
    world.kill_core()
    world.start_core()
    return world


def test_a_job_of_an_earlier_version_goes_on():
    world = trained_world()
    row = msgspec.msgpack.decode(world.journal_rows["jobs"]["digits",])
    seats = [seat | {"link": [0, 0, 0]} for seat in row["seats"]]
    stored = {key: value for key, value in row.items() if key not in NEW} | {"top": 1, "seats": seats}
    (migrated,) = migrate_rows({"jobs": [(("digits",), msgspec.msgpack.encode(stored))]})
    world.journal_rows["jobs"]["digits",] = migrated.body
    world.kill("pi-2")
    world.nodes["pi-2"].incarnations.clear()  # its disk is new
    world.run(1.0)
    restarted(world)
    assert world.core is not None and world.core.unreadable_rows == ()
    world.boot("pi-2")
    world.run(3.0)
    assert world.nodes["pi-2"].incarnations["digits"] > 1, (
        "a worker without the checkpoints of the last one must not pass for it"
    )
    assert len(world.live_tasks()) == 4


@pytest.mark.parametrize("has_begun", [True, False])
def test_only_a_cut_module_that_has_begun_to_train_keeps_its_inexact_batch_norm(has_begun):
    row = msgspec.msgpack.decode(trained_world().journal_rows["jobs"]["digits",], type=Job)
    row.method, row.started_at = "fcddt", row.started_at if has_begun else None
    row.spec |= {"method": {"name": "fcddt", "cut": 1}, "model": {"import": "ours:Net"}}
    (migrated,) = migrate_rows({"jobs": [(("digits",), row.row().body)]})
    _, plan = resolve_method(job_from(msgspec.msgpack.decode(migrated.body, type=Job).spec))
    assert plan.inexact_batchnorm == has_begun


def test_a_job_that_this_version_cannot_read_holds_up_no_other():
    world = trained_world()

    def check(spec: Any) -> Any:
        if spec["name"] == "digits":
            raise ConfigError("no such method")
        return parse_job_spec(spec)

    world.submit(name="next")
    world.check = check
    restarted(world).run(30.0)
    assert (
        world.status("digits")["state"] == "failed"
        and "this version cannot run it: no such method" in world.status("digits")["line"]
    )
    assert world.status("next")["state"] == "running"
