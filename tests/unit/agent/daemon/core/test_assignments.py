"""Which assignments the agent stores, when it writes them, and how it uses them after a restart."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from fog_agent.daemon.assignments import StoredAssignments
from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.effects import DeleteJobFiles, SaveIncarnation, SendControl, StopWorker, StoreJobEnds, StoreTable
from fog_agent.daemon.job_cleanup import UNASSIGNED_RETENTION_S
from fog_agent.daemon.messaging import AgentMessaging
from fog_agent.daemon.supervisor import EXIT_CANNOT_START
from fog_common.bus.base import BusEvent, Connected, Disconnected
from fog_common.files.store import stored_file
from fog_common.wire.control.messages import Announce, Desired, DesiredJob, Identify
from fog_common.wire.control.retained_jobs import MAX_JOB_ENDS, JobEnd, PauseRecord, RetainedJob
from fog_common.wire.security.job_key import KeyGrant
from fog_common.wire.serving.deployment import Deployment, Export, Release
from fog_coordinator.jobs.node_revocation import REVOKED_DESIRED
from support.agent_core import COORDINATOR, desired_job, desired_state, effect_names, new_core, next_heartbeat
from support.serving import SIGNATURE

PAUSED = replace(desired_job("a", view=4), submitted_at=7.0, mac="5" * 64, pause=PauseRecord(3))


def service(view: int = 5, segment: bool = False) -> DesiredJob:
    return replace(
        desired_job("s", view=view),
        deployment=Deployment("m", Release(1, Export("float32", stored_file(b"m"), SIGNATURE)), is_helper=segment),
    )


def restarted(*tables: DesiredJob, ends: tuple[JobEnd, ...] = ()) -> AgentCore:
    core = new_core(incarnations={table.job: 1 for table in tables})
    core.on_start(StoredAssignments(tables, ends), 1.0)
    return core


def writes(core: AgentCore, message: Desired) -> list[Any]:
    core.take_effects()
    core.on_message(message, COORDINATOR, 2.0)
    return [effect for effect in core.take_effects() if isinstance(effect, StoreTable | StoreJobEnds)]


def test_an_assignment_is_written_only_when_its_content_changes():
    core, first = new_core(), replace(desired_job("a"), grant=KeyGrant("aes-256-gcm", b"key", b"certificate"))
    assert writes(core, desired_state(1, first)) == [StoreTable("a", first)]
    again = replace(
        first,
        min_incarnation=9,
        age_s=60.0,
        stored_rounds=5,
        grant=replace(first.grant, challenge="c", signature=b"other"),
    )
    assert (
        writes(core, desired_state(2, again)) == []
        and writes(restarted(first), desired_state(1, again, nonce="c2")) == []
    )
    assert (
        len(
            writes(
                core, desired_state(3, replace(again, grant=replace(again.grant, wrapped=b"for a new key of the node")))
            )
        )
        == 1
    )


def test_only_a_node_that_takes_requests_starts_a_worker_without_the_coordinator():
    assert "StartWorker" in effect_names(restarted(service()).take_effects())
    for table in (desired_job("a"), PAUSED, service(segment=True), replace(service(), pause=PauseRecord())):
        assert restarted(table).take_effects() == []


def test_a_paused_job_is_stored_and_announced_and_keeps_its_files_for_adoption():
    assert writes(new_core(), Desired(1, "c1", paused_jobs=("a",), retained_jobs=(PAUSED,))) == [
        StoreTable("a", PAUSED)
    ]
    core = restarted(PAUSED)
    assert next_heartbeat(core, 1.0).retained_jobs == (RetainedJob("a", 7.0, 4, False, PAUSED.mac),)
    core.on_message(Desired(1, "c2", untouched_jobs=("a",)), COORDINATOR, 10.0)
    core.on_message(Identify(("a",)), COORDINATOR, 10.0)
    core.on_timer(10.0 + 2 * UNASSIGNED_RETENTION_S)
    effects = core.take_effects()
    assert [
        each.message.jobs for each in effects if isinstance(each, SendControl) and isinstance(each.message, Announce)
    ] == [(PAUSED,)]
    assert not {"DeleteJobFiles", "StoreTable", "StartWorker"} & set(effect_names(effects))
    assert writes(core, Desired(2, "c2")) == [StoreTable("a", None)]
    core.on_timer(10.0 + 4 * UNASSIGNED_RETENTION_S)
    assert DeleteJobFiles("a") in core.take_effects()


def test_a_job_end_deletes_the_assignment_and_only_the_newest_ends_are_kept():
    older, end = tuple(JobEnd("a", float(at)) for at in range(10, 10 + MAX_JOB_ENDS)), JobEnd("a", 7.0)
    core, message = restarted(PAUSED, ends=older), Desired(1, "c1", untouched_jobs=("a",), ended_jobs=(end,))
    assert writes(core, message) == [StoreJobEnds((*older[1:], end)), StoreTable("a", None)]
    assert writes(core, message) == []
    assert restarted(service(), ends=(JobEnd("s", 0.0),)).take_effects() == [
        StoreTable("s", None)
    ]  # the power failed between the two writes


def test_a_coordinator_with_an_older_journal_sees_the_stored_view_and_can_overrule_it():
    core = restarted(service(view=5))
    core.on_timer(1.5)
    assert next_heartbeat(core, 2.0).workers[0].view == 5
    core.on_message(desired_state(1, service(view=3)), COORDINATOR, 9.0)
    assert StopWorker("s") in core.take_effects()


def test_a_node_serves_even_if_its_incarnation_cannot_be_saved():
    core = restarted(service())
    assert SaveIncarnation("s", 2) in core.take_effects()
    core.on_worker_exited("s", 2, EXIT_CANNOT_START, 1.0, "no space left on device")
    core.on_timer(3.0)
    (second,) = [effect for effect in core.take_effects() if isinstance(effect, SaveIncarnation)]
    assert not second.required and second.incarnation > 3


@pytest.mark.parametrize(
    ("event", "stops"),
    [
        (Connected(refused=("a", "b"), all_refused=True), True),
        (Disconnected("revoked", refused=True, revoked=True), True),
        (Connected(refused=("a",)), False),
        (Disconnected("expired", refused=True), False),
    ],
)
def test_a_node_locked_out_by_the_broker_stops_serving_until_it_is_reassigned(event: BusEvent, stops: bool):
    core = restarted(service(), PAUSED)
    writes(core, Desired(1, "c1", (service(),), paused_jobs=("a",)))
    AgentMessaging("main", core).on_bus_event(3.0, event)
    assert [each for each in core.take_effects() if isinstance(each, StopWorker | StoreTable)] == (
        [StoreTable("s", None), StopWorker("s")] if stops else []
    )
    core.on_connected(4.0)
    core.on_timer(3.5)
    assert next_heartbeat(core, 8.0).desired_number == (0 if stops else 1)  # so that the coordinator repeats it


def test_a_revocation_counts_during_a_shutdown_too():
    core = restarted(service())
    core.on_stop(2.0)
    assert writes(core, REVOKED_DESIRED) == [StoreTable("s", None)]


def test_no_late_message_undoes_a_revocation():
    core = restarted(service())
    writes(core, desired_state(7, service()))
    assert writes(core, REVOKED_DESIRED) == [StoreTable("s", None)] and writes(core, desired_state(8, service())) == []
