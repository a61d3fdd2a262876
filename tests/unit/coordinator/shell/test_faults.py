"""An internal error costs one message, job or journal row. The coordinator and all other jobs go on."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from fog_common.bus.base import Connected, Received
from fog_common.system.inbox import Inbox
from fog_common.wire import topics
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Announce, ControlMessage, Heartbeat, Profile, Reply, Request
from fog_coordinator.core import Core
from fog_coordinator.jobs.reconcile import Reconciler
from fog_coordinator.security.refused_senders import QUARANTINE_AFTER_FAULTS, QUARANTINE_S
from fog_coordinator.shell.internal_errors import MAX_FAULTS_PER_JOB, MAX_TRACEBACK_LINES
from fog_coordinator.shell.journal import Journal
from fog_coordinator.shell.result_folder import ResultFolder
from fog_coordinator.shell.service import InboxItem, Service
from fog_coordinator.state.effects import JournalRow, JournalTables
from fog_coordinator.state.jobs.job import Job

SPEC = {"method": {"name": "fedavg"}, "model": {"name": "mlp"}}


class ServiceHarness:
    """A coordinator's service whose event loop the test drives, with two nodes."""

    def __init__(self, folder: Path) -> None:
        self.now, self.published, self.journal, self.cores_created = (
            1000.0,
            list[ControlMessage](),
            Journal.in_folder(folder),
            0,
        )
        self.asked = 0
        bus: Any = self
        core = self.begin(self.journal.load())
        self.service = Service(
            "main",
            core=core,
            make_core=self.begin,
            journal=self.journal,
            results=ResultFolder(folder / "results"),
            start_model_check=lambda _: None,
            bus=bus,
            inbox=Inbox(),
            clock=lambda: self.now,
        )
        self.step(Connected())
        self.announce_nodes()

    def begin(self, tables: JournalTables) -> Core:
        self.cores_created += 1
        self.core = Core(f"c{self.cores_created}", tables)
        return self.core

    def publish(self, topic: str, payload: bytes, qos: int = 0, retain: bool = False) -> None:
        self.published.append(messages.decode(payload))

    def announce_nodes(self) -> None:
        for name, tier, site in (("cloud-1", "cloud", "cloud"), ("pi-1", "edge", "home")):
            self.receive(name, Announce(name, "n", Profile(tier, site, memory_free_bytes=1 << 30)))
            self.receive(name, Heartbeat(name, "n"))

    def step(self, *items: InboxItem) -> None:
        for item in items:
            self.service._handle(item, self.now)
        self.service._run_timers(self.now)
        self.service._commit_and_perform(self.now)

    def receive(self, sender: str, message: ControlMessage) -> None:
        self.step(Received(topics.to_coordinator("main", sender), messages.encode(message)))

    def ask(self, command: str, **arguments: Any) -> Reply:
        topic = topics.REQUEST.format(fleet="main", sender="ada", kind="request~s1")
        self.asked += 1
        self.step(Received(topic, messages.encode(Request(f"r{self.asked}", command, arguments))))
        return next(message for message in reversed(self.published) if isinstance(message, Reply))

    def wait(self, seconds: float) -> None:
        for _ in range(int(seconds / 0.5)):
            self.now += 0.5
            self.step()


@pytest.fixture
def harness(tmp_path: Path) -> Any:
    harness = ServiceHarness(tmp_path)
    yield harness
    harness.journal.close()


def break_method(monkeypatch: pytest.MonkeyPatch, owner: type, name: str, when: Callable[..., bool]) -> None:
    """A method of the core, or of a part of it, that raises half way."""
    original = getattr(owner, name)

    def failing(core: Any, *arguments: Any) -> Any:
        job = next((argument for argument in arguments if isinstance(argument, Job)), None)
        if when(*arguments):
            if job is not None:
                job.view += 1000
            raise ZeroDivisionError("a fault\n" * 100)
        return original(core, *arguments)

    monkeypatch.setattr(owner, name, failing)


