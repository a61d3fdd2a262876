"""No model is lost with the journal: a real journal and folder under a core."""

from __future__ import annotations

from pathlib import Path

import pytest

from fog_common.errors import ConfigError
from fog_common.files.folder import FolderFileStore
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.control.messages import Request
from fog_coordinator.core import Core
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.registry.registry import MAX_TOMBSTONES
from fog_coordinator.shell.journal import Journal
from fog_coordinator.shell.result_folder import ResultFolder
from fog_coordinator.state.effects import EraseFiles, JournalRecord, JournalRow

YEAR_S = 3e7


class Lifetime:
    """A coordinator from its start to `end`, a year later."""

    def __init__(self, folder: Path) -> None:
        self.journal, self.files = Journal.in_folder(folder), FolderFileStore.in_state_dir(folder)
        self.core = Core("c", self.journal.load(), files=self.files)
        self.models = self.core.models

    def add(self, content: bytes) -> ModelVersion:
        return self.models.add(ModelVersion(name="m", source=self.files.put(content)))

    def end(self) -> set[bytes]:
        """The files that are left."""
        for now in (0.0, YEAR_S):
            self.core.files.sweep(now)
        for effect in self.core.take_effects():
            if isinstance(effect, JournalRecord):
                self.journal.write(effect.rows, 0.0)
            elif isinstance(effect, EraseFiles):
                self.core.files.erase(YEAR_S, effect)
        self.journal.close()
        return {self.files.path(name).read_bytes() for name in self.files.names()}


def damage_row(folder: Path) -> None:
    journal = Journal(f"sqlite:///{folder}/journal.sqlite")
    journal.write((JournalRow("versions", ("m", 1), b"\xff"),), 0.0)
    journal.close()


@pytest.mark.parametrize("loss", ["new journal", "older journal", "row", "copy", "copies"])
def test_versions_tags_and_numbers_survive_the_loss_of_the_journal_or_its_copies(tmp_path: Path, loss: str):
    journal, copies = tmp_path / "journal.sqlite", tmp_path / "files/versions"
    life = Lifetime(tmp_path)
    first, _ = life.add(b"1"), life.add(b"2")
    life.end()
    older = journal.read_bytes()
    life = Lifetime(tmp_path)
    life.add(b"3")
    life.models.remove("m", life.add(b"4").number)
    life.models.remove("m", 2)
    life.models.set_tags(first, ("stable",))
    versions = list(life.models)
    assert life.end() == {b"1", b"3"}
    {
        "new journal": journal.unlink,
        "older journal": lambda: journal.write_bytes(older),
        "row": lambda: damage_row(tmp_path),
        "copy": lambda: (copies / "m.1.json").write_text("{"),
        "copies": lambda: copies.rename(tmp_path / "gone"),
    }[loss]()
    life = Lifetime(tmp_path)
    assert (list(life.models), life.add(b"5").number, life.end()) == (versions, 5, {b"1", b"3", b"5"})
    tables = life.journal.load()
    life.journal.close()
    assert tables["versions"] == tables["version_copies"]


def test_no_file_is_deleted_while_a_version_record_cannot_be_read(tmp_path: Path):
    life = Lifetime(tmp_path)
    life.add(b"1")
    life.end()
    damage_row(tmp_path)
    (tmp_path / "files/versions/m.1.json").write_text("{")
    life = Lifetime(tmp_path)
    with pytest.raises(ConfigError, match="record of model m:1 cannot be read"):
        life.models.resolve("m")
    assert (life.add(b"2").number, life.end()) == (2, {b"1", b"2"})
    life = Lifetime(tmp_path)
    request_dispatch.handle_request(life.core, 0.0, "ada", "s", Request("r", "model.rm", {"model": "m:1"}))
    assert life.end() == {b"2"}


def test_a_copy_that_the_disk_refused_is_written_with_the_next_rows(tmp_path: Path):
    journal = Journal.in_folder(tmp_path)
    (tmp_path / "files").touch()
    journal.write((JournalRow("versions", ("m", 1), b"{}"),), 0.0)
    (tmp_path / "files").unlink()
    journal.write((), 0.0)
    journal.close()
    assert (tmp_path / "files/versions/m.1.json").read_text() == "{}"


def test_records_of_removed_versions_do_not_pile_up():
    core = Core("c")
    for _ in range(2 * MAX_TOMBSTONES):
        core.models.remove("m", core.models.add(ModelVersion(name="m", source=core.files.store.put(b""))).number)
    (record,) = core.take_effects()
    assert [row.key[1] for row in record.rows if row.body] == [*range(MAX_TOMBSTONES, 2 * MAX_TOMBSTONES + 1)]


def test_a_result_is_a_link_to_its_version_or_else_a_copy(tmp_path: Path):
    files, results = FolderFileStore.in_state_dir(tmp_path), ResultFolder(tmp_path / "results")
    digest = files.put(b"weights").digest
    results.save("a", b"weights", {}, digest)
    results.save("b", b"other", {}, "0" * 64)
    assert files.path(digest).samefile(results.folder / "a.safetensors")
    results.delete("a")
    assert (files.path(digest).read_bytes(), (results.folder / "b.safetensors").read_bytes()) == (b"weights", b"other")
