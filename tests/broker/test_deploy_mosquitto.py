"""The files of deploy/mosquitto, started as they are: what they allow, what they forbid, what crosses a bridge."""

from __future__ import annotations

import re
import shutil
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import paho.mqtt.client as paho
import pytest
from paho.mqtt.enums import CallbackAPIVersion

from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BrokerConfig, Connected, Disconnected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.bus.tls import tls_context
from foglearn.fleet.broker import Broker, find_mosquitto
from foglearn.fleet.identities import Identities
from foglearn.fleet.mosquitto import (
    BRIDGED_QUOTAS,
    EMPTY_USERS_JSON,
    Listeners,
    bridge_acl,
    bridge_config,
    configuration,
    find_plugin,
    hash_password,
)
from foglearn.fleet.site_folder import SITE_FOLDER
from support.broker import TIMEOUT_S, Inbox, require_program

DEPLOY = Path(__file__).parents[2] / "deploy" / "mosquitto"
SECRET = "a-password"


class Fleet:
    """Brokers from the files, and connections to them."""

    def __init__(self, folder: Path) -> None:
        require_program("mosquitto", find_mosquitto())
        self.folder, self.brokers, self.buses = folder, list[Broker](), list[MqttBus]()
        self.texts = dict[int, str]()
        """port -> configuration of the broker there."""
        self.identities = Identities(folder / "keys", "main")

    def start(self, conf: str, acl: str = "", **words: str) -> Broker:
        """The listener for passwords is on 127.0.0.2, and knows cam-1."""
        port = free_port()
        folder = self.folder / f"{conf}-{port}"
        (folder / "mosquitto").mkdir(parents=True)
        (folder / "mosquitto/users.json").write_text(EMPTY_USERS_JSON)
        (folder / "revoked.crl").write_text(self.identities.authority.revocation_list(()))
        (folder / "passwords").write_text(f"cam-1:{hash_password(SECRET)}\n")
        (folder / "acl").write_text((DEPLOY / "acl").read_text() + acl)
        own = {
            "broker": self.identities.issue("broker", "broker", ["127.0.0.1", second_address()]),
            "bridge": self.identities.issue("bridge_hall", "bridge"),
        }
        for name, files in own.items():
            for source, target in (
                (files.ca, "ca.crt"),
                (files.certificate, f"{name}.crt"),
                (files.key, f"{name}.key"),
            ):
                shutil.copy(source, folder / target)
        text = (DEPLOY / conf).read_text().replace(SITE_FOLDER, "/etc/foglearn")
        listeners = {
            "8883 ADDRESS": f"{port} 127.0.0.1",
            "8884 ADDRESS": f"{port} {second_address()}",
            "listener 1883 ": f"listener {port} ",
        }
        for word, value in {
            **listeners,
            **words,
            "PLUGIN": find_plugin(find_mosquitto()),
            "/etc/foglearn": str(folder),
        }.items():
            text = text.replace(word, value)
        self.texts[port] = text
        self.brokers.append(
            Broker.start("mosquitto", port=port, config=text, listener=False, log=folder / "log", tls=True)
        )
        return self.brokers[-1]

    def access(self, broker: Broker, user: str) -> BrokerConfig:
        if "certfile" not in self.texts[broker.port]:
            return BrokerConfig(port=broker.port)
        if user == "cam-1":
            return BrokerConfig(second_address(), broker.port, user, SECRET, tls_ca=str(self.identities.ca))
        files = self.identities.issue(user, "node")
        return BrokerConfig(port=broker.port, tls_ca=files.ca, tls_cert=files.certificate, tls_key=files.key)

    def restart(self, broker: Broker) -> Broker:
        """The same one again, after it was killed; it remembers nothing."""
        self.brokers.append(
            Broker.start(
                "mosquitto", port=broker.port, config=self.texts[broker.port], listener=False, log=broker.log, tls=True
            )
        )
        return self.brokers[-1]

    def connect(self, broker: Broker, user: str, *filters: str) -> tuple[MqttBus, Inbox]:
        inbox = Inbox()
        bus = MqttBus(self.access(broker, user), f"{user}-{len(self.buses)}", inbox, backoff=Backoff(initial_s=60.0))
        self.buses.append(bus)
        bus.subscribe(*filters, qos=1)
        bus.start()
        inbox.next(Connected)
        return bus, inbox

    def close(self) -> None:
        for bus in self.buses:
            bus.close()
        for broker in self.brokers:
            broker.stop()


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    fleet = Fleet(tmp_path)
    yield fleet
    fleet.close()


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def test_local_conf_serves_this_machine_only(fleet: Fleet) -> None:
    broker = fleet.start("local.conf")
    bus, inbox = fleet.connect(broker, "", "a")
    bus.publish("a", b"end", 1)
    assert inbox.payloads_before(b"end") == []
    with pytest.raises(OSError):  # noqa: PT011  # refused or unreachable, as the kernel likes
        socket.create_connection((second_address(), broker.port), timeout=2.0)


