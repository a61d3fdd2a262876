"""`fogctl broker init`: write the files for a broker on the local network and its users, and print the commands for each machine."""

from __future__ import annotations

import os
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from fogctl.session import Session, command
from fogctl.verbs.devices import topic_lines

app = typer.Typer(no_args_is_help=True, help="A broker for a local network.")

COORDINATOR_FILE: Final = "coordinator.yaml"
MAY: Final = {"read": "see everything", "submit": "submit jobs and end them", "admin": "do everything"}
"""Role of an operator -> what it is for."""


@dataclass(frozen=True, slots=True)
class Member:
    """A user of the broker. kind: coordinator, operator, agent, device."""

    name: str
    kind: str
    tier: str = ""
    site: str = ""
    role: str = ""
    """Of an operator: read, submit or admin."""

    @property
    def file(self) -> str:
        return {"coordinator": COORDINATOR_FILE, "operator": f"fogctl-{self.name}.yaml"}.get(self.kind, f"{self.kind}-{self.name}.yaml")


@command(app, "init", connects=False)
def init(
    session: Session,
    listen: Annotated[str, typer.Option(metavar="ADDRESS[:PORT]", help="This machine's address on the network, or 0.0.0.0 for all of them.")],
    out: Annotated[Path, typer.Option(metavar="DIR", help="Folder for the files; made if it is missing.")],
    node: Annotated[list[str] | None, typer.Option(metavar="NAME[:TIER[:SITE]]", help="A node that may connect; repeat it.")] = None,
    operator: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME[:ROLE]", help="A person: read, submit (and end own jobs) or admin, the default; repeat it (default: operator)."),
    ] = None,
    device: Annotated[list[str] | None, typer.Option(metavar="NAME[:SITE]", help="A device that may ask served models; repeat it.")] = None,
    fleet: Annotated[str, typer.Option(help="Name of the fleet on this broker.")] = "main",
) -> None:
    """Write mosquitto's configuration, password file and access list, and one configuration file for each machine.

    Unless another cloud node is named, cloud-1 is added. Run the command again with more --node, --device or --operator to add users; existing
    users keep their passwords.
    """
    from fog_common.ids import checked_id

    checked_id(fleet, "--fleet")
    agents, operators, earlier = [_agent(text) for text in node or []], [_operator(text) for text in operator or []], _earlier(out.expanduser())
    if not any(agent.tier == "cloud" for agent in agents):
        agents += [member for member in earlier if member.tier == "cloud"] or [Member("cloud-1", "agent", "cloud", "cloud")]
    operators = operators or [member for member in earlier if member.kind == "operator"] or [_operator("operator")]
    written = write(out, listen, fleet, [Member("coordinator", "coordinator"), *operators, *agents, *map(_device, device or [])])
    session.out.result(written, _instructions(written), wrap=False)


def _earlier(folder: Path) -> list[Member]:
    """Operators, nodes and devices of earlier runs, by their files in the folder."""
    import yaml

    from fogctl.fleet import roster

    file, found = folder / COORDINATOR_FILE, []
    roles = roster.recorded(file.read_text(encoding="utf-8"), "operators") if file.exists() else {}
    for path in sorted(folder.glob("*.yaml")):
        said = yaml.safe_load(path.read_text(encoding="utf-8"))
        if name := said.get("user"):
            found.append(Member(name, "operator", role=roles.get(name, "admin")))
        elif name := said.get("node"):
            found.append(Member(name, "agent", said.get("tier", "edge"), said.get("site", "home")))
        elif name := said.get("device"):
            found.append(Member(name, "device", "thing", said.get("site", "home")))
    return found


def _operator(text: str) -> Member:
    from fog_common.errors import ConfigError
    from fog_common.ids import checked_id
    from fog_common.wire.api.trust import ROLES

    name, _, role = text.partition(":")
    if role and role not in ROLES:
        raise ConfigError(f"--operator {text}: role {role!r} is not one of {', '.join(ROLES)}")
    return Member(checked_id(name, "--operator"), "operator", role=role or "admin")


def _agent(text: str) -> Member:
    from fog_common.errors import ConfigError
    from fog_common.ids import CLOUD_SITE, TIERS, checked_id

    name, _, rest = text.partition(":")
    tier, _, site = rest.partition(":")
    checked_id(name, "--node")
    tier = tier or "edge"
    if tier not in TIERS:
        raise ConfigError(f"--node {text}: tier {tier!r} is not one of {', '.join(TIERS)}")
    return Member(name, "agent", tier, checked_id(site, "site") if site else CLOUD_SITE if tier == "cloud" else "home")


