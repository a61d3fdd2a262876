"""The result of a job is a model that works: on the raw rows of every node, by the lines of
docs/how-to/use-a-result.md.
"""

from __future__ import annotations

import csv
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import numpy as np
import pytest
import torch

import fog_learning
from fog_learning.core.torch_weights import decode
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from support.commands import CommandRunner
from support.paths import ROOT

OFFSETS: Final = {"agent-1": -6.0, "agent-2": 0.0, "agent-3": 6.0}
"""Celsius by which the rooms differ. Scaled by its own mean, each node would call its own middle warm."""
FEATURES: Final = ("at_ms", "celsius", "noise")
JOB: Final[dict[str, Any]] = {
    "name": "rooms",
    "method": {"name": "fedavg", "local_steps": 20},
    "model": {"import": "support.own_models:Gait", "input_shape": [3], "classes": 2},
    "data": {"name": "rooms", "local": True, "features": list(FEATURES)},
    "train": {"rounds": 12, "lr": 0.3, "momentum": 0.9},
}
SNIPPETS: Final = [
    block.split("```")[0]
    for block in (ROOT / "docs/how-to/use-a-result.md").read_text(encoding="utf-8").split("```python\n")[1:]
]
LOADING: Final = next(snippet for snippet in SNIPPETS if "foglearn.load(" in snippet)


def write(file: Path, rows: list[list[Any]], columns: tuple[str, ...]) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("w", newline="") as lines:
        csv.writer(lines).writerows([columns, *rows])


def room(offset: float, seed: int) -> list[list[Any]]:
    """Rows of a room that is called warm from 20 degrees on, with a time stamp in milliseconds."""
    rng = np.random.default_rng(seed)
    celsius = 20 + offset + rng.normal(0, 4, 250)
    return [
        [
            1_700_000_000_000 + 60_000 * at,
            round(float(t), 3),
            round(float(rng.normal()), 3),
            "warm" if t > 20 else "cold",
        ]
        for at, t in enumerate(celsius)
    ]


@pytest.fixture(scope="module")
def rooms(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CommandRunner]:
    """fogctl beside a fleet whose nodes have trained on rooms of their own; the cloud evaluates the model on rows of
    all rooms.
    """
    folder = tmp_path_factory.mktemp("rooms")
    columns = (*FEATURES, "label")
    unseen = []
    for seed, (node, offset) in enumerate(OFFSETS.items()):
        rows = room(offset, seed)
        write(folder / node / "train.csv", rows[:200], columns)
        write(folder / node / "test.csv", rows[200:], columns)
        unseen += rows[200:]
    write(folder / CLOUD_NODE / "train.csv", unseen[:2], columns)
    write(folder / CLOUD_NODE / "test.csv", unseen, columns)
    (folder / "rooms.yaml").write_text(json.dumps(JOB))

    class RoomsFleet(LocalFleet):
        def start_agent(self, node: str) -> None:
            self._agent_options = {"datasets": {"rooms": str(folder / node)}, "allow_models": ["support.own_models"]}
            self._agent_options |= {"policy": {"withhold": ["own_model"]}} if node == "agent-3" else {}
            super().start_agent(node)

    path = os.pathsep.join([str(ROOT / "tests"), os.environ.get("PYTHONPATH", "")])
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", path)
        with RoomsFleet(folder / "fleet", 3) as fleet, fleet.client() as client:
            fleet.wait_for_nodes(client, 4)
            assert fleet.broker is not None
            with CommandRunner(folder, {"FOGLEARN_BROKER": f"{fleet.broker.host}:{fleet.broker.port}"}) as commands:
                code, end = commands.json("fogctl submit rooms.yaml --wait --at-most 80")
                assert code == 0, end
                assert commands.json("fogctl job result rooms --out .")[0] == 0
                yield commands


def raw_test_rows(folder: Path, node: str) -> tuple[list[list[float]], list[str]]:
    """(rows, labels) of a node's test part, as they stand in the file."""
    with (folder / node / "test.csv").open() as lines:
        rows = list(csv.DictReader(lines))
    return [[float(row[name]) for name in FEATURES] for row in rows], [row["label"] for row in rows]


def run_snippet(snippet: str, folder: Path, **names: Any) -> dict[str, Any]:
    """Run a snippet of the documentation and return its variables. The model is a custom module, so `load` must allow
    it.
    """
    allowed = snippet.replace(
        'load("gait.safetensors")', 'load("gait.safetensors", allow_models=["support.own_models"])'
    )
    exec(allowed.replace("gait.safetensors", str(folder / "rooms.safetensors")), names)
    return names


