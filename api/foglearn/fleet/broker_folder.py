"""The folder of `fogctl broker init`: the broker's files, the fleet's CA, and a configuration for each user that is named there.

A later run keeps all keys, passwords and ports and the fleet's name, and restores nobody who was removed from the coordinator's file. It gives a
folder with plain text the listeners with TLS beside the plain one.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal

import yaml

from fog_common import config
from fog_common.config.editing import flowing, replaced
from fog_common.errors import ConfigError
from fog_common.identity.interfaces import HolderKind
from fog_common.ids import COORDINATOR
from fog_common.system.credentials import write_whole
from fog_common.system.ports import HOST
from fog_coordinator.shell.config import RabbitMQConfig
from foglearn.fleet import config_edits, mosquitto, rabbitmq, site_folder
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.identities import CA_FILE, CA_KEY_FILE, Identities, check_clock
from foglearn.fleet.mosquitto import Listeners

COORDINATOR_FILE: Final = "coordinator.yaml"
DEFAULT_FLEET: Final = "main"
Plain = Literal["keep", "open", "close"]
"""Fate of the listener without TLS. open: it is the one that `listen` names, and new users get passwords for it."""


@dataclass(frozen=True, slots=True)
class Member:
    """A user of the broker."""

    name: str
    kind: HolderKind
    tier: str = ""
    site: str = ""
    role: str = ""
    """Of an operator: read, submit or admin."""
    found: bool = field(default=False, compare=False)
    """Known by its file in the folder, and not named for this run."""

    @property
    def file(self) -> str:
        files = {"coordinator": COORDINATOR_FILE, "operator": f"fogctl-{self.name}.yaml", "node": f"agent-{self.name}.yaml"}
        return files.get(self.kind, f"{self.kind}-{self.name}.yaml")

    @property
    def is_local(self) -> bool:
        """Whether its program runs with the file in the folder, as a rule."""
        return self.kind in ("coordinator", "operator") or self.tier == "cloud"


def fleet_in(folder: Path) -> str | None:
    """The fleet of earlier runs; None without one."""
    if (file := folder / COORDINATOR_FILE).exists():
        return str(_content(file).get("fleet", DEFAULT_FLEET))
    contents = (_content(path) for path in sorted(folder.glob("fogctl-*.yaml")))
    return next((str(content["fleet"]) for content in contents if "fleet" in content), None)


def cluster_in(folder: Path) -> list[str]:
    """The RabbitMQ nodes of earlier runs; [] for mosquitto."""
    content = _content(folder / COORDINATOR_FILE) if (folder / COORDINATOR_FILE).exists() else {}
    return list(content.get("broker", {}).get("hosts", ())) if content.get("rabbitmq") else []


def members_in(folder: Path) -> list[Member]:
    """Operators, nodes and devices of earlier runs, by their files in the folder. An operator whom the coordinator's file does not admit has no role."""
    file, members = folder / COORDINATOR_FILE, []
    text = file.read_text(encoding="utf-8") if file.exists() else ""
    roles = {str(name): role for name, role in config_edits.recorded(text, "operators").items()}
    unlisted = "" if config_edits.is_closed(text, "operators") else "admin"
    for path in sorted(folder.glob("*-*.yaml")):  # agent.yaml is that of this machine's service
        content = _content(path)
        if name := content.get("user"):
            members.append(Member(name, "operator", role=roles.get(name, unlisted), found=True))
        elif name := content.get("node"):
            members.append(Member(name, "node", content.get("tier", "edge"), content.get("site", "home"), found=True))
        elif name := content.get("device"):
            members.append(Member(name, "device", "thing", content.get("site", "home"), found=True))
    return members


