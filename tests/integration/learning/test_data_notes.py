"""The reader's notes travel from a node's files to the user, once each, and without what must stay on the node."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

import foglearn
from fog_agent.shared import withheld_errors
from fog_agent.shared.pipe_frames import StateReport, WorkerSetup
from fog_agent.worker.core import WorkerCore
from fog_agent.worker.effects import RecordWithheldError
from fog_agent.worker.hosting import PreparedJob
from fog_common.bus.base import BrokerConfig
from fog_common.disclosure import RUN_CHECK_HINT
from fog_common.privacy.budget import PrivacyBudget
from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.wire.control.messages import DesiredJob, Placement, WorkerState
from fog_common.wire.control.preflight_findings import ClassSet
from fog_common.wire.data.notes import MAX_NOTES
from fog_coordinator.state.jobs.job_notes import TOO_MANY_NOTES
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.disk import JobDisk
from support.stand_ins import CoordinatorWorld, FakeNode

JOB: dict[str, Any] = {
    "method": {"name": "fedavg"},
    "model": {"name": "mlp", "hidden": [], "classes": 2, "input_shape": [2]},
    "data": {"name": "log", "local": True, "scale": "none"},
    "train": {"rounds": 2},
    "evaluation": {"where": "federated"},
}
CODE_NOTE = "/data/log.csv: -9999 in column a looks like an error code; set data.format.missing: [-9999]"


def write_log(folder: Path, separator: str = ",") -> None:
    rows = [("a", "b", "label"), *((row * 7 % 11, row * 5 % 13, row % 2) for row in range(60))]
    (folder / "log").mkdir()
    (folder / "log" / "log.csv").write_text("".join(separator.join(map(str, row)) + "\n" for row in rows))


def worker_notes(
    folder: Path, notes: list[str], spec: dict[str, Any] | None = None, **setup: Any
) -> tuple[tuple[str, ...], list[str]]:
    """Return the notes that a worker reports if its reader has made these, and the texts that it keeps on the node."""

    class Backend(TorchBackend):
        @property
        def notes(self) -> dict[int, tuple[str, ...]]:
            return {0: tuple(notes)}

    job = job_from({"name": "log", **JOB})
    backend = Backend(job, {"trainer-0": 0}, 1, {"log": str(folder / "log")}, env={})
    assert backend.preflight() == []
    core = WorkerCore(WorkerSetup("pi-1", "home", "edge", "main", BrokerConfig(), "", "log", 1, **setup), 0.0)
    core.on_assign(0.0, DesiredJob("log", spec or {}, Placement("log", 1, "", ())))
    core.on_prepared(0.0, PreparedJob(job, backend, JobDisk({}, []), CheckpointIndex()))
    core.on_timer(10.0)
    effects = core.take()
    report = next(effect.state for effect in reversed(effects) if isinstance(effect, StateReport))
    classes = msgspec.msgpack.decode(msgspec.msgpack.encode(report), type=WorkerState).classes
    assert classes is not None
    return classes.notes, [effect.text for effect in effects if isinstance(effect, RecordWithheldError)]


def test_an_unsealed_job_sends_a_note_without_its_values_and_keeps_it_on_the_node(tmp_path: Path) -> None:
    write_log(tmp_path)
    harmless = "/data/log.csv: 3 lines are left out"
    sent, kept = worker_notes(tmp_path, [CODE_NOTE, harmless])
    assert sent == (f"{CODE_NOTE.replace('-9999', '…')}; {RUN_CHECK_HINT}", harmless)
    assert kept == [f"note: {CODE_NOTE}"]


@pytest.mark.parametrize(
    "privacy", [{"spec": {"privacy": {"dp": {"epsilon": 1}}}}, {"privacy_budgets": {"other": PrivacyBudget(8)}}]
)
def test_a_private_job_reveals_not_even_whether_there_are_notes(tmp_path: Path, privacy: dict[str, Any]) -> None:
    write_log(tmp_path)
    sent, kept = worker_notes(tmp_path, [CODE_NOTE], **privacy)
    assert (sent, []) == worker_notes(tmp_path, [], **privacy)
    assert len(sent) == 1 and RUN_CHECK_HINT in sent[0]
    assert kept == [f"note: {CODE_NOTE}"]


def test_notes_beyond_the_limit_are_counted_and_kept_on_the_node(tmp_path: Path) -> None:
    write_log(tmp_path)
    notes = [f"column c{number} is {'very ' * 80}odd; ignore it" for number in range(MAX_NOTES + 4)]
    sent, kept = worker_notes(tmp_path, notes)
    assert sent == (*notes[: MAX_NOTES - 1], f"5 more notes are not shown; {RUN_CHECK_HINT}")
    assert len(kept) == 5


def test_notes_and_errors_do_not_crowd_each_other_out_of_the_state_folder(tmp_path: Path) -> None:
    texts = ["an error", *(f"note: number {number}" for number in range(6)), "another error"]
    for text in texts:
        withheld_errors.record(tmp_path, "log", text)
    assert {stored.error for stored in withheld_errors.read_withheld_errors(tmp_path)} == set(texts)


@dataclass
class NotingNode(FakeNode):
    notes: tuple[str, ...] = ()

    def _worker(self, name: str, incarnation: int) -> WorkerState:
        return replace(super()._worker(name, incarnation), classes=ClassSet(2, 2, notes=self.notes))


def fleet_with(*notes_by_node: list[str]) -> tuple[CoordinatorWorld, list[NotingNode]]:
    nodes = [NotingNode(f"pi-{number}", notes=tuple(notes)) for number, notes in enumerate(notes_by_node, 1)]
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), *nodes)
    world.run(1.0)
    world.submit(**JOB)
    world.run(10.0)
    return world, nodes


def test_twelve_nodes_share_a_line_and_a_note_of_one_node_survives_a_restart() -> None:
    notes = [[f"/home/pi {number}/log.csv: {number + 1} lines are left out"] for number in range(1, 13)]
    notes[6].append(CODE_NOTE)
    world, nodes = fleet_with(*notes)
    names = ", ".join(f"pi-{number}" for number in range(1, 13))
    shared, single = world.status()["notes"]
    assert shared in [f"{names}: {node.notes[0]} (on {node.name}; similar on the others)" for node in nodes]
    assert single == f"pi-7: {CODE_NOTE}"
    for node in nodes:
        node.notes = ()
    world.kill_core()
    world.start_core()
    world.run(3.0)
    assert list(world.status()["notes"]) == [shared, single]
    assert not world.status()["warnings"] and not world.status()["problems"]


def test_two_notes_of_one_kind_from_one_node_stay_two() -> None:
    world, _ = fleet_with(["/a.csv is empty", "/b.csv is empty"], ["/a.csv is empty"])
    assert list(world.status()["notes"]) == ["pi-1, pi-2: /a.csv is empty", "pi-1: /b.csv is empty"]


def test_a_node_with_too_many_notes_neither_crowds_out_others_nor_controls_the_terminal() -> None:
    world, _ = fleet_with([f"\x1b[2Jcolumn c{number}" for number in range(500)], [CODE_NOTE])
    lines = world.status()["notes"]
    assert list(lines[MAX_NOTES:]) == [f"pi-1: {TOO_MANY_NOTES}", f"pi-2: {CODE_NOTE}"]
    assert all(line.isprintable() for line in lines)


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize("local", [False, True])
def test_a_simulation_prints_a_note_once_and_its_result_has_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], local: bool
) -> None:
    write_log(tmp_path, separator=";")
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    result = foglearn.simulate({"name": "log", **JOB}, nodes=2, local=local, progress=True).result()
    assert result.notes == (f"node-1, node-2: {tmp_path}/log/log.csv: the fields are separated by semicolons",)
    assert capsys.readouterr().err.count(f"note: {result.notes[0]}\n") == 1
    saved = msgspec.json.decode(result.save(tmp_path / "out").with_suffix(".json").read_bytes())
    assert saved["status"]["notes"] == list(result.notes)


def test_a_plain_table_has_no_notes_and_a_built_in_data_set_counts_as_no_file(tmp_path: Path) -> None:
    write_log(tmp_path)
    digits = {"name": "digits", "method": {"name": "fedavg"}, "model": {"name": "mlp"}}
    for spec, expected in (({"name": "log", **JOB}, {0: ()}), (digits, {})):
        backend = TorchBackend(job_from(spec), {"trainer-0": 0}, 1, {"log": str(tmp_path / "log")}, env={})
        assert backend.preflight() == []
        assert backend.notes == expected
