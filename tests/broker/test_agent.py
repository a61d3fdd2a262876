"""The agent as a process, against a real broker: presence, reconciling, crashes, leaving, and how light it is."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from fog_agent.daemon.worker_processes import resident_bytes
from fog_common.bus.base import BrokerConfig
from fog_common.runtime.machine import Peer
from fog_common.wire import topics
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Announce, DesiredJob, Goodbye, Heartbeat, Placement, Presence
from foglearn.fleet.broker import Broker
from support.agents import FLEET, MAX_DAEMON_BYTES, AgentProcess, FakeCoordinator, desired_job, is_alive, wait_for_exit


def test_an_agent_announces_its_profile_presence_and_heartbeat(tmp_path, address, coordinator):
    keys = {"tier": "fog", "datasets": {"machines": "/srv/machines"}, "labels": {"room": "12"}}
    with AgentProcess(tmp_path / "a", address, **keys):
        announced = coordinator.receive(Announce)
        profile = announced.profile
        assert (announced.node, profile.tier, profile.site, profile.labels) == ("pi-1", "fog", "home", {"room": "12"})
        assert (
            profile.datasets == ("machines",)
            and profile.cores >= 1
            and profile.memory_bytes > 1e8
            and profile.energy_source == "modelled"
        )
        assert coordinator.receive(Presence) == Presence("pi-1", announced.nonce, True, "home")
        beat = coordinator.receive(Heartbeat, lambda beat: "rtt_seconds" in beat.gauges and beat.energy_j)
        assert (
            beat.nonce == announced.nonce and 0 < beat.gauges["rtt_seconds"] < 5 and set(beat.energy_j) == {"modelled"}
        )


def test_an_agent_announces_the_contents_of_its_data_sets(tmp_path, address, coordinator):
    (tmp_path / "pets.csv").write_text("a,b,label\n" + "1,2,cat\n2,3,dog\n" * 10)
    with AgentProcess(
        tmp_path / "a", address, datasets={"pets": str(tmp_path / "pets.csv"), "lost": str(tmp_path / "none")}
    ):
        lost, pets = coordinator.receive(Announce, lambda announce: announce.profile.contents).profile.contents
    assert pets.text == "pets: 16 training and 4 test samples, shape [2], columns a, b, 2 classes (cat: 10, dog: 10)"
    assert "not found in" in lost.problem


def test_presence_is_retained_and_the_will_marks_a_killed_agent_offline(coordinator, agent, address):
    nonce = coordinator.receive(Announce).nonce
    coordinator.receive(Presence, lambda presence: presence.online)
    with FakeCoordinator(address) as late:
        assert late.receive(Presence) == Presence("pi-1", nonce, True, "home")
        agent.kill()
        assert late.receive(Presence) == Presence("pi-1", nonce, False)


def test_an_agent_starts_desired_workers_and_stops_the_others(coordinator, agent):
    coordinator.receive(Announce)
    coordinator.send_desired("pi-1", desired_job("digits"))
    state = coordinator.wait_for_worker("digits", lambda state: state.phase == "ready")
    assert state.incarnation == 1 and state.view == 1
    coordinator.send_desired("pi-1", desired_job("digits", view=2))
    assert coordinator.wait_for_worker("digits", lambda state: state.view == 2).gauges["pid"] == state.gauges["pid"]
    coordinator.send_desired("pi-1")
    assert coordinator.receive(Heartbeat, lambda beat: not beat.workers).desired_number == 3
    assert wait_for_exit(int(state.gauges["pid"]))


def test_a_killed_worker_is_reported_and_replaced_with_a_higher_incarnation(coordinator, agent):
    coordinator.receive(Announce)
    coordinator.send_desired("pi-1", desired_job("digits", floor=4))
    first = coordinator.wait_for_worker("digits", lambda state: state.phase == "ready")
    os.kill(int(first.gauges["pid"]), signal.SIGKILL)
    assert (
        "killed by SIGKILL" in coordinator.wait_for_worker("digits", lambda state: state.phase == "exited").problems[0]
    )
    second = coordinator.wait_for_worker("digits", lambda state: state.phase == "ready")
    assert (first.incarnation, second.incarnation) == (5, 6)


def test_a_crash_shows_the_exit_code_and_the_last_line_of_its_log(coordinator, agent):
    coordinator.receive(Announce)
    coordinator.send_desired("pi-1", desired_job("digits", do="crash"))
    exited = coordinator.wait_for_worker("digits", lambda state: state.phase == "exited")
    assert exited.problems == ("exit code 3: out of cheese",)
    assert exited.waited_s is not None
    assert exited.retry_s is not None
    assert 0.0 <= exited.waited_s < exited.retry_s + 2.0
    assert (agent.state_dir / "logs" / "digits.log").read_text().splitlines()[0].endswith(" first line")


def test_an_abort_reports_the_signal_and_the_last_log_line(coordinator, agent):
    coordinator.receive(Announce)
    coordinator.send_desired("pi-1", desired_job("digits", do="abort"))
    assert coordinator.wait_for_worker("digits", lambda state: state.phase == "exited").problems == (
        "killed by SIGABRT: corrupted size vs. prev_size",
    )


def test_a_job_that_cannot_be_sent_to_its_worker_is_reported_as_a_problem(tmp_path, address, coordinator):
    with AgentProcess(tmp_path / "a", address, datasets={"machines": "/srv/\udcff"}):
        coordinator.receive(Announce)
        coordinator.send_desired("pi-1", desired_job("digits"))
        assert (
            "its job could not be sent to it: "
            in coordinator.wait_for_worker("digits", lambda state: state.phase == "exited").problems[0]
        )


def test_a_worker_that_sends_an_invalid_message_is_replaced(coordinator, agent):
    coordinator.receive(Announce)
    coordinator.send_desired("pi-1", desired_job("digits", do="nonsense"))
    problem = coordinator.wait_for_worker("digits", lambda state: state.phase == "exited").problems[0]
    assert "it sent an invalid message: frame is 4294967295 B" in problem
    coordinator.send_desired("pi-1", desired_job("digits"))
    assert coordinator.wait_for_worker("digits", lambda state: state.phase == "ready").incarnation == 2


def test_systemd_is_notified_of_readiness_status_watchdog_and_stopping(tmp_path, address, coordinator):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(15)
        notifications: list[str] = []

        def wait_for(state: str) -> None:
            while state not in notifications:
                notifications.extend(systemd.recv(4096).decode().splitlines())

        agent = AgentProcess(tmp_path / "a", address).start(
            NOTIFY_SOCKET=str(tmp_path / "notify"), WATCHDOG_USEC="300000"
        )
        with agent:
            wait_for("READY=1")
            wait_for("STATUS=connected, 0 worker(s), 0 job(s)")
            notifications.clear()
            wait_for("WATCHDOG=1")
            agent.terminate()
            wait_for("STOPPING=1")


def test_a_missing_spawner_is_reported_and_does_not_end_the_agent(tmp_path, address, coordinator):
    with AgentProcess(tmp_path / "a", address, spawner=str(tmp_path / "nobody.sock"), worker_command=None):
        coordinator.receive(Announce)
        coordinator.send_desired("pi-1", desired_job("digits"))
        assert (
            "cannot start: spawner at"
            in coordinator.wait_for_worker("digits", lambda state: state.phase == "exited").problems[0]
        )


@pytest.mark.parametrize("do", ["ready", "deaf"])
def test_a_killed_daemon_leaves_no_worker_behind(coordinator, agent, do):
    coordinator.receive(Announce)
    coordinator.send_desired("pi-1", desired_job("digits", do=do))
    pid = int(coordinator.wait_for_worker("digits", lambda state: state.phase == "ready").gauges["pid"])
    assert is_alive(pid)
    agent.kill()
    assert wait_for_exit(pid, timeout_s=5)


def test_an_agent_that_comes_back_does_not_reuse_an_incarnation(tmp_path, address, coordinator):
    with AgentProcess(tmp_path / "a", address) as agent:
        coordinator.receive(Announce)
        coordinator.send_desired("pi-1", desired_job("digits"))
        coordinator.wait_for_worker("digits", lambda state: state.incarnation == 1 and state.phase == "ready")
        agent.kill()
        agent.start()
        coordinator.receive(Announce)
        coordinator.send_desired("pi-1", desired_job("digits"))
        assert coordinator.wait_for_worker("digits", lambda state: state.phase == "ready").incarnation == 2


def test_sigterm_shuts_an_idle_agent_down_cleanly(coordinator, agent):
    nonce = coordinator.receive(Announce).nonce
    coordinator.receive(Presence, lambda presence: presence.online)
    agent.terminate()
    assert coordinator.receive(Goodbye) == Goodbye("pi-1", nonce)
    assert coordinator.receive(Presence) == Presence("pi-1", nonce, False, stopped=True)
    assert agent.wait() == 0


def test_sigterm_with_work_waits_for_the_release(coordinator, agent):
    coordinator.receive(Announce)
    coordinator.send_desired("pi-1", desired_job("digits"))
    pid = int(coordinator.wait_for_worker("digits", lambda state: state.phase == "ready").gauges["pid"])
    agent.terminate()
    coordinator.receive(Goodbye)
    assert coordinator.receive(Heartbeat, lambda beat: beat.draining).workers[0].phase == "ready"
    assert is_alive(pid) and is_alive(agent.pid)
    coordinator.send_desired("pi-1", desired_job("digits"), release=True)
    assert agent.wait() == 0
    assert wait_for_exit(pid)


def test_an_unresponsive_worker_is_killed_after_the_stop_timeout(tmp_path, address, coordinator):
    with AgentProcess(tmp_path / "a", address, stop_s=0.5):
        coordinator.receive(Announce)
        coordinator.send_desired("pi-1", desired_job("digits", do="deaf"))
        pid = int(coordinator.wait_for_worker("digits", lambda state: state.phase == "ready").gauges["pid"])
        coordinator.send_desired("pi-1")
        coordinator.receive(Heartbeat, lambda beat: not beat.workers)
        assert wait_for_exit(pid)


def test_a_frozen_worker_does_not_freeze_its_daemon(coordinator, agent):
    coordinator.receive(Announce)
    coordinator.send_desired("pi-1", desired_job("digits"))
    pid = int(coordinator.wait_for_worker("digits", lambda state: state.phase == "ready").gauges["pid"])
    os.kill(pid, signal.SIGSTOP)
    for view in range(2, 42):  # far more than the socket between them holds
        coordinator.send_desired("pi-1", desired_job("digits", view=view, ballast="x" * 30_000))
    assert coordinator.receive(Heartbeat, lambda beat: beat.desired_number == 41)
    os.kill(pid, signal.SIGCONT)
    assert coordinator.wait_for_worker("digits", lambda state: state.view == 41)


def test_an_agent_reconnects_after_a_broker_restart_and_keeps_its_worker(tmp_path, broker, address, agent):
    with FakeCoordinator(address) as coordinator:
        nonce = coordinator.receive(Announce).nonce
        coordinator.send_desired("pi-1", desired_job("digits"))
        pid = coordinator.wait_for_worker("digits", lambda state: state.phase == "ready").gauges["pid"]
    os.kill(agent.pid, signal.SIGSTOP)  # or it may announce itself before the new coordinator listens
    broker.kill()
    with (
        Broker.start("mosquitto", port=broker.port, log=tmp_path / "second.log"),
        FakeCoordinator(address) as coordinator,
    ):
        os.kill(agent.pid, signal.SIGCONT)
        assert coordinator.receive(Announce, timeout_s=30).nonce == nonce
        assert coordinator.wait_for_worker("digits", lambda state: state.phase == "ready").gauges["pid"] == pid


def test_an_agent_that_starts_before_its_broker_connects_later(tmp_path, broker, address):
    broker.kill()
    second = tmp_path / "second.log"
    with (
        AgentProcess(tmp_path / "a", address) as agent,
        Broker.start("mosquitto", port=broker.port, log=second),
        FakeCoordinator(address) as coordinator,
    ):
        coordinator.receive(Heartbeat, timeout_s=30)  # its announcement may have come before the coordinator listened
        agent.terminate()
        assert agent.wait() == 0


def test_an_agent_republishes_its_presence_after_a_stale_will(coordinator, agent):
    nonce = coordinator.receive(Announce).nonce
    coordinator.receive(Presence, lambda presence: presence.online)
    stale = messages.encode(Presence("pi-1", "a-former-connection", online=False))
    coordinator.bus.publish(topics.PRESENCE.format(fleet=FLEET, node="pi-1"), stale, qos=1, retain=True)
    assert coordinator.receive(Presence, lambda presence: presence.online).nonce == nonce


def test_malformed_oversized_and_forged_messages_are_counted_and_dropped(coordinator, agent):
    coordinator.receive(Announce)
    inbox = topics.from_coordinator(FLEET, "home", "pi-1")
    coordinator.bus.publish(inbox, b"\xff\x00nonsense", qos=1)
    coordinator.bus.publish(inbox, b"x" * (messages.MAX_CONTROL_BYTES + 1), qos=1)
    forged = topics.inbox(FLEET, "home", "pi-1", "pi-2", "home", topics.CONTROL)
    coordinator.bus.publish(forged, messages.encode(messages.Desired(99, "c1", (desired_job("evil"),))), qos=1)
    reasons = {"rejected_sender", "rejected_malformed", "rejected_too_large"}
    beat = coordinator.receive(Heartbeat, lambda beat: reasons <= set(beat.counters))
    assert not beat.workers


def test_two_daemons_never_share_a_folder(coordinator, agent):
    coordinator.receive(Announce)
    command = [sys.executable, "-m", "fog_agent.app", "run", "--config", str(agent.config)]
    second = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    assert (
        second.returncode == 4
        and f"in use by the agent with pid {agent.pid}" in second.stderr
        and "Traceback" not in second.stderr
    )


def test_an_idle_daemon_is_light_and_imports_neither_numpy_nor_torch(tmp_path, address, coordinator):
    listed = tmp_path / "modules.json"
    program = (
        "import sys, json; from fog_agent.app import main; code = main(); "
        "json.dump(sorted(sys.modules), open({!r}, 'w')); sys.exit(code)"
    )
    with AgentProcess(tmp_path / "a", address).start([sys.executable, "-c", program.format(str(listed))]) as agent:
        coordinator.receive(Announce)
        coordinator.send_desired("pi-1", desired_job("digits"))
        coordinator.wait_for_worker("digits", lambda state: state.phase == "ready")
        coordinator.send_desired("pi-1")
        coordinator.receive(Heartbeat, lambda beat: not beat.workers)
        assert resident_bytes(agent.pid) < MAX_DAEMON_BYTES
        agent.terminate()
        assert agent.wait() == 0
    roots = {name.partition(".")[0] for name in json.loads(listed.read_text())}
    assert "paho" in roots and not roots & {
        "numpy",
        "torch",
        "typer",
        "rich",
        "click",
        "sklearn",
        "psutil",
        "prometheus_client",
        "fog_learning",
    }


def test_an_idle_heartbeat_is_at_most_a_kilobyte(coordinator, agent):
    beat = coordinator.receive(Heartbeat, lambda beat: "rtt_seconds" in beat.gauges)
    assert len(messages.encode(beat)) <= 1000


def test_a_table_of_six_thousand_tasks_arrives_over_a_broker_with_small_packets(tmp_path: Path):
    with Broker.start("mosquitto", config="max_packet_size 131072", log=tmp_path / "small.log") as small:
        address = BrokerConfig(host=small.host, port=small.port)
        with FakeCoordinator(address) as coordinator, AgentProcess(tmp_path / "pi-1", address):
            coordinator.receive(Announce)
            peers = tuple(Peer(f"trainer-{n}", "trainer", n, f"pi-{n}", f"site-{n % 50}", "edge") for n in range(6000))
            wanted = DesiredJob("digits", {"name": "digits"}, Placement("digits", 3, "trainer-0", peers), 0)
            assert len(messages.encode(messages.Desired(1, "c1", (wanted,)))) > 131_072
            coordinator.send_desired("pi-1", wanted)
            assert coordinator.wait_for_worker("digits", lambda state: state.phase == "ready" and state.view == 3)
            assert coordinator.receive(Heartbeat).counters.get("rejected_too_large", 0) == 0