def write(
    folder: Path,
    listen: str,
    fleet: str,
    members: list[Member],
    *,
    plain: Plain = "keep",
    password_port: int = 0,
    addresses: Sequence[str] = (),
    sites: Mapping[str, str] = {},
    hosts: Sequence[str] = (),
) -> dict[str, Any]:
    """Write all files; returns the data of --json. ConfigError, before any file is written, for names or ports that clash, or another fleet's folder.

    addresses: further names of the broker's machine, for its certificate; new files name the first one. sites: site -> where its own
    broker listens, as `listen`. hosts: the nodes of a RabbitMQ cluster in place of mosquitto; of `listen`, only the port counts then.
    """
    folder = folder.expanduser().resolve()
    if (own := fleet_in(folder)) not in (None, fleet):
        raise ConfigError(f"--fleet {fleet}: {folder} belongs to the fleet {own}; leave --fleet out, or give the new fleet a folder of its own")
    conf = folder / "mosquitto.conf"
    earlier = Listeners.of(conf.read_text(encoding="utf-8")) if conf.exists() else Listeners("")
    if cluster_in(folder):
        if not hosts:
            raise ConfigError(f"{folder} is set up for RabbitMQ; leave --listen out")
        known_ports = _content(folder / COORDINATOR_FILE)
        earlier = Listeners("", known_ports["broker"].get("port", 0), known_ports.get("password_port", 0))
    listeners = _listeners(earlier, listen, plain, password_port)
    if not addresses and earlier.host == listeners.host and (folder / COORDINATOR_FILE).exists():
        addresses = [_content(folder / COORDINATOR_FILE).get("broker", {}).get("host", HOST)]
    addresses = [*(mosquitto.listen_address(address)[0] for address in addresses), mosquitto.reachable(listeners.host)]
    _check_names(folder, members)
    if listeners.certificates:
        check_clock()
    bridged = site_folder.sites_in(folder) | {site: site_folder.listeners_at(text) for site, text in sites.items()}
    if bridged and not listeners.certificates:
        raise ConfigError("--site: a bridge needs TLS; leave --insecure out")
    if hosts and (bridged or listeners.plain):
        raise ConfigError(
            "--rabbitmq: the cluster has neither bridges to sites nor a listener without TLS; close that first (--close-plain), and give no --site"
        )
    folder.mkdir(parents=True, exist_ok=True)
    users, is_new = _Users(folder, fleet, addresses[0], listeners), not (folder / COORDINATOR_FILE).exists()
    new = [member for member in members if not users.has(member)]
    for member in new:
        users.add(member, plain == "open")
    known, named = members_in(folder), {member.name for member in members}
    removed = [each.name for each in known if each.kind == "operator" and not each.role and each.name not in named]
    everybody = [Member(COORDINATOR, "coordinator"), *(each for each in known if each.name not in removed)]
    upgraded = [member for member in everybody if plain != "open" and member.is_local and users.upgrade(member)]
    if plain == "close":
        users.close_plain(everybody)
    unrecorded = _record(folder, members, is_new)
    operators, devices = ([member.name for member in everybody if member.kind == kind] for kind in ("operator", "device"))
    _for_broker(folder / "passwords", mosquitto.password_file(users.passwords))
    rights = mosquitto.access_list(fleet, operators, [*devices, *removed])  # a user without rules would have a node's rights
    plugin = mosquitto.find_plugin(find_mosquitto())
    if hosts:
        rabbitmq.write(Identities(folder, fleet), fleet, hosts, listeners, users.use_cluster(everybody, hosts), addresses)
    else:
        if listeners.certificates:
            _write_tls(Identities(folder, fleet), addresses)
        _for_broker(folder / "acl", rights + "".join(mosquitto.bridge_rights(fleet, site, sorted(bridged)) for site in sorted(bridged)))
        _for_broker(conf, mosquitto.configuration(listeners, str(folder), plugin, mosquitto.BRIDGED_QUOTAS if bridged else mosquitto.QUOTAS))
    address, port = f"[{addresses[0]}]" if ":" in addresses[0] else addresses[0], listeners.plain if plain == "open" else listeners.certificates
    for site, at in bridged.items():
        passwords = {each.name: users.passwords[each.name] for each in everybody if (each.kind, each.site) == ("device", site) and users.has(each)}
        site_folder.write(Identities(folder, fleet), site, at, f"{addresses[0]}:{listeners.certificates}", rights, passwords)
    return {
        "sites": [{"site": site, "host": own.host, "folder": str(site_folder.path(folder, site))} for site, own in bridged.items()],
        "rabbitmq": [{"host": host, "folder": str(rabbitmq.path(folder, host))} for host in hosts],
        "folder": str(folder),
        "conf": str(conf),
        "broker": f"{address}:{port}",
        "ports": {"certificates": listeners.certificates, "passwords": listeners.passwords, "plain": listeners.plain},
        "fleet": fleet,
        "members": [
            {"name": m.name, "kind": m.kind, "tier": m.tier, "site": m.site, "role": m.role, "file": str(folder / m.file), "new": m in new}
            | {"needs": users.needs(m)}
            for m in members
        ],
        "unsealed": [each.file for each in everybody if not listeners.plain and users.is_insecure_node(each)],
        "upgraded": [member.name for member in upgraded],
        "unrecorded": unrecorded,
        "removed": removed,
        "missing_plugin": plugin if listeners.certificates and not hosts and not Path(plugin).exists() else "",
    }


