"""An export that commit 3eb31fd6b stored gets today's blocks and memory estimate when it is next served."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from compat.record_3eb31fd6b import ARCHIVE
from fog_common.errors import ConfigError
from fog_common.telemetry.inference_counters import ROW_COUNTERS
from fog_common.wire.api.models import ModelVersion, files_of
from fog_common.wire.api.requests import ReadModel
from fog_common.wire.serving.deployment import EarlyExit, Export
from fog_learning.serving.export.files import ExportFiles
from support.chain import ENTRY, cut_evenly
from support.exported import export_source, small_export
from support.releases import AFTER_0_4_0
from support.serving import serving_job
from support.split import SplitWorld, is_correct_answer, picture_request

WRITE_EXPORTS = """
import msgspec, pathlib
from support.exported import export_source, small_export
folder = pathlib.Path({folder!r})
built_in = small_export(shape=(1, 12, 12), model=dict(name="cnn", exits=["c1"]))
pushed = export_source(small_export(shape=(1, 12, 12), model=dict(name="cnn")).full_model_bytes)
for name, files in dict(built_in=built_in, pushed=pushed).items():
    files.write(folder)
    (folder / name).write_bytes(msgspec.json.encode(files.export))
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("exports")
    AFTER_0_4_0.run(WRITE_EXPORTS.format(folder=str(folder)))
    return folder


def world_with(folder: Path, name: str) -> tuple[SplitWorld, Export]:
    world, export = SplitWorld(), msgspec.json.decode((folder / name).read_bytes(), type=Export)
    files = (export.whole, *files_of(export))
    world.coordinator.add_export("m", export, [(folder / file.digest).read_bytes() for file in files])
    return world, export


def stored_export(world: SplitWorld) -> Export:
    return world.coordinator.ask(ReadModel("m")).version.exports["float32"]


def test_a_pushed_file_gets_blocks_and_answers_along_a_chain(folder: Path) -> None:
    world, old = world_with(folder, "pushed")
    world.submit(world.job("b1"))
    world.settle()
    new = stored_export(world)
    assert not old.blocks and (new.whole, new.signature) == (old.whole, old.signature)
    assert new.memory == export_source((folder / old.whole.digest).read_bytes()).export.memory != old.memory
    assert world.cut().taken.startswith("b1 on pi-1, b2")
    assert is_correct_answer(picture_request(), world.infer("pi-1", picture_request()))


def test_named_blocks_and_side_heads_stay(folder: Path) -> None:
    world, old = world_with(folder, "built_in")
    world.submit(world.job("c1"))
    world.settle()
    new = stored_export(world)
    assert new.cutting and list(new.borders) == list(old.borders) and new.exits == old.exits != {}
    assert new.borders["c1"].tensor.name == old.borders["c1"].tensor.name


@pytest.mark.parametrize("threshold", [1.0, 0.0])
def test_the_stored_blocks_and_side_heads_still_run_along_a_chain(folder: Path, threshold: float) -> None:
    """A job that runs during the upgrade keeps them."""
    old = msgspec.json.decode((folder / "built_in").read_bytes(), type=Export)
    assert not any(each.crossing or each.memory for each in old.borders.values())
    stored = ExportFiles(
        old, {file.digest: (folder / file.digest).read_bytes() for file in (old.whole, *files_of(old))}
    )
    exits, requests = [EarlyExit("c1", threshold)], [picture_request(7, 3)]
    today = small_export(shape=(1, 12, 12), model={"name": "cnn", "exits": ["c1"]})
    (expected,) = cut_evenly(today, 1, early_exits=exits).replies_to(requests)
    for stages in (1, 2, 4):
        chain = cut_evenly(stored, stages, early_exits=exits)
        assert chain.replies_to(requests)[0].outputs == expected.outputs
        assert chain.machines[ENTRY].serving_counters()[ROW_COUNTERS["exit"]] == (0 if threshold else 3)


def test_an_export_that_cannot_be_cut_again_is_served_whole(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = []

    def fail(*_: object) -> None:
        attempts.append(None)
        raise ConfigError("too little memory")

    monkeypatch.setattr("fog_learning.serving.export.source.verify_node_export", fail)
    world, old = world_with(folder, "pushed")
    world.serve("m")
    world.wait(30.0)
    assert stored_export(world) == old and len(attempts) == 1
    assert "could not be cut: too little memory" in world.coordinator.ask(ReadModel("m")).version.failed["float32"]
    assert is_correct_answer(picture_request(), world.infer("pi-1", picture_request()))


@pytest.mark.parametrize("record", ["colours.1", "pump.6"])
def test_a_recorded_version_changes_only_its_blocks_and_estimate(record: str) -> None:
    world = SplitWorld()
    with tarfile.open(ARCHIVE) as archive:
        body = json.load(archive.extractfile(f"coordinator/files/versions/{record}.json"))
        version = msgspec.convert(body["version"], ModelVersion)
        for file in version.files:
            world.coordinator.files.put(archive.extractfile(f"coordinator/files/{file.digest}").read())
    world.coordinator.core.models.add(replace(version, name="m"))
    world.submit(serving_job())
    world.wait(3.0)
    old, new = version.exports["float32"], stored_export(world)
    changed = {name for name in Export.__struct_fields__ if getattr(old, name) != getattr(new, name)}
    assert "cutting" in changed <= {"cutting", "blocks", "borders", "flops", "memory", "memory_bytes"}
