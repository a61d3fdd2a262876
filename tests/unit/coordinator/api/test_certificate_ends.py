"""The alerts on the certificates that are renewed by hand, and their remedy."""

from __future__ import annotations

import contextlib
import socket
import ssl
import threading
import time
from pathlib import Path

from fog_common.bus.base import BrokerConfig
from fog_common.identity.config import IdentityConfig
from fog_common.identity.interfaces import CertificateHolder
from fog_common.identity.keyring import Keyring
from fog_coordinator.api.prometheus import MetricsExporter
from fog_coordinator.attention.fleet import read_attention
from fog_coordinator.shell.broker_certificates import RECHECK_INTERVAL_S, BrokerCertificates
from foglearn.fleet.broker_folder import Member, write_fleet_folder
from foglearn.fleet.identities import VALIDITY_S, Identities
from support.running_jobs import idle_world

DAY_S = 86_400.0


def test_brokers_and_present_operators_are_watched_until_their_certificates_are_renewed():
    world = idle_world(1, 1, operators={"ada": "admin", "bob": "read", "eve": "read"})
    core = world.core
    for name, days in {"ada": 400, "bob": 20, "eve": 20, "removed": 20}.items():
        core.revocations.record_certificate(CertificateHolder(name, "operator", b"", days, days * DAY_S))
    core.revocations.revoke_operator("eve", "ada")
    brokers = {"a:8883": 3 * DAY_S, "b:8883": 3 * DAY_S, "c:8883": 400 * DAY_S}
    core.broker_certificate_ends = brokers.copy

    def items() -> list[tuple[str, str]]:
        found = read_attention(core, world.now).items
        return [(item.severity, item.text) for item in found if item.kind == "certificate"]

    samples = MetricsExporter(core).collect(world.now, connected=True, rejected={})
    assert {holder: end / DAY_S for (holder,), end in samples["fog_certificate_end_timestamp_seconds"]} == {
        "broker a:8883": 3,
        "broker b:8883": 3,
        "broker c:8883": 400,
        "operator ada": 400,
        "operator bob": 20,
    }
    assert items() == [
        ("problem", "The certificate of broker a:8883, broker b:8883 ends on 1970-01-04."),
        ("warning", "The certificate of operator bob ends on 1970-01-21."),
    ]
    brokers.update(dict.fromkeys(brokers, 400 * DAY_S))
    core.revocations.record_certificate(CertificateHolder("bob", "operator", b"", 1, 400 * DAY_S))
    assert items() == []


def test_broker_init_renews_the_certificates_that_are_past_half_of_their_life(tmp_path: Path):
    members = [
        Member("coordinator", "coordinator"),
        Member("ada", "operator", role="admin"),
        Member("bob", "operator", role="admin"),
    ]
    assert write_fleet_folder(tmp_path, "127.0.0.1", "main", members)["renewed"] == []
    identities = Identities(tmp_path, "main")
    identities.issue("coordinator", "coordinator", valid_s=10 * DAY_S)
    files = identities.issue("ada", "operator", valid_s=-DAY_S)
    key = Path(files.key).rename(tmp_path / "on-her-laptop")
    assert write_fleet_folder(tmp_path, "127.0.0.1", "main", members)["renewed"] == ["coordinator", "ada"]
    renewed = Keyring.read(IdentityConfig(files.ca, files.certificate, str(key))).local_holder
    assert renewed.expires_at > time.time() + VALIDITY_S / 2
    assert not Path(files.key).exists()


def test_each_host_of_a_broker_is_asked_even_if_its_certificate_has_ended(tmp_path: Path):
    identities = Identities(tmp_path, "main")
    files = identities.issue("broker", "broker", ["127.0.0.1"], valid_s=-DAY_S)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as host_that_is_down:
        host_that_is_down.bind(("127.0.0.1", 0))
        hosts = tuple(f"127.0.0.1:{each.getsockname()[1]}" for each in (host_that_is_down, server))

        def shake_hands() -> None:
            with contextlib.suppress(OSError):
                context.wrap_socket(server.accept()[0], server_side=True).close()

        thread = threading.Thread(target=shake_hands, daemon=True)
        thread.start()
        certificates = BrokerCertificates(BrokerConfig(hosts=hosts, tls_ca=files.ca))
        assert certificates.check() == RECHECK_INTERVAL_S
        thread.join()
    assert certificates.ends() == {hosts[1]: Keyring.read(files).local_holder.expires_at}
