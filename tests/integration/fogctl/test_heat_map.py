"""The heat map of a simulated job."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from fog_learning.core.arrays import Arrays
from support.cli import data_of, run

EXAMPLE = str(Path(__file__).parents[3] / "examples" / "multi-task.yaml")


def test_the_example_ends_with_its_heat_map(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    code, out, _ = run(capsys, "sim", EXAMPLE, "--nodes", "5", "--out", str(tmp_path), "--json")
    data = data_of(out)
    assert code == 0 and data["accuracy"] > 0.95 and data["history"][-1]["gap"] < data["history"][0]["gap"] / 100
    assert (data["pairs"]["round"], data["pairs"]["nodes"]) == (30, [f"node-{number}" for number in range(1, 6)])
    covariance = np.linalg.inv(Arrays.decode((tmp_path / "multi-task.safetensors").read_bytes())["omega"])
    assert covariance[0, 1] / np.sqrt(covariance[0, 0] * covariance[1, 1]) == pytest.approx(
        data["pairs"]["values"][0][1], abs=0.005
    )
    assert len({file.read_bytes()[-100:] for file in (tmp_path / "multi-task.nodes").glob("*.safetensors")}) == 5
