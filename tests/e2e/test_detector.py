"""Nodes without torch train a detector on their own photos, each labelled with another tool, and serve it."""

import contextlib

import pytest

import foglearn
from e2e.conftest import ServeOnlyFleet
from foglearn.fleet.broker import find_mosquitto
from support.box_photos import CLASSES, draw_photos, write_box_photos
from support.broker import require_program
from support.checkpoints import checkpoint
from support.pretrained import post
from support.serve_only import serve_only_python

TIMEOUT_S = 300.0


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    require_program("mosquitto", find_mosquitto())
    shapes = tmp_path / "data" / "shapes"
    write_box_photos(shapes / "agent-1", "coco", draw_photos(60, 1))
    write_box_photos(shapes / "agent-2", "yolo", draw_photos(60, 2), names=sorted(CLASSES, reverse=True))
    write_box_photos(shapes / "agent-3", "voc", draw_photos(30, 3, classes=sorted(CLASSES)[1:]))
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path / "data"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    nodes = ServeOnlyFleet(tmp_path, 3, broker="mosquitto", sealed=True)
    nodes.python = serve_only_python(tmp_path / "venv")
    with nodes, nodes.client(120.0) as client:
        nodes.wait_for_nodes(client, 4, TIMEOUT_S)
        yield foglearn.Fleet(client, contextlib.ExitStack())


@pytest.mark.slow
def test_nodes_that_number_their_classes_differently_train_one_detector_and_serve_it(fleet, tmp_path):
    job = {
        "name": "shapes",
        "method": {"name": "fedavg"},
        "model": {"name": "detector", "source": str(checkpoint(tmp_path / "tiny", "resnet")), "classes": len(CLASSES)},
        "data": {"name": "shapes", "local": True, "image": {"size": [64, 96]}},
        "evaluation": {"where": "federated"},
    }
    trained = fleet.submit(job).wait(timeout=TIMEOUT_S)
    assert trained.status().metrics["map50"] > 0.7

    photos = draw_photos(10, 4, objects=(1, 1))
    files = [tmp_path / photo.name for photo in photos]
    for photo, file in zip(photos, files, strict=True):
        photo.image.resize((480, 320)).save(file)
    loaded = trained.result().load()(files)
    right_photos = 0
    for photo, boxes in zip(photos, loaded, strict=True):
        name, *edges = photo.boxes[0]
        for best in boxes[:1]:
            found = (best.left / 5, best.top / 5, best.right / 5, best.bottom / 5)
            right_photos += best.name == name and found == pytest.approx(edges, abs=6)
    assert right_photos >= 7

    serving = fleet.serve("shapes", timeout=TIMEOUT_S)
    for file, expected in zip(files, loaded, strict=True):
        (served,) = fleet.infer("shapes", [file]).boxes
        assert served == [pytest.approx(box, abs=0.001) for box in expected]
    url = serving.status().serving.nodes[0].url
    status, answer = post(f"{url}/v2/models/shapes/infer/flat", files[0].read_bytes())
    assert status == 200
    assert answer["counts"] == {name: sum(box.name == name for box in loaded[0]) for name in CLASSES}
