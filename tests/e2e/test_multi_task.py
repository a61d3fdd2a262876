"""The example of multi-task learning on real processes."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from support.commands import CommandRunner


@pytest.mark.slow
def test_the_example_gives_each_node_a_model_and_relates_the_nodes(tmp_path: Path):
    with CommandRunner(tmp_path) as commands:
        shutil.copy(Path(__file__).parents[2] / "examples" / "multi-task.yaml", tmp_path)
        code, data = commands.json("fogctl demo --nodes 2 --job multi-task.yaml")
    assert code == 0 and data["accuracy"] > 0.9
    assert (data["pairs"]["round"], len(set(data["pairs"]["nodes"]))) == (30, 2)
