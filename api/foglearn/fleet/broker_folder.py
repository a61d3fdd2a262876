"""Writes the folder of `fogctl broker init`, the command that sets up a fleet.

The folder holds the MQTT broker's files, the fleet's certificate authority (CA), and a configuration file for each
member, that is, each user of the broker. A site may have a broker of its own, which a bridge connects to the main one.

The broker has up to three listeners, whose ports are in `Listeners`: TLS with client certificates (`certificates`), TLS
with passwords (`passwords`), and one without TLS (`plain`). A member with a certificate has an `identity` section in
its file. It accepts jobs that are not sealed (encrypted end to end) only if its `broker` section says `insecure`.

The command can be run again on the same folder. It then keeps all keys, passwords and ports and the fleet's name, and
does not bring back anyone who was removed from the coordinator's file. If the folder has only a plaintext listener, the
TLS listeners are added beside it.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal

import yaml

from fog_common import config
from fog_common.config.editing import replace_keys, to_flow_yaml
from fog_common.errors import ConfigError
from fog_common.identity.interfaces import HolderKind
from fog_common.ids import COORDINATOR
from fog_common.system.credentials import write_text_atomically
from fog_common.system.ports import HOST
from fog_coordinator.shell.config import RabbitMQConfig
from foglearn.fleet import config_edits, mosquitto, rabbitmq, site_folder
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.identities import CA_FILE, CA_KEY_FILE, Identities, check_clock
from foglearn.fleet.mosquitto import Listeners

COORDINATOR_FILE: Final = "coordinator.yaml"
DEFAULT_FLEET: Final = "main"
PlaintextMode = Literal["keep", "open", "close"]
"""What happens to the listener without TLS.

With "open", the address in the argument `listen` is that listener's, and new members get passwords for it.
"""


@dataclass(frozen=True, slots=True)
class Member:
    """A user of the broker: the coordinator, an operator, a node or a device."""

    name: str
    kind: HolderKind
    tier: str = ""
    """The class of machine, which is thing (an IoT device), edge, fog or cloud."""
    site: str = ""
    role: str = ""
    """An operator's role, which is read, submit or admin."""
    is_discovered: bool = field(default=False, compare=False)
    """Whether the member was found by its file in the folder, as opposed to being named for this run."""

    @property
    def file(self) -> str:
        files = {
            "coordinator": COORDINATOR_FILE,
            "operator": f"fogctl-{self.name}.yaml",
            "node": f"agent-{self.name}.yaml",
        }
        return files.get(self.kind, f"{self.kind}-{self.name}.yaml")

    @property
    def is_local(self) -> bool:
        """Whether the member usually runs on this machine, reading its file directly from the folder."""
        return self.kind in ("coordinator", "operator") or self.tier == "cloud"


def fleet_in(folder: Path) -> str | None:
    """Return the name of the fleet that the folder was set up for, or None for a new folder."""
    if (file := folder / COORDINATOR_FILE).exists():
        return str(_read_yaml(file).get("fleet", DEFAULT_FLEET))
    contents = (_read_yaml(path) for path in sorted(folder.glob("fogctl-*.yaml")))
    return next((str(content["fleet"]) for content in contents if "fleet" in content), None)


def cluster_in(folder: Path) -> list[str]:
    """Return the RabbitMQ hosts that the folder was set up for. The list is empty for mosquitto."""
    content = _read_yaml(folder / COORDINATOR_FILE) if (folder / COORDINATOR_FILE).exists() else {}
    return list(content.get("broker", {}).get("hosts", ())) if content.get("rabbitmq") else []