def second_address() -> str:
    """An address of this machine that is not 127.0.0.1."""
    return "127.0.0.2"


def test_the_files_are_what_broker_init_writes() -> None:
    def settings(text: str) -> list[str]:
        return [line for line in text.splitlines() if line and not line.startswith(("#", "remote_clientid"))]

    listeners = Listeners("ADDRESS", 8883, 8884)
    for name, written in {
        "lan.conf": configuration(listeners, "/etc/foglearn", "PLUGIN"),
        "cloud.conf": configuration(listeners, "/etc/foglearn", "PLUGIN", BRIDGED_QUOTAS),
        "site.conf": configuration(listeners, SITE_FOLDER, "") + bridge_config("SITE", "CLOUD", SITE_FOLDER),
        "acl.bridge": bridge_acl("+", "SITE", ()),
    }.items():
        assert settings((DEPLOY / name).read_text()) == settings(written), name


def test_lan_conf_refuses_a_missing_or_wrong_password(fleet: Fleet) -> None:
    broker = fleet.start("lan.conf")
    for access in ({}, {"username": "cam-1", "password": "wrong"}, {"username": "pi-2", "password": SECRET}):
        inbox = Inbox()
        bus = MqttBus(
            BrokerConfig(second_address(), broker.port, tls_ca=str(fleet.identities.ca), **access),
            "x",
            inbox,
            backoff=Backoff(initial_s=60.0),
        )
        fleet.buses.append(bus)
        bus.start()
        assert "check broker.username and broker.password" in inbox.next(Disconnected).reason


AUDITOR = "\nuser auditor\ntopic read #\ntopic write fog/v1/main/#\n"


@pytest.mark.parametrize(
    ("user", "allowed", "forbidden"),
    [
        (
            "pi-1",
            [
                "d2d/hall/pi-2/pi-1/ctl",
                "to/cloud/coordinator/pi-1/ctl",
                "cast/hall/job~server/pi-1/bulk~job",
                "node/pi-1/presence",
            ],
            [
                "d2d/hall/pi-2/pi-3/ctl",
                "to/cloud/coordinator/pi-2/ctl",
                "to/hall/pi-2/coordinator/ctl",
                "cast/hall/job~server/pi-2/bulk~job",
                "node/pi-2/presence",
                "node/pi-1/presence/more",
                "ctl/pi-1/request~1",
                "ctl/operator/request~1",
                "pi-1/pi-1/pi-1/pi-1/pi-1",
            ],
        ),
        (
            "operator",
            ["ctl/operator/request~1"],
            ["ctl/coordinator/request~1", "to/hall/pi-1/coordinator/ctl", "node/pi-1/presence"],
        ),
        (
            "coordinator",
            ["to/hall/pi-1/coordinator/ctl", "to/cloud/operator/coordinator/reply~1"],
            ["to/hall/pi-1/pi-2/ctl", "ctl/operator/request~1"],
        ),
    ],
)
def test_each_user_can_publish_only_on_its_allowed_topics(
    fleet: Fleet, user: str, allowed: list[str], forbidden: list[str]
) -> None:
    broker = fleet.start("lan.conf", acl=AUDITOR)
    _, audit = fleet.connect(broker, "auditor", "#")
    bus, _ = fleet.connect(broker, user)
    for topic in [*forbidden, *allowed]:
        bus.publish("fog/v1/main/" + topic, topic.encode(), 1)
    bus.publish(f"fog/v1/main/to/x/x/{user}/end", b"end", 1)
    assert audit.payloads_before(b"end") == [topic.encode() for topic in allowed]


