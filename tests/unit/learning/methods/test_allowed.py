"""A method of an installed package: from `methods:` in a configuration to the job that names it."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from fog_agent.shared.config import load_config as agent_config
from fog_common.errors import ConfigError
from fog_coordinator.shell.config import load_config as coordinator_config
from fog_learning.core.registry import METHODS
from fog_learning.validation.job_reader import job_from, load_job, resolve_method, rounds_of
from fogctl import app
from foglearn.settings import load_settings as fogctl_config
from support.dice import install_dice
from support.stand_ins import CoordinatorWorld

SPEC = {
    "name": "luck",
    "method": {"name": "dice", "turns": 7},
    "model": {"name": "mlp", "input_shape": [1], "classes": 2},
}
CONFIGS: dict[str, tuple[str, Callable[[str], Any]]] = {
    "agent": ("node: pi-1\n", agent_config),
    "coordinator": ("fleet: main\n", coordinator_config),
    "fogctl": ("user: ada\n", fogctl_config),
}


@pytest.fixture(autouse=True)
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_dice(tmp_path, monkeypatch)


def methods_of(program: str, folder: Path, line: str) -> tuple[str, ...]:
    """What the program's configuration allows with this line in its file."""
    text, load = CONFIGS[program]
    file = folder / f"{program}.yaml"
    file.write_text(text + line)
    methods: tuple[str, ...] = load(str(file)).methods
    return methods


@pytest.mark.parametrize("program", CONFIGS)
def test_a_job_resolves_if_the_configuration_allows_its_method(program: str, tmp_path: Path) -> None:
    with METHODS.allow_temporarily(methods_of(program, tmp_path, "methods: [dice]\n")):
        job = job_from(SPEC)
        method, plan = resolve_method(job)
        assert (method.name, method.headline[0].name, rounds_of(job)) == ("dice", "sum", 7)
        assert type(plan) is method.plan


@pytest.mark.parametrize("program", CONFIGS)
def test_a_configuration_without_the_key_refuses_the_job_and_names_the_key(program: str, tmp_path: Path) -> None:
    file = tmp_path / "job.yaml"
    file.write_text("name: luck\nmodel: {name: mlp, input_shape: [1], classes: 2}\nmethod:\n  name: dice\n")
    with METHODS.allow_temporarily(methods_of(program, tmp_path, "")), pytest.raises(ConfigError) as refused:
        load_job(file)
    text = str(refused.value)
    assert text.startswith(f"{file}:4: method.name: 'dice': unknown method") and "fedavg" in text
    assert "`methods:` in the configuration of agents, coordinator and fogctl" in text
    assert refused.value.exit_code == 2 and "dice_method" not in sys.modules


@pytest.mark.parametrize("command", ["topology job.yaml", "architectures init job.yaml start.safetensors"])
def test_a_command_that_reads_a_job_file_allows_the_configured_methods(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each command is stopped at the step after its reading, so that it needs neither a fleet nor torch."""

    def stop(*_: object) -> None:
        raise ConfigError("the job was read")

    monkeypatch.setattr("fogctl.session.Session.ask", stop)
    monkeypatch.setattr("fogctl.commands.model_zoo.add_working_directory_to_path", stop)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FOGLEARN_CONFIG", "fogctl.yaml")
    Path("fogctl.yaml").write_text("methods: [dice]\n")
    Path("job.yaml").write_text(json.dumps(SPEC))
    with METHODS.allow_temporarily([]):
        app.run(command.split())
    assert "the job was read" in capsys.readouterr().err


def test_a_coordinator_accepts_a_job_only_if_its_method_is_allowed() -> None:
    world = CoordinatorWorld()
    refused = world.ask("job.submit", spec=SPEC)
    assert refused.exit_code == 2 and "method.name: 'dice'" in refused.error and "`methods:`" in refused.error
    with METHODS.allow_temporarily(["dice"]):
        assert world.reply_body("job.submit", spec=SPEC)["job"] == "luck"
        assert world.status("luck")["method"] == "dice"


def test_allowing_a_method_that_no_package_offers_is_refused(tmp_path: Path) -> None:
    with (
        pytest.raises(ConfigError, match="methods: 'cards' is offered by no installed package"),
        METHODS.allow_temporarily(methods_of("agent", tmp_path, "methods: [dice, cards]\n")),
    ):
        pass
    assert "dice" not in METHODS, "what was allowed before the refusal is taken back"


def test_allow_temporarily_restores_the_allowed_methods() -> None:
    before = list(METHODS)
    with METHODS.allow_temporarily(["dice"]):
        assert METHODS["dice"].title == "Dice"
        METHODS.allow(["dice"])
    assert list(METHODS) == before
    with pytest.raises(KeyError):
        METHODS["dice"]
