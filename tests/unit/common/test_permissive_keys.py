"""Keys that grant access when left without a value: `check` fails on them, and `run` warns and ignores them."""

from __future__ import annotations

import io
import logging
from pathlib import Path
from typing import Any

import msgspec.inspect as kinds
import pytest

from fog_agent import app as agent_app
from fog_agent.commands import check as agent_check
from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.service import Daemon
from fog_agent.shared import config as agent
from fog_coordinator.shell import app as coordinator_app
from fog_coordinator.shell import config as coordinator
from fog_coordinator.shell import leadership


def written(folder: Path, text: str) -> Path:
    (path := folder / "file.yaml").write_text(f"state_dir: {folder / 'state'}\n{text}")
    return path


def nullable(kind: Any, key: str = "") -> set[str]:
    """The dotted keys that take null."""
    match kind:
        case kinds.StructType():
            return {found for field in kind.fields for found in nullable(field.type, f"{key}.{field.name}".lstrip("."))}
        case kinds.DictType():
            return nullable(kind.value_type, f"{key}.*")
        case kinds.UnionType():
            return {found for option in kind.types for found in nullable(option, key)}
        case kinds.Metadata():
            return nullable(kind.type, key)
    return {key} if isinstance(kind, kinds.NoneType) else set()


def test_every_key_that_takes_null_is_known_to_open_access_or_not():
    harmless = ("energy.", "links.", "providers", "sd_card", "sources.", "brokers.", "policy.alarms")
    assert {key for key in nullable(kinds.type_info(agent.AgentConfig)) if not key.startswith(harmless)} == set(
        agent.PERMISSIVE_IF_EMPTY
    )
    assert nullable(kinds.type_info(coordinator.CoordinatorConfig)) - {"store", "rabbitmq"} == set(
        coordinator.PERMISSIVE_IF_EMPTY
    ) - {"metrics.host"}


@pytest.mark.parametrize(
    ("text", "key", "line"),
    [
        ("policy:\n  operators:\n  # - ada\n", "policy.operators", 4),
        ("policy: {rows_to: , logs: true}\n", "policy.rows_to", 3),
        ("policy: {jobs}\n", "policy.jobs", 3),
        ("policy:\r\n  datasets:\r\n    gait:\r\n      rows_from:   # nobody\r\n", "policy.datasets.gait.rows_from", 6),
        ("policy:\n  day:\n    bytes:\n", "policy.day.bytes", 5),
        ("identity:\n", "identity", 3),
    ],
)
def test_agent_check_fails_on_an_empty_key_that_grants_access(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], text: str, key: str, line: int
):
    monkeypatch.setattr(agent_check, "_check_broker", lambda config: "not asked")
    monkeypatch.delenv("FOGLEARN_DATA", raising=False)
    path = written(tmp_path, f"node: pi-1\n{text}")
    assert agent_app.main(["check", "--config", str(path)]) == 2
    (problem,) = capfd.readouterr().err.splitlines()
    assert (
        problem.startswith(f"fog-agent: {path}:{line}: {key}: this key has no value, which ")
        and "what is meant?" in problem
    )


@pytest.mark.parametrize(
    "policy", ["{}", "{operators: [], rows_to: {}}", "{operators: null, rows_to: ~}", "{operators: [ada]}"]
)
def test_an_explicit_value_raises_no_warning(tmp_path: Path, policy: str):
    assert agent.read_config(written(tmp_path, f"node: pi-1\npolicy: {policy}\nenergy:\n  board:\n"))[1] == {}


def test_an_agent_with_empty_policy_keys_starts_allows_all_and_warns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    cores: list[AgentCore] = []
    monkeypatch.setattr(Daemon, "run", lambda daemon: cores.append(daemon._core) or daemon._state_dir.close() or 0)
    for name in ("log_to_stderr", "stop_on_signals"):
        monkeypatch.setattr(agent_app, name, lambda *arguments: None)
    monkeypatch.delenv("FOGLEARN_DATA", raising=False)
    path = written(tmp_path, "node: pi-1\npolicy:\n  operators:\n  rows_to:\n")
    with caplog.at_level(logging.WARNING):
        assert agent_app.main(["run", "--config", str(path)]) == 0
    assert agent.load_config(path).policy == agent.AgentConfig("pi-1").policy
    assert (
        f"{path}:4: policy.operators: this key has no value" in caplog.text
        and f"{path}:5: policy.rows_to:" in caplog.text
    )
    assert any(text.endswith(": policy.operators, policy.rows_to") for text in cores[0].profile.warnings)


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("operators:\n  # ben: read\n", "operators"),
        ("nodes:\n", "nodes"),
        ("nodes: {gate: {tier: fog, site: hall, rights: }}\n", "nodes.gate.rights"),
        ('metrics: {host: "", port: 9464}\n', "metrics.host"),
    ],
)
def test_an_empty_access_key_fails_coordinator_check_and_warns_on_run(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
    text: str,
    key: str,
):
    path = written(tmp_path, text)
    request = f"{path}:2: {key}: this key has no value"
    assert coordinator_app._run(["check", "--config", str(path)]) == 2 and request in capsys.readouterr().err
    monkeypatch.setattr(leadership.Service, "run", lambda service: 0)
    monkeypatch.setattr(leadership.MetricsPages, "serve", lambda *arguments: io.StringIO())
    for name in ("log_to_stderr", "stop_on_signals"):
        monkeypatch.setattr(coordinator_app, name, lambda *arguments: None)
    with caplog.at_level(logging.WARNING):
        assert coordinator_app._run(["run", "--config", str(path)]) == 0
    assert request in caplog.text


def test_no_unit_and_no_script_of_a_package_runs_check():
    root = Path(__file__).parents[3]
    files = [
        *root.glob("systemd/**/*.*"),
        *root.glob("deploy/debian/parts/*.sh"),
        *root.glob("deploy/debian/*/DEBIAN/p*"),
    ]
    lines = [line for file in files for line in file.read_text().splitlines() if not line.lstrip().startswith("#")]
    assert any("fog-agent run" in line for line in lines) and not [line for line in lines if "check" in line.split()]
