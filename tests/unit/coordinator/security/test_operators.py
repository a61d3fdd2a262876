"""Who may ask for what, and what the audit log says of it."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.control.messages import Reply, Request
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.restart.unreadable_rows import DECODERS
from fog_coordinator.security import audit
from fog_coordinator.security.audit import AuditTrail
from fog_coordinator.state.effects import EffectQueue
from support.stand_ins import SPEC, CoordinatorWorld, FakeNode

ROLES = {"ada": "admin", "ben": "submit", "eve": "read", "operator": "read"}


@pytest.fixture
def world() -> CoordinatorWorld:
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), FakeNode("pi-1"), operators=ROLES)
    world.run(1.0)
    return world


def ask(world: CoordinatorWorld, user: str, command: str, id: str = "", **arguments: Any) -> Reply:
    assert world.core is not None
    request_dispatch.handle_request(
        world.core, world.now, user, "s1", Request(id or f"{user}-{command}-{len(world.replies)}", command, arguments)
    )
    world.perform_effects()
    return world.replies[-1]


def log(world: CoordinatorWorld) -> list[tuple[str, str, str, int]]:
    entries = ask(world, "eve", "audit").body.entries
    return [(entry.user, entry.verb, entry.what, entry.times) for entry in entries]


def test_each_role_may_send_only_its_permitted_requests(world: CoordinatorWorld):
    assert ask(world, "ben", "job.submit", spec=SPEC).exit_code == 0
    assert ask(world, "eve", "job.status", job="digits").exit_code == 0
    for user, command, arguments, expected in (
        (
            "eve",
            "job.submit",
            {"spec": {**SPEC, "name": "two"}},
            "job.submit needs the role submit; operator 'eve' has read",
        ),
        ("ben", "node.drain", {"node": "pi-1"}, "node.drain needs the role admin; operator 'ben' has submit"),
        ("mallory", "ping", {}, "user 'mallory' is not an operator of this fleet"),
        ("pi-1", "job.list", {}, "'pi-1' is a node, and nodes may not send requests to the coordinator"),
    ):
        reply = ask(world, user, command, **arguments)
        assert reply.exit_code == 4 and expected in reply.error, reply.error
        assert "\n" not in reply.error
    assert ask(world, "ada", "job.submit", spec={**SPEC, "name": "hers"}).exit_code == 0
    assert "may change its own jobs only" in ask(world, "ben", "job.cancel", job="hers").error
    assert ask(world, "ben", "job.cancel", job="digits").exit_code == 0
    assert ask(world, "ada", "node.drain", node="pi-1").exit_code == 0


def test_only_its_owner_or_an_admin_pauses_resumes_and_removes_a_job(world: CoordinatorWorld):
    ask(world, "ada", "job.submit", spec=SPEC)
    for command in ("job.pause", "job.resume", "job.cancel", "job.rm"):
        assert "needs the role submit" in ask(world, "eve", command, job="digits").error
        assert "its own jobs only" in ask(world, "ben", command, job="digits").error
        assert [ask(world, "ada", command, id=command, job="digits").exit_code for _ in range(2)] == [0, 0], (
            "fogctl may repeat a request"
        )
        assert log(world)[-3:] == [(user, command, "digits", 1) for user in ("eve", "ben", "ada")]
    assert ask(world, "ada", "job.rm", job="digits").exit_code == 2


def test_removing_a_node_deletes_its_record_unless_the_configuration_has_it():
    world = CoordinatorWorld(operators=ROLES, nodes={"pi-1": NodeRecord("fog", "home")})
    for node, stays in (("pi-1", True), ("pi-2", False)):
        ask(world, "ada", "node.set", node=node, tier="thing", site="home")
        assert "needs the role admin" in ask(world, "ben", "node.rm", node=node).error
        assert [ask(world, "ada", "node.rm", id=node, node=node).body.admitted for _ in range(2)] == [stays, stays]
    world.kill_core()
    world.start_core()
    records = world.core.node_table.records
    assert (records.get("pi-1").tier, records.get("pi-2")) == ("thing", None)


def test_no_operator_becomes_a_node_by_mistake(world: CoordinatorWorld):
    for name in ("ada", "ben"):
        reply = ask(world, "ada", "node.set", node=name, tier="edge", site="home")
        assert (reply.exit_code, "is the user of an operator" in reply.error) == (2, True)
    assert ask(world, "ben", "job.list").exit_code == 0


def test_changes_and_refusals_are_logged_and_reading_is_not(world: CoordinatorWorld):
    ask(world, "ada", "node.drain", id="same", node="pi-1", undo=False)
    ask(world, "ada", "node.drain", id="same", node="pi-1", undo=False)  # fogctl repeats what is not answered in time
    ask(world, "ada", "job.list")
    for job in ("a", "b", "c"):
        ask(world, "eve", "job.cancel", job=job)
    ask(world, "ada", "job.cancel", job="nosuch")
    expected = [("ada", "node.drain", "pi-1", 1), ("eve", "job.cancel", "a", 3), ("ada", "job.cancel", "nosuch", 1)]
    assert log(world) == expected
    world.kill_core()
    world.start_core()
    assert [entry[:3] for entry in log(world)] == [entry[:3] for entry in expected]


def test_the_log_names_the_job_that_was_made(world: CoordinatorWorld):
    for user in ("ben", "ada"):  # the failed try of another user keeps its name
        assert ask(world, user, "job.submit", spec=SPEC).exit_code == 0
        made = world.replies[-1].body.job
        assert ask(world, "ada", "job.cancel", job=made, keep=False).exit_code == 0
    assert [what for _, command, what, _ in log(world) if command == "job.submit"] == ["digits", "digits-2"]


def test_a_request_with_the_id_of_another_is_logged_all_the_same():
    trail = AuditTrail((), EffectQueue())
    asked = [("node.drain", "pi-1"), ("node.drain", "pi-1 undo=True"), ("node.drain", "pi-1"), ("job.cancel", "digits")]
    for command, what in asked:
        trail.record_change(0.0, "ada", "r1", command, what)
    assert [(entry.verb, entry.what) for entry in trail.last_entries(10)] == asked


def test_repeated_refusals_do_not_push_entries_out_of_the_audit_log(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(audit, "MAX_ENTRIES", 10)
    trail = AuditTrail((), out := EffectQueue())
    trail.record_change(0.0, "ada", "r1", "node.drain", "pi-1")
    writes = 0
    for number in range(1000):
        trail.record_refusal(number / 100, "mallory", "job.cancel", f"job-{number}\x1b[2J", "no")
        writes += len(out.take())
    assert writes <= 11
    drained, refused = trail.last_entries(100)
    assert (drained.user, refused.times, refused.what) == ("ada", 1000, "job-0\N{REPLACEMENT CHARACTER}[2J")


def test_the_log_is_bounded_in_memory_and_in_the_journal(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(audit, "MAX_ENTRIES", 10)
    trail, table = AuditTrail((), out := EffectQueue()), {}
    for number in range(35):
        trail.record_change(number, "ada", f"r{number}", "node.drain", f"pi-{number}")
        (row,) = out.take()[0].rows
        assert row.body is not None
        table[row.key] = row.body
    assert [entry.what for entry in trail.last_entries(100)] == [f"pi-{number}" for number in range(25, 35)]
    assert AuditTrail(map(DECODERS["audit"], table.values()), out).last_entries(100) == trail.last_entries(100)


def test_unknown_commands_share_one_audit_entry(world: CoordinatorWorld):
    for number in range(20):
        ask(world, "mallory", f"verb-{number}")
    assert [(user, command, times) for user, command, _, times in log(world)] == [("mallory", "unknown", 20)]


def test_an_open_fleet_requires_no_role():
    world = CoordinatorWorld(FakeNode("pi-1"))
    world.run(1.0)
    assert ask(world, "anybody", "node.drain", node="pi-1").exit_code == 0
