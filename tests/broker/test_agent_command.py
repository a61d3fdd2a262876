"""The command fog-agent: its errors, `check` and `install`."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.agents import AgentProcess


def command(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "fog_agent.app", *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )


def test_a_wrong_configuration_is_one_line_and_exit_2(tmp_path):
    path = tmp_path / "agent.yaml"
    path.write_text("node: pi-1\nheartbeats: 3\n")
    result = command("run", "--config", path)
    assert result.returncode == 2 and result.stderr.count("\n") == 1
    assert f"{path}:2: heartbeats: unknown key" in result.stderr


@pytest.mark.parametrize("arguments", [["run"], ["run", "--nope"], ["walk"], []])
def test_a_wrong_command_line_is_one_line_and_exit_2(arguments):
    result = command(*arguments)
    assert result.returncode == 2 and result.stderr.count("\n") == 1 and "--help" in result.stderr
    envelope = json.loads(command(*arguments, "--json").stdout)
    assert (envelope["status"], envelope["error"]["exit_code"]) == ("error", 2)


def test_check_reports_data_weights_policy_and_broker_problems(tmp_path, address, broker):
    front = tmp_path / "front.safetensors"
    agent = AgentProcess(
        tmp_path / "a", address, datasets={"machines": str(tmp_path / "none")}, weights={"front": str(front)}
    )
    result = command("check", "--config", agent.config, "--json")
    answer = json.loads(result.stdout)
    assert result.returncode == 2 and answer["status"] == "error"
    assert (
        "machines" in answer["error"]["message"]
        and f"weights: not found: front ({front})" in answer["error"]["message"]
    )
    front.touch()
    machines = tmp_path / "machines.csv"
    machines.write_text("a,label\n1,0\n2,1,7\n3,1\n")
    AgentProcess(tmp_path / "a", address, datasets={"machines": str(machines)}, weights={"front": str(front)})
    result = command("check", "--config", agent.config)
    assert result.returncode == 2 and f"machines: {machines}, line 3: 3 fields" in result.stderr
    machines.write_text("a,label\n" + "1,0\n2,1\n" * 10)
    result = command("check", "--config", agent.config, "--json")
    assert result.returncode == 0, result.stdout + result.stderr
    found = json.loads(result.stdout)["data"]
    assert found["broker"].startswith("answers") and found["weights"] == ["front"]
    assert [(each["name"], each["rows"], each["counts"]) for each in found["datasets"]] == [
        ("machines", 16, {"0": 10, "1": 10})
    ]
    AgentProcess(tmp_path / "a", address, policy={"methods": ["fedavgg"]})
    assert (
        "policy.methods: 'fedavgg' is not a learning method of this node, which has"
        in command("check", "--config", agent.config).stderr
    )
    AgentProcess(tmp_path / "a", address)
    broker.stop()
    result = command("check", "--config", agent.config)
    assert result.returncode == 3 and "cannot reach" in result.stderr


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd here")
def test_install_writes_a_unit_that_systemd_accepts(tmp_path, address):
    agent = AgentProcess(tmp_path / "a", address, state_dir=None)
    root = tmp_path / "root"
    result = command("install", "--config", agent.config, "--prefix", root, "--no-start")
    if result.returncode == 2 and "not visible to a service" in result.stderr:
        pytest.skip("this environment lies in a home or in /tmp, which services do not see")
    assert result.returncode == 0, result.stderr
    unit = root / "etc/systemd/system/fog-agent.service"
    assert (root / "etc/foglearn/agent.yaml").read_text() == agent.config.read_text()
    program = next(line for line in unit.read_text().splitlines() if line.startswith("ExecStart="))
    assert Path(program.removeprefix("ExecStart=").split()[0]).exists()
    verified = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", unit], capture_output=True, text=True, check=False
    )
    assert verified.returncode == 0, verified.stderr
