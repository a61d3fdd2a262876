"""A coordinator whose disk is full, and later has space again."""

from __future__ import annotations

import errno
import sqlite3
from pathlib import Path
from types import SimpleNamespace

import pytest

from fog_common.errors import ConfigError
from fog_common.identity.keys import generate_key
from fog_common.wire.api.requests import (
    DrainNode,
    ListJobs,
    ListModels,
    ListNodes,
    ListOperators,
    Ping,
    ReadAudit,
    ReadJob,
    ReadTop,
    RevokeNode,
    RevokeOperators,
    SubmitJob,
)
from fog_common.wire.control.messages import Desired, Identify, Reply
from fog_coordinator.shell import journal
from fog_coordinator.shell.service import RETRY_S
from support.coordinator_host import CoordinatorHost


def job(name: str) -> SubmitJob:
    return SubmitJob({"name": name, "method": {"name": "fedavg"}, "model": {"name": "mlp"}})


def jobs(machine: CoordinatorHost) -> list[str]:
    return [each.job for each in machine.ask(ListJobs()).body.jobs]


@pytest.mark.parametrize("restart", [False, True])
def test_reads_go_on_and_changes_are_refused_until_there_is_room(machine: CoordinatorHost, restart: bool):
    machine.start()
    machine.announce("pi-1")
    machine.ask(job("first"))
    machine.fill_disk()
    if restart:
        machine.start()
    machine.published.clear()
    full = f"the disk of the coordinator's journal {machine.journal_file} is full"
    for request in (job("second"), DrainNode("pi-1")):
        reply = machine.ask(request)
        assert reply.exit_code == 4 and f"{request.command} was not done: {full}" in reply.error
    machine.wait(RETRY_S)
    machine.announce("pi-1")
    assert jobs(machine) == ["first"]
    assert [entry.what for entry in machine.ask(ReadAudit()).body.entries] == ["first"]
    assert [(node.state, node.draining) for node in machine.ask(ListNodes()).body.nodes] == [("online", False)]
    assert not machine.ask(ReadTop()).error and not machine.ask(ListModels()).error
    assert full in machine.ask(Ping()).body.disk and full in machine.ask(ReadJob("first")).body.problems[0]
    assert full in machine.service._scrape(machine.now, False).problems[0]
    for _ in range(25):
        machine.wait(1.0)
    assert machine.ask(ListNodes()).body.nodes[0].state == "offline"
    assert {type(message) for message in machine.published} <= {Reply, Identify}
    machine.fill_disk(False)
    machine.wait(RETRY_S)
    assert any(isinstance(message, Desired) for message in machine.announce("pi-1"))
    assert (machine.ask(Ping()).body.disk, machine.ask(job("third")).error) == ("", "")
    machine.start()
    assert jobs(machine) == ["third", "first"]


def test_an_enrolment_token_is_not_spent_while_the_journal_cannot_be_written(machine: CoordinatorHost):
    machine.start()
    invitation = machine.invite("pi-1")
    machine.fill_disk()
    answer = machine.join(invitation, generate_key())
    assert (answer.refusal, answer.certificate) == ("cannot_store", b"")
    machine.fill_disk(False)
    machine.wait(RETRY_S)
    assert machine.join(invitation, generate_key()).refusal is None


def test_a_journal_that_cannot_even_be_read_is_not_shown_as_an_empty_one(
    machine: CoordinatorHost, monkeypatch: pytest.MonkeyPatch
):
    machine.start()
    machine.ask(job("first"))
    machine.fill_disk()
    with monkeypatch.context() as patch:
        patch.setattr(journal, "_load", lambda connection: connection.exec_driver_sql("SELECT * FROM gone"))
        machine.ask(job("second"))
    assert "job.list was not done" in machine.ask(ListJobs()).error and machine.ask(Ping()).body.disk
    machine.fill_disk(False)
    machine.wait(RETRY_S)
    assert jobs(machine) == ["first"]


def test_a_result_without_room_is_named_and_holds_nothing_else_back(
    machine: CoordinatorHost, monkeypatch: pytest.MonkeyPatch
):
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    machine.start()
    machine.ask(job("first"))
    result, tried = SimpleNamespace(job="first", history=(), metrics={}, reason=""), []
    received = SimpleNamespace(result=result, digest="", kept_models={}, weights=b"w")
    monkeypatch.setattr(machine.service._results, "save", refuse)
    monkeypatch.setattr(machine.service._exchange, "on_result", lambda now, received: tried.append(received))
    machine.service._store_result(machine.now, received, ())
    assert "the result of first cannot be stored" in machine.ask(ReadJob("first")).body.problems[0]
    assert not machine.ask(job("second")).error
    machine.wait(RETRY_S)
    assert (tried, machine.ask(Ping()).body.disk) == ([received], "")


@pytest.mark.parametrize("name", ["ca.crt", "ca.key", "coordinator.crt", "coordinator.key"])
def test_an_emptied_key_or_certificate_of_the_coordinator_is_named_and_never_replaced(
    machine: CoordinatorHost, name: str
):
    path: Path = machine.identities.folder / name
    path.write_text("")
    with pytest.raises(ConfigError, match=name):
        machine.start()
    assert path.read_text() == ""


@pytest.mark.parametrize("committed", [False, True])
def test_a_database_connection_lost_once_loses_no_change_and_keeps_the_core(
    machine: CoordinatorHost, monkeypatch: pytest.MonkeyPatch, committed: bool
):
    machine.start()
    nonce, dialect = machine.ask(Ping()).body.nonce, machine.service._journal._engine.dialect

    def lose(connection: sqlite3.Connection) -> None:
        patch.undo()
        if committed:  # only the server's answer is lost
            connection.commit()
        raise sqlite3.ProgrammingError("Cannot operate on a closed database.")

    with monkeypatch.context() as patch:
        patch.setattr(dialect, "do_commit", lose)
        assert machine.ask(job("first")).error == ""
    assert machine.ask(Ping()).body.nonce == nonce
    machine.start()
    assert jobs(machine) == ["first"]


@pytest.mark.parametrize("fills_again", [False, True])
def test_a_revocation_holds_at_once_and_is_stored_when_there_is_room(machine: CoordinatorHost, fills_again: bool):
    machine.start()
    machine.announce("pi-1")
    machine.fill_disk()
    for name, request in {"ben": RevokeOperators(("ben",), force=True), "pi-1": RevokeNode("pi-1")}.items():
        reply = machine.ask(request)
        assert reply.exit_code == 4 and f"refuses {name} from now on, but cannot store that" in reply.error
    if fills_again:  # there was room for a moment, but not for the revocations
        machine.service._rebuild_core(machine.now)
    machine.wait(RETRY_S)
    assert "was revoked" in machine.service._core.operators.refusal("ben", "job.list", "read")
    assert machine.service._core.revocations.unstored.keys() == {"ben", "pi-1"}
    machine.fill_disk(False)
    machine.wait(RETRY_S)
    machine.start()
    assert [each.name for each in machine.ask(ListOperators()).body.operators if each.state == "revoked"] == ["ben"]
    assert [(node.node, node.revoked) for node in machine.ask(ListNodes()).body.nodes] == [("pi-1", True)]
    assert [entry.verb for entry in machine.ask(ReadAudit()).body.entries] == ["operator.revoke", "node.revoke"]
    machine.fill_disk()
    machine.start()
    assert machine.ask(RevokeNode("pi-1")).body.repeated
