"""MqttBus against a real mosquitto, and against brokers that misbehave."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import paho.mqtt.client as paho
import pytest
from paho.mqtt.enums import CallbackAPIVersion

from fog_common.bus import connection, subscriptions
from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BrokerConfig, Connected, Disconnected, Received, SubscriptionDenied, Will
from fog_common.bus.mqtt import MqttBus
from fog_common.bus.send_queue import MAX_ATTEMPTS
from fog_common.bus.shared_state import MAX_CREDIT_S
from fog_common.errors import ConfigError, TooLarge
from foglearn.fleet.broker import Broker, find_mosquitto
from support.broker import Inbox, require_program

CHUNK = bytes(256 * 1024)
TESTS = Path(__file__).parents[1]


@pytest.fixture
def connect() -> Iterator[Any]:
    """connect(broker or port, client id, *filters, **options) -> (bus, inbox); all are closed at the end."""
    buses: list[MqttBus] = []

    def make(
        where: Broker | int,
        client_id: str,
        *filters: str,
        config: dict[str, Any] | None = None,
        will: Will | None = None,
        first: tuple[str, bytes] | None = None,
        **options: Any,
    ) -> Any:
        inbox = Inbox()
        port = where if isinstance(where, int) else where.port
        options.setdefault("backoff", Backoff(initial_s=0.05, max_s=0.2, takeover_s=0.05))
        bus = MqttBus(BrokerConfig(port=port, **(config or {})), client_id, inbox, will, **options)
        buses.append(bus)
        bus.subscribe(*filters, qos=1)
        if first is not None:
            bus.publish(*first, 1)  # before it has ever been connected
        bus.start()
        return bus, inbox

    yield make
    for bus in buses:
        bus.close()


@pytest.fixture
def process(broker: Broker) -> Iterator[Any]:
    """process(client id, filter, keepalive) -> a bus in a process of its own, connected; ended with the test."""
    running: list[subprocess.Popen[str]] = []

    def start(client_id: str, pattern: str, keepalive_s: int = 15) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "support.bus_process", str(broker.port), client_id, pattern, str(keepalive_s)]
        running.append(subprocess.Popen(command, cwd=TESTS, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        assert line_of(running[-1]) == "connected"
        return running[-1]

    yield start
    for one in running:
        one.kill()
        one.wait()


def line_of(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


# -- presence ------------------------------------------------------------------------------


def test_the_will_of_a_killed_client_is_published_and_retained(broker: Broker, connect: Any, process: Any) -> None:
    _, inbox = connect(broker, "watcher", "will/+")
    inbox.next(Connected)
    process("ada", "x").kill()
    assert inbox.next(Received) == Received("will/ada", b"offline")
    _, late = connect(broker, "late", "will/+")
    assert late.next(Received) == Received("will/ada", b"offline", True)


def test_a_process_that_exits_cleanly_publishes_no_will(broker: Broker, connect: Any, process: Any) -> None:
    _, inbox = connect(broker, "watcher", "will/+", "said/+")
    inbox.next(Connected)
    ada = process("ada", "x")
    ada.stdin.write("bye\n")
    ada.stdin.close()
    assert ada.wait() == 0
    bus, _ = connect(broker, "bob")
    bus.publish("said/bob", b"end", 1)
    assert inbox.payloads_before(b"end") == [b"bye"]


# -- a broker that goes and comes ----------------------------------------------------------


def test_messages_queued_while_the_broker_is_dead_arrive_after_its_restart(
    broker: Broker, connect: Any, tmp_path: Path
) -> None:
    ada, inbox = connect(broker, "ada", "a/+")
    inbox.next(Connected)
    broker.kill()
    inbox.next(Disconnected)
    for number in range(20):
        ada.publish("a/1", b"%d" % number, 1)
    with Broker.start("mosquitto", port=broker.port, log=tmp_path / "second.log"):
        inbox.next(Connected)
        ada.publish("a/1", b"end", 1)
        assert inbox.payloads_before(b"end") == [b"%d" % number for number in range(20)]
        ada.close()


def test_a_start_without_a_broker_connects_when_there_is_one(connect: Any, tmp_path: Path) -> None:
    require_program("mosquitto", find_mosquitto())
    with Broker.start("mosquitto") as first:
        port = first.port
    ada, inbox = connect(port, "ada", "a")
    assert f"cannot reach 127.0.0.1:{port}" in inbox.next(Disconnected).reason
    ada.publish("a", b"kept", 1)
    with Broker.start("mosquitto", port=port, log=tmp_path / "broker.log"):
        inbox.next(Connected)
        assert inbox.next(Received).payload == b"kept"
        ada.close()


def test_a_longer_keepalive_reconnects_without_a_will_and_counts_as_no_outage(broker: Broker, connect: Any) -> None:
    _, watching = connect(broker, "watcher", "will")
    watching.next(Connected)
    ada, inbox = connect(broker, "ada", will=Will(topic="will", payload=b"gone", retain=False))
    inbox.next(Connected)
    before = ada.stats.sent_bytes
    ada.set_keepalive(50)
    assert "keepalive of 50 s" in inbox.next(Disconnected).reason
    inbox.next(Connected)
    ada.publish("will", b"end", 1)
    assert watching.payloads_before(b"end") == []
    assert ada.stats.reconnections == 0
    assert ada.stats.sent_bytes > before > 0


def test_a_rate_limited_bus_delivers_everything_in_order_and_no_faster(broker: Broker, connect: Any) -> None:
    ada, inbox = connect(broker, "ada", "a")
    ada.set_rate_limit(2_000_000)
    inbox.next(Connected)
    payloads = [bytes([number]) * 100_000 for number in range(12)]
    started_at = time.monotonic()
    for payload in (*payloads, b"end"):
        ada.publish("a", payload)
    assert inbox.payloads_before(b"end") == payloads
    assert time.monotonic() - started_at > 1_000_000 / 2_000_000 - MAX_CREDIT_S  # a slow machine only adds to this


def test_a_frozen_broker_is_detected_and_never_blocks_publishing(broker: Broker, connect: Any) -> None:
    ada, inbox = connect(broker, "ada", "a", config={"keepalive_s": 1}, max_bytes=8 * len(CHUNK))
    inbox.next(Connected)
    broker_signal(broker, signal.SIGSTOP)
    for _ in range(200):  # more than any kernel buffer takes; returns because it never blocks
        ada.publish("a", CHUNK)
    assert ada.queued_bytes <= 8 * len(CHUNK)
    assert ada.dropped > 0
    assert "no answer for" in inbox.next(Disconnected).reason
    broker_signal(broker, signal.SIGCONT)
    inbox.next(Connected)
    ada.publish("a", b"end", 1)
    inbox.payloads_before(b"end")


def test_the_queue_of_large_qos_1_messages_is_bounded(broker: Broker, connect: Any) -> None:
    ada, inbox = connect(broker, "ada", max_bytes=8 * len(CHUNK))
    inbox.next(Connected)
    broker_signal(broker, signal.SIGSTOP)
    for _ in range(200):
        ada.publish("a", CHUNK, 1)
    assert ada.queued_bytes <= (8 + connection.MAX_IN_FLIGHT) * len(CHUNK)
    broker_signal(broker, signal.SIGCONT)


# -- a subscriber that does not read ------------------------------------------------------


def test_a_frozen_subscriber_harms_only_itself(broker: Broker, connect: Any, process: Any) -> None:
    frozen = process("frozen", "bulk/#")
    ada, _ = connect(broker, "ada")
    _, other = connect(broker, "other", "bulk/#", "mark")
    other.next(Connected)
    frozen.send_signal(signal.SIGSTOP)
    for number in range(300):
        ada.publish("bulk/1", b"%3d" % number + CHUNK, 1)
        if number % 50 == 49:  # as the windows of the transfer layer do: never far ahead of a receiver
            other.next(Received, lambda event, last=number: event.payload[:3] == b"%3d" % last)
    assert ada.dropped == 0
    frozen.send_signal(signal.SIGCONT)
    assert line_of(frozen).startswith("received bulk/1 262147 b'  0")
    ada.publish("bulk/end", b"end", 1)
    lines = []
    while not lines or "bulk/end" not in lines[-1]:
        lines.append(line_of(frozen))
    assert len(lines) < 301, "none twice"


def test_a_client_suspended_beyond_its_keepalive_reconnects_at_once(broker: Broker, connect: Any, process: Any) -> None:
    _, inbox = connect(broker, "watcher", "will/+", "said/+")
    inbox.next(Connected)
    sleeper = process("sleeper", "x", keepalive_s=1)
    sleeper.send_signal(signal.SIGSTOP)
    assert inbox.next(Received) == Received("will/sleeper", b"offline")
    sleeper.send_signal(signal.SIGCONT)
    assert line_of(sleeper).startswith("disconnected")
    assert line_of(sleeper) == "connected"
    sleeper.stdin.write("awake\n")
    sleeper.stdin.flush()
    assert inbox.next(Received).payload == b"awake"


# -- names and ids -------------------------------------------------------------------------


def test_a_client_whose_id_is_taken_over_reconnects_with_a_new_id(broker: Broker, connect: Any) -> None:
    ada, inbox = connect(broker, "ada", "a", backoff=Backoff())
    inbox.next(Connected)
    for _ in range(3):
        stolen = ada.client_id
        thief = paho.Client(CallbackAPIVersion.VERSION2, client_id=stolen)
        thief.connect(broker.host, broker.port)
        thief.loop_start()
        inbox.next(Disconnected)
        inbox.next(Connected)
        assert ada.client_id != stolen
        thief.disconnect()
        thief.loop_stop()


def test_clients_with_the_same_name_get_different_unguessable_ids(broker: Broker, connect: Any) -> None:
    buses = [connect(broker, "main_coordinator", "a") for _ in range(2)]
    for _, inbox in buses:
        inbox.next(Connected)
    first, second = (bus.client_id for bus, _ in buses)
    assert first != second
    assert all(len(one.removeprefix("main_coordinator-")) >= 16 for one in (first, second))
    assert all(inbox.count(Disconnected) == 0 for _, inbox in buses)


# -- limits --------------------------------------------------------------------------------


def test_the_packet_limit_that_the_broker_announces_is_enforced(connect: Any, tmp_path: Path) -> None:
    require_program("mosquitto", find_mosquitto())
    with Broker.start("mosquitto", config="max_packet_size 100000", log=tmp_path / "broker.log") as broker:
        ada, inbox = connect(broker, "ada", "a", first=("a", CHUNK))  # nobody knows the limit yet
        assert inbox.next(Connected) == Connected(100_000 - 1024)
        with pytest.raises(TooLarge):
            ada.publish("a", bytes(100_000), 1)
        ada.publish("a", bytes(98_976), 1)
        ada.publish("a", b"end", 1)
        assert [len(payload) for payload in inbox.payloads_before(b"end")] == [98_976]
        assert (ada.dropped, inbox.count(Disconnected)) == (1, 0)
        ada.close()


def test_the_keep_alive_that_the_broker_announces_replaces_ours(connect: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    require_program("mosquitto", find_mosquitto())
    on_connect, clients = connection.MqttConnection._on_connect, []

    def as_paho_2_1(self: connection.MqttConnection, client: paho.Client, *rest: Any) -> None:
        client._keepalive = 600  # 2.2 has already taken the broker's
        clients.append(client)
        on_connect(self, client, *rest)

    monkeypatch.setattr(connection.MqttConnection, "_on_connect", as_paho_2_1)
    with Broker.start("mosquitto", config="max_keepalive 10") as broker:
        ada, inbox = connect(broker, "ada", config={"keepalive_s": 600})
        inbox.next(Connected)
        assert [client.keepalive for client in clients] == [10]
        ada.close()


class RefusingBroker(threading.Thread):
    """A broker that speaks 3.1.1, refuses subscriptions of `secret/…` always and those of `late/…` twice, and closes
    the connection on the first QoS 1 PUBLISH; `mute`: it never says a word.
    """

    def __init__(self, mute: bool = False) -> None:
        super().__init__(daemon=True)
        self.mute, self.publishes, self.late = mute, 0, 0
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self.start()

    def run(self) -> None:
        sockets = []
        while True:
            try:
                sock, _ = self._listener.accept()
            except OSError:
                return
            sockets.append(sock)
            threading.Thread(target=self.serve, args=(sock,), daemon=True).start()

    def serve(self, sock: socket.socket) -> None:
        stream = sock.makefile("rb")
        if self.mute:
            stream.read()
        while head := stream.read(1):
            body = stream.read(stream.read(1)[0])
            if head[0] >> 4 == 1 and not self.mute:
                sock.sendall(b"\x20\x02\x00" + (b"\x00" if body[6] == 4 else b"\x01"))
            elif head[0] >> 4 == 8:
                reasons, at = b"", 2
                while at < len(body):
                    size = int.from_bytes(body[at : at + 2])
                    name = body[at + 2 : at + 2 + size]
                    self.late += name.startswith(b"late/")
                    reasons += (
                        b"\x80"
                        if name.startswith(b"secret/") or (name.startswith(b"late/") and self.late <= 2)
                        else b"\x00"
                    )
                    at += size + 3
                sock.sendall(b"\x90" + bytes([2 + len(reasons)]) + body[:2] + reasons)
            elif head[0] >> 4 == 3:
                self.publishes += 1
                stream.close()
                sock.shutdown(socket.SHUT_RDWR)
                return

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()


def test_a_message_that_makes_the_broker_hang_up_is_given_up(connect: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    refusing = RefusingBroker()
    ada, inbox = connect(refusing.port, "ada")
    ada.publish("a", b"poison", 1)
    for _ in range(MAX_ATTEMPTS):
        inbox.next(Connected)
        inbox.next(Disconnected)
    inbox.next(Connected)
    assert (refusing.publishes, ada.dropped, ada.queued_bytes) == (MAX_ATTEMPTS, 1, 0)
    ada.close()
    refusing.close()


def test_refused_subscriptions_are_reported_on_connecting_and_later(connect: Any) -> None:
    refusing = RefusingBroker()
    ada, inbox = connect(refusing.port, "ada", "open/a", "secret/a")
    assert inbox.next(Connected).refused == ("secret/a",)
    ada.subscribe("open/b", "secret/b")
    assert inbox.next(SubscriptionDenied).filters == ("secret/b",)
    ada.close()
    refusing.close()


def test_a_subscription_that_is_refused_for_a_while_is_tried_again(connect: Any) -> None:
    """As by a broker of a cluster that elects its leader."""
    refusing = RefusingBroker()
    ada, inbox = connect(refusing.port, "ada", "open/a", "late/a")
    assert inbox.next(Connected).refused == ()
    refusing.late = 0
    ada.subscribe("late/b", "secret/b")
    assert inbox.next(SubscriptionDenied).filters == ("secret/b",)
    assert refusing.late == 3
    ada.close()
    refusing.close()


def test_a_filter_that_was_reported_as_refused_is_still_tried(connect: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscriptions, "RETRY_DELAYS_S", ())
    monkeypatch.setattr(subscriptions, "RETRY_REFUSED_S", 0.0)
    refusing = RefusingBroker()
    ada, inbox = connect(refusing.port, "ada", "open/a", "late/a")
    assert [inbox.next(Connected).refused for _ in range(2)] == [("late/a",), ()]
    ada.close()
    refusing.close()


def test_a_suback_is_overdue_only_on_a_quiet_link() -> None:
    waiting = subscriptions.Subscriptions()
    waiting.record_sent(1, [("a", 0)])
    checks = [(0, False), (29, False), (40, True), (41, False), (72, False)]
    assert [waiting.is_overdue(*check) for check in checks] == [False] * 4 + [True]


def test_a_listener_that_is_not_a_broker_is_reported_as_such(connect: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "CONNECT_TIMEOUT_S", 0.3)
    refusing = RefusingBroker(mute=True)
    _, inbox = connect(refusing.port, "ada")
    assert "does not answer as an MQTT broker" in inbox.next(Disconnected).reason
    refusing.close()


# -- access --------------------------------------------------------------------------------


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[Broker]:
    require_program("mosquitto", find_mosquitto())
    passwords, acl = tmp_path / "passwords", tmp_path / "acl"
    passwords.write_text("ada:secret\n")
    passwords.chmod(0o600)
    subprocess.run(["mosquitto_passwd", "-U", str(passwords)], check=True)
    acl.write_text("pattern readwrite own/%u/#\n")
    config = f"allow_anonymous false\npassword_file {passwords}\nacl_file {acl}"
    with Broker.start("mosquitto", config=config, log=tmp_path / "broker.log") as broker:
        yield broker


def test_a_wrong_password_gives_a_reason_that_names_the_settings(guarded: Broker, connect: Any) -> None:
    _, inbox = connect(guarded, "ada", config={"username": "ada", "password": "wrong"})
    assert "check broker.username and broker.password" in inbox.next(Disconnected).reason


def test_the_password_can_come_from_a_systemd_credential(
    guarded: Broker, connect: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "broker-password").write_text("secret\n")
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    ada, inbox = connect(guarded, "ada", "own/ada/#", config={"username": "ada", "password_file": "broker-password"})
    assert inbox.next(Connected).refused == ()
    ada.publish("other/1", b"dropped by the access list", 1)
    ada.publish("own/ada/1", b"end", 1)
    assert inbox.payloads_before(b"end") == []


def test_a_missing_password_file_is_an_error_of_the_configuration(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"broker.password_file: cannot read .*/nowhere"):
        MqttBus(BrokerConfig(password_file=str(tmp_path / "nowhere")), "ada", Inbox())


def broker_signal(broker: Broker, number: signal.Signals) -> None:
    subprocess.run(["kill", f"-{number.value}", str(broker.pid)], check=True)


# -- work on other threads than usual --------------------------------------------------------


def test_messages_flushed_on_the_callers_thread_arrive_intact_and_in_order(broker: Broker, connect: Any) -> None:
    bus, inbox = connect(broker, "ada", "x")
    inbox.next(Connected)
    for burst in range(20):
        payloads = [bytes([burst, number]) * (len(CHUNK) // 2 if number % 3 == 0 else 1) for number in range(16)]
        for payload in (*payloads, b"end"):
            bus.enqueue("x", payload)
            bus.flush(inline=True)
        assert inbox.payloads_before(b"end") == payloads


def test_a_call_after_a_read_runs_on_the_thread_of_the_bus_and_may_publish(broker: Broker, connect: Any) -> None:
    watcher, inbox = connect(broker, "watcher", "out")
    inbox.next(Connected)

    def on_event(event: object) -> None:
        if isinstance(event, Connected):
            watcher.publish("in", b"")
        elif isinstance(event, Received):
            bus.state.call_after_read(lambda: bus.publish("out", threading.current_thread().name.encode()))

    with closing(bus := MqttBus(BrokerConfig(port=broker.port), "ada", on_event)):
        bus.subscribe("in")
        bus.start()
        assert inbox.next(Received).payload == b"mqtt ada"
