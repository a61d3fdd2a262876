"""Generates and parses the configuration, password file and access list of the MQTT broker mosquitto.

Topics start with `fog/v1/{fleet}/{level}`. The level is `d2d` (device to device) within a site, `to` across sites,
`cast` for broadcasts, `node` for presence (whether a node is online) and `ctl` for operators' requests.
"""

from __future__ import annotations

import base64
import hashlib
import ipaddress
import re
import secrets
import socket
import sysconfig
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple, Self

from fog_common.errors import ConfigError
from fog_common.ids import CLOUD_SITE, COORDINATOR
from fog_common.wire import topics
from fog_coordinator.security.user_directories import COMMAND_TOPIC, RESPONSE_TOPIC

PBKDF2_ITERATIONS: Final = 101
"""The iteration count that mosquitto_passwd uses. It is enough because the passwords have 192 random bits."""
QUOTAS: Final = """\
# The queue of one slow or absent subscriber. Senders keep less than this in flight to it.
# Beyond 250 nodes, allow four messages per node: the coordinator gets that many at once when it starts (see `fogctl docs scale`).
max_queued_messages 1000
max_queued_bytes 268435456
# foglearn leaves no sessions behind; those of others are removed.
persistent_client_expiration 1h
"""
BRIDGED_QUOTAS: Final = """\
# A bridge is one subscriber that stands for a whole site.
max_queued_messages 10000
max_queued_bytes 1073741824
# foglearn leaves no sessions behind; those of others are removed.
persistent_client_expiration 1h
max_inflight_messages 100
"""
CRL_FILE: Final = "revoked.crl"
"""The certificate revocation list."""
PLAIN_PORT: Final = 1883
TLS_PORT: Final = 8883
STATE_FOLDER: Final = "mosquitto"
"""The only folder in which the broker writes."""
USERS_FILE: Final = "users.json"
EMPTY_USERS_JSON: Final = """\
{"defaultACLAccess": {"publishClientSend": false, "publishClientReceive": false, "subscribe": false, "unsubscribe": true},
 "clients": [], "groups": [], "roles": []}
"""
"""The initial state of the dynamic security plugin, in which it leaves all decisions to the access list."""
_HOST = re.compile(r"[A-Za-z0-9]([A-Za-z0-9.-]{0,251}[A-Za-z0-9])?")


class Listeners(NamedTuple):
    """The host and the ports of one broker. A port of 0 means that the broker lacks that listener."""

    host: str
    certificates: int = 0
    """The TLS port on which a client's certificate determines its user name."""
    passwords: int = 0
    """The TLS port with password login, for devices and for nodes that are enrolling (have no certificate yet)."""
    plain: int = 0
    """The port without TLS."""

    @classmethod
    def from_conf(cls, conf: str) -> Self:
        """Parse the listeners from the text of a mosquitto.conf."""
        host = ""
        ports = {}
        for block in re.split(r"^listener ", conf, flags=re.MULTILINE)[1:]:
            port, _, host = block.partition("\n")[0].partition(" ")
            if "\nrequire_certificate true" in block:
                ports["certificates"] = int(port)
            elif "\ncertfile " in block:
                ports["passwords"] = int(port)
            else:
                ports["plain"] = int(port)
        return cls(host, **ports)


def find_plugin(program: str | None) -> str:
    """Return the path of the dynamic security plugin of this mosquitto program, or Debian's path if none is found."""
    program_prefixes = [Path(program).resolve().parents[1]] if program else []
    prefixes = [*program_prefixes, Path("/usr"), Path("/usr/local")]
    multiarch_folder = f"lib/{sysconfig.get_config_var('MULTIARCH') or ''}"
    file_name = "mosquitto_dynamic_security.so"
    paths = [prefix / folder / file_name for prefix in prefixes for folder in (multiarch_folder, "lib64", "lib")]
    debian_path = Path("/usr") / multiarch_folder / file_name
    return str(next((path for path in paths if path.exists()), debian_path))


def new_password() -> str:
    return secrets.token_urlsafe(24)


def hash_password(password: str, salt: bytes | None = None) -> str:
    """Hash a password with PBKDF2 and SHA-512, in the format of mosquitto 2: `$7$iterations$salt$hash`."""
    salt = secrets.token_bytes(12) if salt is None else salt
    digest = hashlib.pbkdf2_hmac("sha512", password.encode(), salt, PBKDF2_ITERATIONS)
    return f"$7${PBKDF2_ITERATIONS}${base64.b64encode(salt).decode()}${base64.b64encode(digest).decode()}"


