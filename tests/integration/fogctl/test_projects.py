"""Projects and base weights at the coordinator of a simulated fleet: what is pinned, what travels, and what stays."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from fog_common.errors import ConfigError
from fog_common.files.store import stored_file
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import SubmitJob
from fog_common.wire.files.projects import job_learner_files
from fog_common.wire.serving.deployment import StoredFile
from fog_coordinator.core import Core
from fog_coordinator.files.stored_files import SWEEP_INTERVAL_S
from fog_coordinator.jobs.version_pinning import pin_versions
from fog_learning.core.arrays import Arrays
from fog_learning.job.base_weights import with_local_weights
from fog_learning.training.backends.base_weights import load_weights
from support.operated import OperatedFleet
from support.projects import JOB, write_project
from support.terminal import Terminal

BASE = bytes(Arrays({"encoder.weight": np.ones((2, 2), "f4")}).encode({"format": "pt"}))
SUBMIT = "submit line/job.yaml --set learner.weights=base:latest"


@pytest.fixture
def terminal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Terminal:
    """With the weights base:1, and a project whose job waits for nodes."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    write_project(tmp_path / "line", {"job.yaml": JOB + "nodes: {count: 99}\n"})
    Path("model.safetensors").write_bytes(BASE)
    Path("zoo.yaml").write_text(
        "{name: zoo, method: {name: fedavg}, model: {name: mlp, weights: 'base:1'}, nodes: {count: 99}}"
    )
    terminal = Terminal(monkeypatch, 300, OperatedFleet(1))
    terminal.client.wait(3.0)
    terminal.run_commands("model key --new", "model push model.safetensors --name base")
    return terminal


def core_of(terminal: Terminal) -> Core:
    assert terminal.client.world.coordinator.core is not None
    return terminal.client.world.coordinator.core


def output_of(terminal: Terminal, command: str, code: int = 0) -> str:
    terminal.run_commands(command, code=code)
    return " ".join(terminal.screens[-1][1].split())


def archive_of(spec: dict[str, Any]) -> StoredFile:
    return job_learner_files(spec).files[0]


