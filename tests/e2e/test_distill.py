"""Distillation on real processes."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
import torch

from fog_learning import load
from fog_learning.data.loading import load_dataset
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from support.commands import CommandRunner
from support.paths import ROOT

LOCAL_FILES_JOB = {
    "name": "blobs",
    "method": {"name": "distill", "variant": "dsfl"},
    "model": {"name": "mlp", "hidden": [16], "input_shape": [2], "classes": 3},
    "data": {"name": "blobs", "local": True, "public": {"name": "open", "rows": 90}},
    "train": {"rounds": 5},
    "evaluation": {"where": "federated"},
}


@pytest.mark.slow
def test_two_architectures_learn_the_digits_that_their_nodes_lack(tmp_path: Path):
    with CommandRunner(tmp_path) as commands:
        code, data = commands.json(f"fogctl demo --job {ROOT / 'examples/distill.yaml'} --set train.rounds=5 --out .")
    assert code == 0 and data["accuracy"] > 0.7, "a node has six of ten digits"
    test, models = load_dataset("digits", {}, {}), sorted(tmp_path.glob("distill.nodes/*.safetensors"))
    assert len(models) == 4 and len({model.stat().st_size // 1000 for model in models}) == 2
    hits = [load(model)(torch.from_numpy(test.test_x)).argmax(1).numpy() == test.test_y for model in models]
    assert np.mean(hits) == pytest.approx(data["accuracy"])


@pytest.mark.slow
def test_distillation_on_local_files_starts_only_once_the_public_rows_match(tmp_path: Path):
    rng, centres = np.random.default_rng(0), np.array([[0.0, 4.0], [4.0, 0.0], [-4.0, -4.0]])

    class LocalFilesFleet(LocalFleet):
        def start_agent(self, node: str) -> None:
            if node != CLOUD_NODE:
                y = np.arange(90) % 3
                np.savez(tmp_path / f"{node}.npz", x=centres[y] + rng.normal(size=(90, 2)), y=y)
                np.save(tmp_path / f"{node}-open.npy", centres[y] + rng.normal(size=(90, 2)))
            files = {"blobs": str(tmp_path / f"{node}.npz"), "open": str(tmp_path / f"{node}-open.npy")}
            self._agent_options = {} if node == CLOUD_NODE else {"datasets": files}
            super().start_agent(node)

    (tmp_path / "blobs.yaml").write_text(json.dumps(LOCAL_FILES_JOB))
    with LocalFilesFleet(tmp_path / "fleet", 2) as fleet, fleet.client() as client:
        fleet.wait_for_nodes(client, 3)
        assert fleet.broker is not None
        with CommandRunner(tmp_path, {"FOGLEARN_BROKER": f"{fleet.broker.host}:{fleet.broker.port}"}) as commands:
            refused = commands.run("fogctl submit blobs.yaml --name unequal --wait --at-most 80")
            assert refused.returncode != 0 and "data.public are not the same" in " ".join(
                (refused.stdout + refused.stderr).split()
            )
            first, second = sorted(tmp_path.glob("*-open.npy"))
            second.write_bytes(first.read_bytes())
            code, end = commands.json("fogctl submit blobs.yaml --wait --at-most 80")
            assert code == 0 and end["metrics"]["accuracy"] > 0.9, end
