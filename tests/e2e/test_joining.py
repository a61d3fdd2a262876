"""Nodes join a fleet with TLS by the commands that people type (docs/how-to/enrol.md)."""

from __future__ import annotations

import json
import os
import queue
import re
import shlex
import signal
import stat
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from msgspec.structs import replace

from e2e.conftest import ASK_S, PATIENCE_S, SecureFleet
from fog_agent import app as agent
from fog_agent.shared.config import AgentConfig, load_config
from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Disconnected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.identity.authority import CertificateAuthority
from fog_common.identity.config import IdentityConfig
from fog_common.identity.enrolment_token import EnrolmentToken, parse_enrolment_token
from fog_common.identity.interfaces import HolderKind
from fog_common.identity.keyring import Keyring
from fog_common.identity.keys import encode_public_key
from fog_common.ids import COORDINATOR
from fog_common.sealing.signed_tables import JOB_KEY_CONTEXT
from fog_common.system import systemd_units
from fog_common.system.ports import free_port
from fog_common.wire import topics
from fog_common.wire.api.requests import ReadNode
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Announce, Desired, DesiredJob, Profile
from fog_common.wire.security.enrolment import EnrolAnswer, EnrolRequest
from fog_common.wire.security.job_key import KeyGrant
from foglearn.client import Client
from foglearn.fleet import mosquitto
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.local_fleet import CLOUD_NODE
from support import cli
from support.broker import require_program
from support.leaks import find_leaks, private_keys, process_contents, readable_file_contents

AGENT = [sys.executable, "-m", "fog_agent.app"]
ENDLESS = {"rounds": 100_000}
Capture = pytest.CaptureFixture[str]

pytestmark = pytest.mark.cold_start  # secrets are looked for in the command line and the environment of each program


class JoinableFleet(SecureFleet):
    def enroll(self, capsys: Capture, *arguments: str) -> list[EnrolmentToken]:
        code, out, err = cli.run(
            capsys, "enroll", *arguments, "--config", str(self.broker_dir / "fogctl-operator.yaml"), "--timeout", "60"
        )
        assert code == 0, err
        commands = [shlex.split(line) for line in out.splitlines()]
        consent = ["--alarms-for", "operator"] if "--alarms" in arguments else []
        assert ("add --alarms" in " ".join(err.split())) != bool(consent)
        assert all(words[:3] + words[4:] == ["sudo", "fog-agent", "join", "--install", *consent] for words in commands)
        return [parse_enrolment_token(words[3]) for words in commands]

    def machine(self, name: str, **keys: Any) -> Path:
        """The configuration of a machine that has not joined yet."""
        (path := self.folder / name / "agent.yaml").parent.mkdir()
        path.write_text(
            yaml.safe_dump({"backend": "standin", "state_dir": str(path.parent / "state"), "heartbeat_s": 1, **keys})
        )
        return path


def join(capsys: Capture, line: EnrolmentToken, path: Path, *options: str) -> tuple[int, str]:
    code = agent.main(["join", line.text, "--config", str(path), *options])
    return code, capsys.readouterr().err


def eventually(condition: Callable[[], object], what: str) -> None:
    end = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < end, f"no {what}"
        time.sleep(ASK_S)


def one_time_access(fleet: JoinableFleet, line: EnrolmentToken) -> BrokerConfig:
    return fleet.password_access(line.key.login, line.key.password)


def can_connect(access: BrokerConfig) -> bool:
    events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
    bus = MqttBus(access, "try", events.put)
    bus.start()
    try:
        return not isinstance(events.get(timeout=PATIENCE_S), Disconnected)
    finally:
        bus.close()


