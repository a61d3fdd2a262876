"""The template `lora` with a tiny BERT, and with the real DistilBERT, which the tests download: make test-models."""

from __future__ import annotations

import os
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
from huggingface_hub import hf_hub_download
from transformers import AutoConfig, AutoTokenizer

import foglearn
from support.example_projects import SLOW_TIMEOUT_S, fleet_with_client, fogctl, set_options
from support.pretrained import WORDS, checkpoint

BASE = "distilbert/distilbert-base-uncased"
SHORT = set_options("train.rounds=2", "stragglers.deadline_s=600")
TRAINED = 6 * 2 * (2 * 8 * 768) + (768 + 1) * 768 + (768 + 1) * 2
"""Numbers in the adapters of two matrices in each of six layers, and in the two layers of the head."""


def check(weights: str, metrics: dict[str, Any]) -> None:
    assert sum(array.size for array in foglearn.load(weights).values()) == TRAINED and metrics["accuracy"] > 0.9


@pytest.fixture
def project(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Path:
    fogctl(capsys, "new", tmp_path / "reviews", "--template", "lora")
    return tmp_path / "reviews"


def test_another_base_learns_the_nodes_texts_and_the_result_holds_only_adapters_and_head(
    project, tmp_path, capsys, monkeypatch
):
    checkpoint(project / "base", "bert")
    rows = [
        f"{' '.join(text)},{label}" for label, words in enumerate(WORDS.values()) for text in product(words, repeat=3)
    ]
    (folder := tmp_path / "data/reports").mkdir(parents=True)
    (folder / "texts.csv").write_text("\n".join(["text,label", *rows]))
    monkeypatch.setenv("FOGLEARN_DATA", str(folder.parent))
    changes = set_options(
        *(f"learner.arguments.{each}" for each in ("base=base", "data=reports", "targets=[query,value]", "lr=0.02"))
    )
    data = fogctl(capsys, "sim", project / "job.yaml", "--nodes", 2, "--out", tmp_path, *SHORT, *changes)
    assert data["accuracy"] > 0.9
    assert (
        sum(array.size for array in foglearn.load(data["result"]["weights"]).values())
        == 2 * (2 * 8 * 16) + (16 + 1) * 2
    )


def test_the_simulated_result_classifies_new_sentences(
    project: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    data = fogctl(capsys, "sim", project / "job.yaml", "--nodes", 2, "--out", tmp_path, *SHORT)
    check(data["result"]["weights"], data)
    model = foglearn.load(data["result"]["weights"], project=project)
    tokens = AutoTokenizer.from_pretrained(BASE)(
        ["The lens is terrible.", "I must say that the lens is wonderful."], padding=True, return_tensors="pt"
    )
    with torch.no_grad():
        assert model(input_ids=tokens["input_ids"], attention_mask=tokens["attention_mask"]).logits.argmax(
            1
        ).tolist() == [0, 1]


def test_a_base_from_the_registry_gives_nodes_without_internet_the_same_weights(
    project: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    file = hf_hub_download(BASE, "model.safetensors")
    with fleet_with_client(tmp_path / "online") as (fleet, client):
        online = fleet.finished(client, fogctl(capsys, "submit", project / "job.yaml", *SHORT)["job"], SLOW_TIMEOUT_S)
        check(fogctl(capsys, "job", "result", "reviews", "--out", tmp_path)["weights"], online["metrics"])

    for kind in (AutoConfig, AutoTokenizer):
        kind.from_pretrained(BASE).save_pretrained(project / "base")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HUB_CACHE", os.fspath(tmp_path / "empty"))
    with fleet_with_client(tmp_path / "offline") as (fleet, client):
        fogctl(capsys, "model", "push", file, "--name", "distilbert")
        changes = set_options(
            "learner.weights=distilbert:1", "learner.arguments.weights=distilbert", "learner.arguments.base=base"
        )
        offline = fleet.finished(
            client, fogctl(capsys, "submit", project / "job.yaml", *SHORT, *changes)["job"], SLOW_TIMEOUT_S
        )
    assert offline["digest"] == online["digest"]
