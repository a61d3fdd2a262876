"""A job does not learn from a column that numbers the rows, unless it asks for it."""

from pathlib import Path

import numpy as np
import pytest

from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from


@pytest.mark.parametrize(
    ("column", "data", "is_refused"),
    [
        ("RecordNo", {}, True),
        ("uptime_s", {"windows": {"length": 4}}, True),
        ("RecordNo", {"ignore": ["RecordNo"]}, False),
        ("RecordNo", {"features": ["RecordNo", "flow"]}, False),
        ("cycles", {}, False),  # a tool's age may be what the model needs
    ],
)
def test_a_record_number_is_refused_by_name(tmp_path: Path, column: str, data: dict, is_refused: bool):
    flows = np.random.default_rng(0).normal(size=400)
    rows = (f"{row},{flow},{row // 200}\n" for row, flow in enumerate(flows))
    (tmp_path / "pump.csv").write_text(f"{column},flow,label\n" + "".join(rows))
    job = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "data": {"name": "pump", **data}}
    problems = TorchBackend(job_from(job), {"trainer-0": 0}, 1, env={}, paths={"pump": str(tmp_path)}).preflight()
    assert [f"{column} only counts" in problem for problem in problems] == [True] * is_refused