def test_a_job_is_pinned_and_a_second_submit_uploads_nothing(
    terminal: Terminal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    terminal.run_commands(f"{SUBMIT} --token once", "submit zoo.yaml")
    line, zoo = (core_of(terminal).job_table[name].job for name in ("line", "zoo"))
    assert line.files == (archive_of(line.spec), stored_file(BASE)) and zoo.files == (stored_file(BASE),)
    assert list(line.spec["learner"]["weights"]) == ["base:1"] and str(tmp_path) not in str(line.spec)
    assert "base:1 already" in output_of(terminal, "model push model.safetensors --name base")
    assert "read by job line and read by job zoo" in output_of(terminal, "model rm base:1", 4)
    monkeypatch.setattr(terminal.client, "publish", lambda *_: pytest.fail("a piece was sent"))
    assert "submitted before" in output_of(terminal, f"{SUBMIT} --token once")
    terminal.run_commands(f"{SUBMIT} --name other --set learner.arguments.base=base")
    assert core_of(terminal).job_table["other"].job.files == line.files


@pytest.mark.thorough
def test_a_strategy_shares_its_learners_archive_unless_it_has_a_separate_project(terminal: Terminal, tmp_path: Path):
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine/rule.py").write_text("")
    terminal.run_commands(*["submit line/job.yaml --set strategy.import=train:Rule --token once"] * 2)
    terminal.run_commands(
        "submit line/job.yaml --name two --set strategy.import=rule:Rule --set strategy.project=../mine"
    )
    core = core_of(terminal)
    one, two = (core.job_table[name].job for name in ("line", "two"))
    assert (len(one.files), len(two.files), list(two.spec["strategy"]["roles"])) == (1, 2, ["server"]) and str(
        tmp_path
    ) not in str(two.spec)
    terminal.run_commands("job cancel two")
    terminal.client.wait(2 * SWEEP_INTERVAL_S + 1)
    assert all(map(core.files.has, two.files))


def test_a_project_and_its_base_stay_while_a_job_or_a_result_needs_them(terminal: Terminal):
    def is_kept() -> bool:
        terminal.client.wait(2 * SWEEP_INTERVAL_S + 1)
        return core.files.has(archive_of(spec))

    terminal.run_commands(SUBMIT, "job cancel line")
    core = core_of(terminal)
    spec = core.job_table["line"].job.spec
    assert is_kept()
    core.models.add(
        ModelVersion(
            name="line", source=stored_file(b"trained"), card=ModelCard(job="line", model={}, learner=spec["learner"])
        )
    )
    terminal.run_commands("job rm line")
    assert is_kept() and "read by line:1" in output_of(terminal, "model rm base:1", 4)
    _, files = pin_versions(
        *core.check_job(
            {"name": "j", "method": {"name": "export"}, "model": {"registry": "line"}, "nodes": {"count": 1}}
        ),
        core.models,
    )
    assert files == (stored_file(b"trained"), archive_of(spec), stored_file(BASE))
    terminal.run_commands("model rm line:1", "model rm base:1")
    assert not is_kept()
    with pytest.raises(ConfigError, match="does not have project train:Line"):
        terminal.client.ask(SubmitJob(with_local_weights(spec)))


def test_only_a_result_without_its_base_keeps_the_base_and_passes_it_to_its_export(terminal: Terminal):
    core, model = (
        core_of(terminal),
        {"name": "mlp", "weights": "base:1", "weights_file": msgspec.to_builtins(stored_file(BASE))},
    )
    for name, card in (("whole", ModelCard(job="j", model=model)), ("head", ModelCard(job="j", model=model, seed=0))):
        core.models.add(ModelVersion(name=name, source=stored_file(b"trained"), card=card))
        _, files = pin_versions(
            *core.check_job(
                {"name": "j", "method": {"name": "export"}, "model": {"registry": name}, "nodes": {"count": 1}}
            ),
            core.models,
        )
        assert (stored_file(BASE) in files) == (name == "head")
    assert "is read by head:1;" in output_of(terminal, "model rm base:1", 4)


def test_invalid_commands_are_refused_with_the_reason(terminal: Terminal):
    Path("cut.safetensors").write_bytes(BASE[:-1])
    write_project(Path("hidden"), {".fogignore": "train.py"})
    for command, reason in {
        "submit line/job.yaml --set learner.weights=Base": "learner.weights: expected NAME, NAME:NUMBER or NAME:TAG",
        "submit line/job.yaml --set learner.weights=base:2": "learner.weights: model 'base' has no version 2",
        f"submit line/job.yaml --set {shlex.quote('learner.weights=[base:1, base]')}": "names base twice",
        "submit zoo.yaml --set model.weights=bass:1": "model.weights: model 'bass'",
        "submit zoo.yaml --set model.weights=base:-1": "NAME:NUMBER",
        "submit hidden/job.yaml": "train.py would not be shipped",
        "submit line/job.yaml --key none.pem": "`fogctl model key --new` makes one",
        "model push cut.safetensors --weights": "expected a whole .safetensors file",
        "serve base:1": "base weights without a model",
    }.items():
        assert reason in output_of(terminal, command, 2), command
    assert not list(core_of(terminal).job_table.jobs)


def test_without_a_registry_a_local_file_is_used_for_the_named_version(tmp_path: Path):
    (tmp_path / "base.safetensors").write_bytes(BASE)
    assert list(load_weights("base:1", {}, {"FOGLEARN_DATA": str(tmp_path)}).arrays) == ["encoder.weight"]
    spec = {"model": {"weights": "base:1"}, "learner": {"weights": ("a:stable", "b")}}
    assert with_local_weights(spec) == {"model": {"weights": "base"}, "learner": {"weights": ["a", "b"]}}
