"""TLS with a real mosquitto: which connections succeed, and the error for each that does not."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.bus import tls
from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BrokerConfig, Connected, Disconnected
from fog_common.bus.mqtt import MqttBus
from fog_common.errors import ConfigError, Refused
from fog_common.identity import authority
from fog_common.identity.certificate_check import check_certificates
from fog_common.identity.config import IdentityConfig
from fog_common.system.ports import free_port
from fogctl import app as fogctl
from foglearn.client import Client
from foglearn.fleet.broker import Broker, find_mosquitto
from foglearn.fleet.identities import Identities
from foglearn.settings import Settings
from support.broker import Inbox, first_event, require_program


def started(identity: IdentityConfig, lines: str = "") -> Broker:
    require_program("mosquitto", find_mosquitto())
    port = free_port()
    config = (
        f"listener {port} 127.0.0.1\ncafile {identity.ca}\ncertfile {identity.certificate}\nkeyfile {identity.key}\n"
        f"require_certificate true\n{lines}"
    )
    return Broker.start("mosquitto", port, config, listener=False, tls=True)


def access(broker: Broker, files: IdentityConfig, **changes: Any) -> BrokerConfig:
    return replace(
        BrokerConfig(port=broker.port, tls_ca=files.ca, tls_cert=files.certificate, tls_key=files.key), **changes
    )


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Identities:
    return Identities(tmp_path_factory.mktemp("keys"), "main")


@pytest.fixture(scope="module")
def secure(keys: Identities) -> Iterator[Broker]:
    with started(keys.issue("broker", "broker", ["127.0.0.1"])) as broker:
        yield broker


def test_messages_of_all_sizes_arrive_intact_and_in_order(secure: Broker, keys: Identities) -> None:
    payloads = [
        bytes([number]) * size for number, size in enumerate([1, 16_370, 16_384, 3, 262_144, 70_000, 1_500_000, 2] * 3)
    ]
    bus = MqttBus(access(secure, keys.issue("pi-1", "node")), "test", inbox := Inbox())
    bus.subscribe("a")
    bus.start()
    inbox.next(Connected)
    for payload in (*payloads, b"end"):
        bus.publish("a", payload)
    assert inbox.payloads_before(b"end") == payloads
    bus.close()


def test_each_tls_failure_has_its_own_error_and_ends_fogctl_at_once(
    secure: Broker, keys: Identities, tmp_path: Path
) -> None:
    good, foreign = access(secure, keys.issue("pi-1", "node")), Identities(tmp_path, "other").issue("pi-1", "node")
    cases = {
        "is not from the CA in": replace(good, tls_ca=foreign.ca),
        "no CA of this system has issued": replace(good, tls_ca="", tls=True),
        "does not name localhost": replace(good, host="localhost"),
        "does not know the CA of the certificate": access(secure, foreign, tls_ca=good.tls_ca),
        "node-old.crt has expired": access(secure, keys.issue("old", "node", valid_s=-60.0)),
        "not a client certificate": access(secure, keys.issue("site", "broker", ["127.0.0.1"])),
        "needs a client certificate": replace(good, tls_cert="", tls_key=""),
    }
    for expected, config in cases.items():
        with pytest.raises(Refused, match=expected), Client(Settings(broker=config), timeout_s=30.0):
            pass


def test_mixing_up_a_tls_port_and_a_plain_port_is_explained(secure: Broker, keys: Identities) -> None:
    assert "speaks TLS: name its CA file" in first_event(BrokerConfig(port=secure.port)).reason
    with Broker.start("mosquitto") as plain:
        assert (
            "is broker.port that of a listener with TLS?"
            in first_event(access(plain, keys.issue("pi-1", "node"))).reason
        )


def test_the_cas_of_the_system_are_trusted_on_request(
    secure: Broker, keys: Identities, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    monkeypatch.setenv("SSL_CERT_FILE", str(keys.ca))
    assert isinstance(first_event(access(secure, keys.issue("pi-1", "node"), tls_ca="", tls=True)), Connected)


def test_certificate_dates_are_checked_only_once_the_clock_is_set(
    keys: Identities, monkeypatch: pytest.MonkeyPatch
) -> None:
    """OpenSSL's clock cannot be set here, so the broker's certificate lies in its future."""
    node = keys.issue("pi-1", "node")
    monkeypatch.setattr(authority, "VALID_FROM", authority.VALID_FROM.replace(year=time.gmtime().tm_year + 2))
    with started(keys.issue("early", "broker", ["127.0.0.1"])) as broker:
        assert "is not valid yet by this machine's clock" in first_event(access(broker, node)).reason
        monkeypatch.setattr(tls, "MIN_VALID_CLOCK", time.time() + 3600)
        assert isinstance(first_event(access(broker, node)), Connected)
        assert "does not name localhost" in first_event(access(broker, node, host="localhost")).reason


def test_an_expired_broker_is_refused(keys: Identities) -> None:
    with started(keys.issue("late", "broker", ["127.0.0.1"], valid_s=-60.0)) as broker:
        assert "has expired by this machine's clock" in first_event(access(broker, keys.issue("pi-1", "node"))).reason


def test_the_next_connection_takes_a_renewed_certificate(secure: Broker, keys: Identities) -> None:
    bus = MqttBus(
        access(secure, keys.issue("pi-2", "node", valid_s=-60.0)),
        "test",
        inbox := Inbox(),
        backoff=Backoff(initial_s=0.05, max_s=0.05),
    )
    bus.start()
    assert "has expired" in inbox.next(Disconnected).reason
    keys.issue("pi-2", "node")
    inbox.next(Connected)
    bus.close()


@pytest.mark.parametrize("host", ["192.0.2.1", "broker.invalid", "2001:db8::1", "0.0.0.0"])
def test_plain_text_beyond_loopback_needs_insecure_true(host: str) -> None:
    with pytest.raises(ConfigError, match=r"in plain text.*`insecure: true`"):
        MqttBus(BrokerConfig(host), "test", Inbox())
    for allowed in (
        BrokerConfig(host, insecure=True),
        BrokerConfig(host, tls=True),
        *map(BrokerConfig, ("localhost", "127.0.0.2", "::1")),
    ):
        MqttBus(allowed, "test", Inbox()).close()


def test_an_option_does_not_lead_fogctl_into_plain_text(capsys: pytest.CaptureFixture[str]) -> None:
    assert fogctl.run(["node", "list", "--broker", "192.0.2.1"]) == 2
    assert "192.0.2.1:1883 would be reached in plain text" in capsys.readouterr().err


def test_the_check_of_certificates_names_the_file(secure: Broker, keys: Identities, tmp_path: Path) -> None:
    files, old = keys.issue("pi-1", "node"), keys.issue("old", "node", valid_s=-60.0)
    assert check_certificates("pi-1", access(secure, files), files).startswith("of pi-1, valid until 20")
    assert check_certificates("pi-1", BrokerConfig(), None) == ""
    Path(shutil.copy(files.key, tmp_path / "open.key")).chmod(0o644)
    for expected, user, broker, identity in (
        ("identity.certificate: .* was issued to pi-1, not to pi-2", "pi-2", access(secure, files), files),
        ("broker.tls_cert: .* was issued to old, not to pi-1", "pi-1", access(secure, old), files),
        ("node-old.crt expired on", "old", BrokerConfig(), old),
        (
            "every user of this machine can read",
            "pi-1",
            access(secure, files, tls_key=str(tmp_path / "open.key")),
            files,
        ),
    ):
        with pytest.raises(ConfigError, match=expected):
            check_certificates(user, broker, identity)
