"""A job does not learn from a column that only counts, unless it asks for it."""

from pathlib import Path

import numpy as np
import pytest

from fog_learning.training.backends.baseline.readings import BaselineBackend
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from


@pytest.mark.parametrize(
    ("column", "data", "is_refused"),
    [
        ("RecordNo", {}, True),
        ("uptime_s", {"windows": {"length": 4}}, True),
        ("RecordNo", {"ignore": ["RecordNo"]}, False),
        ("RecordNo", {"features": ["RecordNo", "flow"]}, False),
        ("energy_kWh", {}, True),
        ("cycles", {"features": ["cycles", "flow"]}, False),  # a tool's age may be what the model needs
    ],
)
def test_a_counter_is_refused_by_name(tmp_path: Path, column: str, data: dict, is_refused: bool):
    flows = np.random.default_rng(0).normal(size=400)
    rows = (f"{row},{flow},{row // 200}\n" for row, flow in enumerate(flows))
    (tmp_path / "pump.csv").write_text(f"{column},flow,label\n" + "".join(rows))
    job = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "data": {"name": "pump", **data}}
    problems = TorchBackend(job_from(job), {"trainer-0": 0}, 1, env={}, paths={"pump": str(tmp_path)}).preflight()
    assert [f"{column} only counts" in problem for problem in problems] == [True] * is_refused


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize(("column", "sign"), [("energy_kWh", 1), ("tank_litres", -1)])
def test_an_ignored_time_column_tells_a_total_from_a_level_that_sinks(
    tmp_path: Path, column: str, sign: int, step: int
):
    flows = np.random.default_rng(0).uniform(1, 2, 400)
    times, amounts = np.arange(400).astype("datetime64[m]"), 1000 + sign * flows.cumsum()
    rows = [f"{time},{amount},{flow},{flow > 1.5}\n" for time, amount, flow in zip(times, amounts, flows, strict=True)]
    (tmp_path / "pump.csv").write_text(f"time,{column},flow,label\n" + "".join(rows[::step]))
    data = {"name": "pump", "ignore": ["time"]}
    job = job_from({"name": "j", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "data": data})
    problems = TorchBackend(job, {"trainer-0": 0}, 1, env={}, paths={"pump": str(tmp_path)}).preflight()
    assert [f"{column} only counts" in problem for problem in problems] == [True] * (sign > 0)


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("windows", [{}, {"period": 20}])
def test_a_baseline_refuses_a_meters_total_whichever_row_comes_first(tmp_path: Path, windows: dict, step: int):
    flows = np.random.default_rng(0).uniform(1, 2, 2000)
    rows = (f"{10 * row},{flow},{total}\n" for row, (flow, total) in enumerate(zip(flows, flows.cumsum(), strict=True)))
    (tmp_path / "pump.csv").write_text("at,flow,energy_kWh\n" + "".join([*rows][::step]))
    data = {"name": "pump", "windows": {"length": 4, "time": "at", **windows}}
    job = job_from({"name": "j", "method": {"name": "fedavg"}, "model": {"name": "baseline"}, "data": data})
    (problem,) = BaselineBackend(job, {"trainer-0": 0}, 1, paths={"pump": str(tmp_path)}).preflight()
    assert problem.startswith("energy_kWh only counts")
