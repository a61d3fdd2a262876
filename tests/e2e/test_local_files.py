"""Nodes with local files about the same events: `fpl` finds the common ones by their ids, and evaluates the model on
the nodes.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fog_learning.data.array_files.sklearn_sets import load_digits
from foglearn.fleet.local_fleet import LocalFleet
from support import mixed_sources
from support.commands import CommandRunner

DIGITS: dict[str, Any] = {
    "name": "cameras",
    "method": {"name": "fpl", "junction": {"before": "f1"}, "round_steps": 20},
    "model": {"name": "cnn", "channels": [8, 16], "hidden": 32, "input_shape": [1, 8, 8], "classes": 10},
    "data": {"name": "pictures", "local": True},
    "train": {"rounds": 10, "batch_size": 32, "optimizer": "adam", "lr": 0.003},
    "evaluation": {"where": "federated"},
    "nodes": {"count": 3},
}
NODES = {"north": "agent-3", "south": "agent-1", "floor": "agent-2"}


@contextmanager
def trained(
    folder: Path, job: Mapping[str, Any], datasets: Mapping[str, Mapping[str, str]]
) -> Iterator[tuple[CommandRunner, dict[str, Any]]]:
    """(commands, status of the finished job). datasets: by node."""

    class LocalFilesFleet(LocalFleet):
        def start_agent(self, node: str) -> None:
            self._agent_options = {"datasets": datasets.get(node, {})}
            super().start_agent(node)

    (folder / "job.yaml").write_text(json.dumps(job))
    with LocalFilesFleet(folder / "fleet", len(datasets)) as fleet, fleet.client() as client:
        fleet.wait_for_nodes(client, len(datasets) + 1)
        assert fleet.broker is not None
        with CommandRunner(folder, {"FOGLEARN_BROKER": f"{fleet.broker.host}:{fleet.broker.port}"}) as commands:
            code, end = commands.json("fogctl submit job.yaml --wait --at-most 100")
            assert code == 0, end
            yield commands, commands.json(f"fogctl job status {job['name']}")[1]


def write_rotated_digits(path: Path, turn: int, first: int) -> str:
    """The digits from one side, in an order of the node's own, without the first ones."""
    digits = load_digits()
    order = np.random.RandomState(turn).permutation(np.arange(first, len(digits.train_y)))
    np.savez(path, x=np.rot90(digits.train_x, turn, axes=(2, 3))[order], y=digits.train_y[order], id=order + 5000)
    return str(path)


@pytest.mark.slow
def test_cameras_with_different_views_in_local_files_train_one_model(tmp_path: Path) -> None:
    files = {
        f"agent-{turn + 1}": {"pictures": write_rotated_digits(tmp_path / f"{turn}.npz", turn, 40 * turn)}
        for turn in range(3)
    }
    with trained(tmp_path, DIGITS, files) as (_, status):
        assert status["metrics"]["accuracy"] > 0.85
        assert [entry["updates"] for entry in status["history"]] == [3] * 10


@pytest.mark.slow
def test_pictures_and_readings_train_one_model(tmp_path: Path) -> None:
    files = mixed_sources.write_data_sets(tmp_path)
    job = mixed_sources.spec(
        train={"rounds": 15, "batch_size": 24, "optimizer": "adam", "lr": 0.003}, evaluation={"where": "federated"}
    )
    views = {"north": {}, "south": {}, "floor": job["data"]["views"]["floor"]}
    job["data"]["views"] = {name: {**view, "node": NODES[name]} for name, view in views.items()}
    dataset_by_node = {node: "readings" if name == "floor" else "pictures" for name, node in NODES.items()}
    with trained(tmp_path, job, {node: {dataset: files[dataset]} for node, dataset in dataset_by_node.items()}) as (
        commands,
        status,
    ):
        assert {source["name"]: source["node"] for source in status["sources"]} == NODES
        assert status["metrics"]["accuracy"] > 0.6
        assert commands.json("fogctl job result gate")[0] == 0
        for name, file in files.items():
            rows = np.load(file)
            np.savez(tmp_path / f"{name}-asked.npz", x=rows["x_train"], y=rows["y_train"], id=rows["id_train"])
        code, answers = commands.json(
            "fogctl predict gate.safetensors north=pictures-asked.npz floor=readings-asked.npz"
        )
    assert code == 0, answers
    assert answers["accuracy"] > 0.7
    assert answers["rows"] == sum(event % 35 != 0 for event in range(mixed_sources.EVENT_COUNT)), (
        "the examples of either file"
    )