@pytest.mark.parametrize(
    ("user", "allowed", "forbidden"),
    [
        (
            "pi-1",
            [
                "d2d/hall/pi-1/pi-2/ctl",
                "to/hall/pi-1/coordinator/ctl",
                "cast/hall/job~trainer/pi-2/bulk~job",
                "cast/all/job~trainer/pi-2/bulk~job",
            ],
            [
                "d2d/hall/pi-2/pi-1/ctl",
                "to/hall/pi-2/coordinator/ctl",
                "to/cloud/coordinator/pi-2/ctl",
                "node/pi-2/presence",
                "ctl/operator/request~1",
            ],
        ),
        (
            "coordinator",
            [
                "to/cloud/coordinator/pi-2/ctl",
                "to/cloud/coordinator/pi-1/bulk~job",
                "node/pi-2/presence",
                "ctl/operator/request~1",
            ],
            ["d2d/hall/pi-2/pi-1/ctl", "to/hall/pi-2/coordinator/ctl", "to/cloud/operator/coordinator/reply~1"],
        ),
        (
            "operator",
            ["to/cloud/operator/coordinator/reply~1"],
            ["to/cloud/coordinator/pi-2/ctl", "node/pi-2/presence", "ctl/operator/request~1"],
        ),
    ],
)
def test_each_user_receives_only_its_allowed_topics(
    fleet: Fleet, user: str, allowed: list[str], forbidden: list[str]
) -> None:
    broker = fleet.start("lan.conf", acl=AUDITOR)
    _, inbox = fleet.connect(broker, user, "#", "fog/v1/main/to/#", "fog/v1/main/node/+/presence")
    auditor, _ = fleet.connect(broker, "auditor")
    for topic in [*forbidden, *allowed]:
        auditor.publish("fog/v1/main/" + topic, topic.encode(), 1)
    auditor.publish(f"fog/v1/main/to/x/{user}/x/end", b"end", 1)
    assert list(dict.fromkeys(inbox.payloads_before(b"end"))) == [topic.encode() for topic in allowed]


def test_a_node_receives_an_offline_presence_published_in_its_name(fleet: Fleet) -> None:
    broker = fleet.start("lan.conf", acl=AUDITOR)
    _, inbox = fleet.connect(broker, "pi-1", "fog/v1/main/node/pi-1/presence")
    auditor, _ = fleet.connect(broker, "auditor")
    auditor.publish("fog/v1/main/node/pi-1/presence", b"offline", 1, retain=True)
    assert inbox.next(Received).payload == b"offline"


def test_the_broker_announces_its_maximum_packet_size(fleet: Fleet) -> None:
    broker = fleet.start("lan.conf")
    bus, _ = fleet.connect(broker, "pi-1")
    assert bus.state.max_payload == 2_000_000 - 1024


# -- quotas --------------------------------------------------------------------------------

SHIPPED = ("lan.conf", "local.conf", "cloud.conf", "site.conf")
NO_CLOUD = {"SITE": "hall", "CLOUD": "127.0.0.1:1"}