def submit_and_read_key(fleet: JoinableFleet, client: Client, node: AgentConfig) -> tuple[str, bytes]:
    """A new job, and its key as that node unwraps it."""
    events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
    bus = MqttBus(node.broker, "listener", events.put)
    bus.subscribe(topics.from_coordinator("main", node.site, node.node), qos=1)
    bus.start()
    try:
        assert isinstance(events.get(timeout=PATIENCE_S), Connected) and node.identity is not None
        job = fleet.submit(client, train=ENDLESS)
        while True:
            event = events.get(timeout=PATIENCE_S)
            match isinstance(event, Received) and messages.decode(event.payload):
                case Desired(jobs=[DesiredJob(grant=KeyGrant(wrapped=wrapped))]):
                    return job, Keyring.read(node.identity).unwrap(wrapped, JOB_KEY_CONTEXT)
    finally:
        bus.close()


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[JoinableFleet, Client]]:
    require_program("mosquitto", find_mosquitto())
    fleet = JoinableFleet(
        tmp_path_factory.mktemp("joining"), 0, backend="standin", log_level="DEBUG", broker_lines="log_type all\n"
    )
    with fleet, fleet.client(PATIENCE_S) as client:
        fleet.wait_for_nodes(client, 1)
        yield fleet, client


def test_a_node_joins_with_its_token_and_trains_without_leaking_a_secret(
    running: tuple[JoinableFleet, Client], capsys: Capture
) -> None:
    fleet, client = running
    line, unused = fleet.enroll(capsys, "pi-1", "pi-2", "--tier", "thing", "--site", "hall")
    path = fleet.machine("pi-1", log_level="DEBUG", metrics_port=(port := free_port()))
    fleet.spawn("join", [*AGENT, "join", "-", "--config", str(path), "--debug"], stdin=subprocess.PIPE)
    joining = fleet.processes.pop("join")
    contents = process_contents([joining.pid])
    joining.communicate(f"{line.text}\n".encode(), PATIENCE_S)
    assert joining.returncode == 0, fleet.log("join")
    assert sorted(file.name for file in path.parent.iterdir()) == [
        "agent-ca.crt",
        "agent.crt",
        "agent.key",
        "agent.yaml",
    ]
    assert stat.S_IMODE(path.with_suffix(".key").stat().st_mode) == 0o600
    fleet.spawn("pi-1", [*AGENT, "run", "--config", str(path)])
    fleet.wait_for_nodes(client, 2)
    node = client.ask(ReadNode("pi-1"))
    assert (node.tier, node.site, node.note) == ("thing", "hall", "") and node.certificate_ends_at
    job, job_key = submit_and_read_key(fleet, client, load_config(path))
    fleet.in_round(client, job, 3)

    assert fleet.broker is not None and fleet.workers_of("pi-1")
    secrets = private_keys(fleet.folder) | {"job key": job_key, "secret": line.secret, "unused secret": unused.secret}
    secrets |= {"password": bytes.fromhex(line.key.password), "unused password": bytes.fromhex(unused.key.password)}
    assert {"agent.key", "ca.key", "broker.key", "coordinator.key"} <= secrets.keys()
    contents |= process_contents([fleet.broker.pid, *(process.pid for process in fleet.processes.values())])
    for url in (fleet.metrics_url, f"http://127.0.0.1:{port}/metrics"):
        with urllib.request.urlopen(url, timeout=PATIENCE_S) as page:
            contents[url] = page.read()
    fleet.cancel(client, job)
    for command, arguments in (
        ("audit", {}),
        ("job.logs", {"job": job}),
        ("node.show", {"node": "pi-1"}),
        ("ping", {}),
    ):
        contents[command] = json.dumps(client.request(command, **arguments)).encode()
    contents |= readable_file_contents(fleet.folder)
    assert (
        b"node.join" in contents["audit"]
        and {"broker.log", "coordinator.log", f"pi-1/state/logs/{job}.log"} <= contents.keys()
    )
    assert find_leaks(secrets, contents) == set()

    path.with_suffix(".key").chmod(0o644)  # the positive control
    with subprocess.Popen(
        ["sh", "-c", "echo; read _", line.text], stdin=-1, stdout=-1, env={"P": unused.key.password}
    ) as careless:
        assert careless.stdout is not None and careless.stdout.readline()
        found = find_leaks(secrets, process_contents([careless.pid]) | readable_file_contents(path.parent))
    assert found == {
        ("agent.key", "agent.key"),
        ("secret", f"cmdline of {careless.pid}"),
        ("unused password", f"environ of {careless.pid}"),
    }


