"""`model: {name: pretrained}` with real models. These tests download them: make test-models."""

from __future__ import annotations

import numpy as np
import pytest
from bench import pretrained
from bench.serving.memory import estimates_and_peaks

from support.example_projects import fleet_with_client, fogctl
from support.pretrained import post, serve_model, train_and_load, write_photos, write_texts
from support.real_data import real_data


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_a_federated_head_is_as_good_as_a_central_logistic_regression(tmp_path, record_property):
    pretrained.write_jpegs(real_data("cifar10-subset"), tmp_path / "jpegs", 1500)
    found = pretrained.measure(pretrained.JOBS["head"], {"jpegs": str(tmp_path / "jpegs")}, tmp_path / "fleet")
    record_property("figures", found)
    assert found["accuracy"] >= found["central_accuracy"] - 0.02 and found["round_bytes"] < 200_000


@pytest.mark.parametrize(
    "source", ["facebook/dinov2-small", "microsoft/resnet-50", "distilbert/distilbert-base-uncased"]
)
def test_the_served_answer_is_that_of_the_trained_model_and_its_memory_is_estimated(
    source, tmp_path, capsys, monkeypatch, record_property
):
    folder = (write_texts if "bert" in source else write_photos)(tmp_path / "data/set")
    example = "Smoke and a leak, at the pump" if "bert" in source else (folder / "red/red-3.jpg").read_bytes()
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path / "data"))
    with fleet_with_client(tmp_path / "fleet"):
        model = train_and_load(tmp_path, capsys, "tuned", {"name": "pretrained", "source": source}, {"name": "set"})
        scores = post(serve_model(capsys, "tuned"), example.encode() if "bert" in source else example)[1]["outputs"][0][
            "data"
        ]
        fogctl(capsys, "model", "pull", "tuned", "--onnx", "--out", tmp_path)
    difference, memory = (
        np.abs(model(example)[0].detach().numpy() - scores).max(),
        estimates_and_peaks(tmp_path / "tuned.v1.onnx"),
    )
    record_property("figures", (difference, memory))
    assert difference < 1e-3 and all(1.0 <= estimate / peak <= 1.5 for estimate, peak in memory.values())
