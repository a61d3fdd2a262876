"""Helps tests run the projects in examples/ on a fleet of local processes, with the commands that a user types."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from e2e.conftest import Fleet
from foglearn.client import Client
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program
from support.cli import data_of, run
from support.paths import ROOT

EXAMPLES: Final = ROOT / "examples"
SLOW_TIMEOUT_S: Final = 300.0
"""Long enough for nodes to import torch on a busy machine."""


def fogctl(capsys: pytest.CaptureFixture[str], *arguments: object) -> dict[str, Any]:
    """Run a command that must succeed, and return the `data` of its JSON output."""
    code, out, err = run(capsys, *map(str, arguments), "--json")
    assert code == 0, out + err
    return data_of(out)


def set_options(*changes: str) -> list[str]:
    return [word for change in changes for word in ("--set", change)]


@contextlib.contextmanager
def fleet_with_client(folder: Path, forked: bool = False, **agent_options: Any) -> Iterator[tuple[Fleet, Client]]:
    """Start a fleet with two edge agents and a cloud agent. fogctl connects to it, and signs with a key that it trusts.

    With `forked`, all workers are forked from one shared process, the spawner. Otherwise each agent starts its own.
    """
    require_program("mosquitto", find_mosquitto())
    options = agent_options if forked else {"spawner": "", **agent_options}
    with (
        Fleet(folder, 2, broker="mosquitto", agent_options=options) as fleet,
        fleet.client(60.0) as client,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("FOGLEARN_BROKER", f"127.0.0.1:{fleet.broker_config.port}")
        patch.setenv("FOGLEARN_SIGNING_KEY", str(fleet.signing_key))
        fleet.wait_for_nodes(client, 3, SLOW_TIMEOUT_S)
        yield fleet, client
