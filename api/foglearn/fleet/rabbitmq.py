"""Writes the files of a RabbitMQ 4 cluster that serves as the MQTT broker of a fleet.

The setup command `fogctl broker init --rabbitmq` calls it to get one folder for each machine of the cluster. Clients
log in with a certificate, or with a password if they are devices or new fleet nodes that have yet to enrol for a
certificate.
"""

from __future__ import annotations

import base64
import hashlib
import ipaddress
import json
import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from fog_common.errors import ConfigError
from fog_common.ids import COORDINATOR
from fog_common.system.credentials import write_text_atomically
from fog_coordinator.shell.config import RabbitMQConfig
from fog_coordinator.shell.rabbitmq import RESOURCE_PERMISSIONS, topic_permissions
from foglearn.fleet.identities import Identities
from foglearn.fleet.mosquitto import Listeners, parse_listen_address

ETC: Final = "/etc/rabbitmq"
"""Where the folder of a RabbitMQ node belongs on its machine."""
COOKIE_FILE: Final = "erlang.cookie"


def parse_cluster(text: str) -> tuple[list[str], int]:
    """Parse a list such as 'a,b,c' or 'a:8883,b,c' into the hosts and their common port, which is 0 if not given.

    Raises ConfigError for hosts that cannot form a cluster.
    """
    addresses = [parse_listen_address(address) for address in text.split(",")]
    hosts = [host for host, _ in addresses]
    ports = {port for _, port in addresses if port}
    if len(set(hosts)) < len(hosts) or len(ports) > 1 or len(hosts) > 16:
        raise ConfigError(f"--rabbitmq {text}: name each machine once, 16 at most; they all listen on the same port")
    if len(hosts) == 2:
        raise ConfigError(
            f"--rabbitmq {text}: a cluster needs more than half of its nodes, "
            "so two fail more often than one; name three"
        )
    has_ipv6_or_wildcard = any(":" in host or host == "0.0.0.0" for host in hosts)
    mixes_short_and_full_names = len({"." in host for host in hosts}) > 1
    if has_ipv6_or_wildcard or mixes_short_and_full_names:
        raise ConfigError(
            f"--rabbitmq {text}: name the machines by their IPv4 addresses or full names, "
            "or else all by names without a dot"
        )
    return hosts, max(ports, default=0)


def hash_password(user: str, password: str) -> str:
    """Hash a password in RabbitMQ's format, which is four bytes of salt and the SHA-256 of salt and password.

    The passwords are random, so the salt can be derived from the user name. A different hash in each run would make the
    coordinator disconnect every device.
    """
    salt = hashlib.sha256(user.encode()).digest()[:4]
    return base64.b64encode(salt + hashlib.sha256(salt + password.encode()).digest()).decode()


def node_folder(folder: Path, host: str) -> Path:
    return folder / f"rabbitmq-{host}"


def write_node_folders(
    identities: Identities,
    fleet: str,
    hosts: Sequence[str],
    listeners: Listeners,
    admin: RabbitMQConfig,
    aliases: Sequence[str],
) -> None:
    """Write one folder for each host.

    `identities` is the fleet's certificate authority, and `admin` is the coordinator's login to RabbitMQ's management
    API. `listeners` has the ports for logins by certificate and by password. `aliases` are extra host names for the
    certificate that all hosts share.
    """
    certified_names = list(dict.fromkeys([*hosts, *aliases, *identities.hosts_of("broker")]))
    keys = identities.issue("broker", "broker", certified_names)  # the holder's name, and its kind
    existing_cookies = (file.read_text() for file in identities.folder.glob(f"rabbitmq-*/{COOKIE_FILE}"))
    cookie = next(existing_cookies, secrets.token_hex(24))
    shared_files = {Path(file).name: Path(file).read_text() for file in (keys.ca, keys.certificate, keys.key)}
    shared_files |= {COOKIE_FILE: cookie, "definitions.json": definitions(fleet, admin)}
    for host in hosts:
        folder = node_folder(identities.folder, host)
        folder.mkdir(mode=0o700, exist_ok=True)
        for name, text in (shared_files | configuration(host, hosts, listeners, admin.port)).items():
            write_text_atomically(folder / name, text, secret=True)


