"""A module that no node has installed is pushed, trained, exported and served, as docs/how-to/registry.md says."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from e2e.conftest import Fleet
from support.cli import data_of, run
from support.shipped import importing_pids, module_file


@pytest.mark.slow
def test_a_signed_module_is_trained_exported_and_served_and_an_untrusted_one_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    def fogctl(command: str) -> dict[str, Any]:
        code, out, _ = run(capsys, *command.split(), "--json")
        assert code == 0, out
        return data_of(out)

    def job(name: str, module: str = "gait", **sections: Any) -> str:
        model = {"module": module, "arguments": {"hidden": 32}}
        return fleet.submit(
            client, name=name, model=model, train={"rounds": 3}, nodes={"select": {"names": ["agent-1"]}}, **sections
        )

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    _, module = module_file(tmp_path)
    Path("rows.json").write_text(json.dumps(np.random.default_rng(1).integers(0, 17, (5, 1, 8, 8)).tolist()))
    policy = {"modules": {"keys": [fogctl("model key --new")["key"]]}}
    with Fleet(tmp_path, 1, agent_options={"policy": policy}) as fleet, fleet.client(60.0) as client:
        monkeypatch.setenv("FOGLEARN_BROKER", f"127.0.0.1:{fleet.broker_config.port}")
        fleet.wait_for_nodes(client, 2, 300.0)
        fogctl("model key --new --key eve.pem")
        for name, option, reason in (
            ("bare", "--unsigned", "is unsigned"),
            ("eves", "--key eve.pem", "a key that this node does not trust"),
        ):
            fogctl(f"model push --module gait.py --factory Net --name {name} {option}")
            (problem,) = fleet.until(
                client, job("refused", name), lambda status: status["state"] == "failed", "failed"
            )["problems"]
            assert f"module {name}:1" in problem and reason in problem
        assert not importing_pids(tmp_path) and not (tmp_path / "agent-1" / "files" / module.file.digest).exists()

        fogctl("model push --module gait.py --factory Net")
        for name, method in (("walk", {"name": "fedavg"}), ("cut", {"name": "fcddt", "cut": 1})):
            status = fleet.finished(client, job(name, method=method), 300.0)
            assert status["metrics"]["accuracy"] > 0.3 and status["module"]["file"]["digest"] == module.file.digest
            assert fogctl(f"model show {name}")["version"]["card"]["model"]["module"] == status["module"]
        fogctl("model export walk:1")
        fleet.start_agent("wary", policy={})
        fleet.wait_for_nodes(client, 3)
        fogctl("serve walk:1 --on node=wary")
        served = fogctl("infer walk rows.json")["answers"]
        assert importing_pids(tmp_path).isdisjoint(
            {os.getpid(), *fleet.workers_of("wary"), *(process.pid for process in fleet.processes.values())}
        )
        fogctl("model pull walk:1")
        fogctl("model pull gait:1")
    assert run(capsys, "predict", "walk.v1.safetensors", "rows.json")[0] == 4
    for one, other in zip(
        served, fogctl("predict walk.v1.safetensors rows.json --allow-model gait.v1.py")["answers"], strict=True
    ):
        assert one["scores"] == pytest.approx(other["scores"], abs=1e-4)


@pytest.mark.slow
def test_a_module_is_cut_over_two_sources_and_evaluated_on_two_fronts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    def fogctl(command: str) -> dict[str, Any]:
        code, out, _ = run(capsys, *command.split(), "--json")
        assert code == 0, out
        return data_of(out)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    module_file(tmp_path)
    Path("rows.json").write_text(json.dumps(np.random.default_rng(1).integers(0, 17, (5, 1, 8, 8)).tolist()))
    policy = {"modules": {"keys": [fogctl("model key --new")["key"]]}}
    jobs: dict[str, dict[str, Any]] = {
        "joined": {
            "method": {"name": "fpl"},
            "data": {"name": "digits", "views": {"a": "none", "b": "horizontal_flip"}},
        },
        "cut": {"method": {"name": "fcddt"}, "evaluation": {"where": "federated"}},
    }
    with Fleet(tmp_path, 2, agent_options={"policy": policy}) as fleet, fleet.client(60.0) as client:
        monkeypatch.setenv("FOGLEARN_BROKER", f"127.0.0.1:{fleet.broker_config.port}")
        fleet.wait_for_nodes(client, 3, 300.0)
        fogctl("model push --module gait.py --factory Net")
        for name, sections in jobs.items():
            job = fleet.submit(
                client,
                name=name,
                model={"module": "gait", "arguments": {"hidden": 32}},
                train={"rounds": 3},
                **sections,
            )
            assert fleet.finished(client, job, 300.0)["metrics"]["accuracy"] > 0.3
        fogctl("model export joined:1")
        fogctl("model pull joined:1")
        fogctl("model pull gait:1")
    assert len(fogctl("predict joined.v1.safetensors rows.json --allow-model gait.v1.py")["answers"]) == 5


@pytest.mark.slow
def test_the_module_of_a_group_runs_only_on_its_nodes_and_only_if_they_trust_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    def job(node: str) -> str:
        models = {"own": {"select": {"names": [node]}, "model": {"module": "gait", "arguments": {"hidden": 32}}}}
        return fleet.submit(
            client, name=node, method={"name": "distill", "variant": "fd"}, models=models, train={"rounds": 2}
        )

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    module_file(tmp_path)
    key = data_of(run(capsys, "model", "key", "--new", "--json")[1])["key"]
    Path("rows.json").write_text(json.dumps(np.zeros((1, 1, 8, 8)).tolist()))
    with Fleet(tmp_path, 1) as fleet, fleet.client(60.0) as client:
        monkeypatch.setenv("FOGLEARN_BROKER", f"127.0.0.1:{fleet.broker_config.port}")
        fleet.start_agent("trusting", policy={"modules": {"keys": [key]}})
        fleet.wait_for_nodes(client, 3, 300.0)
        assert run(capsys, "model", "push", "--module", "gait.py", "--factory", "Net")[0] == 0
        (problem,) = fleet.until(client, job("agent-1"), lambda status: status["state"] == "failed", "failed")[
            "problems"
        ]
        assert problem.startswith("agent-1") and "module gait:1" in problem and not importing_pids(tmp_path)
        fleet.finished(client, job("trusting"), 300.0)
        assert len(importing_pids(tmp_path)) == 1
        assert run(capsys, "job", "result", "trusting")[0] == 0
    predict = ("predict", "trusting.safetensors", "rows.json", "--node")
    assert [
        run(capsys, *predict, *more)[0]
        for more in (["agent-1"], ["trusting"], ["trusting", "--allow-model", "gait.py"])
    ] == [0, 4, 0]
