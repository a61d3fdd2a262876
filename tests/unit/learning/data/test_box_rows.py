"""A data set with boxes in a job, in an agent's announcement and in the fleet's statistics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pytest

from fog_common.wire.data.data_stats import DatasetSummary
from fog_common.wire.data.inputs import Inputs
from fog_coordinator.preflight import consistency
from fog_learning.data import LoadOptions, partition
from fog_learning.data.box_targets import box_targets, label_classes, rarest_classes
from fog_learning.data.contents import describe_dataset
from fog_learning.data.loading import load_dataset
from fog_learning.data.merged_classes import box_classes_problem
from fog_learning.job.images import ImageSection
from fog_learning.job.sections import JobFile, Partition
from fog_learning.models.detector import head_spec
from fog_learning.training.backends.array_rows import ArrayRows, with_job_classes
from fog_learning.training.backends.data_checks import PreflightFindings, check_dataset
from fog_learning.training.backends.model_outline import job_dataset
from fogctl.show.data_stats import stats_lines
from support.box_photos import CLASSES, FORMATS, BoxPhoto, draw_photos, write_box_photos, write_text
from support.data_stats import DirectStatsClient

PHOTOS = draw_photos(40, 1, size=(32, 32))


def box_counts(photos: Sequence[BoxPhoto]) -> Counter[str]:
    return Counter(box[0] for photo in photos for box in photo.boxes)


def checked_rows(folder: Path, slots: set[int], **data: Any) -> tuple[ArrayRows, PreflightFindings]:
    sections = {"model": {"name": "detector"}, "method": {"name": "fedavg"}, "evaluation": {"where": "federated"}}
    job = msgspec.convert(
        {"name": "shapes", "loss": "boxes", "data": {"name": "shapes", "image": {"size": 16}, **data}, **sections},
        JobFile,
    )

    def read():
        return with_job_classes(job_dataset(job, load_dataset, {"shapes": str(folder)}, {}, job.data), rows.job_inputs)

    rows: ArrayRows = ArrayRows(job, len(slots), read)
    findings = PreflightFindings()
    findings.problems = check_dataset(job, head_spec((3, 16, 16), 3), findings, rows, slots, False)
    return rows, findings


def test_slots_share_the_training_photos_up_to_the_limit_and_count_their_boxes(tmp_path: Path):
    write_box_photos(tmp_path, "voc", train=PHOTOS[:30], test=PHOTOS[30:])
    rows, findings = checked_rows(tmp_path, {0, 1}, train_limit=20)
    assert not findings.problems and findings.examples is not None and findings.examples.classes == CLASSES
    whole = load_dataset("s", {"s": str(tmp_path)}, {}, LoadOptions(boxes=True, image=ImageSection(size=16)))
    boxes_by_pixels = {x.tobytes(): y for x, y in zip(whole.train_x, whole.train_y, strict=True)}
    parts = [part(slot) for slot in (0, 1) for part in (rows.train, rows.held_out)]
    assert all(map(len, parts)) and sum(map(len, parts)) == 20
    for part in parts:
        for x, y in zip(np.asarray(part.x), part.y, strict=True):
            assert np.array_equal(boxes_by_pixels.pop(x.tobytes()), y)
    assert findings.examples.class_counts[1] == tuple(np.bincount(label_classes(rows.train(1).y)))


def test_a_node_numbers_its_boxes_by_the_classes_of_the_job(tmp_path: Path):
    photos = draw_photos(20, 2, classes=("cone",))
    rows, findings = checked_rows(write_box_photos(tmp_path, "yolo", photos), {0}, local=True)
    before = rows.train(0).y
    rows.apply_inputs(Inputs((3, 16, 16), classes=CLASSES, shift=(0.0,), divide=(1.0,)))
    for _ in ("stored", "read again"):
        assert set(label_classes(np.concatenate([rows.train(0).y, rows.held_out(0).y]))) == {2}
        assert all(np.array_equal(old[:, :4], new[:, :4]) for old, new in zip(before, rows.train(0).y, strict=True))
        rows.refresh()
    assert not findings.problems and set(label_classes(before)) == {0}


def test_a_node_without_boxes_takes_part_only_with_its_own_files(tmp_path: Path):
    write_box_photos(tmp_path, "coco", draw_photos(20, objects=(0, 0)))
    rows, findings = checked_rows(tmp_path, {0}, local=True)
    assert not findings.problems and findings.classes is not None and findings.classes.digest
    rows.apply_inputs(Inputs((3, 16, 16), classes=CLASSES, shift=(0.0,), divide=(1.0,)))
    assert rows.dataset().class_names == CLASSES
    assert "has no box in its training part" in checked_rows(tmp_path, {0})[1].problems[0]


def test_the_coordinator_accepts_a_node_without_boxes_but_no_other_spelling(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    photos = {"pi-1": PHOTOS, "pi-2": draw_photos(20, objects=(0, 0)), "pi-3": draw_photos(20, classes=("Cone",))}
    workers = {
        node: checked_rows(write_box_photos(tmp_path / node, "voc", photos[node]), {0}, local=True)[1]
        for node in photos
    }
    monkeypatch.setattr(consistency, "workers_of", lambda *_: workers)
    job: Any = SimpleNamespace(spec={"model": {"name": "detector"}, "data": {"name": "shapes", "local": True}})
    job.model_section = job.spec["model"]
    nodes: Any = None
    assert "called cone on pi-1, but Cone on pi-3" in str(consistency._classes_mismatch(job, nodes))
    del workers["pi-3"]
    assert consistency._classes_mismatch(job, nodes) is None
    assert consistency.raw_inputs(job, consistency.example_sets(job, nodes)).classes == CLASSES


def test_a_partition_by_labels_goes_by_the_rarest_class_of_a_photo():
    y = box_targets([np.array([[0, 0, 1, 1, label] for label in labels]) for labels in 4 * [[0], [0, 1, 1, 1], []]])
    assert rarest_classes(y).tolist() == 4 * [0, 1, -1]
    parts = partition(y, 3, Partition(kind="labels", labels_per_node=1), 0)
    assert sorted(part.tolist() for part in parts) == [[0, 3, 6, 9], [1, 4, 7, 10], [2, 5, 8, 11]]
    for kind in ("iid", "dirichlet", "shards"):
        assert sorted(np.concatenate(partition(y, 3, Partition(kind=kind), 0))) == list(range(12))


@pytest.mark.parametrize(
    ("first", "second", "problem"),
    [
        (("ball",), ("cone", "ball"), None),
        (("ball",), (), None),
        (("0", "2"), ("1",), None),
        (("Ball", "ball"), ("ball",), None),
        ((), (), "no node has a photo with a box"),
        (("ball",), ("0",), "only numbers on pi-2, but names on pi-1"),
        (("red cap",), ("Red_cap",), "called red cap on pi-1, but Red_cap on pi-2"),
    ],
)
def test_classes_that_cannot_be_merged_are_named(first: Any, second: Any, problem: str | None):
    found = box_classes_problem({"pi-1": first, "pi-2": second})
    assert found is None if problem is None else problem in str(found)


@pytest.mark.parametrize("format", FORMATS)
def test_an_agent_announces_photos_and_boxes(tmp_path: Path, format: str):
    write_box_photos(tmp_path, format, train=PHOTOS[:30], test=PHOTOS[30:])
    contents = describe_dataset("shapes", str(tmp_path), headers_only=True)
    assert contents.counts == box_counts(PHOTOS)
    assert contents.text.startswith("shapes: 30 training and 10 test photos with boxes, 3 classes (boxes of ball: ")


def test_bad_boxes_are_announced_also_in_folders_of_classes(tmp_path: Path):
    for folder, photo in zip(("train", "test"), PHOTOS, strict=False):
        write_text(tmp_path / folder / "a.txt", "0 20 25 20 30")
        photo.image.save(tmp_path / folder / "a.png")
    assert "seems to hold pixels" in describe_dataset("shapes", str(tmp_path), headers_only=True).problem
    (tmp_path / "train").rename(tmp_path / "good")
    (tmp_path / "test").rename(tmp_path / "bad")
    assert "seems to hold pixels" in describe_dataset("shapes", str(tmp_path), headers_only=True).problem


def test_statistics_give_photos_and_boxes_of_the_classes_that_ten_photos_show(tmp_path: Path):
    crowded = PHOTOS[0]._replace(name="z.png", boxes=[("secret", left, 0, left + 5, 5) for left in range(15)])
    balls = draw_photos(25, 2, size=(32, 32), classes=("ball",), objects=(1, 2))
    photos = {"pi-1": [*PHOTOS, crowded], "pi-2": balls, "pi-3": PHOTOS, "pi-4": PHOTOS[:15]}
    folders = {node: write_box_photos(tmp_path / node, "yolo", photos[node]) for node in photos}
    fleet = DirectStatsClient(folders, withholding=("pi-3",))
    stats = fleet.stats()
    counted = [*PHOTOS, *balls]
    assert {entry.name: entry.boxes for entry in stats.objects} == box_counts(counted)
    ball_photos = sum("ball" in box_counts([photo]) for photo in counted)
    lines = [line.split() for line in stats_lines(stats)]
    assert ["ball", str(ball_photos), str(box_counts(counted)["ball"])] in lines and lines[0][1:3] == ["106", "photos"]
    assert [finding.nodes for finding in stats.findings if finding.kind == "missing_class"] == [("pi-2",)]
    assert b"secret" not in msgspec.msgpack.encode(fleet.messages)


@pytest.mark.parametrize("counts", [(30, 40), (15, 12), (5, 12)])
def test_impossible_counts_of_a_class_are_rejected(counts: tuple[int, int]):
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"rows": 20, "objects": {"ball": counts}}, DatasetSummary)