def parse_password_file(text: str) -> dict[str, str]:
    """Return the password hash of each user, skipping comments and malformed lines."""
    lines = (line.partition(":") for line in text.splitlines() if ":" in line and not line.startswith("#"))
    return {user: hash for user, _, hash in lines}


def password_file(users: dict[str, str]) -> str:
    return "".join(f"{user}:{hash}\n" for user, hash in users.items())


def parse_listen_address(text: str) -> tuple[str, int]:
    """Split an address such as '10.0.0.5:1884', '[::]:1883' or 'broker.local' into its host and port.

    The port is 0 if none is given. An invalid address raises ConfigError.
    """
    match = re.fullmatch(r"\[([0-9A-Fa-f:.%\w]+)\](?::(\d+))?|([^:\s]+)(?::(\d+))?", text.strip())
    if match is None:
        host, port = text.strip(), ""  # a bare IPv6 address
    else:
        bracketed_host, bracketed_port, plain_host, plain_port = match.groups()
        host = bracketed_host or plain_host
        port = bracketed_port or plain_port
    try:
        ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        if not _HOST.fullmatch(host) or re.fullmatch(r"[\d.]+", host):
            raise ConfigError(
                f"{text!r} is not an address to listen on; "
                "give an address of this machine such as 192.168.1.10[:8883], or 0.0.0.0 for all"
            ) from None
    if port and not 1 <= int(port) <= 65535:
        raise ConfigError(f"{text!r}: the port must be 1 to 65535")
    return host, int(port or 0)


def reachable_address(host: str) -> str:
    """Return the address by which other machines reach `host`.

    For a wildcard address, that is this machine's address on its default route.
    """
    try:
        wildcard = ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return host
    if not wildcard:
        return host
    # Both addresses are reserved for documentation, so only the default route leads to them.
    family, target = (socket.AF_INET6, "2001:db8::1") if ":" in host else (socket.AF_INET, "192.0.2.1")
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((target, 9))  # UDP: chooses the route, sends nothing
            return str(probe.getsockname()[0])
        except OSError:
            return socket.gethostname()


def configuration(listeners: Listeners, folder: str, plugin: str, quotas: str = QUOTAS) -> str:
    """Return the text of a mosquitto.conf like those in deploy/mosquitto.

    `folder` must be absolute, because mosquitto resolves paths against its working directory. An empty `plugin` leaves
    out the dynamic security plugin.
    """
    tls = f"cafile {folder}/ca.crt\ncertfile {folder}/broker.crt\nkeyfile {folder}/broker.key\n"
    tls_listeners = f"""\
# Nodes, operators and the coordinator: the name in a client's certificate is its user.
listener {listeners.certificates} {listeners.host}
{tls}require_certificate true
use_identity_as_username true
# `fogctl broker crl` writes this list; the broker reads it at kill -HUP.
crlfile {folder}/{CRL_FILE}
# Two or more for each node. A service may open 1024 files: raise its LimitNOFILE together with this.
max_connections 1000

# Devices, and nodes that enrol: passwords.
listener {listeners.passwords} {listeners.host}
{tls}max_connections 1000

"""
    plugin_section = f"""\
# The coordinator makes one-time users here, and bars revoked nodes.
plugin {plugin}
plugin_opt_config_file {folder}/{STATE_FOLDER}/{USERS_FILE}

"""
    plaintext_listener = (
        f"# Plain text: the network can read passwords and messages.\nlistener {listeners.plain} {listeners.host}\n"
        "max_connections 1000\n\n"
    )
    listener_sections = ""
    if listeners.certificates:
        listener_sections += tls_listeners
        if plugin:
            listener_sections += plugin_section
    if listeners.plain:
        listener_sections += plaintext_listener
    return f"""\
# A broker for foglearn. Start: mosquitto -c <this file>. After adding operators or devices: kill -HUP <its pid>.
{listener_sections}allow_anonymous false
password_file {folder}/passwords
acl_file {folder}/acl
# No state needs to survive a restart: nodes announce themselves again, and messages on their way are repaired end to end.
persistence false
# Chunks are at most 256 KiB and control messages 1 MB; foglearn sends no larger packets.
max_packet_size 2000000
{quotas}set_tcp_nodelay true
log_dest stderr
log_timestamp_format %Y-%m-%dT%H:%M:%S
log_type error
log_type warning
log_type notice
"""