@pytest.mark.parametrize("conf", SHIPPED)
def test_connections_over_the_limit_are_refused_and_existing_ones_stay(fleet: Fleet, conf: str) -> None:
    (limit,) = set(re.findall(r"^max_connections \d+$", (DEPLOY / conf).read_text(), re.MULTILINE))
    broker = fleet.start(conf, **{limit: "max_connections 3", **NO_CLOUD})
    inboxes = [fleet.connect(broker, "pi-1")[1] for _ in range(3)]
    refused = Inbox()
    for _ in range(4):  # mosquitto may let one more in than it says
        fleet.buses.append(MqttBus(fleet.access(broker, "pi-1"), "x", refused, backoff=Backoff(initial_s=60.0)))
        fleet.buses[-1].start()
    for _ in range(3):
        refused.next(Disconnected)
    assert [inbox.count(Disconnected) for inbox in inboxes] == [0, 0, 0]


@pytest.mark.parametrize("conf", SHIPPED)
def test_an_absent_session_keeps_no_more_than_its_quota(fleet: Fleet, conf: str) -> None:
    text = (DEPLOY / conf).read_text()
    assert "\npersistent_client_expiration 1h\n" in text
    (quota,) = re.findall(r"^max_queued_bytes \d+$", text, re.MULTILINE)
    broker = fleet.start(conf, **{quota: "max_queued_bytes 100000", **NO_CLOUD})
    topic = "fog/v1/main/to/hall/pi-1/pi-1/ctl"
    assert count_queued_messages(fleet.access(broker, "pi-1"), topic) == 0
    sender, inbox = fleet.connect(broker, "pi-1", topic)
    for _ in range(50):
        sender.publish(topic, bytes(10_000), 1)
    sender.publish(topic, b"end", 1)
    inbox.payloads_before(b"end")
    assert 0 < count_queued_messages(fleet.access(broker, "pi-1"), topic) <= 11


def count_queued_messages(access: BrokerConfig, topic: str) -> int:
    """Connect with a session that outlives its connection, and leave again; the number of messages that the broker had
    kept for it.
    """
    client = paho.Client(CallbackAPIVersion.VERSION2, client_id="sleeper", clean_session=False)
    if (context := tls_context(access)) is not None:
        client.tls_set_context(context)
    kept, subscribed = list[int](), list[int]()
    client.on_message = lambda *arguments: kept.append(len(arguments[2].payload))
    client.on_subscribe = lambda *arguments: subscribed.append(1)
    client.connect(access.host, access.port)
    by = time.monotonic() + TIMEOUT_S
    while not client.is_connected() and time.monotonic() < by:
        client.loop(0.1)
    client.subscribe(topic, 1)
    while not subscribed and time.monotonic() < by:  # the answer follows what was kept
        client.loop(0.1)
    client.disconnect()
    return len(kept)


# -- two brokers, bridged ------------------------------------------------------------------


QUICK_RESTART = {"restart_timeout 1 30": "restart_timeout 1"}
"""A bridge that tries again after a second."""


class Bridged:
    """The cloud's broker and that of the site `hall`, with a connection for each party that takes part."""

    def __init__(self, fleet: Fleet) -> None:
        rights = (DEPLOY / "acl.bridge").read_text().replace("SITE", "hall")
        cloud = fleet.start("cloud.conf", acl=rights + AUDITOR)
        address = f"127.0.0.1:{cloud.port}"
        site = fleet.start("site.conf", acl=AUDITOR, SITE="hall", CLOUD=address, **QUICK_RESTART)
        self.cloud, self.site = cloud, site
        self.cloud_audit, self.above = fleet.connect(cloud, "auditor", "#")
        self.site_audit, self.below = fleet.connect(site, "auditor", "#")
        self.coordinator, _ = fleet.connect(cloud, "coordinator")
        self.cloud_1, self.cloud_1_inbox = fleet.connect(
            cloud, "cloud-1", "fog/v1/main/to/cloud/cloud-1/+/+", "fog/v1/main/cast/all/+/+/+"
        )
        self.pi_1, self.pi_1_inbox = fleet.connect(
            site, "pi-1", "fog/v1/main/to/hall/pi-1/+/+", "fog/v1/main/cast/all/+/+/+"
        )
        self.pi_2, _ = fleet.connect(site, "pi-2")
        # the bridge subscribes before it sends, so when this is above it works both ways
        self.pi_1.publish("fog/v1/main/node/pi-1/presence", b"bridge works", 1, retain=True)
        self.above.payloads_before(b"bridge works")

    def settle(self) -> tuple[list[str], list[str]]:
        """Topics that passed (the cloud's broker, the site's) up to now, once a marker of each sender has come to
        everybody.
        """
        users = {"pi-1": self.pi_1, "pi-2": self.pi_2, "cloud-1": self.cloud_1, "coordinator": self.coordinator}
        markers = []
        for side, bus in [*users.items(), ("above", self.cloud_audit), ("below", self.site_audit)]:
            for qos in (0, 1):  # which keep their order among themselves only
                markers.append(f"end of {side}, {qos}".encode())
                bus.publish(f"fog/v1/main/cast/all/mark/{side if side in users else 'auditor'}/ctl", markers[-1], qos)
        for inbox in (self.above, self.below, self.pi_1_inbox, self.cloud_1_inbox):
            inbox.wait_for_all(markers)
        return topics_of(self.above), topics_of(self.below)


