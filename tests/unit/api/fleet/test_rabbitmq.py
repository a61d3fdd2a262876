"""The files of `fogctl broker init --rabbitmq`; tests/cluster runs them."""

import json

import pytest

from fog_coordinator.shell.config import load_config
from foglearn.fleet import rabbitmq
from foglearn.fleet.broker_folder import Member, write_fleet_folder
from foglearn.fleet.mosquitto import Listeners
from foglearn.settings import load_settings
from support import cli
from support.releases import ROOT

HOSTS = ("10.0.0.1", "10.0.0.2", "10.0.0.3")


def test_moving_to_rabbitmq_keeps_keys_and_ports_and_a_later_run_keeps_secrets(tmp_path, capsys):
    write_fleet_folder(
        tmp_path,
        "10.0.0.1:9000",
        "main",
        [
            Member("coordinator", "coordinator"),
            Member("ada", "operator", role="admin"),
            Member("cam", "device", "thing", "home"),
        ],
    )
    keys, init = {path: path.read_text() for path in tmp_path.glob("*.key")}, ("broker", "init", "--out", str(tmp_path))
    code, out, _ = cli.run(capsys, *init, "--rabbitmq", ",".join(HOSTS))
    assert code == 0 and out.count("scp -r") == 3 and "mosquitto" not in out
    first, cookie = (
        load_config(tmp_path / "coordinator.yaml"),
        (tmp_path / "rabbitmq-10.0.0.1/erlang.cookie").read_text(),
    )
    assert (first.broker.hosts, first.broker.port, first.password_port, list(first.rabbitmq.password_hashes)) == (
        HOSTS,
        9000,
        9001,
        ["cam"],
    )
    assert cli.run(capsys, *init, "--operator", "ben")[0] == 0
    assert load_config(tmp_path / "coordinator.yaml").rabbitmq == first.rabbitmq and keys == {
        path: path.read_text() for path in keys
    }
    assert {path.read_text() for path in tmp_path.glob("*/erlang.cookie")} == {cookie}
    assert load_settings(file := str(tmp_path / "fogctl-ben.yaml")).broker.address_text == first.broker.address_text
    assert load_settings(file, broker="10.0.0.2:9000").broker.address_text == "10.0.0.2:9000"
    users = json.loads((tmp_path / "rabbitmq-10.0.0.2/definitions.json").read_text())["users"]
    assert [user["name"] for user in users] == ["foglearn_admin", "coordinator"] and not list(tmp_path.glob("*/ca.key"))


@pytest.mark.parametrize(
    "words",
    [
        "a,b",
        "a,a,b",
        "a,,b",
        "a:1,b:2,c",
        "a,b.lan,c",
        "a,b,$(c)",
        "a,b,c --insecure",
        "a,b,c --listen a",
        "a,b,c --site x:y",
    ],
)
def test_a_cluster_that_cannot_work_writes_nothing(tmp_path, capsys, words):
    assert cli.run(capsys, "broker", "init", "--out", str(tmp_path / "lan"), "--rabbitmq", *words.split())[0] == 2
    assert not list(tmp_path.iterdir())


def test_the_files_in_deploy_match_the_generated_configuration():
    for name, text in rabbitmq.configuration(HOSTS[0], HOSTS, Listeners("", 8883, 8884), 15671).items():
        assert (ROOT / "deploy/cluster/rabbitmq" / name).read_text() == text
    assert load_config(ROOT / "deploy/cluster/coordinator.yaml").broker.hosts == HOSTS
