"""What the agent stores of the coordinator's wishes, when it writes, and what it does with that after a restart."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from fog_agent.daemon.assignments import Stored
from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.effects import Forget, SaveIncarnation, Speak, StopWorker, StoreEnds, StoreTable
from fog_agent.daemon.job_cleanup import FORGET_S
from fog_agent.daemon.messaging import AgentExchange
from fog_agent.daemon.supervisor import CANNOT_START
from fog_common.bus.base import BusEvent, Connected, Disconnected
from fog_common.files.store import stored_file
from fog_common.wire.control.messages import Announce, Desired, DesiredJob, Identify
from fog_common.wire.control.retained_jobs import MOST_ENDS, HeldJob, JobEnd, Pause
from fog_common.wire.security.job_key import KeyGrant
from fog_common.wire.serving.deployment import Deployment, Export, Release
from fog_coordinator.jobs.node_revocation import LAST_WORD
from support.agent_core import COORDINATOR, desired, fresh, heartbeat, kinds, wanted
from support.serving import SIGNATURE

PAUSED = replace(wanted("a", view=4), submitted_at=7.0, seal="5" * 64, pause=Pause(3))


def service(view: int = 5, segment: bool = False) -> DesiredJob:
    return replace(wanted("s", view=view), deployment=Deployment("m", Release(1, Export("float32", stored_file(b"m"), SIGNATURE)), segment=segment))


def restarted(*tables: DesiredJob, ends: tuple[JobEnd, ...] = ()) -> AgentCore:
    core = fresh(incarnations={table.job: 1 for table in tables})
    core.on_start(Stored(tables, ends), 1.0)
    return core


def writes(core: AgentCore, message: Desired) -> list[Any]:
    core.take()
    core.on_message(message, COORDINATOR, 2.0)
    return [effect for effect in core.take() if isinstance(effect, StoreTable | StoreEnds)]


def test_a_table_is_written_only_when_it_says_something_new():
    core, first = fresh(), replace(wanted("a"), grant=KeyGrant("aes-256-gcm", b"key", b"certificate"))
    assert writes(core, desired(1, first)) == [StoreTable("a", first)]
    again = replace(first, floor=9, age_s=60.0, history_seen=5, grant=replace(first.grant, challenge="c", signature=b"other"))
    assert writes(core, desired(2, again)) == [] and writes(restarted(first), desired(1, again, nonce="c2")) == []
    assert len(writes(core, desired(3, replace(again, grant=replace(again.grant, wrapped=b"for a new key of the node"))))) == 1


def test_only_a_node_that_takes_requests_starts_a_worker_without_the_coordinator():
    assert "StartWorker" in kinds(restarted(service()).take())
    for table in (wanted("a"), PAUSED, service(segment=True), replace(service(), pause=Pause())):
        assert restarted(table).take() == []


def test_a_paused_job_is_stored_reported_and_shown_and_its_files_stay_while_it_may_be_adopted():
    assert writes(fresh(), Desired(1, "c1", paused=("a",), held=(PAUSED,))) == [StoreTable("a", PAUSED)]
    core = restarted(PAUSED)
    assert heartbeat(core, 1.0).held == (HeldJob("a", 7.0, 4, False, PAUSED.seal),)
    core.on_message(Desired(1, "c2", untouched=("a",)), COORDINATOR, 10.0)
    core.on_message(Identify(("a",)), COORDINATOR, 10.0)
    core.on_timer(10.0 + 2 * FORGET_S)
    effects = core.take()
    assert [each.message.jobs for each in effects if isinstance(each, Speak) and isinstance(each.message, Announce)] == [(PAUSED,)]
    assert not {"Forget", "StoreTable", "StartWorker"} & set(kinds(effects))
    assert writes(core, Desired(2, "c2")) == [StoreTable("a", None)]
    core.on_timer(10.0 + 4 * FORGET_S)
    assert Forget("a") in core.take()


def test_an_end_outweighs_the_table_and_the_newest_ends_are_kept():
    older, end = tuple(JobEnd("a", float(at)) for at in range(10, 10 + MOST_ENDS)), JobEnd("a", 7.0)
    core, message = restarted(PAUSED, ends=older), Desired(1, "c1", untouched=("a",), ended=(end,))
    assert writes(core, message) == [StoreEnds((*older[1:], end)), StoreTable("a", None)]
    assert writes(core, message) == []
    assert restarted(service(), ends=(JobEnd("s", 0.0),)).take() == [StoreTable("s", None)]  # the power failed between the two writes


def test_a_coordinator_with_an_older_journal_sees_the_stored_view_and_can_overrule_it():
    core = restarted(service(view=5))
    core.on_timer(1.5)
    assert heartbeat(core, 2.0).workers[0].view == 5
    core.on_message(desired(1, service(view=3)), COORDINATOR, 9.0)
    assert StopWorker("s") in core.take()


def test_a_node_serves_although_its_disk_does_not_take_the_incarnation():
    core = restarted(service())
    assert SaveIncarnation("s", 2) in core.take()
    core.on_worker_exited("s", 2, CANNOT_START, 1.0, "no space left on device")
    core.on_timer(3.0)
    (second,) = [effect for effect in core.take() if isinstance(effect, SaveIncarnation)]
    assert not second.needed and second.incarnation > 3


@pytest.mark.parametrize(
    ("event", "stops"),
    [
        (Connected(refused=("a", "b"), barred=True), True),
        (Disconnected("revoked", refused=True, revoked=True), True),
        (Connected(refused=("a",)), False),
        (Disconnected("expired", refused=True), False),
    ],
)
def test_a_node_that_the_broker_shuts_out_stops_serving_until_a_coordinator_tells_it_again(event: BusEvent, stops: bool):
    core = restarted(service(), PAUSED)
    writes(core, Desired(1, "c1", (service(),), paused=("a",)))
    AgentExchange("main", core).on_bus(3.0, event)
    assert [each for each in core.take() if isinstance(each, StopWorker | StoreTable)] == ([StoreTable("s", None), StopWorker("s")] if stops else [])
    core.on_connected(4.0)
    core.on_timer(3.5)
    assert heartbeat(core, 8.0).desired == (0 if stops else 1)  # so that the coordinator repeats it


def test_a_revocation_counts_during_a_shutdown_too():
    core = restarted(service())
    core.on_stop(2.0)
    assert writes(core, LAST_WORD) == [StoreTable("s", None)]


def test_no_late_message_undoes_a_revocation():
    core = restarted(service())
    writes(core, desired(7, service()))
    assert writes(core, LAST_WORD) == [StoreTable("s", None)] and writes(core, desired(8, service())) == []
