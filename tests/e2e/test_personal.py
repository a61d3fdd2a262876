"""A model for each node, on real processes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from support.commands import CommandRunner
from support.paths import ROOT

pytestmark = pytest.mark.slow


def test_a_node_that_never_trained_adapts_the_result_and_gets_a_model(tmp_path: Path):
    with CommandRunner(tmp_path) as commands:
        code, _ = commands.json(
            f"fogctl demo --job {ROOT / 'examples/personal.yaml'} --nodes 3 --set train.rounds=5 --out ."
        )
    assert code == 0
    newcomer, *trained = json.loads((tmp_path / "personal.json").read_text())["status"]["slots"]
    before, after_one, *_ = (each["rating"] for each in newcomer["adapted"])
    assert [slot["rounds"]["counted"] for slot in (newcomer, *trained)] == [0, 5, 5]
    assert after_one > before and (tmp_path / "personal.nodes" / f"{newcomer['node']}.safetensors").is_file()