def members_in(folder: Path) -> list[Member]:
    """Return the operators, nodes and devices that have a file in the folder.

    An operator whom the coordinator's file does not admit gets an empty role.
    """
    file = folder / COORDINATOR_FILE
    members = []
    text = file.read_text(encoding="utf-8") if file.exists() else ""
    roles = {str(name): role for name, role in config_edits.read_section(text, "operators").items()}
    unlisted_role = "" if config_edits.is_allowlist(text, "operators") else "admin"
    for path in sorted(folder.glob("*-*.yaml")):  # leaves out agent.yaml, which this machine's service uses
        content = _read_yaml(path)
        if name := content.get("user"):
            members.append(Member(name, "operator", role=roles.get(name, unlisted_role), is_discovered=True))
        elif name := content.get("node"):
            members.append(
                Member(name, "node", content.get("tier", "edge"), content.get("site", "home"), is_discovered=True)
            )
        elif name := content.get("device"):
            members.append(Member(name, "device", "thing", content.get("site", "home"), is_discovered=True))
    return members


def write_fleet_folder(
    folder: Path,
    listen: str,
    fleet: str,
    members: list[Member],
    *,
    plaintext: PlaintextMode = "keep",
    password_port: int = 0,
    addresses: Sequence[str] = (),
    sites: Mapping[str, str] = {},
    hosts: Sequence[str] = (),
) -> dict[str, Any]:
    """Write or update all files of the folder, and return the data that `--json` prints.

    Args:
        folder: The folder, which is created if it is missing.
        listen: The broker's address, as HOST[:PORT].
        members: The members to add, if they have no credentials yet.
        plaintext: Whether to keep, open or close the listener without TLS.
        password_port: The port of the TLS listener for passwords. With 0, it is kept or follows the main port.
        addresses: More names of the broker's machine, for its certificate. New member files use the first one.
        sites: For each site with its own broker, that broker's address in the form of `listen`.
        hosts: The nodes of a RabbitMQ cluster to use instead of mosquitto. Only the port of `listen` applies then.

    Raises:
        ConfigError: Names or ports clash, or the folder belongs to another fleet. No file has been written then.
    """
    folder = folder.expanduser().resolve()
    existing_fleet = fleet_in(folder)
    if existing_fleet not in (None, fleet):
        raise ConfigError(
            f"--fleet {fleet}: {folder} belongs to the fleet {existing_fleet}; "
            "leave --fleet out, or give the new fleet a folder of its own"
        )
    conf = folder / "mosquitto.conf"
    previous = Listeners.from_conf(conf.read_text(encoding="utf-8")) if conf.exists() else Listeners("")
    is_new = not (folder / COORDINATOR_FILE).exists()
    coordinator_config = {} if is_new else _read_yaml(folder / COORDINATOR_FILE)
    if cluster_in(folder):
        if not hosts:
            raise ConfigError(f"{folder} is set up for RabbitMQ; leave --listen out")
        previous = Listeners(
            "", coordinator_config["broker"].get("port", 0), coordinator_config.get("password_port", 0)
        )
    listeners = _plan_listeners(previous, listen, plaintext, password_port)
    if not addresses and previous.host == listeners.host and not is_new:
        addresses = [coordinator_config.get("broker", {}).get("host", HOST)]
    addresses = [
        *(mosquitto.parse_listen_address(address)[0] for address in addresses),
        mosquitto.reachable_address(listeners.host),
    ]
    _check_names(folder, members)
    if listeners.certificates:
        check_clock()
    site_listeners = site_folder.sites_in(folder) | {
        site: site_folder.parse_site_listeners(text) for site, text in sites.items()
    }
    if site_listeners and not listeners.certificates:
        raise ConfigError("--site: a bridge needs TLS; leave --insecure out")
    if hosts and (site_listeners or listeners.plain):
        raise ConfigError(
            "--rabbitmq: the cluster has neither bridges to sites nor a listener without TLS; "
            "close that first (--close-plain), and give no --site"
        )
    folder.mkdir(parents=True, exist_ok=True)
    member_files = _MemberFiles(folder, fleet, addresses[0], listeners)
    new_members = [member for member in members if not member_files.has_credentials(member)]
    for member in new_members:
        member_files.add(member, plaintext == "open")
    existing_members = members_in(folder)
    requested_names = {member.name for member in members}
    # An operator without a role was removed from the coordinator's file, and comes back only if named again.
    removed = [
        member.name
        for member in existing_members
        if member.kind == "operator" and not member.role and member.name not in requested_names
    ]
    all_members = [Member(COORDINATOR, "coordinator")]
    all_members += [member for member in existing_members if member.name not in removed]
    upgraded = [
        member.name
        for member in all_members
        if plaintext != "open" and member.is_local and member_files.upgrade_to_certificate(member)
    ]
    if plaintext == "close":
        member_files.close_plaintext(all_members)
    renewed = [
        member.name
        for member in all_members
        if listeners.certificates
        and member.kind in ("coordinator", "operator")  # a node's certificate is renewed by the coordinator
        and Identities(folder, fleet).renew_if_due(member.name, member.kind)
    ]
    entries_to_add_by_hand = _register_members(folder, members, is_new)
    operators = [member.name for member in all_members if member.kind == "operator"]
    devices = [member.name for member in all_members if member.kind == "device"]
    _write_broker_file(folder / "passwords", mosquitto.password_file(member_files.passwords))
    # Removed operators are restricted like devices, because a user without rules would have a node's rights.
    acl = mosquitto.access_list(fleet, operators, [*devices, *removed])
    plugin = mosquitto.find_plugin(find_mosquitto())
    if hosts:
        rabbitmq.write_node_folders(
            Identities(folder, fleet), fleet, hosts, listeners, member_files.use_cluster(all_members, hosts), addresses
        )
    else:
        if listeners.certificates:
            _write_tls(Identities(folder, fleet), addresses)
        site_names = sorted(site_listeners)
        bridge_acls = "".join(mosquitto.bridge_acl(fleet, site, site_names) for site in site_names)
        _write_broker_file(folder / "acl", acl + bridge_acls)
        broker_limits = mosquitto.BRIDGED_QUOTAS if site_listeners else mosquitto.QUOTAS
        _write_broker_file(conf, mosquitto.configuration(listeners, str(folder), plugin, broker_limits))
    address = f"[{addresses[0]}]" if ":" in addresses[0] else addresses[0]
    port = listeners.plain if plaintext == "open" else listeners.certificates
    for site, site_listener in site_listeners.items():
        passwords = {
            member.name: member_files.passwords[member.name]
            for member in all_members
            if member.kind == "device" and member.site == site and member_files.has_credentials(member)
        }
        site_folder.write_site_folder(
            Identities(folder, fleet), site, site_listener, f"{addresses[0]}:{listeners.certificates}", acl, passwords
        )
    return {
        "sites": [
            {"site": site, "host": site_listener.host, "folder": str(site_folder.site_path(folder, site))}
            for site, site_listener in site_listeners.items()
        ],
        "rabbitmq": [{"host": host, "folder": str(rabbitmq.node_folder(folder, host))} for host in hosts],
        "folder": str(folder),
        "conf": str(conf),
        "broker": f"{address}:{port}",
        "ports": {"certificates": listeners.certificates, "passwords": listeners.passwords, "plain": listeners.plain},
        "fleet": fleet,
        "members": [
            {
                "name": member.name,
                "kind": member.kind,
                "tier": member.tier,
                "site": member.site,
                "role": member.role,
                "file": str(folder / member.file),
                "new": member in new_members,
                "needs": member_files.required_files(member),
            }
            for member in members
        ],
        "unsealed": [
            member.file for member in all_members if not listeners.plain and member_files.is_insecure_node(member)
        ],
        "upgraded": upgraded,
        "renewed": renewed,
        "unrecorded": entries_to_add_by_hand,
        "removed": removed,
        "missing_plugin": plugin if listeners.certificates and not hosts and not Path(plugin).exists() else "",
    }