def topics_of(inbox: Inbox) -> list[str]:
    inbox.payloads()
    return [
        event.topic.removeprefix("fog/v1/main/")
        for event in inbox.seen
        if isinstance(event, Received) and "/mark/" not in event.topic
    ]


@pytest.fixture
def bridged(fleet: Fleet) -> Bridged:
    return Bridged(fleet)


def test_traffic_between_nodes_of_a_site_does_not_cross_the_bridge(bridged: Bridged) -> None:
    own = ["d2d/hall/pi-1/pi-2/bulk~job", "cast/hall/job~trainer/pi-2/bulk~job"]
    for topic in own:
        bridged.pi_2.publish("fog/v1/main/" + topic, bytes(256 * 1024))
    above, below = bridged.settle()
    assert [topic for topic in above if topic in own] == []
    assert [topic for topic in below if topic in own] == own


def test_traffic_within_the_cloud_does_not_cross_the_bridge(bridged: Bridged) -> None:
    own = [
        "d2d/cloud/cloud-2/cloud-1/bulk~job",
        "cast/cloud/job~root/cloud-1/bulk~job",
        "to/other/pi-9/cloud-1/bulk~job",
        "to/cloud/coordinator/cloud-1/ctl",
    ]
    for topic in own:
        bridged.cloud_1.publish("fog/v1/main/" + topic, b"x", 1)
    above, below = bridged.settle()
    assert [topic for topic in above if topic in own] == own
    assert [topic for topic in below if topic in own] == []


@pytest.mark.parametrize("qos", [0, 1])
def test_traffic_between_site_and_cloud_crosses_the_bridge_exactly_once(bridged: Bridged, qos: int) -> None:
    up = ["to/cloud/coordinator/pi-1/ctl", "to/cloud/cloud-1/pi-1/bulk~job", "cast/all/job~server/pi-1/bulk~job"]
    down = ["to/hall/pi-1/cloud-1/bulk~job", "cast/all/job~trainer/cloud-1/bulk~job"]
    for topic in up:
        bridged.pi_1.publish("fog/v1/main/" + topic, b"up " + topic.encode(), qos)
    for topic in down:
        bridged.cloud_1.publish("fog/v1/main/" + topic, b"down " + topic.encode(), qos)
    bridged.coordinator.publish("fog/v1/main/to/hall/pi-1/coordinator/ctl", b"command", qos)
    above, below = bridged.settle()
    crossing = [*up, *down, "to/hall/pi-1/coordinator/ctl"]
    assert {topic: (above.count(topic), below.count(topic)) for topic in crossing} == {
        topic: (1, 1) for topic in crossing
    }
    assert sorted(bridged.pi_1_inbox.payloads()).count(b"command") == 1
    assert [payload for payload in bridged.cloud_1_inbox.payloads() if payload.startswith(b"up to/")] == [
        b"up to/cloud/cloud-1/pi-1/bulk~job"
    ]


