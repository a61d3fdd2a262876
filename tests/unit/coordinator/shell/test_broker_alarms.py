"""RabbitMQ's alarms, with answers as its management API gives them. tests/cluster raises real ones."""

import json
import logging
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from fog_common.errors import Unreachable
from fog_coordinator.shell import broker_alarms
from fog_coordinator.shell.broker_alarms import Alarm, AlarmWatcher, read_alarms
from fog_coordinator.shell.config import load_config
from fogctl import blocked_broker
from foglearn.fleet.broker_folder import Member, write_fleet_folder

HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
HEALTHY = (200, {"status": "ok"})


def alarmed(*resources):
    alarms = [{"node": "fog-127-0-0-3@127.0.0.3", "resource": resource} for resource in resources]
    return 503, {"status": "failed", "reason": "There are alarms in effect in the cluster", "alarms": alarms}


@pytest.fixture
def config(tmp_path):
    members = [Member("coordinator", "coordinator"), Member("ada", "operator", role="admin")]
    write_fleet_folder(tmp_path, HOSTS[0], "main", members, hosts=HOSTS)
    return load_config(tmp_path / "coordinator.yaml")


@pytest.fixture
def answers(monkeypatch):
    """By host, the status and the body of its answer. Other hosts are down."""
    by_host = {}

    def connect(endpoint, config):
        if endpoint.host not in by_host:
            raise ConnectionRefusedError
        status, body = by_host[endpoint.host]
        response = SimpleNamespace(status=status, read=json.dumps(body).encode)
        return SimpleNamespace(request=lambda *_: None, getresponse=lambda: response, close=lambda: None)

    monkeypatch.setattr(broker_alarms, "connect_api", connect)
    return by_host


def test_the_first_node_that_answers_names_the_alarms_that_block(config, answers):
    answers[HOSTS[1]] = alarmed("memory", "file descriptors", "disk space")
    assert read_alarms(config.broker, config.rabbitmq) == (Alarm(HOSTS[2], "disk"), Alarm(HOSTS[2], "memory"))


@pytest.mark.parametrize("answer", [(401, {}), (500, {}), (503, "Service Unavailable"), (200, {})])
def test_an_answer_that_is_no_health_check_does_not_pass_for_a_healthy_cluster(config, answers, answer):
    answers[HOSTS[2]] = answer
    with pytest.raises(Unreachable, match=r"management API at 127\.0\.0\.3:15671"):
        read_alarms(config.broker, config.rabbitmq)


def test_the_start_and_the_end_of_an_alarm_are_logged_once(config, answers, caplog):
    caplog.set_level(logging.INFO, broker_alarms.__name__)
    watcher = AlarmWatcher(config.broker, config.rabbitmq)
    for answer in (HEALTHY, alarmed("disk space"), alarmed("disk space"), HEALTHY, HEALTHY):
        answers[HOSTS[0]] = answer
        watcher.poll()
    assert caplog.messages == [str(Alarm(HOSTS[2], "disk")), "the disk alarm of RabbitMQ on 127.0.0.3 has ended"]
    assert watcher.alarms == ()


def test_doctor_names_the_alarm_on_a_server_and_suspects_one_elsewhere(config, answers, tmp_path, monkeypatch):
    monkeypatch.setattr(blocked_broker, "_completes_handshake", lambda endpoint: endpoint.host == HOSTS[1])
    answers[HOSTS[0]] = alarmed("disk space")
    ((found, remedy),) = blocked_broker.explain_blocked_broker(config.broker)
    assert "127.0.0.3 has a disk alarm" in found
    assert "/var/lib/rabbitmq" in remedy

    answers[HOSTS[0]] = HEALTHY
    ((found, _),) = blocked_broker.explain_blocked_broker(config.broker)
    assert found.endswith("has no alarm")

    (tmp_path / "coordinator.yaml").unlink()
    ((found, _),) = blocked_broker.explain_blocked_broker(config.broker)
    assert found.startswith("127.0.0.2:8883 is running, but lets no client in; most likely")


def test_doctor_suspects_no_alarm_of_a_cluster_that_is_down_or_of_a_single_broker(config, answers, monkeypatch):
    monkeypatch.setattr(blocked_broker, "_completes_handshake", lambda endpoint: False)
    assert blocked_broker.explain_blocked_broker(config.broker) == []
    answers[HOSTS[0]] = alarmed("memory")
    assert blocked_broker.explain_blocked_broker(replace(config.broker, hosts=())) == []