def _listeners(earlier: Listeners, listen: str, plain: Plain, password_port: int) -> Listeners:
    host, port = mosquitto.listen_address(listen)
    if plain == "open":
        listeners = Listeners(host, earlier.certificates, earlier.passwords, port or earlier.plain or mosquitto.PLAIN_PORT)
    else:
        if plain == "close" and not earlier.certificates and earlier.plain:
            raise ConfigError(
                "--close-plain: nobody has a certificate yet; run the command without it, and move all nodes first (see `fogctl docs upgrade`)"
            )
        port = (port if port != earlier.plain else 0) or earlier.certificates or mosquitto.TLS_PORT
        listeners = Listeners(host, port, password_port or earlier.passwords or port + 1, earlier.plain if plain == "keep" else 0)
    ports = [port for port in (listeners.certificates, listeners.passwords, listeners.plain) if port]
    if len(set(ports)) < len(ports) or max(ports) > 65_535:
        raise ConfigError(f"the listeners would have the ports {', '.join(map(str, ports))}; give each its own (--listen, --password-port)")
    return listeners


def _check_names(folder: Path, members: list[Member]) -> None:
    names = [member.name for member in members]
    if twice := sorted({name for name in names if names.count(name) > 1}):
        raise ConfigError(f"{twice[0]!r} is named twice; operators, nodes, devices and the coordinator each need a name of their own")
    kinds: tuple[HolderKind, ...] = ("node", "operator", "device")
    for member in members:
        for kind in kinds:
            if kind != member.kind and (other := folder / Member(member.name, kind).file).exists():
                raise ConfigError(f"{member.name!r} is in use already ({other}); give the {member.kind} a name of its own")


class _Users:
    """The members' files, and the hashes of their passwords."""

    def __init__(self, folder: Path, fleet: str, address: str, listeners: Listeners) -> None:
        self._folder, self._fleet, self._address, self._listeners = folder, fleet, address, listeners
        file = folder / "passwords"
        self.passwords = mosquitto.parse_password_file(file.read_text()) if file.exists() else {}

    def has(self, member: Member) -> bool:
        return (self._folder / member.file).exists() and (member.name in self.passwords or "identity" in _content(self._folder / member.file))

    def is_insecure_node(self, member: Member) -> bool:
        broker = _content(self._folder / member.file).get("broker", {})
        return member.kind == "node" and "tls_cert" in broker and bool(broker.get("insecure"))

    def needs(self, member: Member) -> list[str]:
        """Paths of the files that the member's configuration names."""
        content = _content(self._folder / member.file)
        names = [content.get("broker", {}).get("tls_ca"), *(content.get("identity") or {}).values()]
        return [str(self._folder / name) for name in dict.fromkeys(names) if name]

    def add(self, member: Member, plain: bool) -> None:
        name, fleet = config_edits.word(member.name), f"fleet: {config_edits.word(self._fleet)}\n"
        head = {
            "node": f"node: {name}\ntier: {member.tier}\nsite: {config_edits.word(member.site)}\n",
            "device": f"device: {name}\nsite: {config_edits.word(member.site)}\n",
            "operator": f"user: {name}\n",
        }.get(member.kind, "")
        access = self._by_password(member, plain) if plain or member.kind == "device" else self._by_certificate(member, {})
        text = head + fleet + flowing(access)
        write_whole(self._folder / member.file, config_edits.begun(text) if member.kind == "coordinator" else text, secret=True)

    def upgrade(self, member: Member) -> bool:
        """Give a member with a password a certificate in its place; False if it has one. The password holds until the plain listener closes."""
        content = _content(self._folder / member.file)
        if "identity" not in content:
            self._change(member, self._by_certificate(member, content.get("broker", {})))
        return "identity" not in content

    def close_plain(self, members: list[Member]) -> None:
        for member in members:
            broker = _content(self._folder / member.file).get("broker", {})
            broker.pop("insecure", None)
            if member.kind == "device":
                self._change(member, {"broker": broker | {"port": self._listeners.passwords, "tls_ca": CA_FILE}})
            elif "tls_cert" in broker and member.kind != "node":  # a node may still run jobs that are not sealed
                self._change(member, {"broker": broker})
        self.passwords = {each.name: self.passwords[each.name] for each in members if each.kind == "device" and each.name in self.passwords}

    def use_cluster(self, members: list[Member], hosts: Sequence[str]) -> RabbitMQConfig:
        """Point all files at the cluster. Returns the coordinator's access to its management API."""
        hashes = {}
        for member in members:
            broker = _content(self._folder / member.file).get("broker", {})
            broker.pop("host", None)
            port = self._listeners.passwords if member.kind == "device" else self._listeners.certificates
            self._change(member, {"broker": {"hosts": [], **broker} | {"hosts": list(hosts), "port": port}})
            if member.kind == "device" and "password" in broker:
                hashes[member.name] = rabbitmq.hashed(member.name, broker["password"])
        section = _content(self._folder / COORDINATOR_FILE).get("rabbitmq") or {"password": mosquitto.password()}
        section["password_hashes"] = section.get("password_hashes", {}) | hashes
        self._change(Member(COORDINATOR, "coordinator"), {"dynamic_security": False, "password_port": self._listeners.passwords, "rabbitmq": section})
        return config.convert(section, RabbitMQConfig, key="rabbitmq")

    def _change(self, member: Member, sections: dict[str, Any]) -> None:
        file = self._folder / member.file
        write_whole(file, replaced(file.read_text(encoding="utf-8"), sections), secret=True)

    def _by_password(self, member: Member, plain: bool) -> dict[str, Any]:
        secret = mosquitto.password()
        self.passwords[member.name] = mosquitto.hashed(secret)
        broker = {"host": self._address, "port": self._listeners.plain if plain else self._listeners.passwords}
        return {"broker": broker | {"username": member.name, "password": secret} | ({"insecure": True} if plain else {"tls_ca": CA_FILE})}

    def _by_certificate(self, member: Member, earlier: dict[str, Any]) -> dict[str, Any]:
        """earlier: the member's section `broker`, whose other keys stay."""
        files = Identities(self._folder, self._fleet).of(member.name, member.kind)
        certificate, key = Path(files.certificate).name, Path(files.key).name
        broker = {key: value for key, value in earlier.items() if key not in ("username", "password", "password_file")}
        broker |= {"host": self._address, "port": self._listeners.certificates, "tls_ca": CA_FILE, "tls_cert": certificate, "tls_key": key}
        if self._listeners.plain and member.is_local:
            broker["insecure"] = True  # nodes without certificates still take part in jobs
        sections: dict[str, Any] = {"broker": broker, "identity": {"ca": CA_FILE, "certificate": certificate, "key": key}}
        if member.kind == "coordinator":
            sections |= {"ca_key": CA_KEY_FILE, "dynamic_security": True, "password_port": self._listeners.passwords}
        return sections


