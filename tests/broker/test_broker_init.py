"""`fogctl broker init` on a real mosquitto: only its users can connect, and each can use only its own topics."""

from __future__ import annotations

import base64
import json
import os
import queue
import re
import shutil
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from fog_agent.shared.config import load_config
from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Disconnected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.errors import ConfigError, Refused
from fog_common.identity.keyring import Keyring
from fog_common.system.ports import free_port
from fog_common.wire import topics
from fog_coordinator.messaging.exchange import inbox_filters
from fog_coordinator.security.broker_users import BrokerUsers, TemporaryUser
from fog_coordinator.security.user_directories import COMMAND_TOPIC, RESPONSE_TOPIC
from fog_coordinator.shell.config import load_config as coordinator_config
from fog_coordinator.state.effects import EffectQueue
from fogctl import app as fogctl
from foglearn.client import Client
from foglearn.fleet import mosquitto
from foglearn.fleet.broker import Broker, find_mosquitto, start_process
from foglearn.fleet.broker_folder import Member, write_fleet_folder
from foglearn.fleet.site_folder import SITE_FOLDER
from foglearn.settings import Settings, load_settings

pytestmark = pytest.mark.skipif(find_mosquitto() is None, reason="mosquitto is not installed")

MEMBERS = [
    Member("coordinator", "coordinator"),
    Member("operator", "operator", role="admin"),
    Member("pi-1", "node", "edge", "home"),
    Member("pi-2", "node", "edge", "home"),
    Member("cloud-1", "node", "cloud", "cloud"),
    Member("cam-1", "device", "thing", "home"),
]


def start(folder: Path) -> Broker:
    """Start mosquitto, and wait for all its listeners. It opens them one after another."""
    conf = folder / "mosquitto.conf"
    last_port = int(re.findall(r"^listener (\d+)", conf.read_text(), re.MULTILINE)[-1])
    return start_process([str(find_mosquitto()), "-c", str(conf)], last_port, folder / "log", "mosquitto", tls=True)