def bridge_config(site: str, cloud: str, folder: str = "") -> str:
    """Return the configuration lines that bridge a site's broker to the cloud's broker at `cloud` (host:port).

    They match the bridge in deploy/mosquitto/site.conf. The topics `to` and `cast/all` cross the bridge, but
    traffic within the site (`d2d` and the site's broadcasts) never does. The client id is random, because anyone who
    knew it could keep disconnecting the site.

    `folder` holds the bridge's certificate. If it is empty, the bridge uses no TLS.
    """
    tls = (
        f"bridge_cafile {folder}/ca.crt\nbridge_certfile {folder}/bridge.crt\nbridge_keyfile {folder}/bridge.key\n"
        if folder
        else ""
    )
    return f"""\
connection bridge-{site}
address {cloud}
remote_clientid bridge-{site}-{secrets.token_hex(8)}
{tls}topic fog/v1/+/to/# out 1
topic fog/v1/+/node/# out 1
topic fog/v1/+/ctl/# out 1
topic fog/v1/+/to/{site}/# in 1
topic fog/v1/+/cast/all/# both 1
try_private true
cleansession true
notifications false
keepalive_interval 15
restart_timeout {"1 30" if folder else "1"}
"""


def bridge_user(site: str) -> str:
    """Return the user name of a site's bridge. It is deliberately not a valid node id, so no node can have it."""
    return f"bridge_{site}"


def bridge_acl(fleet: str, site: str, sites: Sequence[str]) -> str:
    """Return a bridge's lines in the cloud's access list, like deploy/mosquitto/acl.bridge.

    A bridge may publish for all users of its site, because the site's broker has already checked them.
    """
    prefix = f"{topics.PREFIX}/{fleet}"
    target_sites = [CLOUD_SITE, *(other for other in sites if other != site)]
    rules = []
    for target in target_sites:
        # The levels after the site are the receiver and the sender. No site may send in the coordinator's name.
        rules += [f"write {prefix}/to/{target}/#", f"deny {prefix}/to/{target}/+/{COORDINATOR}/#"]
    rules += [
        f"write {prefix}/node/#",
        f"write {prefix}/ctl/#",
        f"read {prefix}/to/{site}/#",
        f"readwrite {prefix}/cast/all/#",
    ]
    return f"\nuser {bridge_user(site)}\n" + "".join(f"topic {rule}\n" for rule in rules)


def access_list(fleet: str, operators: Sequence[str], devices: Sequence[str] = ()) -> str:
    """Return the text of the broker's access list.

    A user may publish only under its own name and read only its own inbox, the topics addressed to it. Any user that
    the list does not name is a node, and may also read broadcasts. Devices have no access to broadcasts, presence or
    the coordinator. mosquitto replaces `%u` with the user name.
    """
    outbound_topics = [
        topic.filter(fleet=fleet, sender="%u") for topic in (topics.D2D, topics.CROSS_SITE, topics.BROADCAST)
    ]
    inbox = [topic.filter(fleet=fleet, node="%u") for topic in (topics.D2D, topics.CROSS_SITE)]
    lines = [
        "# All users: write only as oneself, read one's own inbox.",
        *(f"pattern write {topic}" for topic in outbound_topics),
        *(f"pattern read {topic}" for topic in inbox),
        f"pattern readwrite {topics.PRESENCE.format(fleet=fleet, node='%u')}",
        "# mosquitto warns that this pattern names no user; it is meant for all nodes.",
        f"pattern read {topics.BROADCAST.filter(fleet=fleet)}",
        "",
        "# The coordinator: reads presence and the requests of operators, and changes the broker's users.",
        "user coordinator",
        f"topic read {topics.PRESENCE.filter(fleet=fleet)}",
        f"topic read {topics.REQUEST.filter(fleet=fleet)}",
        f"topic write {COMMAND_TOPIC}",
        f"topic read {RESPONSE_TOPIC}",
    ]
    for operator in operators:
        lines += [
            "",
            "# An operator: may send requests to the coordinator.",
            f"user {operator}",
            f"topic write {topics.REQUEST.filter(fleet=fleet, sender=operator)}",
            f"topic deny {topics.BROADCAST.filter(fleet=fleet)}",
        ]
    denied_topics = [
        topics.BROADCAST.filter(fleet=fleet),
        topics.PRESENCE.filter(fleet=fleet),
        topics.CROSS_SITE.filter(fleet=fleet, node=COORDINATOR),
    ]
    for device in devices:
        lines += ["", f"user {device}", *(f"topic deny {topic}" for topic in denied_topics)]
    return "\n".join(lines) + "\n"
