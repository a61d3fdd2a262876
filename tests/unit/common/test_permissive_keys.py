"""A key without a value never opens access: the file is refused."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec.inspect as kinds
import pytest

from fog_agent import app as agent_app
from fog_agent.shared import config as agent
from fog_common.errors import ConfigError
from fog_coordinator.security.operators import Operators
from fog_coordinator.shell import app as coordinator_app
from fog_coordinator.shell import config as coordinator
from foglearn.settings import Settings, load_settings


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


def written_as(key: str, value: str) -> str:
    """A file in which the dotted key has this text for a value."""
    parts = key.replace("*", "gait").split(".")
    return "\n".join(f"{'  ' * depth}{part}:" for depth, part in enumerate(parts)) + f" {value}\n"


CLOSED_OR_HARMLESS = ("energy.", "links.", "providers", "sd_card", "sources.", "brokers.", "policy.alarms")
CLOSED_OR_HARMLESS += ("store", "rabbitmq")
PROGRAMS = [
    (agent.AgentConfig, agent.load_config, "node: pi-1\n"),
    (coordinator.CoordinatorConfig, coordinator.load_config, ""),
    (Settings, lambda path: load_settings(str(path)), ""),
]


@pytest.mark.parametrize("value", ["# - ada", "null", "~", '""'])
@pytest.mark.parametrize(("struct", "load", "start"), PROGRAMS)
def test_every_restriction_that_has_no_value_is_refused(tmp_path: Path, struct: Any, load: Any, start: str, value: str):
    keys = {key for key in nullable(kinds.type_info(struct)) if not key.startswith(CLOSED_OR_HARMLESS)}
    assert "identity" in keys
    for key in keys - {"nodes"}:
        (path := tmp_path / "file.yaml").write_text(text := start + written_as(key, value))
        with pytest.raises(ConfigError) as error:
            load(path)
        assert str(error.value).startswith(
            f"{path}:{len(text.splitlines())}: {key.replace('*', 'gait')}: this key has no value"
        )


@pytest.mark.parametrize("command", ["run", "check"])
def test_neither_program_starts_with_such_a_file(tmp_path: Path, capfd: pytest.CaptureFixture[str], command: str):
    path = written(tmp_path, "node: pi-1\npolicy:\n  operators:\n  # - ada\n")
    assert agent_app.main([command, "--config", str(path)]) == 2 and "policy.operators" in capfd.readouterr().err
    path = written(tmp_path, 'metrics: {host: "", port: 9464}\n')
    assert coordinator_app._run([command, "--config", str(path)]) == 2 and "metrics.host" in capfd.readouterr().err


@pytest.mark.parametrize("key", ["operators", "jobs", "methods"])
def test_an_empty_list_allows_nobody(tmp_path: Path, key: str):
    assert agent.load_config(written(tmp_path, "node: pi-1\nenergy:\n  board:\n")).policy.stats_refusal("ada") is None
    assert agent.load_config(written(tmp_path, f"node: pi-1\npolicy: {{{key}: []}}\n")).policy.stats_refusal("ada")


def test_an_empty_list_of_operators_has_no_admin(tmp_path: Path):
    assert Operators(coordinator.load_config(written(tmp_path, "operators: {}\n")).operators).role("ada") == ""


@pytest.mark.parametrize("value", ["# pi-1: {tier: edge}", "null"])
def test_a_list_of_nodes_without_a_value_admits_none(tmp_path: Path, value: str):
    assert coordinator.load_config(written(tmp_path, f"nodes: {value}\n")).nodes == {}
    assert coordinator.load_config(written(tmp_path, "")).nodes is None


def test_no_unit_and_no_script_of_a_package_runs_check():
    root = Path(__file__).parents[3]
    files = [
        *root.glob("systemd/**/*.*"),
        *root.glob("deploy/debian/parts/*.sh"),
        *root.glob("deploy/debian/*/DEBIAN/p*"),
    ]
    lines = [line for file in files for line in file.read_text().splitlines() if not line.lstrip().startswith("#")]
    assert any("fog-agent run" in line for line in lines) and not [line for line in lines if "check" in line.split()]