def test_presence_crosses_the_bridge_only_towards_the_cloud(bridged: Bridged) -> None:
    bridged.cloud_1.publish("fog/v1/main/node/cloud-1/presence", b"here", 1, retain=True)
    above, below = bridged.settle()
    assert "node/cloud-1/presence" in above
    assert "node/cloud-1/presence" not in below
    assert above.count("node/pi-1/presence") == below.count("node/pi-1/presence") == 1


def test_a_site_cannot_speak_in_the_coordinators_name(bridged: Bridged) -> None:
    bridged.site_audit.publish("fog/v1/main/to/cloud/cloud-1/coordinator/ctl", b"forged", 1)
    bridged.site_audit.publish("fog/v1/main/to/other-site/pi-9/coordinator/ctl", b"forged", 1)
    above, _ = bridged.settle()
    assert [topic for topic in above if "/coordinator/ctl" in topic] == []


def test_a_device_reaches_the_cloud_and_receives_no_broadcast(fleet: Fleet, bridged: Bridged) -> None:
    device, inbox = fleet.connect(bridged.site, "cam-1", "fog/v1/main/+/hall/cam-1/+/answer~m", "fog/v1/main/cast/#")
    device.publish("fog/v1/main/to/cloud/cloud-1/cam-1/infer~m", b"request")
    assert bridged.cloud_1_inbox.payloads_before(b"request") == []
    bridged.cloud_1.publish("fog/v1/main/cast/all/job~trainer/cloud-1/bulk~job", b"weights")
    bridged.cloud_1.publish("fog/v1/main/to/hall/cam-1/cloud-1/answer~m", b"answer")
    assert inbox.payloads_before(b"answer") == []


def test_a_large_message_crosses_the_bridge(bridged: Bridged) -> None:
    bridged.pi_1.publish("fog/v1/main/to/cloud/cloud-1/pi-1/bulk~job", bytes(256 * 1024))
    assert len(bridged.cloud_1_inbox.next(Received).payload) == 256 * 1024


def test_a_site_works_while_the_cloud_broker_is_down_and_is_bridged_again_later(fleet: Fleet, bridged: Bridged) -> None:
    """What was for others in between is the sender's to repeat: nothing here relies on a broker's memory."""
    bridged.settle()
    bridged.cloud.kill()
    own, remote = "fog/v1/main/d2d/hall/pi-2/pi-1/bulk~job", "fog/v1/main/to/cloud/cloud-1/pi-1/bulk~job"
    for number in range(50):
        bridged.pi_1.publish(own, b"own %d" % number, 1)
        bridged.pi_1.publish(remote, b"in vain", 1)
    bridged.pi_1.publish(own, b"end of the outage", 1)
    received = bridged.below.payloads_before(b"end of the outage")
    assert [payload for payload in received if payload.startswith(b"own")] == [
        b"own %d" % number for number in range(50)
    ]

    again = fleet.restart(bridged.cloud)
    auditor, above = fleet.connect(again, "auditor", "#")
    _, there = fleet.connect(again, "cloud-1", "fog/v1/main/to/cloud/cloud-1/+/+")
    end = time.monotonic() + TIMEOUT_S
    while b"repeated" not in there.payloads():
        assert time.monotonic() < end, "the bridge did not come back"
        bridged.pi_1.publish(own, b"own, meanwhile", 1)
        bridged.pi_1.publish(remote, b"repeated", 1)
        time.sleep(0.05)
    bridged.pi_1.publish(remote, b"end up", 1)
    above.payloads_before(b"end up")
    auditor.publish("fog/v1/main/to/hall/pi-1/cloud-1/bulk~job", b"and down", 1)
    assert bridged.pi_1_inbox.next(Received, lambda event: event.payload == b"and down")
    assert [event.topic for event in above.seen if isinstance(event, Received) and "/d2d/" in event.topic] == []