def test_a_used_expired_tampered_or_foreign_token_fails_with_its_reason(
    running: tuple[JoinableFleet, Client], capsys: Capture
) -> None:
    fleet, _ = running
    (expired,), (line,) = fleet.enroll(capsys, "late", "--expires", "1s"), fleet.enroll(capsys, "once")
    path = fleet.machine("thief")
    other_ca = encode_public_key(CertificateAuthority.new("main").key.public_key())
    for wrong, words in (
        (replace(line, ca_key=other_ca), "is not the broker of this line's fleet"),
        (replace(line, secret=bytes(16)), "withdrawn or altered"),
        (replace(line, node="other"), "the coordinator does not know this line"),
    ):
        code, stderr = join(capsys, wrong, path)
        assert (code, stderr.count("\n")) == (4, 1) and words in stderr
    own = fleet.machine("once")
    assert join(capsys, line, own) == (0, "")
    for spent, words in ((line, "was used already"), (expired, "has expired, at")):
        eventually(lambda spent=spent: not can_connect(one_time_access(fleet, spent)), "end of the one-time user")  # type: ignore[misc]
        code, stderr = join(capsys, spent, path)
        assert code == 4 and words in stderr
    assert list(path.parent.iterdir()) == [path]

    for file in ("agent.yaml", "agent.crt", "agent-ca.crt"):  # all but the key
        path.with_name(file).write_bytes(own.with_name(file).read_bytes())
    assert agent.main(["check", "--config", str(own)]) == 0
    assert agent.main(["run", "--config", str(path)]) == 2 and "agent.key" in capsys.readouterr().err


def test_an_interrupted_join_can_be_finished_only_by_the_same_machine(
    running: tuple[JoinableFleet, Client], capsys: Capture
) -> None:
    fleet, _ = running
    (line,), path = fleet.enroll(capsys, "shaky"), fleet.machine("shaky")
    (obstacle := path.with_name("agent.crt")).mkdir()
    code, stderr = join(capsys, line, path)
    assert code == 2 and "run the same line again" in stderr
    code, stderr = join(capsys, line, fleet.machine("second"))
    assert code == 4 and "used by another machine" in stderr
    obstacle.rmdir()
    assert join(capsys, line, path) == (0, "")


