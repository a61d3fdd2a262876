"""The access tests of mosquitto, on three RabbitMQ nodes, and what only RabbitMQ needs."""

import pytest
from msgspec.structs import replace

from broker import test_broker_init as shared
from fog_common.bus.base import Disconnected
from fog_coordinator.security.broker_users import BrokerUsers
from fog_coordinator.security.user_directories import ManagementApi
from fog_coordinator.shell.config import load_config
from fog_coordinator.shell.rabbitmq import RabbitMQUsers
from fog_coordinator.state.effects import ChangeUsers, EffectQueue, UserChange
from fog_testkit.fleets import engines
from foglearn.fleet.broker_folder import write_fleet_folder
from foglearn.fleet.identities import Identities
from support import cli

globals().update(
    {name: test for name, test in vars(shared).items() if name.startswith("test_") and "lan" in test.__annotations__}
)


class Someone(shared.Someone):
    """A client that subscribes to all that it may read, and then to the wide filter.

    RabbitMQ refuses a filter that is too wide, whereas mosquitto narrows it.
    """

    def __init__(self, folder, file, **changes):
        super().__init__(folder, file, **changes)
        self.member = next(member for member in shared.MEMBERS if member.file == file)

    def connect(self, *filters):
        if filters in (("fog/#",), ("fog/v1/main/#",)):
            more = {"coordinator": ["cast/+/+/+/+", "node/+/presence", "ctl/+/+"], "node": ["cast/+/+/+/+"]}.get(
                self.member.kind, []
            )
            filters = (*(f"fog/v1/main/{each}" for each in (f"+/+/{self.member.name}/#", *more)), *filters)
        return super().connect(*filters)


class Manager(Someone):
    def __init__(self, folder):
        super().__init__(folder, "coordinator.yaml")
        config, self.out = load_config(folder / "coordinator.yaml"), EffectQueue()
        self.api, self.users = (
            RabbitMQUsers(config.broker, config.rabbitmq, "main"),
            BrokerUsers(True, "n", self.out, ManagementApi()),
        )
        for member in shared.MEMBERS[1:]:
            self.users.add_member(member.name, member.kind)
        self.users.on_connected()

    def settle(self):
        for now in range(0, 50, 10):
            self.users.on_timer(now)
            for batch in self.out.take():
                self.users.on_response(now, self.api.run(batch))
        assert self.users.next_timer() is None, self.users.problems(100)


@pytest.fixture(scope="module")
def cluster():
    with engines.scratch_folder() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr(shared, "Someone", Someone)
        patch.setattr(shared, "Manager", Manager)
        hosts = engines.loopback_hosts(3)
        write_fleet_folder(folder / "lan", hosts[0], "main", shared.MEMBERS)  # the fleet began on mosquitto
        write_fleet_folder(folder / "lan", hosts[0], "main", shared.MEMBERS, hosts=hosts)
        with engines.running(*(nodes := engines.rabbitmq_cluster(folder / "lan", hosts, folder))):
            yield folder / "lan", nodes[1:]


@pytest.fixture
def lan(cluster):
    with Manager(cluster[0]) as manager:
        manager.settle()
    return cluster[0]


@pytest.mark.parametrize(
    "wide",
    ["to/+/+/+/+", "to/#", "to/+/+/pi-1/+", "to/home.pi-2/pi-1/+", "+/+/pi-10/+/+", "node/+/presence", "ctl/+/+"],
)
def test_no_filter_reaches_another_inbox(lan, wide):
    with Someone(lan, "agent-pi-1.yaml") as node:
        assert node.connect(f"fog/v1/main/{wide}").refused == (f"fog/v1/main/{wide}",)


@pytest.mark.parametrize(("user", "password"), [("guest", "guest"), ("coordinator", "x"), ("pi-1", "")])
def test_neither_the_default_user_nor_a_name_without_its_certificate_gets_in(lan, user, password):
    with Someone(lan, "device-cam-1.yaml", username=user, password=password) as someone:
        assert isinstance(someone.connect(), Disconnected)


def test_a_removed_operator_is_deleted_and_an_administrator_is_never_changed(lan):
    with Manager(lan) as manager:
        manager.users.add_member("ben", "operator")
        manager.settle()
        listing = manager.api.run(ChangeUsers("b", (UserChange("foglearn_admin", ""),)))
        assert (
            "ben" in listing.markers
            and "foglearn_admin" in listing.markers
            and "not one of the fleet's" in listing.error
        )
    with Manager(lan) as manager:
        manager.settle()
        assert "ben" not in manager.users._broker_markers


def test_a_wrong_password_port_or_certificate_gives_a_one_line_error(lan, tmp_path):
    config = load_config(lan / "coordinator.yaml")
    for broker, api, words in (
        (
            config.broker,
            replace(config.rabbitmq, password="wrong-secret"),
            "check rabbitmq.username and rabbitmq.password",
        ),
        (config.broker, replace(config.rabbitmq, port=1), "cannot be reached"),
        (replace(config.broker, tls_ca=str(Identities(tmp_path, "other").ca)), config.rabbitmq, "is not from the CA"),
    ):
        error = RabbitMQUsers(broker, api, "main").run(ChangeUsers("b", ())).error
        assert words in error and api.password not in error and "\n" not in error


def test_a_node_blocked_while_a_broker_node_is_down_stays_blocked_after_its_restart(lan, cluster, capsys):
    node, host = cluster[1][0], load_config(lan / "coordinator.yaml").broker.hosts[0]
    node.kill()
    with Manager(lan) as manager:
        manager.users.block("pi-2")
        manager.settle()
    assert (
        f"warn  broker node: the broker {host}"
        in cli.run(capsys, "doctor", "--config", str(lan / "fogctl-operator.yaml"), "--timeout", "2")[1]
    )
    conf = node.folder / "rabbitmq.conf"
    conf.write_text(
        conf.read_text().replace("mqtt.disconnect_on_unauthorized = false", "")
    )  # RabbitMQ's default, for the doctor
    node.start()
    node.wait()
    with Someone(lan, "agent-pi-2.yaml") as blocked:
        assert blocked.connect("fog/v1/main/to/home/pi-2/+/ctl").all_refused
    out = cli.run(capsys, "doctor", "--config", str(lan / "fogctl-operator.yaml"), "--timeout", "3", "--broker", host)[
        1
    ]
    assert "ok    round trip" in out and "ok    access list" in out and "ok    message size" in out