def _device(text: str) -> Member:
    from fog_common.ids import checked_id

    name, _, site = text.partition(":")
    return Member(checked_id(name, "--device"), "device", "thing", checked_id(site or "home", "site"))


def write(folder: Path, listen: str, fleet: str, members: list[Member]) -> dict[str, Any]:
    """Write all files; returns the data of --json. ConfigError, before any file is written, if two members share a name."""
    from fog_common.errors import ConfigError
    from fogctl.fleet import mosquitto

    host, port = mosquitto.listen_address(listen)
    names = [member.name for member in members]
    if twice := sorted({name for name in names if names.count(name) > 1}):
        raise ConfigError(f"{twice[0]!r} is named twice; operators, nodes, devices and the coordinator each need a name of their own")
    folder = folder.expanduser().resolve()
    for member in members:
        for kind in ("agent", "operator") if member.kind == "device" else ("device",):
            if (other := folder / Member(member.name, kind).file).exists():
                raise ConfigError(f"{member.name!r} is in use already ({other}); a device needs a name of its own")
    folder.mkdir(parents=True, exist_ok=True)
    _enterable(folder)
    passwords, acl, conf = folder / "passwords", folder / "acl", folder / "mosquitto.conf"
    users = mosquitto.parse_password_file(passwords.read_text()) if passwords.exists() else {}
    new = [member for member in members if member.name not in users or not (folder / member.file).exists()]
    address = mosquitto.reachable(host)
    for member in new:
        secret = mosquitto.password()
        users[member.name] = mosquitto.hashed(secret)
        _private(folder / member.file, _configuration(member, fleet, address, port, secret))
    unrecorded = _record(folder, members)
    operators = sorted(user for user in users if (folder / Member(user, "operator").file).exists())
    devices = sorted(user for user in users if (folder / Member(user, "device").file).exists())
    agents = sorted(users.keys() - {*operators, *devices, "coordinator"})
    _private(passwords, mosquitto.password_file(users), for_broker=True)
    _private(acl, mosquitto.access_list(fleet, agents, operators, devices), for_broker=True)
    _private(conf, mosquitto.configuration(host, port, str(passwords), str(acl)), for_broker=True)
    return {
        "folder": str(folder),
        "start": [_program(), "-c", str(conf)],
        "broker": f"[{address}]:{port}" if ":" in address else f"{address}:{port}",
        "fleet": fleet,
        "members": [
            {"name": m.name, "kind": m.kind, "tier": m.tier, "site": m.site, "role": m.role, "file": str(folder / m.file), "new": m in new}
            for m in members
        ],
        "unrecorded": unrecorded,
    }


def _record(folder: Path, members: list[Member]) -> dict[str, dict[str, str]]:
    """Tell the coordinator's file who its nodes and operators are; returns the entries for which it has no place, by section."""
    from fogctl.fleet import roster

    file, unrecorded = folder / COORDINATOR_FILE, {}
    before = text = file.read_text(encoding="utf-8")
    for section, kinds in (("nodes", ("agent", "device")), ("operators", ("operator",))):
        text, left = roster.entered(text, section, {member.name: _entry(member) for member in members if member.kind in kinds})
        if left and not roster.recorded(text, section):  # with the section, who is not in it may do nothing any more
            left = {member.name: _entry(member) for member in [*_earlier(folder), *members] if member.kind in kinds}
        if left:
            unrecorded[section] = left
    if text != before:
        _private(file, text)
    return unrecorded


def _entry(member: Member) -> str:
    from fogctl.fleet import roster

    if member.kind == "operator":
        return member.role or "admin"
    return f"{{tier: {member.tier}, site: {roster.word(member.site)}{', device: true' if member.kind == 'device' else ''}}}"


def _configuration(member: Member, fleet: str, host: str, port: int, secret: str) -> str:
    """The member's YAML file with its password, so that a single file is copied."""
    from fogctl.fleet import roster

    name, fleet = roster.word(member.name), f"fleet: {roster.word(fleet)}\n"
    broker = f'broker: {{host: "{host}", port: {port}, username: {name}, password: "{secret}"}}\n'
    match member.kind:
        case "agent":
            return f"node: {name}\ntier: {member.tier}\nsite: {roster.word(member.site)}\n{fleet}{broker}"
        case "device":
            return f"device: {name}\nsite: {roster.word(member.site)}\n{fleet}{broker}"
        case "operator":
            return f"user: {name}\n{fleet}{broker}"
        case _:
            return roster.begun(f"{fleet}{broker}")


