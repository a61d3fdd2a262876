"""From photos or texts on the nodes to answers, with the commands that a user types."""

from __future__ import annotations

import base64
import json
from pathlib import Path

import numpy as np
import pytest

import foglearn
from fog_testkit.raw_client import RawMqttClient
from support.example_projects import fleet_with_client, fogctl
from support.pretrained import checkpoint, post, serve_model, train_and_load, write_photos, write_texts


def check_photos(url, model, photo):
    content, expected = photo.read_bytes(), model([photo])[0].detach().numpy()
    assert post(url, content[:-40]) == (400, {"error": "the image is truncated; copy or send all of it"})
    tensor = {"name": "image", "datatype": "BYTES", "shape": [1], "data": [base64.b64encode(content).decode()]}
    for body, kind in (
        (content, "application/x-www-form-urlencoded"),
        (content, "image/jpeg"),
        (json.dumps({"inputs": [tensor]}).encode(), ""),
    ):
        scores, label = post(url, body, kind)[1]["outputs"]
        assert np.allclose(scores["data"], expected, atol=1e-3, rtol=0) and label["data"] == [photo.parent.name]


@pytest.mark.worker_imports(
    "transformers.models.resnet.modeling_resnet", "transformers.models.auto.modeling_auto", "onnxscript"
)
def test_photos_on_the_nodes_become_a_model_that_answers_a_jpeg(tmp_path, capsys, monkeypatch):
    from tritonclient import http

    for at in (1, 2):
        photos = write_photos(tmp_path / f"data/parts/agent-{at}", seed=at)
    photo, data = photos / "red/red-3.jpg", {"name": "parts", "local": True}
    (photos / "red/half.jpg").write_bytes(photo.read_bytes()[:-500])
    (checkpoint(tmp_path / "tiny", "resnet") / "README.md").write_text("---\nlicense: mit\n---\n")
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path / "data"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    with fleet_with_client(tmp_path / "fleet", forked=True) as (fleet, _), foglearn.connect() as api:
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "operator"))  # the nodes have only the registry
        fogctl(capsys, "device", "add", "cam-1", "--site", "home")
        model = train_and_load(tmp_path, capsys, "parts", {"name": "pretrained", "source": "tiny", "classes": 3}, data)
        assert fogctl(capsys, "model", "show", "parts")["version"]["provenance"]["licence"] == "mit"
        assert "1 file (red/half.jpg), which is truncated" in json.dumps(fogctl(capsys, "job", "logs", "parts"))
        check_photos(url := serve_model(capsys, "parts"), model, photo)
        tensor = http.InferInput("input", [2], "BYTES").set_data_from_numpy(np.array([photo.read_bytes()] * 2, object))
        assert (
            http.InferenceServerClient(url.split("/")[2]).infer("parts", [tensor]).as_numpy("class").tolist()
            == [b"red"] * 2
        )
        with RawMqttClient(
            fleet.broker_config, "cam-1", "", filters=["fog/v1/main/+/home/cam-1/+/answer~parts"]
        ) as camera:
            camera.publish("fog/v1/main/d2d/home/agent-1/cam-1/infer~parts", photo.read_bytes())
            assert json.loads(camera.wait_for_message("a reply", lambda _: True).payload)["outputs"][1]["data"] == [
                "red"
            ]
        found = fogctl(capsys, "infer", "parts", photos)
        assert (found["rows"], found["accuracy"]) == (30, 1) and "half.jpg" in found["notes"][0]
        assert api.infer("parts", [photo, (photos / "blue/blue-0.jpg").read_bytes()]).labels == ["red", "blue"]
        assert any(b"libtorch" not in Path(f"/proc/{pid}/maps").read_bytes() for pid in fleet.workers_of("agent-1"))
        with pytest.raises(foglearn.FogError, match="parts:1"):
            api.models.remove("base-tiny:1")

        model = train_and_load(
            tmp_path,
            capsys,
            "small",
            {"name": "cnn", "classes": 3},
            data | {"image": {"size": 12, "augment": ["flip"]}},
        )
        check_photos(serve_model(capsys, "small", "--cut", "c1"), model, photo)


@pytest.mark.slow
def test_texts_become_a_model_that_answers_text_and_a_rollout_exports_its_successor(tmp_path, capsys, monkeypatch):
    table = write_texts(tmp_path / "data/reports") / "reports.csv"
    checkpoint(tmp_path / "tiny", "bert")
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path / "data"))
    with fleet_with_client(tmp_path / "fleet"), foglearn.connect() as api:
        model = train_and_load(
            tmp_path,
            capsys,
            "reports",
            {"name": "pretrained", "source": "tiny", "train": "lora", "max_tokens": 16},
            {"name": "reports"},
        )
        scores, label = post(serve_model(capsys, "reports"), b"Smoke, leak, noise")[1]["outputs"]
        assert np.allclose(scores["data"], model("Smoke, leak, noise")[0].detach(), atol=1e-3, rtol=0) and label[
            "data"
        ] == ["fault"]
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "colleague"))
        fogctl(
            capsys,
            "submit",
            tmp_path / "job.yaml",
            "--wait",
            "--set",
            "model.source=base-tiny:1",
            "--set",
            "model.train=all",
            "--set",
            "train.lr=0.1",  # this base has random weights, and much to learn
        )
        fogctl(capsys, "rollout", "reports:2", "--canary", "0%")
        found = fogctl(capsys, "infer", "reports", table)
        assert found["version"] == 2 and found["accuracy"] > 0.8
        assert api.infer("reports", {"report": ["dry, clean, quiet", "crack, smoke, leak"]}).labels == ["fine", "fault"]