@pytest.fixture(scope="module")
def lan(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The folder of a broker that runs as `broker init` says."""
    folder, port = _open_folder(tmp_path_factory.mktemp("lan")), free_port()
    write_fleet_folder(folder, f"127.0.0.1:{port}", "main", MEMBERS, password_port=free_port())
    with start(folder):
        yield folder


def _open_folder(path: Path) -> Path:
    """As mosquitto's own user must enter it when the tests are run by root; pytest closes its folders."""
    for place in (path, *path.parents):
        if not place.stat().st_mode & 0o001:
            place.chmod(place.stat().st_mode | 0o011)
    return path


class Someone:
    """A connection of one member; `heard` are the topics that reached it, in order."""

    def __init__(self, folder: Path, file: str, again_s: float = 30.0, **changes: Any) -> None:
        section = yaml.safe_load((folder / file).read_text())["broker"]
        config = BrokerConfig(
            **{key: str(folder / value) if key.startswith("tls_") else value for key, value in section.items()}
            | changes
        )
        self.events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
        self.bus = MqttBus(config, "test", self.events.put, backoff=Backoff(initial_s=again_s))

    def connect(self, *filters: str) -> BusEvent:
        self.bus.subscribe(*filters)
        self.bus.start()
        return self.events.get(timeout=10)

    def publish(self, topic: str) -> None:
        self.bus.publish(topic, b"x", qos=1)

    def heard_until(self, last: str) -> list[str]:
        heard: list[str] = []
        while last not in heard:
            event = self.events.get(timeout=10)
            assert isinstance(event, Received)
            heard.append(event.topic)
        return heard

    def __enter__(self) -> Someone:
        return self

    def __exit__(self, *exception: object) -> None:
        self.bus.close()


def test_every_member_gets_in_with_its_own_file(lan: Path) -> None:
    for member in MEMBERS:
        with Someone(lan, member.file) as someone:
            assert isinstance(someone.connect(), Connected), member.name


def test_a_wrong_or_missing_password_is_refused(lan: Path) -> None:
    with Someone(lan, "device-cam-1.yaml", password="guess") as someone:
        event = someone.connect()
        assert isinstance(event, Disconnected)
        assert event.refused is True
    broker = yaml.safe_load((lan / "device-cam-1.yaml").read_text())["broker"]
    nobody = Settings(
        broker=BrokerConfig(hosts=broker.get("hosts", ()), port=broker["port"], tls_ca=str(lan / "ca.crt"))
    )
    with pytest.raises(Refused, match="refuses user"), Client(nobody, timeout_s=5.0):
        pass


def test_a_node_receives_only_its_inbox_and_broadcasts(lan: Path) -> None:
    with (
        Someone(lan, "agent-pi-1.yaml") as pi_1,
        Someone(lan, "agent-pi-2.yaml") as pi_2,
        Someone(lan, "agent-cloud-1.yaml") as cloud,
    ):
        assert isinstance(pi_1.connect("fog/v1/main/#"), Connected)
        assert isinstance(pi_2.connect(*topics.inbox_filters("main", "home", "pi-2", "ctl")), Connected)
        assert isinstance(cloud.connect(), Connected)
        to_pi_2 = topics.inbox("main", "home", "pi-2", "cloud-1", "cloud", "ctl")
        broadcast = topics.BROADCAST.format(
            fleet="main", scope="all", group="digits-1~trainer", sender="cloud-1", kind="bulk~digits-1"
        )
        own = topics.inbox("main", "home", "pi-1", "cloud-1", "cloud", "ctl")
        for topic in (to_pi_2, broadcast, own):
            cloud.publish(topic)
        assert pi_2.heard_until(to_pi_2) == [to_pi_2]
        assert pi_1.heard_until(own) == [broadcast, own]


def test_a_file_reaches_only_the_node_that_it_is_sent_to(lan: Path) -> None:
    with Someone(lan, "agent-pi-1.yaml") as node, Someone(lan, "coordinator.yaml") as coordinator:
        assert isinstance(node.connect("fog/v1/main/#"), Connected)
        assert isinstance(coordinator.connect(topics.CROSS_SITE.filter(fleet="main", node="coordinator")), Connected)
        peers = [
            ("home", "pi-2", topics.FILES),
            ("cloud", "operator", topics.files_kind("s1")),
            ("home", "pi-1", topics.FILES),
        ]
        for site, user, kind in peers:
            node.publish(query := topics.to_coordinator("main", user, kind))
            coordinator.publish(chunk := topics.from_coordinator("main", site, user, kind))
        assert coordinator.heard_until(query) == [query]
        assert node.heard_until(chunk) == [chunk]


def test_a_node_cannot_publish_under_another_name(lan: Path) -> None:
    with Someone(lan, "agent-pi-1.yaml") as victim, Someone(lan, "agent-pi-2.yaml") as liar:
        assert isinstance(
            victim.connect(*topics.inbox_filters("main", "home", "pi-1", "ctl"), topics.BROADCAST.filter(fleet="main")),
            Connected,
        )
        assert isinstance(liar.connect(), Connected)
        honest = topics.inbox("main", "home", "pi-1", "pi-2", "home", "ctl")
        for forged in (
            topics.from_coordinator("main", "home", "pi-1"),
            topics.inbox("main", "home", "pi-1", "cloud-1", "cloud", "ctl"),
            topics.inbox("main", "home", "pi-1", "pi-1", "home", "ctl"),
            topics.BROADCAST.format(
                fleet="main", scope="all", group="digits-1~trainer", sender="cloud-1", kind="bulk~digits-1"
            ),
            honest.replace("/main/", "/other/"),
            honest,
        ):
            liar.publish(forged)
        assert victim.heard_until(honest) == [honest]


def test_only_operators_send_requests_and_only_a_node_sets_its_presence(lan: Path) -> None:
    with (
        Someone(lan, "coordinator.yaml") as coordinator,
        Someone(lan, "agent-pi-1.yaml") as node,
        Someone(lan, "fogctl-operator.yaml") as operator,
    ):
        assert isinstance(coordinator.connect(*inbox_filters("main")), Connected)
        assert isinstance(node.connect(), Connected)
        assert isinstance(operator.connect(), Connected)
        node.publish(topics.REQUEST.format(fleet="main", sender="pi-1", kind="request~1"))
        node.publish(topics.REQUEST.format(fleet="main", sender="operator", kind="request~1"))
        node.publish(topics.PRESENCE.format(fleet="main", node="pi-2"))
        mine = topics.PRESENCE.format(fleet="main", node="pi-1")
        heartbeat = topics.to_coordinator("main", "pi-1")
        node.publish(mine)
        node.publish(heartbeat)
        assert coordinator.heard_until(heartbeat) == [mine, heartbeat]
        request = topics.REQUEST.format(fleet="main", sender="operator", kind="request~1")
        operator.publish(topics.PRESENCE.format(fleet="main", node="pi-1"))
        operator.publish(request)
        assert coordinator.heard_until(request) == [request]
        probe = topics.to_coordinator("main", "coordinator", topics.PROBE)
        coordinator.publish(probe)
        assert coordinator.heard_until(probe) == [probe]


def test_a_device_sends_requests_as_itself_and_receives_only_its_replies(lan: Path) -> None:
    with (
        Someone(lan, "device-cam-1.yaml") as device,
        Someone(lan, "agent-pi-1.yaml") as node,
        Someone(lan, "coordinator.yaml") as coordinator,
    ):
        for someone in (device, node, coordinator):
            assert isinstance(someone.connect("fog/v1/main/#"), Connected)
        broadcast = topics.BROADCAST.format(
            fleet="main", scope="all", group="digits~trainer", sender="pi-1", kind="bulk~digits"
        )
        request, reply = "fog/v1/main/d2d/home/pi-1/cam-1/infer~m", "fog/v1/main/d2d/home/cam-1/pi-1/answer~m"
        blocked = [
            topics.to_coordinator("main", "cam-1"),
            topics.PRESENCE.format(fleet="main", node="cam-1"),
            broadcast.replace("pi-1", "cam-1"),
        ]
        for topic in (*blocked, request.replace("cam-1", "cam-2"), request):
            device.publish(topic)
        assert node.heard_until(request) == [request]
        for topic in (
            broadcast,
            reply.replace("cam-1", "cam-2"),
            reply,
            beat := topics.to_coordinator("main", "pi-1"),
        ):
            node.publish(topic)
        assert device.heard_until(reply) == [reply]
        assert coordinator.heard_until(beat) == [broadcast, beat]


def test_a_later_run_keeps_a_device_a_device(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = _open_folder(tmp_path) / "lan"
    init = ["broker", "init", "--listen", "127.0.0.1", "--out", str(folder)]
    assert [
        fogctl.run([*init, *more]) for more in (["--node", "pi-1"], ["--device", "cam-1:hall"], ["--node", "pi-2"])
    ] == [0, 0, 0]
    assert "fogctl device add cam-1 --site hall" in capsys.readouterr().out.splitlines()
    assert (
        "user cam-1\ntopic deny" in (folder / "acl").read_text()
        and (folder / "acl").read_text().count("user cam-1") == 1
    )
    record = (coordinator_config(folder / "coordinator.yaml").nodes or {})["cam-1"]
    assert (record.site, record.device, record.effective_rights) == ("hall", True, ("infer",))
    assert [fogctl.run([*init, *more]) for more in (["--node", "cam-1"], ["--device", "pi-1"])] == [2, 2]
    assert capsys.readouterr().err.count("is in use already") == 2


def test_doctor_finds_the_access_list_in_order(lan: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code = fogctl.run(["doctor", "--config", str(lan / "fogctl-operator.yaml"), "--timeout", "0.5", "--json"])
    error = json.loads(capsys.readouterr().out)["error"]
    states = {check["name"]: check["state"] for check in error["checks"]}
    assert code == 3
    assert states["broker"] == states["round trip"] == states["access list"] == "ok"
    assert states["coordinator"] == "failed"


def test_doctor_notices_an_open_broker(capsys: pytest.CaptureFixture[str]) -> None:
    with Broker.start("mosquitto") as broker:
        fogctl.run(["doctor", "--broker", f"{broker.host}:{broker.port}", "--timeout", "0.5", "--json"])
    states = {check["name"]: check["state"] for check in json.loads(capsys.readouterr().out)["error"]["checks"]}
    assert (states["round trip"], states["access list"]) == ("ok", "warning")


def test_a_second_run_adds_users_and_changes_no_key(tmp_path: Path) -> None:
    folder, port = _open_folder(tmp_path) / "lan", free_port()
    write_fleet_folder(folder, f"127.0.0.1:{port}", "main", MEMBERS[:3], password_port=free_port())
    before = {path.name: path.read_text() for path in folder.glob("*.*")}
    written = write_fleet_folder(
        folder, f"127.0.0.1:{port}", "main", [*MEMBERS[:2], Member("pi-9", "node", "edge", "home")]
    )
    assert [member["name"] for member in written["members"] if member["new"]] == ["pi-9"]
    assert [name for name, text in before.items() if name != "broker.crt" and (folder / name).read_text() != text] == [
        "coordinator.yaml"
    ]
    earlier, now = (
        yaml.safe_load(text) for text in (before["coordinator.yaml"], (folder / "coordinator.yaml").read_text())
    )
    assert now == {
        **earlier,
        "nodes": {"pi-1": {"tier": "edge", "site": "home"}, "pi-9": {"tier": "edge", "site": "home"}},
    }
    with start(folder):
        for file in ("agent-pi-1.yaml", "agent-pi-9.yaml"):
            with Someone(folder, file) as someone:
                assert isinstance(someone.connect(), Connected)


def test_generated_files_are_private_and_load_as_configurations(tmp_path: Path) -> None:
    folder = _open_folder(tmp_path) / "lan"
    write_fleet_folder(folder, "0.0.0.0", "lab", MEMBERS)
    for path in folder.rglob("*"):
        assert stat.S_IMODE(path.stat().st_mode) == (
            0o700 if path.is_dir() else 0o644 if path.suffix in (".crt", ".crl") else 0o600
        ), path.name
    agent = load_config(folder / "agent-pi-1.yaml")
    assert (agent.node, agent.tier, agent.site, agent.fleet) == ("pi-1", "edge", "home", "lab")
    assert (
        agent.identity is not None
        and Keyring.read(agent.identity).local_holder.name == "pi-1"
        and not agent.broker.insecure
    )
    assert agent.broker.host not in ("0.0.0.0", "")
    operator = load_settings(str(folder / "fogctl-operator.yaml"))
    assert (operator.fleet, operator.user, operator.broker.port) == ("lab", "operator", 8883)


def test_the_coordinators_file_has_the_first_records_and_roles(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = _open_folder(tmp_path) / "lan"
    init = ["broker", "init", "--listen", "127.0.0.1", "--out", str(folder)]
    assert (
        fogctl.run(
            [*init, "--node", "pi-1:thing:hall", "--node", "007", "--operator", "ada:admin", "--operator", "ben:submit"]
        )
        == 0
    )
    config = coordinator_config(folder / "coordinator.yaml")
    assert config.nodes is not None
    assert {name: (record.tier, record.site) for name, record in config.nodes.items()} == {
        "pi-1": ("thing", "hall"),
        "007": ("edge", "home"),
        "cloud-1": ("cloud", "cloud"),
    }
    assert config.operators == {"ada": "admin", "ben": "submit"}
    assert "node set" not in capsys.readouterr().out
    assert fogctl.run([*init, "--node", "pi-2"]) == 0
    assert "fogctl node set pi-2 --tier edge --site home" in capsys.readouterr().out.splitlines()


def test_a_second_run_adds_nobody_who_was_not_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = _open_folder(tmp_path) / "lan"
    init = ["broker", "init", "--listen", "127.0.0.1", "--out", str(folder), "--insecure"]
    assert fogctl.run([*init, "--node", "server:cloud", "--operator", "ada:admin"]) == 0
    before = (folder / "passwords").read_text()
    assert fogctl.run([*init, "--node", "007", "--json"]) == 0
    assert [
        line.partition(":")[0] for line in (folder / "passwords").read_text().removeprefix(before).splitlines()
    ] == ["007"]
    assert load_config(folder / "agent-007.yaml").broker.username == "007"
    config = coordinator_config(folder / "coordinator.yaml")
    assert (sorted(config.nodes or ()), config.operators) == (["007", "server"], {"ada": "admin"})


def test_a_folder_of_an_earlier_version_stays_as_open_as_it_was(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = _open_folder(tmp_path) / "lan"
    write_fleet_folder(folder, "127.0.0.1", "main", MEMBERS, plaintext="open")
    file = folder / "coordinator.yaml"
    old = "".join(line for line in file.read_text().splitlines(keepends=True) if line.startswith(("fleet:", "broker:")))
    file.write_text(old)
    assert (
        fogctl.run(["broker", "init", "--listen", "127.0.0.1", "--out", str(folder), "--node", "pi-3", "--insecure"])
        == 0
    )
    assert file.read_text() == old
    output = capsys.readouterr().out
    missing = yaml.safe_load(output[output.index("\nnodes:") :])
    assert sorted(missing["nodes"]) == ["cam-1", "cloud-1", "pi-1", "pi-2", "pi-3"] and missing["operators"] == {
        "operator": "admin"
    }
    assert coordinator_config(file).nodes is None


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--node", "Pi.1"], "--node 'Pi.1' is not allowed"),
        (["--node", "pi-1:moon"], "tier 'moon' is not one of thing, edge, fog, cloud"),
        (["--node", "pi-1", "--node", "pi-1"], "'pi-1' is named twice"),
        (["--node", "operator"], "'operator' is named twice"),
        (["--operator", "ada:king"], "role 'king' is not one of read, submit, admin"),
        (["--fleet", "My Fleet"], "--fleet 'My Fleet' is not allowed"),
    ],
)
def test_bad_names_write_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], expected: str
) -> None:
    folder = _open_folder(tmp_path) / "lan"
    code = fogctl.run(["broker", "init", "--listen", "127.0.0.1", "--out", str(folder), *arguments])
    assert code == 2
    assert expected in capsys.readouterr().err
    assert not folder.exists()


def test_broker_init_prints_the_commands_for_every_machine(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = _open_folder(tmp_path) / "lan"
    assert (
        fogctl.run(["broker", "init", "--listen", "10.0.0.5:1884", "--out", str(folder), "--node", "pi-1:thing:hall"])
        == 0
    )
    lines = capsys.readouterr().out.splitlines()
    assert any(
        line.endswith(f"mosquitto -c {folder}/mosquitto.conf") for line in lines
    )  # with its folder, if that is not in PATH
    for line in (
        f"fog-coordinator run --config {folder}/coordinator.yaml",
        f"fog-agent run --config {folder}/agent-cloud-1.yaml",
        f"scp {folder}/agent-pi-1.yaml {folder}/ca.crt {folder}/node-pi-1.crt {folder}/node-pi-1.key pi-1:",
        "fog-agent run --config ~/agent-pi-1.yaml",
    ):
        assert line in lines
    assert "listener 1884 10.0.0.5" in (folder / "mosquitto.conf").read_text()


@pytest.mark.skipif(shutil.which("mosquitto_passwd") is None, reason="mosquitto_passwd is not installed")
def test_mosquitto_passwd_and_we_write_the_same_format(tmp_path: Path) -> None:
    theirs = tmp_path / "theirs"
    subprocess.run(["mosquitto_passwd", "-c", "-b", str(theirs), "ada", "a password"], check=True, capture_output=True)
    line = mosquitto.parse_password_file(theirs.read_text())["ada"]
    _, version, iterations, salt, _ = line.split("$")
    assert (version, int(iterations)) == ("7", mosquitto.PBKDF2_ITERATIONS)
    assert mosquitto.hash_password("a password", base64.b64decode(salt)) == line


def test_init_as_root_refuses_a_folder_that_mosquitto_cannot_enter(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    if os.geteuid() != 0:
        pytest.skip("only root's broker changes its user")
    closed = _open_folder(tmp_path) / "closed"
    closed.mkdir(mode=0o700)
    assert fogctl.run(["broker", "init", "--listen", "127.0.0.1", "--out", str(closed / "lan")]) == 2
    assert "cannot be read by the user mosquitto" in capsys.readouterr().err


def test_a_plain_folder_gets_tls_and_locks_nobody_out_before_its_plain_listener_closes(tmp_path: Path) -> None:
    folder, old, plain, tls = _open_folder(tmp_path) / "lan", tmp_path / "old", free_port(), free_port()

    def admitted(place: Path, **changes: Any) -> list[str]:
        names = []
        for member in MEMBERS:
            with Someone(place, member.file, **changes) as someone:
                names += [member.name] if isinstance(someone.connect(), Connected) else []
        return names

    everybody = [member.name for member in MEMBERS]
    write_fleet_folder(folder, f"127.0.0.1:{plain}", "main", MEMBERS, plaintext="open")
    file = folder / "coordinator.yaml"
    file.write_text(
        "# a comment\n"
        + re.sub(
            r"broker: {(.*)}", lambda m: "broker:\n  keepalive_s: 7\n  " + m[1].replace(", ", "\n  "), file.read_text()
        )
    )
    shutil.copytree(folder, old)
    with pytest.raises(ConfigError, match="nobody has a certificate yet"):
        write_fleet_folder(folder, "127.0.0.1", "main", MEMBERS[:2], plaintext="close")
    written = write_fleet_folder(folder, f"127.0.0.1:{tls}", "main", MEMBERS[:2], password_port=free_port())
    assert written["upgraded"] == ["coordinator", "cloud-1", "operator"]
    config = coordinator_config(file)
    assert (config.broker.port, config.broker.keepalive_s, config.broker.insecure, config.dynamic_security) == (
        tls,
        7,
        True,
        True,
    )
    with start(folder):
        assert admitted(old) == admitted(folder) == everybody
    closed = write_fleet_folder(folder, "127.0.0.1", "main", MEMBERS[:2], plaintext="close")
    ports = closed["ports"]
    assert closed["unsealed"] == ["agent-cloud-1.yaml"] and load_config(folder / "agent-cloud-1.yaml").broker.insecure
    assert ports == written["ports"] | {"plain": 0}
    assert file.read_text().startswith("# a comment\n") and not coordinator_config(file).broker.insecure
    with start(folder):
        assert admitted(folder) == ["coordinator", "operator", "cloud-1", "cam-1"]
        assert admitted(old, port=ports["passwords"], tls_ca=str(folder / "ca.crt")) == ["cam-1"]


def test_a_site_is_bridged_with_the_files_of_its_folder(tmp_path: Path) -> None:
    folder, cloud, site = _open_folder(tmp_path) / "lan", free_port(), free_port()
    write_fleet_folder(
        folder, f"127.0.0.1:{cloud}", "main", MEMBERS, password_port=free_port(), sites={"home": f"127.0.0.3:{site}"}
    )
    assert write_fleet_folder(folder, "127.0.0.1", "main", MEMBERS[:2])["sites"] == [
        {"site": "home", "host": "127.0.0.3", "folder": str(folder / "site-home")}
    ]
    there = shutil.copytree(folder / "site-home", tmp_path / "there")
    conf = (there / "mosquitto.conf").read_text().replace(SITE_FOLDER, str(there))
    assert "ca.key" not in os.listdir(there)
    with (
        start(folder),
        Broker.start("mosquitto", site, conf, listener=False, tls=True),
        Someone(folder, "coordinator.yaml") as coordinator,
        Someone(folder, "agent-pi-1.yaml", host="127.0.0.3", port=site) as node,
        Someone(folder, "device-cam-1.yaml", host="127.0.0.3", port=site + 1) as device,
    ):
        presence, command = (
            topics.PRESENCE.format(fleet="main", node="pi-1"),
            topics.from_coordinator("main", "home", "pi-1"),
        )
        assert coordinator.connect(presence).refused == node.connect(command).refused == device.connect().refused == ()
        node.bus.publish(presence, b"x", qos=1, retain=True)
        assert coordinator.heard_until(presence) == [presence]
        coordinator.publish(command)
        assert node.heard_until(command) == [command]


class Manager(Someone):
    """The coordinator's client of dynamic security, on the coordinator's connection."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, "coordinator.yaml")
        self.out = EffectQueue()
        self.users = BrokerUsers(True, "n", self.out)
        assert self.connect(RESPONSE_TOPIC) == Connected(2_000_000 - 1024)
        self.users.on_connected()

    def settle(self) -> None:
        for _ in range(5):
            self.users.on_timer(0.0)
            for effect in self.out.take():
                self.bus.publish(effect.topic, effect.payload)
                self.users.on_response(0.0, self.events.get(timeout=10).payload)
        assert self.users.next_timer() is None


def test_a_temporary_user_has_only_its_two_topics_until_it_is_removed(lan: Path) -> None:
    request, reply = (
        topics.to_coordinator("main", "guest", "enrol"),
        topics.from_coordinator("main", "cloud", "guest", "enrol"),
    )
    broadcast = topics.BROADCAST.format(fleet="main", scope="all", group="g", sender="coordinator", kind="k")
    access = {"username": "guest", "password": "secret"}
    with (
        Manager(lan) as manager,
        Someone(lan, "coordinator.yaml") as coordinator,
        Someone(lan, "device-cam-1.yaml", **access) as guest,
    ):
        manager.users.add_temporary_user("guest", TemporaryUser("secret", (request,), (reply,)))
        assert not manager.users.is_confirmed("guest")
        manager.settle()
        assert manager.users.is_confirmed("guest")
        coordinator.connect("fog/#")
        assert guest.connect(reply, "#", broadcast, RESPONSE_TOPIC).refused == ("#", broadcast, RESPONSE_TOPIC)
        for topic in (
            topics.to_coordinator("main", "guest"),
            topics.PRESENCE.format(fleet="main", node="guest"),
            request,
        ):
            guest.publish(topic)
        assert coordinator.heard_until(request) == [request]
        for topic in (broadcast, reply):
            coordinator.publish(topic)
        assert guest.heard_until(reply) == [reply]
        with Manager(lan) as restarted:  # it invites nobody
            restarted.settle()
        assert isinstance(guest.events.get(timeout=10), Disconnected)
    with Someone(lan, "device-cam-1.yaml", **access) as again:
        assert again.connect().refused is True


def test_a_password_user_does_not_mistake_a_refused_subscription_for_a_block(lan: Path) -> None:
    with Manager(lan) as manager, Someone(lan, "device-cam-1.yaml", username="guest", password="secret") as guest:
        manager.users.add_temporary_user("guest", TemporaryUser("secret", (), ()))
        manager.settle()
        assert (event := guest.connect("fog/a")).refused == ("fog/a",) and not event.all_refused


def test_a_node_that_is_refused_every_subscription_tries_again(lan: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fog_common.bus.connection.ALL_REFUSED_RETRY_S", 0.0)
    with Manager(lan) as manager, Someone(lan, "agent-pi-2.yaml", again_s=0.1) as node:
        manager.users.block("pi-2")
        manager.settle()
        assert node.connect(topics.from_coordinator("main", "home", "pi-2")).all_refused
        assert "refuses" in node.events.get(timeout=60).reason
        manager.users.remove("pi-2")
        manager.settle()
        while not isinstance(event := node.events.get(timeout=60), Connected) or event.all_refused:
            pass
        assert event.refused == ()


@pytest.mark.parametrize(("file", "user"), [("agent-pi-2.yaml", "pi-2"), ("device-cam-1.yaml", "cam-1")])
def test_a_blocked_user_is_disconnected_and_has_no_topic_until_unblocked(lan: Path, file: str, user: str) -> None:
    inbox, from_user = (
        topics.from_coordinator("main", "home", user),
        topics.inbox("main", "home", "pi-1", user, "home", "ctl"),
    )
    own = from_user.replace(user, "pi-1")
    with Manager(lan) as manager, Someone(lan, file) as blocked, Someone(lan, "agent-pi-1.yaml") as node:
        assert blocked.connect(inbox).refused == node.connect(from_user, own).refused == ()
        blocked.bus.publish(COMMAND_TOPIC, b'{"commands": [{"command": "createClient", "username": "intruder"}]}')
        manager.users.block(user)
        manager.settle()
        assert isinstance(blocked.events.get(timeout=10), Disconnected)
        assert "intruder" not in manager.users._broker_markers
    with Manager(lan) as manager, Someone(lan, file) as blocked, Someone(lan, "agent-pi-1.yaml") as node:
        manager.settle()  # a coordinator without its journal lifts no bar
        node.connect(from_user, own)
        event = blocked.connect(inbox)
        assert event.refused is True if user == "cam-1" else event.refused == (inbox,)
        blocked.publish(from_user)
        blocked.bus.close()
        node.publish(own)
        assert node.heard_until(own) == [own]
        manager.users.remove(user)
        manager.settle()
    with Someone(lan, file) as again:
        assert again.connect(inbox).refused == ()
