"""Reports of experiments, and the command that runs them."""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path

import pytest

from fog_common.errors import ConfigError
from fog_lab.papers import EXPERIMENTS, find_experiment, report
from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    Plot,
    PlotLine,
    ResultTable,
    TableRow,
    find_dataset,
    mean_std,
)
from fogctl.app import run as fogctl

ONE_SEED = ExperimentSettings(quick=True, seeds=1, env={})

# -- reports -------------------------------------------------------------------------------


def _outcome() -> ExperimentOutcome:
    return ExperimentOutcome(
        rows=[
            TableRow(
                row="MLP",
                column="CC",
                paper=0.9,
                ours=0.91,
                std=0.01,
                unit="accuracy",
                extra_json={"values": [0.9, 0.92]},
            ),
            TableRow(row="VGG16", column="CC", paper=0.93, note="not run: needs a GPU"),
        ],
        tables=[ResultTable("Bytes", ("a", "b"), [["1", "2 | 3"]])],
        plots=[
            Plot(
                name="line",
                title="t",
                x="x",
                y="y",
                lines=[PlotLine("ours", [(1.0, 2.0), (2.0, 3.0)]), PlotLine("paper", [(1.0, 2.0)], dashed=True)],
            )
        ],
        setting={"nodes": 4},
        assumptions=["B is 100."],
        simulated=["The network."],
        findings=["holds: it does"],
    )


def test_a_report_is_markdown_json_and_plots(tmp_path: Path):
    one, outcome = EXPERIMENTS["fcddt-table2"], _outcome()
    data = report.as_json(
        one, outcome, quick=True, took_s=1.0, command="fogctl paper run fcddt-table2", date="2026-01-01"
    )
    files, reason = report.write_report(tmp_path / "new", one, outcome, data)
    written = json.loads((tmp_path / "new" / "fcddt-table2.json").read_text())
    assert written["rows"][0] == {
        "row": "MLP",
        "column": "CC",
        "paper": 0.9,
        "ours": 0.91,
        "std": 0.01,
        "unit": "accuracy",
        "note": "",
        "values": [0.9, 0.92],
    }
    text = (tmp_path / "new" / "fcddt-table2.md").read_text()
    for part in ("0.91 ± 0.01", "not run: needs a GPU", "2 \\| 3", "B is 100.", "holds: it does", "Quick run"):
        assert part in text
    if importlib.util.find_spec("matplotlib"):
        assert not reason
        assert files[-1].read_bytes().startswith(b"\x89PNG")


def test_without_matplotlib_the_report_has_no_plots_and_gives_the_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(report, "find_spec", lambda name: None)
    files, reason = report.write_report(
        tmp_path, EXPERIMENTS["fcddt-table2"], _outcome(), {"command": "c", "date": "d", "took_s": 1.0, "quick": False}
    )
    assert "matplotlib" in reason
    assert [file.suffix for file in files] == [".md", ".json"]
    assert ".png" not in files[0].read_text()


def test_mean_std_gives_the_sample_deviation_and_none_for_one_value():
    assert mean_std([1.0, 3.0]) == (2.0, pytest.approx(2**0.5))
    assert mean_std([1.0]) == (1.0, None)


# -- the command ---------------------------------------------------------------------------


def test_missing_data_names_the_files(tmp_path: Path):
    with pytest.raises(ConfigError, match=r"train-images-idx3-ubyte\.gz"):
        find_experiment("fcddt-table2").run(ExperimentSettings(env={}))
    with pytest.raises(ConfigError, match="cifar10"):
        find_dataset(("cifar10", "cifar10-subset"), {"FOGLEARN_DATA": str(tmp_path)})
    (tmp_path / "cifar10-subset").mkdir()
    assert find_dataset(("cifar10", "cifar10-subset"), {"FOGLEARN_DATA": str(tmp_path)}) == "cifar10-subset"


def test_every_experiment_of_the_table_has_its_module():
    for name, one in EXPERIMENTS.items():
        assert name == one.name
        assert importlib.util.find_spec(f"fog_lab.papers.{one.module}") is not None


def test_fogctl_lists_experiments_and_refuses_unknown_names_and_missing_data(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.delenv("FOGLEARN_DATA", raising=False)
    assert fogctl(["paper", "list", "--json"]) == 0
    listed = json.loads(capsys.readouterr().out)["data"]["experiments"]
    assert {one["name"] for one in listed} == set(EXPERIMENTS)
    assert fogctl(["paper", "run", "fcddt-table2", "--json"]) == 2
    assert "FOGLEARN_DATA" in json.loads(capsys.readouterr().out)["error"]["message"]
    assert fogctl(["paper", "run", "fcddt-table", "--json"]) == 2
    assert "fcddt-table2" in json.loads(capsys.readouterr().out)["error"]["message"]


@pytest.mark.slow
def test_fogctl_runs_table_4(capsys: pytest.CaptureFixture[str], tmp_path: Path):
    assert fogctl(["paper", "run", "fcddt-table4", "--quick", "--seeds", "1", "--json", "--out", str(tmp_path)]) == 0
    data = json.loads(capsys.readouterr().out)["data"]
    failed = [finding for finding in data["findings"] if finding.startswith("DOES NOT HOLD")]
    known = (
        "the order in delay is the order in bytes",
        "delays grow",
        "whole tensors: every link",
    )  # docs/results/decomposed-training.md gives the reasons
    assert all(any(claim in finding for claim in known) for finding in failed)
    assert any(finding.startswith("holds") and "the paper's base load" in finding for finding in data["findings"])
    assert sum(finding.startswith("holds: order") for finding in data["findings"]) == 6
    assert {row["row"] for row in data["rows"]} == {f"{nodes} FNs" for nodes in (4, 7, 10, 12, 15, 18)}
    assert (tmp_path / "fcddt-table4.md").is_file()
