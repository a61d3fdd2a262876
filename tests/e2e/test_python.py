"""`import foglearn` as a user meets it: the manual's code, the sweep example, and a connection with TLS."""

from __future__ import annotations

import ast
import inspect
import json
import re
import runpy
import sys
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

import foglearn
from fog_testkit.fleets.tls import TlsFleet
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.broker_folder import Member
from support.broker import require_program
from support.home import closed_port, nobody_at_home
from support.paths import ROOT

__all__ = ["closed_port", "nobody_at_home"]

MANUAL = (ROOT / "docs/how-to/python.md").read_text(encoding="utf-8")


@pytest.fixture(autouse=True)
def with_examples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    foglearn.write_examples()


def run_blocks(text: str) -> dict[str, Any]:
    names: dict[str, Any] = {}
    try:
        for block in re.findall(r"^```python\n(.*?)^```", text, re.DOTALL | re.MULTILINE):
            exec(block, names)
    finally:
        if "fleet" in names:
            names["fleet"].close()
    return names


def sweep(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> None:
    monkeypatch.setattr(sys, "argv", ["sweep.py", "--rounds", "2", *arguments])
    names = runpy.run_path("examples/sweep.py")
    accuracies = [result.metrics["accuracy"] for result in names["results"]]
    assert len({result.digest for result in names["results"]}) == 6
    assert json.loads(Path(f"out/{names['best'].job}.json").read_text())["numbers"]["accuracy"] == max(accuracies) > 0.7


def test_the_manuals_simulations_run() -> None:
    names = run_blocks(MANUAL.partition("## Connect to a fleet")[0])
    assert len(names["run"].history) == 5 and names["best"] is names["runs"][0.1]
    assert isinstance(names["model"], type(foglearn.load("out/small.safetensors")))


@pytest.mark.slow
def test_all_code_of_the_manual_runs_and_leaves_no_process(capsys: pytest.CaptureFixture[str]) -> None:
    before = psutil.Process().children()
    names = run_blocks(MANUAL)
    assert names["history"]["round"].tolist() == [1, 2, 3, 4, 5]
    torch = pytest.importorskip("torch")
    here = names["model"](torch.tensor(names["images"][:5], dtype=torch.float32).reshape(5, 1, 8, 8))
    assert names["prediction"].output == pytest.approx(here.detach().numpy(), abs=1e-4)
    assert names["arrays"] and all(isinstance(each, np.ndarray) for each in names["arrays"].values())
    assert "digits-onnx:1\nchanges: train.lr: expected" in capsys.readouterr().out
    assert psutil.Process().children() == before


def test_type_checkers_see_every_name_that_the_package_exports() -> None:
    imports = [node for node in ast.walk(ast.parse(inspect.getsource(foglearn))) if isinstance(node, ast.ImportFrom)]
    assert sorted(name.asname for node in imports for name in node.names if name.asname) == foglearn.__all__
    assert not [name for name in foglearn.__all__ if inspect.ismodule(getattr(foglearn, name))]


def test_the_sweep_keeps_its_best_model(monkeypatch: pytest.MonkeyPatch) -> None:
    sweep(monkeypatch)


@pytest.mark.slow
def test_the_sweep_runs_on_a_fleet(monkeypatch: pytest.MonkeyPatch) -> None:
    with foglearn.local_fleet(2) as fleet:
        monkeypatch.setenv("FOGLEARN_BROKER", fleet.address)
        sweep(monkeypatch, "--live")
        assert [job.status().state for job in fleet.jobs()] == ["finished"] * 6


def test_connect_takes_tls_and_the_identity_from_the_settings_of_fogctl(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    require_program("mosquitto", find_mosquitto())
    with TlsFleet(tmp_path / "fleet", 1, backend="standin") as running, running.client() as client:
        running.wait_for_nodes(client, 2)
        monkeypatch.setenv("FOGLEARN_CONFIG", str(running.broker_dir / Member("operator", "operator").file))
        with foglearn.connect() as fleet:
            job = fleet.submit(
                {"name": "toy", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "train": {"rounds": 2}}
            ).wait(timeout=120)
            assert job.status().sealed
            result = job.result()
    assert result.save("out").stat().st_size > 0, "a result needs no connection"
    with pytest.raises(foglearn.Unreachable, match="is closed"):
        job.status()


def test_connect_names_the_broker_that_does_not_answer(closed_port: int) -> None:
    with pytest.raises(foglearn.Unreachable, match=f"127.0.0.1:{closed_port} cannot be reached"):
        foglearn.connect(f"127.0.0.1:{closed_port}", timeout=0.2)
