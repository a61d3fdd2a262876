"""Registry records of every format version are read without loss, and those of an unknown one are left alone.

The folders in registry/ are `files/` of real coordinators: commit 12d71a1 (v2) and release 0.1.0 (v2-0.1.0). Version 1
had no registry. They hold results of jobs, a tag, exports, a pushed file, a module and a removed version. Never write
them again with a later release.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import onnxruntime
import pytest

from fog_common.compat.formats import FORMAT, FormatError
from fog_common.errors import ConfigError
from fog_common.files.folder import FolderFileStore
from fog_common.wire.api.models import ModelVersion
from fog_coordinator.api import models
from fog_coordinator.core import Core
from fog_coordinator.registry.registry import MAX_TOMBSTONES
from fog_coordinator.shell.journal import Journal
from fog_coordinator.state.effects import EraseFiles, JournalRecord, JournalRow
from fog_learning.serving.export.source import export_source

HERE = Path(__file__).parent
YEAR_S = 3e7


@contextmanager
def coordinator(folder: Path) -> Iterator[Core]:
    """A core on a state folder. On leaving, a year passes, and its rows and deletions reach the disk."""
    with closing(Journal.in_folder(folder)) as journal:
        core = Core("c", journal.load(), files=FolderFileStore.in_state_dir(folder))
        yield core
        for now in (0.0, YEAR_S):
            core.files.sweep(now)
        for effect in core.take_effects():
            if isinstance(effect, JournalRecord):
                journal.write(effect.rows, 0.0)
            elif isinstance(effect, EraseFiles):
                core.files.erase(YEAR_S, effect)


def restore(name: str, folder: Path) -> dict[tuple[str, int], bytes]:
    """Make a state folder of the recorded files, with the same records in its journal, and return these."""
    shutil.copytree(HERE / "registry" / name, folder / "files")
    bodies = {
        (path.name.split(".")[0], int(path.name.split(".")[1])): path.read_bytes()
        for path in (folder / "files/versions").iterdir()
    }
    write_rows(folder, bodies)
    return bodies


def write_rows(folder: Path, bodies: dict[tuple[str, int], bytes]) -> None:
    with closing(Journal(f"sqlite:///{folder}/journal.sqlite")) as journal:
        journal.write(tuple(JournalRow("versions", key, body) for key, body in bodies.items()), 0.0)


def records(folder: Path) -> list[dict[Any, bytes]]:
    """[rows, copies], each by (name, number)."""
    with closing(Journal.in_folder(folder)) as journal:
        tables = journal.load()
    return [dict(tables["versions"]), dict(tables["version_copies"])]


def assert_holds(found: Any, stored: Any, where: str) -> None:
    """Every stored value is there under its name; a later release may add fields."""
    if isinstance(stored, dict):
        for key, value in stored.items():
            assert key in found, f"{where}.{key} is lost"
            assert_holds(found[key], value, f"{where}.{key}")
    elif isinstance(stored, list):
        for at, (ours, value) in enumerate(zip(found, stored, strict=True)):
            assert_holds(ours, value, f"{where}[{at}]")
    else:
        assert found == stored, where


@pytest.mark.parametrize("name", ["v2", "v2-0.1.0"])
def test_records_of_version_2_lose_no_field_and_are_not_rewritten(name: str, tmp_path: Path):
    bodies = restore(name, tmp_path)
    with coordinator(tmp_path) as core:
        assert not core.models.problems()
        for key, body in bodies.items():
            assert_holds(
                json.loads(msgspec.json.encode(core.models.get(*key))),
                json.loads(body)["version"],
                f"{key[0]}:{key[1]}",
            )
        assert core.models.was_removed("plants", 3)
        assert core.models.resolve("plants:stable").number == 1
    assert records(tmp_path) == [bodies, bodies]
    assert all(core.files.has(file) for version in core.models for file in version.files)


@pytest.mark.parametrize("name", ["v2", "v2-0.1.0"])
def test_a_model_stored_in_format_2_is_exported_and_gives_the_recorded_outputs(name: str, tmp_path: Path):
    restore(name, tmp_path)
    recorded, files = (
        json.loads((HERE / "results" / name / "answers.json").read_text())["plants.safetensors"],
        FolderFileStore.in_state_dir(tmp_path),
    )
    with coordinator(tmp_path) as core:
        version = core.models.resolve("plants:1")
    again = export_source(files.path(version.source.digest).read_bytes(), version.card)
    again.write(files.folder)
    for export in (version.exports["float32"], again.export):
        session = onnxruntime.InferenceSession(str(files.path(export.whole.digest)))
        np.testing.assert_allclose(
            session.run(None, {"input": np.float32(recorded["rows"])})[0], recorded["outputs"], atol=1e-4
        )


def test_a_changed_record_gets_the_current_format_and_keeps_its_fields(tmp_path: Path):
    before = json.loads(restore("v2", tmp_path)["plants", 2])
    with coordinator(tmp_path) as core:
        core.models.set_tags(core.models.resolve("plants:2"), ("new",))
    for bodies in records(tmp_path):
        expected = {
            "format": FORMAT,
            "revision": before["revision"] + 1,
            "version": {**before["version"], "tags": ["new"]},
        }
        assert_holds(json.loads(bodies["plants", 2]), expected, "plants:2")


@pytest.mark.parametrize("format_version", [FORMAT + 1, "next", None])
@pytest.mark.parametrize("where", ["row", "copy", "both"])
def test_a_record_of_an_unknown_format_is_refused_and_left_intact(where: str, format_version: object, tmp_path: Path):
    """With the other of row and copy still readable, as after the restore of an older journal."""
    body = json.dumps({"format": format_version, "revision": 0, "model": "in another form"}).encode()
    restore("v2", tmp_path)
    if where != "copy":
        write_rows(tmp_path, {("views", 1): body})
    if where != "row":
        (tmp_path / "files/versions/views.1.json").write_bytes(body)
    files = FolderFileStore.in_state_dir(tmp_path)
    files.put(b"named only by the unknown record")
    before, names = [bodies["views", 1] for bodies in records(tmp_path)], set(files.names())
    message = (
        f"the record of model views:1 has format version {format_version!r}, "
        f"and this foglearn reads versions 1 to {FORMAT}"
    )
    with coordinator(tmp_path) as core:
        for reference in ("views", "views:1", "views:stable"):
            with pytest.raises(ConfigError, match=message):
                core.models.resolve(reference)
        with pytest.raises(FormatError, match=message):
            models.remove(core, "operator", "views:1")
        assert message in core.models.problems()[0]
        assert core.models.resolve("plants").number == 2
        version = ModelVersion(name="views", source=core.models.resolve("plants").source)
        assert core.models.add(version).number == 2
        for _ in range(MAX_TOMBSTONES + 2 if (where, format_version) == ("both", FORMAT + 1) else 0):
            core.models.remove("views", core.models.add(version).number)
    assert ([bodies["views", 1] for bodies in records(tmp_path)], set(files.names())) == (before, names)