def test_the_documented_lines_give_the_jobs_accuracy_on_raw_rows_of_every_node(rooms: CommandRunner):
    summary = json.loads((rooms.home / "rooms.json").read_text())
    rows, labels = raw_test_rows(rooms.home, CLOUD_NODE)
    assert len(list(filter(None, LOADING.splitlines()))) == 5
    assert run_snippet(LOADING, rooms.home, rows=rows, labels=labels)["accuracy"] == pytest.approx(
        summary["numbers"]["accuracy"]
    )
    for node in OFFSETS:
        rows, labels = raw_test_rows(rooms.home, node)
        assert run_snippet(LOADING, rooms.home, rows=rows, labels=labels)["accuracy"] > 0.9, node


def test_without_foglearn_the_file_gives_the_same_scores(rooms: CommandRunner):
    from support.own_models import Gait

    rows, labels = raw_test_rows(rooms.home, CLOUD_NODE)
    ours = run_snippet(LOADING, rooms.home, rows=rows, labels=labels)["scores"]
    theirs = run_snippet(SNIPPETS[-1], rooms.home, rows=rows, own=Gait((3,), 2))["scores"]
    assert (ours - theirs).abs().max() < 1e-5


def test_the_model_card_describes_the_model_and_its_inputs(rooms: CommandRunner):
    card = json.loads((rooms.home / "rooms.json").read_text())["model"]
    assert (card["job"], card["scale"], card["loss"], card["model"]["import"]) == (
        "rooms",
        "shared",
        "cross_entropy",
        "support.own_models:Gait",
    )
    assert (card["inputs"]["features"], card["inputs"]["classes"], card["inputs"]["shape"]) == (
        list(FEATURES),
        ["cold", "warm"],
        [3],
    )
    assert card["inputs"]["shift"][1] == pytest.approx(20, abs=1)
    assert {"foglearn", "python", "torch"} <= set(card["versions"])


def test_fogctl_predict_gives_the_jobs_accuracy_too(rooms: CommandRunner):
    summary = json.loads((rooms.home / "rooms.json").read_text())
    code, found = rooms.json(f"fogctl predict rooms.safetensors {CLOUD_NODE}/test.csv --allow-model support.own_models")
    assert code == 0, found
    assert found["accuracy"] == pytest.approx(summary["numbers"]["accuracy"])


def test_model_pull_gives_the_result_file_and_model_push_accepts_it(rooms: CommandRunner):
    assert rooms.json("fogctl model pull rooms:1")[0] == 0
    assert (rooms.home / "rooms.v1.safetensors").read_bytes() == (rooms.home / "rooms.safetensors").read_bytes()
    code, pushed = rooms.json("fogctl model push rooms.v1.safetensors --name copy")
    assert (code, "copy:1" in str(pushed)) == (0, True)


@pytest.mark.slow
def test_a_personalised_model_has_the_shared_blocks_and_its_nodes_scale_and_can_be_pushed(rooms: CommandRunner):
    job = JOB | {
        "name": "own",
        "model": {"name": "mlp", "hidden": [8], "input_shape": [3], "classes": 2},
        "evaluation": {"where": "federated"},
    }
    job |= {
        "method": {**JOB["method"], "layers": ["fc1"]},
        "data": {**JOB["data"], "scale": "per_node"},
        "train": {**JOB["train"], "rounds": 4},
    }
    (rooms.home / "own.yaml").write_text(json.dumps(job | {"own_models": {"to": "result"}}))
    assert rooms.json("fogctl submit own.yaml --wait --at-most 80")[0] == 0
    _, written = rooms.json("fogctl job result own --out .")
    assert (list(written["own_models"]), list(written["without_model"])) == (["agent-1", "agent-2"], ["agent-3"])
    shared = decode(bytearray((rooms.home / "own.safetensors").read_bytes()))
    (kept,) = (rooms.home / "fleet").glob("**/models/own.safetensors")
    for node, model in (
        ("agent-1", fog_learning.load(rooms.home / "own.safetensors", "agent-1")),
        ("agent-3", fog_learning.load(kept)),
    ):
        assert float(model.scaling.shift[1]) == pytest.approx(20 + OFFSETS[node], abs=1.0)
        assert all(torch.equal(model.model.state_dict()[name], tensor) for name, tensor in shared.items())
    code, pushed = rooms.json("fogctl model push own.nodes/agent-2.safetensors --name room-2")
    assert (code, "room-2:1" in str(pushed)) == (0, True)
    code, exported = rooms.json("fogctl model export room-2 --precision float32")
    assert code == 0, exported
    code, refused = rooms.json("fogctl model export own")
    assert code and "each node has its own; take JOB.nodes" in str(refused), refused
