"""Ports for servers that are about to start."""

from __future__ import annotations

import random
import socket
from pathlib import Path

import pytest

from fog_common.system import ports


def test_no_outgoing_connection_can_take_a_free_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    outgoing = tmp_path / "range"
    outgoing.write_text("20000\t60999\n")
    monkeypatch.setattr(ports, "EPHEMERAL_RANGE_FILE", outgoing)
    found = {ports.free_port() for _ in range(20)}
    assert len(found) > 1 and all(ports.MIN_PORT <= port < 20_000 for port in found)
    with socket.create_server((ports.HOST, found.pop())):
        pass


def test_any_free_port_is_used_when_none_lies_below_the_ephemeral_range(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outgoing = tmp_path / "range"
    outgoing.write_text("1024 65535\n")
    monkeypatch.setattr(ports, "EPHEMERAL_RANGE_FILE", outgoing)
    with socket.create_server((ports.HOST, ports.free_port())):
        pass


def test_servers_that_have_not_started_yet_get_different_ports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    outgoing = tmp_path / "range"
    outgoing.write_text(f"{ports.MIN_PORT + 2000} 60999\n")
    monkeypatch.setattr(ports, "EPHEMERAL_RANGE_FILE", outgoing)
    assert len({ports.free_port() for _ in range(300)}) == 300


def test_the_choice_of_a_port_does_not_use_the_generator_that_training_seeds() -> None:
    untouched = random.Random()
    untouched.setstate(random.getstate())
    ports.free_port()
    assert random.random() == untouched.random()
