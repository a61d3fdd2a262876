"""The broker's address on a command line."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec import Struct

from fog_agent.shared.config import AgentConfig
from fog_common.bus.address import parse_address
from fog_common.config import load
from fog_common.errors import ConfigError
from fog_coordinator.shell.config import CoordinatorConfig
from foglearn.settings import Settings


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("h", "h", 1883),
        ("h:1", "h", 1),
        ("10.0.0.5:1884", "10.0.0.5", 1884),
        ("[::1]:1884", "::1", 1884),
        ("[::1]", "::1", 1883),
        ("::1", "::1", 1883),
        ("fe80::1%eth0", "fe80::1%eth0", 1883),
        ("mqtt://broker.lan:1884", "broker.lan", 1884),
        ("tcp://[::1]:1884/", "::1", 1884),
    ],
)
def test_valid_broker_addresses_parse_into_host_and_port(text: str, host: str, port: int) -> None:
    assert parse_address(text) == (host, port)


@pytest.mark.parametrize("text", ["", ":1883", "h:port", "h:0", "h:65536", "my host", "http://h", "h/topic"])
def test_an_invalid_address_is_refused_with_an_example(text: str) -> None:
    with pytest.raises(ConfigError, match=r"not an address; expected HOST or HOST:PORT, such as 192\.168\.1\.10:1883"):
        parse_address(text)


def test_a_broker_with_tls_needs_a_file() -> None:
    with pytest.raises(ConfigError, match="host: h, port: 8883, tls_ca: FILE belong under `broker:`"):
        parse_address("mqtts://h")


@pytest.mark.parametrize("kind", [AgentConfig, CoordinatorConfig, Settings])
@pytest.mark.parametrize(
    ("host", "hint"),
    [
        ("mqtt://10.0.0.5", "write host: 10.0.0.5"),
        ("mqtt://10.0.0.5:1884/", "write host: 10.0.0.5, port: 1884"),
        ("ssl://broker.lan", "write host: broker.lan, port: 8883, tls_ca: FILE"),
        ("10.0.0.5:1884", "write host: 10.0.0.5, port: 1884"),
        ("'[::1]'", 'write host: "::1"'),
        ("'[::1]:1884'", 'write host: "::1", port: 1884'),
        ("http://broker.lan", "expected a name or an address, such as"),
        ("''", "expected a name or an address, such as"),
        ("my host", "expected a name or an address, such as"),
    ],
)
def test_a_host_with_a_scheme_or_port_is_refused_when_the_file_is_read(
    tmp_path: Path, kind: type[Struct], host: str, hint: str
) -> None:
    file = tmp_path / "some.yaml"
    file.write_text(f"{'node: pi-1' if kind is AgentConfig else 'fleet: lab'}\nbroker:\n  host: {host}\n")
    with pytest.raises(ConfigError) as refused:
        load(file, kind)
    assert str(refused.value).startswith(f"{file}:3: broker.host: expected a name or an address") and hint in str(
        refused.value
    )


@pytest.mark.parametrize("host", ["10.0.0.5", "broker_1.lan", "localhost", '"::1"', '"fe80::1%eth0"', "bücher.example"])
def test_a_host_alone_is_accepted(tmp_path: Path, host: str) -> None:
    file = tmp_path / "some.yaml"
    file.write_text(f"broker:\n  host: {host}\n")
    assert load(file, Settings).broker.host == host.strip('"')
