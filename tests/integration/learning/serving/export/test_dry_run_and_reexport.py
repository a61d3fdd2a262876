"""The dry run of a Learner's export in the preflight, and the export of a finished version with mended code."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

import foglearn
from fog_common.disclosure import as_problem
from fog_common.wire.files.projects import pinned_project
from fog_coordinator.registry.projects import project_digests
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.training.backends.learner import LearnerBackend
from fog_learning.training.process import export_dry_run
from fog_learning.validation.job_reader import job_from
from support import exported_learners
from support.exporting import ExportFleet

MODULE = exported_learners.__name__


def job(learner: str = "Line", module: str = "mended", **arguments: Any) -> dict[str, Any]:
    sections = {"method": {"name": "fedavg"}, "model": {}, "train": {"rounds": 2}, "evaluation": {"where": "none"}}
    return {"name": "m", "learner": {"import": f"{module}:{learner}", "arguments": arguments}, **sections}


@pytest.fixture(autouse=True)
def project(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    Path("code").mkdir()
    Path("code/mended.py").write_text(Path(exported_learners.__file__).read_text())
    yield tmp_path / "code"
    sys.modules.pop("mended", None)


@pytest.fixture
def tried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(export_dry_run.ENABLE_ENV_VAR)


def preflight_warnings(spec: dict[str, Any], slot: int = 0, **options: Any) -> list[str]:
    backend = LearnerBackend(job_from(spec), {"trainer": slot}, 2, project=Path("code"), try_export=True, **options)
    with contextlib.closing(backend):
        assert backend.preflight() == []
        outputs, _ = backend.run("train", "trainer", {"weights": backend.initial_arrays()}, {"round": 1})
        assert outputs["weights"]["w"].tolist() == [1, 1]
        return list(backend.warnings)


def line(content: bytes) -> float:
    return float(ProbeSession(content).run({"input": np.ones((1, 2))})[0][0])


@pytest.mark.usefixtures("tried")
class TestDryRun:
    def test_a_failure_is_a_warning_with_the_line_of_the_code(self):
        (warning,) = preflight_warnings(job(fault="row 7 is Alice"))
        assert "cannot be served as the code is now" in warning and "ValueError: row 7 is Alice (mended.py:" in warning
        assert "ValueError (mended.py:" in as_problem(warning).public and "Alice" not in as_problem(warning).public

    @pytest.mark.slow
    @pytest.mark.parametrize("spec", [job(), job(fault="none")], ids=["sound", "module-is-none"])
    def test_a_working_export_gives_no_warning(self, spec: dict[str, Any]):
        assert preflight_warnings(spec) == []

    @pytest.mark.parametrize(
        ("spec", "slot"), [(job("Mean"), 0), (job(fault="broken"), 1)], ids=["no-module", "other-slot"]
    )
    def test_no_process_starts_without_a_module_or_on_other_slots(
        self, spec: dict[str, Any], slot: int, monkeypatch: pytest.MonkeyPatch
    ):
        monkeypatch.setattr(export_dry_run, "COMMAND", ("false",))
        assert preflight_warnings(spec, slot) == []

    @pytest.mark.slow
    def test_a_crash_does_not_reach_the_training(self):
        (warning,) = preflight_warnings(job(fault="crash"))
        assert "was ended by signal 6" in warning

    @pytest.mark.parametrize(
        ("limit_s", "memory_bytes", "text"), [(0.2, 0, "takes more than 0.2 s"), (60, 1, "too little memory")]
    )
    def test_the_dry_run_is_stopped_at_its_time_and_memory_limits(
        self, limit_s: float, memory_bytes: int, text: str, monkeypatch: pytest.MonkeyPatch
    ):
        monkeypatch.setattr(export_dry_run, "TIME_LIMIT_S", limit_s)
        before = set(psutil.Process().children())
        (warning,) = preflight_warnings(job(fault="hang"), memory_bytes=memory_bytes)
        assert text in as_problem(warning).public and set(psutil.Process().children()) <= before

    @pytest.mark.slow
    def test_a_simulation_does_not_repeat_the_dry_run_of_unchanged_code(
        self, project: Path, monkeypatch: pytest.MonkeyPatch
    ):
        spec = job()
        spec["learner"]["project"] = str(project)
        assert not foglearn.simulate(spec, 1, local=True).status.warnings
        monkeypatch.setattr(export_dry_run, "COMMAND", ("false",))
        assert not foglearn.simulate(spec, 1, local=True).status.warnings
        (project / "other.py").touch()
        assert "ended with code 1" in str(foglearn.simulate(spec, 1, local=True).status.warnings)


@pytest.fixture
def fleet(monkeypatch: pytest.MonkeyPatch) -> ExportFleet:
    monkeypatch.setenv("PYTHONPATH", str(Path(exported_learners.__file__).parents[1]))
    fleet = ExportFleet(monkeypatch, allow_models=(MODULE,))
    fleet.train(**job(module=MODULE, fault="broken"))
    return fleet


def test_a_finished_version_is_exported_with_other_arguments_which_it_records(fleet: ExportFleet):
    assert "`fogctl model export m:1 --project FOLDER`" in " ".join(fleet.run_command("serve m", 1).split())
    fleet.run_command("model export m --set learner.arguments={gain:\\ 3}")
    assert line(fleet.files("float32").full_model_bytes) == 12
    assert fleet.version.card.learner["arguments"] == {"fault": "broken"}
    fleet.run_command("model export m --precision float16")
    assert {name: each["arguments"] for name, each in fleet.version.exported_with.items()} == {
        "float32": {"gain": 3},
        "float16": {"gain": 3},
    }


@pytest.mark.slow
def test_the_project_of_an_export_must_be_trusted_and_outlives_its_job(
    fleet: ExportFleet, monkeypatch: pytest.MonkeyPatch
):
    Path("code/support").mkdir()
    Path("code/mended.py").rename("code/support/exported_learners.py")
    command = "model export m --project code --unsigned --set learner.arguments.fault=null"
    assert "is unsigned" in fleet.run_command(command, 1) and not fleet.version.exported_with
    fleet.run_command("job rm m-v1-float32")
    monkeypatch.setattr("fog_agent.shared.module_trust.ModuleTrust.project_refusal", lambda *arguments, **options: None)
    fleet.run_command(command)
    shipped, core = pinned_project(fleet.version.exported_with["float32"]), fleet.world.coordinator.core
    fleet.run_command("job rm m-v1-float32")
    assert shipped.entry == f"import {MODULE}:Line" and shipped.file.digest in project_digests(
        core.job_table, core.models
    )


def test_a_result_file_is_exported_locally_with_a_folder_or_a_job_file(fleet: ExportFleet):
    fleet.run_command("job result m")
    for options, text in {
        "": "name its folder with --project",
        "--project code": "has no module support",
        "--project code --set learner.weights=a": "can change only",
        "--project code --set learner.import=mended:Line": "ValueError: broken (mended.py:",
    }.items():
        assert text in " ".join(fleet.run_command(f"model export m.safetensors {options}", 2).split())
    Path("code/job.yaml").write_text(
        "{name: m, method: {name: fedavg}, learner: {import: 'mended:Line', arguments: {gain: 2}}}"
    )
    assert "wrote m.onnx" in fleet.run_command("model export m.safetensors --project code/job.yaml")
    assert line(Path("m.onnx").read_bytes()) == 8