def _plan_listeners(previous: Listeners, listen: str, plaintext: PlaintextMode, password_port: int) -> Listeners:
    """Choose the port of each listener: the one that is given, or else the previous one, or else the default."""
    host, port = mosquitto.parse_listen_address(listen)
    if plaintext == "open":
        listeners = Listeners(
            host, previous.certificates, previous.passwords, port or previous.plain or mosquitto.PLAIN_PORT
        )
    else:
        if plaintext == "close" and not previous.certificates and previous.plain:
            raise ConfigError(
                "--close-plain: nobody has a certificate yet; "
                "run the command without it, and move all nodes first (see `fogctl docs upgrade`)"
            )
        if port == previous.plain:  # `listen` names the old plaintext listener, whose port TLS does not take over
            port = 0
        port = port or previous.certificates or mosquitto.TLS_PORT
        listeners = Listeners(
            host, port, password_port or previous.passwords or port + 1, previous.plain if plaintext == "keep" else 0
        )
    ports = [port for port in (listeners.certificates, listeners.passwords, listeners.plain) if port]
    if len(set(ports)) < len(ports) or max(ports) > 65_535:
        raise ConfigError(
            f"the listeners would have the ports {', '.join(map(str, ports))}; "
            "give each its own (--listen, --password-port)"
        )
    return listeners