def _write_tls(identities: Identities, addresses: Sequence[str]) -> None:
    """The broker's certificate, for the addresses of earlier runs too, and the folder in which its plugin writes."""
    own = identities.folder / mosquitto.OWN_FOLDER
    own.mkdir(mode=0o700, exist_ok=True)
    _give_to_broker(own)
    hosts = dict.fromkeys([*addresses, *identities.hosts_of("broker"), "localhost", "127.0.0.1"])
    files = identities.of("broker", "broker", list(hosts))
    _give_to_broker(Path(files.key))
    if not (crl := identities.folder / mosquitto.CRL_FILE).exists():
        write_whole(crl, identities.authority.revocation_list(()), secret=False)
    for public in (files.ca, files.certificate, crl):
        os.chmod(public, 0o644)  # whatever the umask
    if not (own / mosquitto.USERS_FILE).exists():
        _for_broker(own / mosquitto.USERS_FILE, mosquitto.NO_USERS)


def _record(folder: Path, members: list[Member], is_new: bool) -> dict[str, dict[str, str]]:
    """Tell the coordinator's file who its nodes and operators are; returns the entries for which it has no place, by section.

    is_new: this run has begun the file, so nobody was removed from it.
    """
    file, unrecorded = folder / COORDINATOR_FILE, {}
    before = text = file.read_text(encoding="utf-8")
    for section, kinds in (("nodes", ("node", "device")), ("operators", ("operator",))):
        closed = not is_new and config_edits.is_closed(text, section)
        entries = {member.name: _entry(member) for member in members if member.kind in kinds and not (closed and member.found)}
        text, left = config_edits.entered(text, section, entries)
        if left and not closed:  # with the section, a user outside it may do nothing any more
            left = {member.name: _entry(member) for member in [*members_in(folder), *members] if member.kind in kinds}
        if left:
            unrecorded[section] = left
    if text != before:
        write_whole(file, text, secret=True)
    return unrecorded


def _entry(member: Member) -> str:
    if member.kind == "operator":
        return member.role or "admin"
    return f"{{tier: {member.tier}, site: {config_edits.word(member.site)}{', device: true' if member.kind == 'device' else ''}}}"


def _content(path: Path) -> dict[str, Any]:
    return yaml.safe_load(path.read_text(encoding="utf-8")) or {}


def _for_broker(path: Path, text: str) -> None:
    write_whole(path, text, secret=True)
    _give_to_broker(path)


def _give_to_broker(path: Path) -> None:
    """As root, make mosquitto's user the owner, because the broker runs as that user."""
    if os.geteuid() == 0:
        import pwd

        try:
            owner = pwd.getpwnam("mosquitto")
        except KeyError:
            return
        os.chown(path, owner.pw_uid, owner.pw_gid)
