"""fogctl's quick commands import only what they need."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import sys
from fogctl.app import run

{preparation}
try:
    run(sys.argv[1:])
finally:
    print(*sys.modules, file=sys.stderr)
"""
ANSWERING_BUS = """
from fog_common.bus import mqtt
from fog_common.bus.base import Connected, Received
from fog_common.wire import topics
from fog_common.wire.control import messages
import msgspec

class Bus:
    def __init__(self, broker, client_id, on_event, **options):
        self.on_event = on_event
    def subscribe(self, *filters): pass
    def close(self): pass
    def start(self):
        self.on_event(Connected(0, ()))
    def publish(self, topic, payload, qos=1):
        request = msgspec.msgpack.decode(payload, type=messages.Request)
        kind = topic.rpartition("/")[2].replace("request", "reply")
        inbox = topics.CROSS_SITE.format(fleet="main", site="cloud", node="operator", sender="coordinator", kind=kind)
        body = {"nodes": [], "jobs": [], "now": 0.0}
        self.on_event(Received(inbox, messages.encode(messages.Reply(request.id, body=body))))

mqtt.MqttBus = Bus
"""
"""Stands in for the broker and a coordinator that has no nodes and no jobs."""
HEAVY = {"cryptography", "fog_agent", "fog_coordinator", "fog_learning", "numpy", "pydantic", "rich", "yaml"}


def run_fogctl(folder: Path, *arguments: str, typed: str = "", preparation: str = "") -> tuple[str, set[str]]:
    """Return the output and the imported modules. With `typed`, bash asks to complete that line."""
    environment = {key: value for key, value in os.environ.items() if not key.startswith("FOGLEARN_")}
    environment["XDG_CONFIG_HOME"] = str(folder)
    if typed:
        environment |= {"_FOGCTL_COMPLETE": "complete_bash", "COMP_WORDS": typed, "COMP_CWORD": str(typed.count(" "))}
    command = [sys.executable, "-c", PROGRAM.format(preparation=preparation), *arguments]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    return done.stdout, set(done.stderr.split())


def command_modules(modules: set[str]) -> set[str]:
    return {name.rpartition(".")[2] for name in modules if name.startswith("fogctl.commands.")}


@pytest.mark.parametrize(("option", "text"), [("--version", "fogctl 0."), ("--help", "First steps:")])
def test_the_version_and_the_help_need_no_parser(tmp_path: Path, option: str, text: str) -> None:
    output, modules = run_fogctl(tmp_path, option)
    assert text in output
    assert not modules & {*HEAVY, "typer", "msgspec", "importlib.metadata"}


def test_completing_a_verb_imports_no_command(tmp_path: Path) -> None:
    output, modules = run_fogctl(tmp_path, typed="fogctl mo")
    assert output.split() == ["model"]
    assert not modules & {*HEAVY, "msgspec"} and not command_modules(modules)


def test_listing_the_nodes_imports_only_that_command(tmp_path: Path) -> None:
    output, modules = run_fogctl(tmp_path, "node", "list", preparation=ANSWERING_BUS)
    assert output.startswith("no nodes yet")
    assert not modules & {*HEAVY} and command_modules(modules) == {"nodes"}


def test_completing_a_job_imports_nothing_heavy(tmp_path: Path) -> None:
    _, modules = run_fogctl(tmp_path, typed="fogctl job status di", preparation=ANSWERING_BUS)
    assert "fogctl.completion" in modules and not modules & {*HEAVY, "fogctl.commands.history"}