def definitions(fleet: str, admin: RabbitMQConfig) -> str:
    """Return the text of definitions.json, which defines only the coordinator's users.

    A RabbitMQ node imports this file at every start, which would undo the revocation of any user in it. So the
    coordinator creates all other users at run time.
    """
    coordinator_scope = {"user": COORDINATOR, "vhost": "/"}
    content = {
        "vhosts": [{"name": "/"}],
        "users": [
            {
                "name": admin.username,
                "password_hash": hash_password(admin.username, admin.password),
                "tags": ["administrator"],
            },
            {"name": COORDINATOR, "password_hash": "", "tags": []},
        ],
        "permissions": [coordinator_scope | RESOURCE_PERMISSIONS],
        "topic_permissions": [coordinator_scope | topic_permissions(fleet, "coordinator")],
        "policies": [
            {
                "name": "foglearn",
                "vhost": "/",
                "pattern": "^mqtt-subscription-",
                "apply-to": "classic_queues",
                "definition": {"max-length-bytes": 1 << 28},
            }
        ],
    }
    return json.dumps(content, indent=1) + "\n"


def configuration(host: str, hosts: Sequence[str], listeners: Listeners, management_port: int) -> dict[str, str]:
    """Return the configuration files of one RabbitMQ node, by file name.

    If `host` is an IP address, the node listens only there. If it is a name, the node listens on all interfaces.
    """
    try:
        address = str(ipaddress.ip_address(host))
    except ValueError:
        address = "0.0.0.0"
    peers = "".join(
        f"cluster_formation.classic_config.nodes.{number} = {_erlang_node_name(peer)}\n"
        for number, peer in enumerate(hosts, 1)
    )
    tls = (
        "{0}.cacertfile = {1}/ca.crt\n{0}.certfile = {1}/broker.crt\n{0}.keyfile = {1}/broker.key\n"
        "{0}.verify = verify_peer"
    )
    conf = f"""\
# One node of a RabbitMQ 4 cluster for foglearn, as `fogctl broker init --rabbitmq` writes it.
cluster_formation.peer_discovery_backend = classic_config
{peers}distribution.listener.interface = {address}
# Seconds after which a silent node counts as down.
net_ticktime = 20
definitions.import_backend = local_filesystem
definitions.local.path = {ETC}/definitions.json

# Only MQTT, and only with TLS. A client's certificate names its user; devices and nodes that enrol have passwords.
listeners.tcp = none
mqtt.listeners.tcp = none
mqtt.listeners.ssl.1 = {address}:{listeners.certificates}
mqtt.listeners.ssl.2 = {address}:{listeners.passwords}
{tls.format("ssl_options", ETC)}
ssl_options.fail_if_no_peer_cert = false
ssl_cert_login_from = common_name
mqtt.ssl_cert_login = true
mqtt.allow_anonymous = false
# A refused message or subscription does not cost the connection, as with mosquitto.
mqtt.disconnect_on_unauthorized = false

# Chunks are at most 256 KiB and control messages 1 MB.
mqtt.max_packet_size_authenticated = 2000000
mqtt.max_session_expiry_interval_seconds = 3600
# The coordinator gets several messages from every node at once when it starts.
mqtt.prefetch = 200
mqtt.mailbox_soft_limit = 1000
# RabbitMQ keeps retained messages on one node alone, where they go stale. The coordinator asks the agents instead.
mqtt.retained_message_store = rabbit_mqtt_retained_msg_store_noop

# The coordinator manages the users here, with its certificate and a password.
management.ssl.ip = {address}
management.ssl.port = {management_port}
{tls.format("management.ssl", ETC)}
management.ssl.fail_if_no_peer_cert = true
management_agent.disable_metrics_collector = true
"""
    arguments = f"-proto_dist inet_tls -ssl_dist_optfile {ETC}/inter_node_tls.config"
    environment = f"""\
NODENAME={_erlang_node_name(host)}
USE_LONGNAME={str("." in host).lower()}
SERVER_ADDITIONAL_ERL_ARGS="{arguments} -run file eval {ETC}/pause_minority.erl"
CTL_ERL_ARGS="{arguments}"
"""
    inter_node_tls = f"""\
%% Between the nodes, a client verifies the server's certificate, and then proves that it knows the Erlang cookie.
%% With Erlang's small default buffer, large messages cost several times as much CPU.
[{{server, [{{certfile, "{ETC}/broker.crt"}}, {{keyfile, "{ETC}/broker.key"}}, {{verify, verify_none}}, {{buffer, 262144}}]}},
 {{client, [{{cacertfile, "{ETC}/ca.crt"}}, {{verify, verify_peer}}, {{buffer, 262144}}]}}].
"""
    plugins = "[rabbitmq_management,rabbitmq_mqtt].\n"
    return {
        "rabbitmq.conf": conf,
        "rabbitmq-env.conf": environment,
        "inter_node_tls.config": inter_node_tls,
        "enabled_plugins": plugins,
        "pause_minority.erl": _pause_minority_script(hosts, listeners),
    }