def test_join_with_install_gives_the_service_its_ca_certificate_and_key(
    running: tuple[JoinableFleet, Client], capsys: Capture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(systemd_units, "HIDDEN_FOLDERS", ())  # the environment of the tests may be in a home folder
    (line,) = running[0].enroll(capsys, "service", "--alarms")
    assert agent.main(["join", line.text, "--install", "--prefix", str(tmp_path)]) == 0
    loaded = (tmp_path / systemd_units.UNIT_DIR / "fog-agent.service.d/credentials.conf").read_text()
    assert re.findall(r":/etc/foglearn/(.*)", loaded) == ["agent-ca.crt", "agent.crt", "agent.key"]
    assert can_connect(load_config(tmp_path / "etc/foglearn/agent.yaml").broker)


def test_a_one_time_user_can_use_only_its_two_enrolment_topics(
    running: tuple[JoinableFleet, Client], capsys: Capture
) -> None:
    fleet, client = running
    line, other = fleet.enroll(capsys, "nosy", "other")
    user, events = line.key.user, queue.SimpleQueue[BusEvent]()
    own = topics.from_coordinator("main", "cloud", user, topics.ENROL)
    foreign = {
        "#",
        own.replace(user, other.key.user),
        topics.BROADCAST.filter(fleet="main"),
        topics.from_coordinator("main", "cloud", user),
    }
    bus = MqttBus(one_time_access(fleet, line), "nosy", events.put)
    bus.subscribe(own, *foreign, qos=1)
    bus.start()
    try:
        assert isinstance(event := events.get(timeout=PATIENCE_S), Connected) and set(event.refused) == foreign
        bus.publish(
            topics.to_coordinator("main", "nosy"),
            messages.encode(Announce("nosy", "n1", Profile(tier="edge", site="home"))),
            qos=1,
        )
        bus.publish(topics.to_coordinator("main", user), b"junk", qos=1)
        bus.publish(
            topics.to_coordinator("main", user, topics.ENROL),
            messages.encode(EnrolRequest("nosy", user, "cloud", b"k")),
            qos=1,
        )
        assert isinstance(event := events.get(timeout=PATIENCE_S), Received) and messages.decode(
            event.payload
        ) == EnrolAnswer(b"k", "altered")
    finally:
        bus.close()
    assert "nosy" not in json.dumps(client.request("node.list")) and user not in str(client.request("ping")["troubles"])


def test_a_node_with_a_password_gets_an_identity_and_keeps_its_broker_settings(
    running: tuple[JoinableFleet, Client], capsys: Capture
) -> None:
    fleet, _ = running
    assert fleet.broker is not None
    with open(fleet.broker_dir / "passwords", "a") as passwords:
        passwords.write(mosquitto.password_file({"hosted": mosquitto.hash_password("its password")}))
    os.kill(fleet.broker.pid, signal.SIGHUP)
    eventually(lambda: can_connect(fleet.password_access("hosted", "its password")), "new user")
    broker = {
        "port": fleet.password_port,
        "tls_ca": str(fleet.identities.ca),
        "username": "hosted",
        "password": "its password",
    }
    (line,), path = fleet.enroll(capsys, "hosted"), fleet.machine("hosted", broker=broker)
    assert join(capsys, replace(line, password_port=0), path) == (0, "")
    config = load_config(path)
    assert yaml.safe_load(path.read_text())["broker"] == broker and config.identity is not None
    assert Keyring.read(config.identity).local_holder.name == "hosted"


def test_a_daemon_takes_a_renewal_without_loading_cryptography(running: tuple[JoinableFleet, Client]) -> None:
    fleet, client = running
    ends_at = client.ask(ReadNode(CLOUD_NODE)).certificate_ends_at or 0.0
    fleet.kill(COORDINATOR, signal.SIGTERM)
    fleet.start_coordinator(certificate_days=36_500)  # less than half of that is left of every certificate
    eventually(lambda: (client.ask(ReadNode(CLOUD_NODE)).certificate_ends_at or 0.0) > ends_at, "renewal")
    loaded = [
        "cryptography" in Path(f"/proc/{fleet.processes[name].pid}/maps").read_text()
        for name in (CLOUD_NODE, COORDINATOR)
    ]
    assert loaded == [False, True]


class ShortCertificateFleet(JoinableFleet):
    """The certificate of agent-1 lasts `short_s`."""

    short_s = 0.0

    def _identity(self, name: str, kind: HolderKind) -> IdentityConfig:
        return self.identities.issue(name, kind, valid_s=self.short_s if name == "agent-1" else 1e8)


@pytest.mark.slow
def test_a_job_survives_a_renewal_and_a_broker_restart_after_the_old_certificate_expired(
    tmp_path: Path,
) -> None:
    require_program("mosquitto", find_mosquitto())
    fleet = ShortCertificateFleet(
        tmp_path,
        1,
        backend="standin",
        log_level="INFO",
        start_agents=False,
        coordinator_options={"certificate_days": 1e-6},
    )
    began = time.monotonic()
    with fleet, fleet.client(PATIENCE_S) as client:
        fleet.start_agent(CLOUD_NODE)
        fleet.wait_for_nodes(client, 1)
        fleet.short_s = 8 + 4 * (time.monotonic() - began)  # two more starts must fit, under the machine's present load
        job = fleet.submit(client, train=ENDLESS)
        fleet.start_agent("agent-1", duty=0.2)
        fleet.in_round(client, job, 2)
        ends_at, workers = client.ask(ReadNode("agent-1")).certificate_ends_at or 0.0, fleet.workers_of("agent-1")
        fleet.kill(COORDINATOR, signal.SIGTERM)
        fleet.start_coordinator(certificate_days=1)  # the certificate is due for renewal only now
        eventually(lambda: (client.ask(ReadNode("agent-1")).certificate_ends_at or 0.0) > ends_at, "renewal")
        old = replace(
            fleet.broker_config,
            tls_cert=str(fleet.broker_dir / "node-agent-1.crt"),
            tls_key=str(fleet.broker_dir / "node-agent-1.key"),
        )
        eventually(lambda: time.time() > ends_at and not can_connect(old), "end of the old certificate")
        fleet.restart_broker()
        fleet.whole_round(client, job, 1)
        assert fleet.workers_of("agent-1") == workers
        rounds = [record["round"] for record in fleet.cancel(client, job)["history"]]
        assert rounds == list(range(1, len(rounds) + 1))
