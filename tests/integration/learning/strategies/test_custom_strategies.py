"""A user's Strategy in simulated jobs: the example package against plain numpy, and strategies that go wrong."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import foglearn
from fog_common.errors import ConfigError, JobFailed
from support.learner_jobs import PROJECT
from support.pages import blocks
from support.paths import ROOT
from support.strategies import (
    PACKAGE,
    as_matrix,
    derived_learner,
    install,
    reference_fedadagrad,
    reference_scaffold,
    weights_of,
)

SCAFFOLD, FEDADAGRAD = PACKAGE / "scaffold.yaml", PACKAGE / "fedadagrad.yaml"


def faulty(how: str, since: int = 1, **keys: Any) -> dict[str, Any]:
    return {
        "strategy": {
            "import": "faulty_strategy:Faulty",
            "project": str(PROJECT),
            "arguments": {"how": how, "since": since},
            **keys,
        }
    }


def test_scaffold_equals_plain_numpy(tmp_path: Path):
    run = foglearn.simulate(SCAFFOLD, 3, changes={"train.rounds": 4, "strategy.arguments.lr": 0.8})
    np.testing.assert_allclose(
        as_matrix(weights_of(run.result(), tmp_path)), reference_scaffold(3, [range(3)] * 4, 0.8), atol=1e-5
    )


@pytest.mark.slow
def test_scaffold_with_sampling_equals_plain_numpy(tmp_path: Path):
    run = foglearn.simulate(
        SCAFFOLD,
        4,
        changes={"train.rounds": 5, "participation.count": 2, "learner": derived_learner(tmp_path, "Telling")},
    )
    chosen = [[slot for slot in range(4) if f"train_slot{slot}" in record.numbers] for record in run.status.history]
    assert {len(slots) for slots in chosen} == {2} and len({tuple(slots) for slots in chosen}) > 1
    np.testing.assert_allclose(as_matrix(weights_of(run.result(), tmp_path)), reference_scaffold(4, chosen), atol=1e-5)


@pytest.mark.slow
def test_the_installed_fedadagrad_equals_plain_numpy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    install(tmp_path / "site", monkeypatch)
    arguments = {"lr": 0.2, "beta1": 0.5, "tau": 0.01}
    changes = {
        "train.rounds": 4,
        "learner": derived_learner(tmp_path, "Sgd"),
        "strategy": {"name": "fedadagrad", "arguments": arguments},
    }
    run = foglearn.simulate(SCAFFOLD, 3, changes=changes, local=True, allow_models=["fedadagrad"])
    np.testing.assert_allclose(
        as_matrix(weights_of(run.result(), tmp_path)), reference_fedadagrad(3, 4, **arguments), atol=1e-5
    )


@pytest.mark.slow
@pytest.mark.parametrize("compression", [None, {"up": {"quantize": 4}}], ids=["plain", "compressed"])
@pytest.mark.parametrize("job", [SCAFFOLD, FEDADAGRAD], ids=lambda job: job.stem)
def test_a_killed_server_changes_nothing_and_the_result_loads(
    tmp_path: Path, job: Path, compression: dict[str, Any] | None
):
    changes = {"train.rounds": 30, "compression": compression}
    undisturbed = foglearn.simulate(job, 3, changes=changes, links="lte")
    # A Learner's simulated times are measured, so they vary. The links alone keep the job running at this time.
    (faults := tmp_path / "faults.yaml").write_text("faults: [{at: 3, kind: kill_worker, node: cloud-1}]")
    killed = foglearn.simulate(job, 3, changes=changes, links="lte", faults=faults)
    incarnations = [{task.task: task.incarnation for task in run.status.tasks} for run in (undisturbed, killed)]
    assert incarnations[1]["server"] > incarnations[0]["server"]
    assert (
        weights_of(killed.result(), tmp_path / "killed").encode()
        == weights_of(undisturbed.result(), tmp_path / "calm").encode()
    )
    assert killed.metrics["accuracy"] > 0.75 and list(killed.result().load().parameters())


@pytest.mark.slow
def test_a_strategy_reads_each_update_only_if_the_job_keeps_them(tmp_path: Path):
    changes = {"train.rounds": 1, "strategy": {"import": "faulty_strategy:LastSlot", "project": str(PROJECT)}}
    with pytest.raises(ConfigError, match="set `aggregation: each`"):
        foglearn.simulate(SCAFFOLD, 3, changes=changes)
    run = foglearn.simulate(
        SCAFFOLD, 3, changes={**changes, "aggregation": "each", "learner": derived_learner(tmp_path, "Sgd")}
    )
    np.testing.assert_allclose(as_matrix(weights_of(run.result(), tmp_path)), reference_scaffold(3, [[2]]), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        (
            faulty("raise"),
            r"strategy faulty_strategy:Faulty: aggregate raised ValueError: no luck \(faulty_strategy.py:\d+",
        ),
        (faulty("name"), "aggregate returned arrays in which .*other"),
        (faulty("shape"), "aggregate returned arrays in which .*bias.*99"),
        (faulty("none"), "aggregate gave a NoneType as weights"),
        (faulty("write"), "read-only"),
        (faulty("iterate"), "set `aggregation: each`"),
        (faulty("config"), "configure gave a ndarray as 'mask'"),
        (faulty("", arguments={"what": 1}), "unexpected keyword argument 'what'"),
        ({"strategy.import": "scaffold:Missing"}, "defines no Missing"),
        ({"strategy.import": "scaffold:np"}, "not callable"),
        ({"strategy": {"import": "json:JSONDecoder"}}, r"`allow_models: \[json\]`"),
        ({"strategy": {"import": "random:Random"}}, "gave a Random; it must be a subclass of foglearn.Strategy"),
        ({"strategy": {"name": "scaffold"}}, r"`allow_models: \[scaffold\]`"),
        ({"strategy": {"name": "scafold"}}, "'scafold' is offered by no installed package .*scaffold"),
        ({"strategy": {"name": "fedadam"}}, "with strategy.import, or a built-in one with method.server_optimizer"),
    ],
)
def test_the_preflight_names_the_mistake_in_a_strategy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, changes: dict[str, Any], reason: str
):
    install(tmp_path, monkeypatch)
    with pytest.raises(ConfigError, match=reason):
        foglearn.simulate(SCAFFOLD, 2, changes=changes, allow_models=["random"])


@pytest.mark.parametrize(
    ("how", "reason"),
    [
        ("nan", "aggregate returned arrays in which .*NaN"),
        pytest.param("raise", "aggregate raised ValueError: no luck", marks=pytest.mark.slow),
        pytest.param("exit", "the Strategy's process exited with code 3 in aggregate", marks=pytest.mark.slow),
        pytest.param(
            "hang",
            r"aggregate did not return within 10 s \(faulty_strategy.py:\d+\); raise strategy.timeout_s",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_a_strategy_that_goes_wrong_later_ends_the_job(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], how: str, reason: str
):
    with pytest.raises(JobFailed, match=reason):
        foglearn.simulate(
            SCAFFOLD,
            2,
            changes={
                **faulty(how, since=2, timeout_s=10 if how == "hang" else 600),
                "learner": derived_learner(tmp_path, "Sgd"),
            },
        )
    assert ("strategy: Traceback" in capsys.readouterr().err) == (how == "raise")


def test_the_package_imports_only_foglearn_numpy_and_torch():
    imported = {
        name
        for file in PACKAGE.glob("*.py")
        for name in re.findall(r"^\s*(?:import|from) ([\w.]+)", file.read_text(), re.MULTILINE)
    }
    assert imported == {"foglearn", "numpy", "torch"}


@pytest.mark.slow
def test_the_code_of_the_strategy_guide_trains_a_model(tmp_path: Path):
    page = blocks(ROOT / "docs/how-to/write-a-strategy.md")
    (tmp_path / "mine.py").write_text("\n".join(block.text for block in page if block.language == "python"))
    (job := tmp_path / "job.yaml").write_text(next(block.text for block in page if block.language == "yaml"))
    for changes in ({}, {"strategy": {"import": "mine:Largest"}, "aggregation": "each"}):
        run = foglearn.simulate(job, changes=changes)
        assert run.metrics["accuracy"] > 0.5
    (tmp_path / "mine.py").unlink()
    assert list(run.result().load().parameters())


@pytest.mark.slow
@pytest.mark.parametrize("topology", [{"layers": []}, {"layers": [{"size": 2}]}], ids=["flat", "clusters"])
def test_scaffold_in_a_tree_equals_plain_numpy(tmp_path: Path, topology: dict[str, Any]):
    run = foglearn.simulate(SCAFFOLD, 4, changes={"train.rounds": 4, "method.name": "fog", "topology": topology})
    np.testing.assert_allclose(
        as_matrix(weights_of(run.result(), tmp_path)), reference_scaffold(4, [range(4)] * 4), atol=1e-5
    )