def _pause_minority_script(hosts: Sequence[str], listeners: Listeners) -> str:
    """Return the Erlang script with which a node that is cut off from the cluster sends its clients to the others.

    RabbitMQ's own `cluster_partition_handling = pause_minority` has no effect with Khepri, its metadata store since
    4.2. A node that is cut off keeps its clients and answers their pings, although their messages reach nobody.
    """
    members = ", ".join(f"'{_erlang_node_name(host)}'" for host in hosts)
    return f"""\
%% A node that is cut off from the cluster turns its MQTT clients away, so that they move to the other nodes.
Members = [{members}].
MqttPorts = [{listeners.certificates}, {listeners.passwords}].

%% If only the link between two nodes is broken, one of them gives way, and never the leader of the metadata store.
%% Both ask a peer who that is, because a deposed leader may not have heard of its successor.
GivesWay = fun(Lost, Peer) ->
    rpc:call(Peer, net_adm, ping, [Lost], 1000) =:= pong andalso
        case rpc:call(Peer, ra_leaderboard, lookup_leader, [rabbitmq_metadata], 1000) of
            {{rabbitmq_metadata, Lost}} -> true;
            {{rabbitmq_metadata, Leader}} when Leader =:= node() -> false;
            _ -> Lost < node()
        end
end.

IsCutOff = fun() ->
    Missing = Members -- [node() | nodes()],
    Peers = Members -- [node() | Missing],
    2 * length(Missing) >= length(Members) orelse lists:member(true, [GivesWay(Lost, Peer) || Lost <- Missing, Peer <- Peers])
end.

%% RabbitMQ's own way to close a connection first waits for the majority, so the sockets are shut down directly.
TurnClientsAway = fun() ->
    [gen_tcp:shutdown(Socket, write) || Socket <- erlang:ports(), erlang:port_info(Socket, name) =:= {{name, "tcp_inet"}},
                                        {{ok, Port}} <- [inet:port(Socket)], lists:member(Port, MqttPorts)]
end.

%% It acts after two checks in a row, because a node that starts does not connect to all others at once.
Watch = fun Loop(Checks) ->
    timer:sleep(1000),
    case catch IsCutOff() of
        true when Checks =:= 1 ->
            logger:warning("foglearn: this node is cut off from the cluster, and turns its clients away"),
            catch rabbit_maintenance:suspend_all_client_listeners(),
            catch TurnClientsAway(),
            Loop(2);
        true ->
            Loop(Checks + 1);
        _ when Checks >= 2 ->
            logger:warning("foglearn: this node is back in the cluster, and takes clients again"),
            catch rabbit_maintenance:resume_all_client_listeners(),
            Loop(0);
        _ ->
            Loop(0)
    end
end.
spawn(fun() -> Watch(0) end).
"""


def _erlang_node_name(host: str) -> str:
    """Return an Erlang node name whose part before the @ is unique too, so that nodes can share a machine's epmd."""
    return f"fog-{host.replace('.', '-')}@{host}"