def test_a_job_that_cannot_be_handled_fails_and_the_others_go_on(
    harness: ServiceHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    assert not harness.ask("job.submit", spec={"name": "bad", **SPEC}).exit_code
    assert not harness.ask("job.submit", spec={"name": "good", **SPEC}).exit_code
    break_method(monkeypatch, Reconciler, "reconcile", lambda now, job, *_: job.id == "bad")
    for _ in range(4 * MAX_FAULTS_PER_JOB):
        harness.wait(2.0)
        harness.announce_nodes()
    bad = harness.core.job_table["bad"].job
    assert (bad.state, bad.reason.startswith("internal error in the coordinator: ZeroDivisionError")) == (
        "failed",
        True,
    ), bad.reason
    assert bad.view < 1000, "nothing is left of the half change"
    assert harness.core.job_table["good"].job.state == "preparing" and harness.core.validate_state() == []
    assert max(len(record.getMessage().splitlines()) for record in caplog.records) <= MAX_TRACEBACK_LINES + 1


def test_a_sender_whose_messages_cause_internal_errors_is_quarantined(
    harness: ServiceHarness, monkeypatch: pytest.MonkeyPatch
):
    break_method(monkeypatch, Core, "on_heartbeat", lambda now, beat: beat.node == "pi-1")
    for _ in range(QUARANTINE_AFTER_FAULTS + 2):
        harness.receive("pi-1", Heartbeat("pi-1", "n"))
    assert harness.service.rejected["quarantined"] >= 2
    assert "is ignored for" in harness.ask("node.show", node="pi-1").body["note"]
    begun = harness.cores_created
    harness.receive("pi-1", Heartbeat("pi-1", "n"))
    assert harness.cores_created == begun
    harness.now += QUARANTINE_S
    monkeypatch.undo()
    harness.announce_nodes()
    assert {node.node for node in harness.core.node_table if node.online} == {"cloud-1", "pi-1"}


def test_a_job_that_breaks_several_nodes_messages_fails_without_quarantining_them(
    harness: ServiceHarness, monkeypatch: pytest.MonkeyPatch
):
    assert not harness.ask("job.submit", spec={"name": "bad", **SPEC}).exit_code
    harness.wait(2.0)
    original = Core.on_heartbeat

    def on_heartbeat(core: Core, now: float, beat: Heartbeat) -> None:
        job = core.job_table["bad"].job
        if job.state == "preparing":
            raise ZeroDivisionError
        original(core, now, beat)

    monkeypatch.setattr(Core, "on_heartbeat", on_heartbeat)
    for _ in range(MAX_FAULTS_PER_JOB + 1):
        harness.receive("pi-1", Heartbeat("pi-1", "n"))
        harness.receive("cloud-1", Heartbeat("cloud-1", "n"))
    assert harness.core.job_table["bad"].job.state == "failed"
    assert "quarantined" not in harness.service.rejected


def test_a_request_that_causes_an_internal_error_is_answered_with_the_error(
    harness: ServiceHarness, monkeypatch: pytest.MonkeyPatch
):
    break_method(monkeypatch, Core, "add_job", lambda *_: True)
    for _ in range(2 * QUARANTINE_AFTER_FAULTS):
        reply = harness.ask("job.submit", spec={"name": "digits", **SPEC})
        assert (reply.exit_code, reply.error.startswith("internal error in the coordinator: ZeroDivisionError")) == (
            1,
            True,
        )
    monkeypatch.undo()
    assert not harness.ask("job.submit", spec={"name": "digits", **SPEC}).exit_code


def test_rows_that_cannot_be_read_are_left_out_kept_and_shown(tmp_path: Path):
    first = ServiceHarness(tmp_path)
    first.ask("job.submit", spec={"name": "good", **SPEC})
    bad = (
        ("jobs", ("bad",)),
        ("rounds", ("good", 3)),
        ("log", ("good", 400)),
        ("counts", ("good",)),
        ("nodes", ("pi-9",)),
    )
    first.journal.write(tuple(JournalRow(table, key, b"\x93\x01\x02") for table, key in bad), first.now)
    first.journal.close()
    again = ServiceHarness(tmp_path)
    assert again.core.job_table.names == {"good"} and {node.node for node in again.core.node_table} == {
        "cloud-1",
        "pi-1",
    }
    assert len([line for line in again.ask("ping").body["troubles"] if "cannot be read" in line]) == len(bad)
    assert (("bad",), b"\x93\x01\x02") in again.journal.load()["jobs"]
    again.journal.close()


def test_a_job_whose_check_raises_does_not_keep_the_others_from_loading(harness: ServiceHarness):
    harness.ask("job.submit", spec={"name": "good", **SPEC})

    def check(spec: Any) -> Any:
        raise KeyError("of a former version")

    core = Core("c", harness.journal.load(), check=check)
    assert core.job_table["good"].job.state == "failed" and "KeyError" in core.job_table["good"].job.reason


def test_a_deep_job_file_is_refused_in_one_line(harness: ServiceHarness):
    deep: dict[str, Any] = {}
    for _ in range(150):
        deep = {"a": deep}
    reply = harness.ask("job.submit", spec={"name": "digits", **SPEC, "more": deep})
    assert reply.exit_code == 2 and "nested deeper than" in reply.error and "\n" not in reply.error