def _check_names(folder: Path, members: list[Member]) -> None:
    names = [member.name for member in members]
    if duplicates := sorted({name for name in names if names.count(name) > 1}):
        raise ConfigError(
            f"{duplicates[0]!r} is named twice; "
            "operators, nodes, devices and the coordinator each need a name of their own"
        )
    kinds: tuple[HolderKind, ...] = ("node", "operator", "device")
    for member in members:
        for kind in kinds:
            other = folder / Member(member.name, kind).file
            if kind != member.kind and other.exists():
                raise ConfigError(
                    f"{member.name!r} is in use already ({other}); give the {member.kind} a name of its own"
                )


class _MemberFiles:
    """Creates and edits the members' configuration files, and keeps the hashes of their passwords."""

    def __init__(self, folder: Path, fleet: str, address: str, listeners: Listeners) -> None:
        self._folder = folder
        self._fleet = fleet
        self._address = address
        self._listeners = listeners
        file = folder / "passwords"
        self.passwords = mosquitto.parse_password_file(file.read_text()) if file.exists() else {}

    def has_credentials(self, member: Member) -> bool:
        return (self._folder / member.file).exists() and (
            member.name in self.passwords or "identity" in _read_yaml(self._folder / member.file)
        )

    def is_insecure_node(self, member: Member) -> bool:
        broker = self._broker_section(member)
        return member.kind == "node" and "tls_cert" in broker and bool(broker.get("insecure"))

    def required_files(self, member: Member) -> list[str]:
        """Return the paths of the certificates and keys that the member's configuration refers to."""
        content = _read_yaml(self._folder / member.file)
        names = [content.get("broker", {}).get("tls_ca"), *(content.get("identity") or {}).values()]
        return [str(self._folder / name) for name in dict.fromkeys(names) if name]

    def add(self, member: Member, plaintext: bool) -> None:
        """Write a new member's file, with a password for a device or with `plaintext`, and else with a certificate."""
        name = config_edits.yaml_scalar(member.name)
        fleet = f"fleet: {config_edits.yaml_scalar(self._fleet)}\n"
        header = {
            "node": f"node: {name}\ntier: {member.tier}\nsite: {config_edits.yaml_scalar(member.site)}\n",
            "device": f"device: {name}\nsite: {config_edits.yaml_scalar(member.site)}\n",
            "operator": f"user: {name}\n",
        }.get(member.kind, "")
        if plaintext or member.kind == "device":
            access = self._password_access(member, plaintext)
        else:
            access = self._certificate_access(member, {})
        text = header + fleet + to_flow_yaml(access)
        if member.kind == "coordinator":
            text = config_edits.add_empty_sections(text)
        write_text_atomically(self._folder / member.file, text, secret=True)

    def upgrade_to_certificate(self, member: Member) -> bool:
        """Switch a member from a password to a certificate. Return False if it already has one.

        The password stays valid until the plaintext listener is closed.
        """
        content = _read_yaml(self._folder / member.file)
        if "identity" in content:
            return False
        self._replace_sections(member, self._certificate_access(member, content.get("broker", {})))
        return True

    def close_plaintext(self, members: list[Member]) -> None:
        """Move devices to the TLS port, drop all other passwords, and remove `insecure` from all files but nodes'."""
        for member in members:
            broker = self._broker_section(member)
            broker.pop("insecure", None)
            if member.kind == "device":
                self._replace_sections(
                    member, {"broker": broker | {"port": self._listeners.passwords, "tls_ca": CA_FILE}}
                )
            elif "tls_cert" in broker and member.kind != "node":  # a node may still run jobs that are not sealed
                self._replace_sections(member, {"broker": broker})
        self.passwords = {
            member.name: self.passwords[member.name]
            for member in members
            if member.kind == "device" and member.name in self.passwords
        }

    def use_cluster(self, members: list[Member], hosts: Sequence[str]) -> RabbitMQConfig:
        """Point all member files at the RabbitMQ cluster, and return the coordinator's login for its management API."""
        hashes = {}
        for member in members:
            broker = self._broker_section(member)
            broker.pop("host", None)
            port = self._listeners.passwords if member.kind == "device" else self._listeners.certificates
            broker = {"hosts": [], **broker}  # makes `hosts` the first key
            self._replace_sections(member, {"broker": broker | {"hosts": list(hosts), "port": port}})
            if member.kind == "device" and "password" in broker:
                hashes[member.name] = rabbitmq.hash_password(member.name, broker["password"])
        section = _read_yaml(self._folder / COORDINATOR_FILE).get("rabbitmq") or {"password": mosquitto.new_password()}
        section["password_hashes"] = section.get("password_hashes", {}) | hashes
        self._replace_sections(
            Member(COORDINATOR, "coordinator"),
            {"dynamic_security": False, "password_port": self._listeners.passwords, "rabbitmq": section},
        )
        return config.convert(section, RabbitMQConfig, key="rabbitmq")

    def _broker_section(self, member: Member) -> Any:
        return _read_yaml(self._folder / member.file).get("broker", {})

    def _replace_sections(self, member: Member, sections: dict[str, Any]) -> None:
        file = self._folder / member.file
        write_text_atomically(file, replace_keys(file.read_text(encoding="utf-8"), sections), secret=True)

    def _password_access(self, member: Member, plaintext: bool) -> dict[str, Any]:
        secret = mosquitto.new_password()
        self.passwords[member.name] = mosquitto.hash_password(secret)
        port = self._listeners.plain if plaintext else self._listeners.passwords
        broker = {"host": self._address, "port": port, "username": member.name, "password": secret}
        if plaintext:
            broker["insecure"] = True
        else:
            broker["tls_ca"] = CA_FILE
        return {"broker": broker}

    def _certificate_access(self, member: Member, previous: dict[str, Any]) -> dict[str, Any]:
        """Issue a certificate for the member, and return the configuration sections that use it.

        `previous` is the member's existing `broker` section, whose unrelated keys are kept.
        """
        files = Identities(self._folder, self._fleet).issue(member.name, member.kind)
        certificate, key = Path(files.certificate).name, Path(files.key).name
        broker = {key: value for key, value in previous.items() if key not in ("username", "password", "password_file")}
        broker |= {
            "host": self._address,
            "port": self._listeners.certificates,
            "tls_ca": CA_FILE,
            "tls_cert": certificate,
            "tls_key": key,
        }
        if self._listeners.plain and member.is_local:
            broker["insecure"] = True  # nodes without certificates still take part in jobs
        sections: dict[str, Any] = {
            "broker": broker,
            "identity": {"ca": CA_FILE, "certificate": certificate, "key": key},
        }
        if member.kind == "coordinator":
            sections |= {"ca_key": CA_KEY_FILE, "dynamic_security": True, "password_port": self._listeners.passwords}
        return sections