def _private(path: Path, text: str, for_broker: bool = False) -> None:
    """Write a file that only its owner may read, whole or not at all. for_broker: root makes mosquitto's user the owner, because the broker runs
    as that user."""
    draft = path.with_name(path.name + ".new")
    draft.unlink(missing_ok=True)
    with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as file:
        file.write(text)
    if for_broker and os.geteuid() == 0:
        import pwd

        try:
            owner = pwd.getpwnam("mosquitto")
        except KeyError:
            pass
        else:
            os.chown(draft, owner.pw_uid, owner.pw_gid)
    draft.replace(path)


def _program() -> str:
    """The command for mosquitto on this machine; Debian installs it outside a user's PATH."""
    import shutil

    from fogctl.fleet.broker import find_mosquitto

    return "mosquitto" if shutil.which("mosquitto") else find_mosquitto() or "mosquitto"


def _enterable(folder: Path) -> None:
    """ConfigError, as root, if mosquitto's own user cannot enter the folder: mosquitto changes to it before it reads password file and ACL."""
    if os.geteuid() != 0:
        return
    from fog_common.errors import ConfigError

    if closed := [place for place in (folder, *folder.parents) if not place.stat().st_mode & 0o001]:
        raise ConfigError(f"{closed[-1]} is closed to mosquitto's own user, as which a broker started by root runs; choose --out /etc/foglearn")


def _instructions(written: dict[str, Any]) -> list[str]:
    """The commands for each machine, in their order."""
    from fogctl.fleet import roster

    files = {member["name"]: shlex.quote(member["file"]) for member in written["members"]}
    again = "" if written["members"][0]["new"] else "; one that runs already needs a restart, and its clients come back by themselves"
    lines = [f"# on this machine: the broker{again}", shlex.join(written["start"]), "", "# on this machine, in other terminals"]
    for member in written["members"]:
        if member["kind"] == "coordinator":
            lines.append(f"fog-coordinator run --config {files[member['name']]}")
        elif member["tier"] == "cloud":
            lines.append(f"fog-agent run --config {files[member['name']]}")
    for member in written["members"]:
        if member["kind"] == "operator":
            lines += [
                "",
                f"# operator {member['name']}, who may {MAY[member['role'] or 'admin']}",
                f"mkdir -p ~/.config/foglearn && cp {files[member['name']]} ~/.config/foglearn/fogctl.yaml",
            ]
            lines += ["fogctl doctor"]
    for member in written["members"]:
        if member["kind"] == "agent" and member["tier"] != "cloud":
            lines += ["", f"# node {member['name']} ({member['tier']}, site {member['site']}): its file goes there"]
            lines += [f"scp {files[member['name']]} {member['name']}:", f"# on {member['name']}: the agent"]
            lines += [f"fog-agent run --config ~/{Path(member['file']).name}"]
    for member in written["members"]:
        if member["kind"] == "device":
            lines += ["", f"# device {member['name']} (site {member['site']}): its user and password are in {member['file']}"]
            lines += [f"#{line}" for line in topic_lines(written["fleet"], member["name"], member["site"])]
    coordinator, *others = written["members"]
    newcomers = [member for member in others if member["new"]]
    if written["unrecorded"]:
        lines += ["", f"# {coordinator['file']} lacks these lines; add them, and restart the coordinator (docs/coordinator.md says what they change)"]
        for section, entries in written["unrecorded"].items():
            lines += [f"{section}:", *(f"  {line}" for line in roster.listed(entries))]
    elif newcomers and not coordinator["new"]:
        people = any(member["kind"] == "operator" for member in newcomers)
        lines += ["", f"# a coordinator that runs already: restart it{'' if people else ', or admit the new ones at once'}"]
        if not people:
            for member in newcomers:
                verb = f"device add {member['name']}" if member["kind"] == "device" else f"node set {member['name']} --tier {member['tier']}"
                lines.append(f"fogctl {verb} --site {member['site']}")
    if not any(member["kind"] == "agent" and member["tier"] != "cloud" for member in written["members"]):
        lines += ["", "# no node was named: run this again with --node NAME for each machine that trains"]
    return lines
