"""What a first user of the model `detector` is told: after the usual mistakes, and while waiting."""

import json

import pytest

from fog_common.errors import ConfigError
from fog_learning.data import LoadOptions
from fog_learning.data.base import DataError
from fog_learning.data.loading import load_dataset
from fogctl.session import Session
from support.announcing_fleet import AnnouncingFleet
from support.box_photos import draw_photos
from support.cli import run

JOB = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "detector"}, "data": {"name": "shapes"}}


def test_a_job_on_local_photos_leaves_its_classes_to_the_nodes(tmp_path, capsys):
    (tmp_path / "job.yaml").write_text(json.dumps(JOB | {"data": {"name": "shapes", "local": True}}))
    code, output, _ = run(capsys, "validate", str(tmp_path / "job.yaml"))
    assert code == 0
    assert "The nodes will give model.classes;" in output


@pytest.mark.parametrize(("name", "is_in_export"), [("images", True), ("holiday", False)])
def test_the_photo_folder_of_an_export_points_to_the_folder_above(tmp_path, name, is_in_export):
    (tmp_path / name).mkdir()
    for photo in draw_photos(4):
        photo.image.save(tmp_path / name / photo.name)
    with pytest.raises(DataError, match="holds photos but no label files") as raised:
        load_dataset("shapes", {"shapes": str(tmp_path / name)}, {}, LoadOptions(boxes=True))
    assert ("name the folder above it" in str(raised.value)) == is_in_export


def test_plan_says_that_it_exports_the_base(tmp_path, capsys, monkeypatch):
    def export_base(model, image, log):
        log("exporting the base")
        raise ConfigError("no need to go on")

    monkeypatch.setattr("foglearn.pretrained.export_base", export_base)
    monkeypatch.setattr(Session, "client", lambda self, watching=False: AnnouncingFleet({}))
    (tmp_path / "job.yaml").write_text(json.dumps(JOB))
    assert "exporting the base" in run(capsys, "plan", str(tmp_path / "job.yaml"))[2]
