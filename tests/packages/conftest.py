"""The network of a test module's machines, and helpers that query the server with fogctl."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from support import debian_machines
from support.debian_machines import DebianMachine, Lan

SERVER = "10.0.0.5"


@pytest.fixture(scope="module")
def lan(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lan]:
    with debian_machines.lan(tmp_path_factory.mktemp("machines")) as network:
        yield network


def asked(server: DebianMachine, request: str) -> Any:
    """The data of fogctl's answer to the server's user."""
    return json.loads(server.run_as_user(f"fogctl {request} --json"))["data"]


def online(server: DebianMachine) -> set[str]:
    return {node["node"] for node in asked(server, "node list")["nodes"] if node["state"] == "online"}