def _write_tls(identities: Identities, addresses: Sequence[str]) -> None:
    """Issue the broker's certificate, and create the revocation list and the state folder of its plugin.

    The certificate also covers the addresses of earlier runs. The plugin is mosquitto's dynamic security plugin,
    through which the coordinator adds users at run time.
    """
    broker_state_folder = identities.folder / mosquitto.STATE_FOLDER
    broker_state_folder.mkdir(mode=0o700, exist_ok=True)
    _chown_to_broker(broker_state_folder)
    hosts = dict.fromkeys([*addresses, *identities.hosts_of("broker"), "localhost", "127.0.0.1"])
    files = identities.issue("broker", "broker", list(hosts))
    _chown_to_broker(Path(files.key))
    if not (crl := identities.folder / mosquitto.CRL_FILE).exists():
        write_text_atomically(crl, identities.authority.revocation_list(()), secret=False)
    for public_file in (files.ca, files.certificate, crl):
        os.chmod(public_file, 0o644)  # whatever the umask
    if not (broker_state_folder / mosquitto.USERS_FILE).exists():
        _write_broker_file(broker_state_folder / mosquitto.USERS_FILE, mosquitto.EMPTY_USERS_JSON)


def _register_members(folder: Path, members: list[Member], is_new: bool) -> dict[str, dict[str, str]]:
    """Add the members to the `nodes` and `operators` sections of the coordinator's file.

    Returns the entries that could not be inserted, by section. `is_new` means that this run created the file, so nobody
    can have been removed from it.
    """
    file = folder / COORDINATOR_FILE
    unrecorded = {}
    previous_text = text = file.read_text(encoding="utf-8")
    named_roles = {member.role for member in members if member.kind == "operator"}
    if named_roles - {"admin"} and "operators" not in _read_yaml(file):  # without the list, all would be admins
        roles = {member.name: member.role for member in [*members_in(folder), *members] if member.kind == "operator"}
        text, _ = config_edits.add_entries(f"{text.rstrip()}\noperators:\n", "operators", roles)
    for section, kinds in (("nodes", ("node", "device")), ("operators", ("operator",))):
        is_allowlist = not is_new and config_edits.is_allowlist(text, section)
        entries = {
            member.name: _config_entry(member)
            for member in members
            if member.kind in kinds and not (is_allowlist and member.is_discovered)
        }
        text, leftover_entries = config_edits.add_entries(text, section, entries)
        if leftover_entries and not is_allowlist:
            # Adding the section by hand will lock out everyone whom it does not list, so report all members.
            leftover_entries = {
                member.name: _config_entry(member) for member in [*members_in(folder), *members] if member.kind in kinds
            }
        if leftover_entries:
            unrecorded[section] = leftover_entries
    if text != previous_text:
        write_text_atomically(file, text, secret=True)
    return unrecorded


def _config_entry(member: Member) -> str:
    """Return the YAML value that stands after the member's name in the coordinator's file."""
    if member.kind == "operator":
        return member.role or "read"
    device_flag = ", device: true" if member.kind == "device" else ""
    return f"{{tier: {member.tier}, site: {config_edits.yaml_scalar(member.site)}{device_flag}}}"


def _read_yaml(path: Path) -> dict[str, Any]:
    return yaml.safe_load(path.read_text(encoding="utf-8")) or {}


def _write_broker_file(path: Path, text: str) -> None:
    write_text_atomically(path, text, secret=True)
    _chown_to_broker(path)


def _chown_to_broker(path: Path) -> None:
    """As root, make mosquitto's user the owner, because the broker runs as that user."""
    if os.geteuid() == 0:
        import pwd

        try:
            owner = pwd.getpwnam("mosquitto")
        except KeyError:
            return
        os.chown(path, owner.pw_uid, owner.pw_gid)
