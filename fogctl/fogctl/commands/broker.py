"""`fogctl broker init`: write the files for a broker on the local network and its users, and print the commands for each machine."""

from __future__ import annotations

import os
import shlex
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from fog_common.errors import ConfigError
from fog_common.ids import CLOUD_SITE, TIERS, checked_id
from fog_common.wire.api.access_control import ROLES
from fog_common.wire.api.requests import ReadRevoked
from fog_common.wire.topics import ALL_SITES
from fogctl.commands.devices import topic_lines
from fogctl.session import Session, command

if TYPE_CHECKING:
    from foglearn.fleet.broker_folder import Member

app = typer.Typer(no_args_is_help=True, help="Set up an MQTT broker for a local network.")

MAY: Final = {"read": "see everything", "submit": "submit jobs and end them", "admin": "do everything"}
"""Role of an operator -> what it is for."""


@command(app, "init", connects=False)
def init(
    session: Session,
    listen: Annotated[
        str,
        typer.Option(
            metavar="ADDRESS[:PORT]",
            help="Address on which the broker listens: this machine's address on the network, or 0.0.0.0 for all interfaces.",
        ),
    ] = "",
    out: Annotated[Path | None, typer.Option(metavar="DIR", help="Folder for the files. It is created if needed.")] = None,
    install: Annotated[
        bool,
        typer.Option(
            "--install", help="Write to /etc/foglearn, start the broker, the coordinator and the cloud agent as services, and configure your fogctl."
        ),
    ] = False,
    node: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME[:TIER[:SITE]]", help="Create a node's key here, for a machine that cannot use `fogctl enroll`. Repeatable."),
    ] = None,
    operator: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME[:ROLE]",
            help="Add an operator with the role read, submit or admin (the default). Repeatable. Without it, one admin called operator is added.",
        ),
    ] = None,
    device: Annotated[
        list[str] | None, typer.Option(metavar="NAME[:SITE]", help="Add a device that may send requests to served models. Repeatable.")
    ] = None,
    site: Annotated[
        list[str] | None, typer.Option(metavar="NAME:ADDRESS", help="Add a site that has its own broker, bridged to this one. Repeatable.")
    ] = None,
    fleet: Annotated[str | None, typer.Option(help="Name of the fleet on this broker (default: that of the earlier run, otherwise main).")] = None,
    address: Annotated[
        list[str] | None,
        typer.Option(metavar="HOST", help="Host name or address by which others reach this machine, if it differs from --listen. Repeatable."),
    ] = None,
    password_port: Annotated[
        int,
        typer.Option(
            min=0,
            max=65_535,
            metavar="PORT",
            show_default=False,
            help="Port on which devices and enrolling nodes log in with a password (default: the port after that of --listen).",
        ),
    ] = 0,
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Listen without TLS on --listen, and give new users passwords for that listener.")
    ] = False,
    close_plain: Annotated[
        bool, typer.Option("--close-plain", help="Remove the listener without TLS. Use this once all nodes have certificates.")
    ] = False,
    rabbitmq: Annotated[
        str, typer.Option(metavar="A,B,C", help="Write the files for a RabbitMQ cluster on these machines, in place of --listen and mosquitto.")
    ] = "",
) -> None:
    """Create a CA, a mosquitto configuration with TLS, and the files for the coordinator, the operators and a cloud node.

    The cloud node is called cloud-1 unless --node names another. Run the command again to add users; existing users keep their keys and passwords.

    In a folder that was set up without TLS, the command adds TLS. The old listener stays open until you pass --close-plain.
    """
    from foglearn.fleet.broker_folder import COORDINATOR_FILE, DEFAULT_FLEET, Member, Plain, cluster_in, fleet_in, members_in, write

    if insecure and close_plain:
        raise ConfigError("--insecure opens the listener that --close-plain removes; give one of them")
    if rabbitmq and (listen or install):
        raise ConfigError("--rabbitmq takes the place of --listen, and installs nothing; give --out DIR, and run the commands that it prints")
    out = _folder(out, install)
    hosts: list[str] = []
    if not listen:
        from foglearn.fleet.rabbitmq import cluster

        if install or not (rabbitmq := rabbitmq or ",".join(cluster_in(out))):
            raise ConfigError("give --listen ADDRESS for mosquitto on this machine, or --rabbitmq A,B,C with --out for a cluster")
        hosts, port = cluster(rabbitmq)
        listen = f"{hosts[0]}:{port}" if port else hosts[0]
    fleet = checked_id(fleet_in(out) or DEFAULT_FLEET if fleet is None else fleet, "--fleet")
    agents, operators, earlier = [_agent(text) for text in node or []], [_operator(text) for text in operator or []], members_in(out)
    if not any(agent.tier == "cloud" for agent in agents):
        agents += [member for member in earlier if member.tier == "cloud"] or [Member("cloud-1", "node", "cloud", "cloud")]
    operators = operators or [member for member in earlier if member.role]
    if not operators and any(member.kind == "operator" for member in earlier):
        raise ConfigError(f"{out / COORDINATOR_FILE} lists none of the earlier operators under `operators:`; name one with --operator NAME[:ROLE]")
    operators = operators or [_operator("operator")]
    members = [Member("coordinator", "coordinator"), *operators, *agents, *map(_device, device or [])]
    if not hosts:
        _enterable(out)
    plain: Plain = "open" if insecure else "close" if close_plain else "keep"
    written = write(
        out,
        listen,
        fleet,
        members,
        plain=plain,
        password_port=password_port,
        addresses=address or (),
        sites=dict(map(_site, site or [])),
        hosts=hosts,
    )
    written["start"] = [_program(), "-c", written.pop("conf")]
    if hosts:
        written |= {"start": ["rabbitmq-server"], "apparmor": []}
    elif install:
        written["installed"] = _install(out, members)
    else:
        written["apparmor"] = _confinement(out)
    session.out.result(written, _instructions(written), wrap=False)


@command(app, "crl")
def crl(
    session: Session, out: Annotated[Path, typer.Argument(metavar="FILE", help="File to write, such as revoked.crl next to mosquitto.conf.")]
) -> None:
    """Write the certificate revocation list, for brokers whose users the coordinator cannot manage."""
    from fog_common.system.credentials import write_whole

    body = session.ask(ReadRevoked())
    try:
        write_whole(out, body.pem, secret=False)
        out.chmod(0o644)
    except OSError as error:
        raise ConfigError(f"cannot write {out}: {error.strerror}") from None
    lines = [
        (
            f"{out}: certificates of {', '.join(body.nodes) or 'no node'}; a broker that has read this file (mosquitto: kill -HUP) refuses their "
            "next connection"
        )
    ]
    session.out.result(body, lines + ([f"no certificate is known for {', '.join(body.unknown)}"] if body.unknown else []))


def _folder(out: Path | None, install: bool) -> Path:
    if install:
        from foglearn.fleet.services import FOLDER, check_machine

        check_machine(out.expanduser().resolve() if out is not None else FOLDER)
        return FOLDER
    if out is None:
        raise ConfigError("give --out DIR for the files, or --install for services on this machine")
    return out.expanduser().resolve()


def _install(folder: Path, members: list[Member]) -> list[str]:
    """The first cloud node runs on this machine, and the first operator is the caller."""
    from foglearn.fleet.services import equip_caller, start_services

    cloud = next(member for member in members if member.tier == "cloud")
    operator = next(member for member in members if member.kind == "operator")
    return [*start_services(folder / cloud.file), equip_caller(folder / operator.file)]


def _confinement(folder: Path) -> list[str]:
    """What to do before mosquitto can use the folder; [] unless AppArmor keeps it out."""
    from foglearn.fleet import apparmor
    from foglearn.fleet.broker import find_mosquitto
    from foglearn.fleet.mosquitto import find_plugin

    rules = apparmor.fleet_rules(folder, find_plugin(find_mosquitto()))
    if (profile := apparmor.profile()) is None or profile.has(rules):
        return []
    return [f"AppArmor confines mosquitto on this machine: first add these lines {profile.remedy}", *(f"  {rule}" for rule in rules)]


def _operator(text: str) -> Member:
    from foglearn.fleet.broker_folder import Member

    name, _, role = text.partition(":")
    if role and role not in ROLES:
        raise ConfigError(f"--operator {text}: role {role!r} is not one of {', '.join(ROLES)}")
    return Member(checked_id(name, "--operator"), "operator", role=role or "admin")


def _agent(text: str) -> Member:
    from foglearn.fleet.broker_folder import Member

    name, _, rest = text.partition(":")
    tier, _, site = rest.partition(":")
    checked_id(name, "--node")
    tier = tier or "edge"
    if tier not in TIERS:
        raise ConfigError(f"--node {text}: tier {tier!r} is not one of {', '.join(TIERS)}")
    return Member(name, "node", tier, checked_id(site, "site") if site else CLOUD_SITE if tier == "cloud" else "home")


def _site(text: str) -> tuple[str, str]:
    name, _, address = text.partition(":")
    if not address or name in (CLOUD_SITE, ALL_SITES):
        raise ConfigError(f"--site {text}: expected a site other than {CLOUD_SITE} and {ALL_SITES}, and its broker's address, such as hall:10.1.0.5")
    return checked_id(name, "--site"), address


def _device(text: str) -> Member:
    from foglearn.fleet.broker_folder import Member

    name, _, site = text.partition(":")
    return Member(checked_id(name, "--device"), "device", "thing", checked_id(site or "home", "site"))


def _program() -> str:
    """The command for mosquitto on this machine; Debian installs it outside a user's PATH."""
    from foglearn.fleet.broker import find_mosquitto

    return "mosquitto" if shutil.which("mosquitto") else find_mosquitto() or "mosquitto"


def _enterable(folder: Path) -> None:
    """ConfigError, as root, if mosquitto's own user cannot enter the folder: mosquitto changes to it before it reads password file and ACL."""
    if os.geteuid() != 0:
        return
    if closed := [place for place in (folder, *folder.parents) if place.exists() and not place.stat().st_mode & 0o001]:
        raise ConfigError(
            f"{closed[-1]} cannot be read by the user mosquitto, which a broker switches to when root starts it; choose --out /etc/foglearn"
        )


def _instructions(written: dict[str, Any]) -> list[str]:
    """The commands for each machine, in their order."""
    from foglearn.fleet import config_edits

    files = {member["name"]: shlex.quote(member["file"]) for member in written["members"]}
    needs = {member["name"]: shlex.join(member["needs"]) for member in written["members"]}
    lines = [f"# {line}" for line in written.get("installed", ())] or _starts(written, files)
    for member in written["members"]:
        if member["kind"] == "operator" and "installed" in written:
            lines += [f"# operator {member['name']}, who may {MAY[member['role'] or 'admin']}: {files[member['name']]} {needs[member['name']]}"]
        elif member["kind"] == "operator":
            lines += [
                "",
                f"# operator {member['name']}, who may {MAY[member['role'] or 'admin']}",
                f"mkdir -p ~/.config/foglearn && cp {files[member['name']]} ~/.config/foglearn/fogctl.yaml",
            ]
            if needs[member["name"]]:
                lines[-1] += f" && cp {needs[member['name']]} ~/.config/foglearn/"
            lines += ["fogctl doctor"]
    for member in written["members"]:
        if member["kind"] == "node" and member["tier"] != "cloud":
            lines += ["", f"# node {member['name']} ({member['tier']}, site {member['site']}): copy it there"]
            lines += [f"scp {shlex.join([member['file'], *member['needs']])} {member['name']}:", f"# on {member['name']}: the agent"]
            lines += [f"fog-agent run --config ~/{Path(member['file']).name}"]
    for member in written["members"]:
        if member["kind"] == "device":
            lines += ["", f"# device {member['name']} (site {member['site']}): its port, user and password are in {member['file']}"]
            lines += [f"#{line}" for line in topic_lines(written["fleet"], member["name"], member["site"])]
    coordinator, *others = written["members"]
    newcomers = [member for member in others if member["new"]]
    if written["unrecorded"]:
        lines += [
            "",
            f"# {coordinator['file']} lacks these lines; add them, and restart the coordinator (see `fogctl docs coordinator`)",
        ]
        for section, entries in written["unrecorded"].items():
            lines += [f"{section}:", *(f"  {line}" for line in config_edits.listed(entries))]
    elif newcomers and not coordinator["new"] and "installed" not in written:
        people = any(member["kind"] == "operator" or (member["kind"] == "device" and written["rabbitmq"]) for member in newcomers)
        lines += ["", f"# if the coordinator is already running, restart it{'' if people else ', or admit the new ones at once'}"]
        if not people:
            for member in newcomers:
                verb = f"device add {member['name']}" if member["kind"] == "device" else f"node set {member['name']} --tier {member['tier']}"
                lines.append(f"fogctl {verb} --site {member['site']}")
    for name in written["removed"]:
        lines += ["", f"# {name} is not under `operators:` in {coordinator['file']}, and has no rights; --operator {name}:ROLE would restore them"]
    return [*lines, *_next_steps(written)]


def _starts(written: dict[str, Any], files: dict[str, str]) -> list[str]:
    again = "" if written["members"][0]["new"] else "; if it is already running, restart it, and its clients will reconnect"
    lines = [f"# {line}" for line in written["apparmor"]]
    lines += _cluster_starts(written["rabbitmq"]) or [f"# on this machine: the broker{again}", shlex.join(written["start"]), ""]
    lines += ["# on this machine, in other terminals"]
    for member in written["members"]:
        if member["kind"] == "coordinator":
            lines.append(f"fog-coordinator run --config {files[member['name']]}")
        elif member["tier"] == "cloud":
            lines.append(f"fog-agent run --config {files[member['name']]}")
    return lines


def _cluster_starts(nodes: list[dict[str, str]]) -> list[str]:
    lines = []
    for node in nodes:
        host, name = node["host"], Path(node["folder"]).name
        lines += [
            f"scp -r {shlex.quote(node['folder'])} {host}:",
            f"# on {host}, unless its node runs already (see `fogctl docs cluster`)",
            "sudo systemctl stop rabbitmq-server",
            f"sudo install -o rabbitmq -m 600 -t /etc/rabbitmq {name}/*",
            f"sudo install -o rabbitmq -m 400 {name}/erlang.cookie /var/lib/rabbitmq/.erlang.cookie",
            "sudo systemctl start --no-block rabbitmq-server",
            "",
        ]
    return lines


def _next_steps(written: dict[str, Any]) -> list[str]:
    from foglearn.fleet.site_folder import SITE_FOLDER

    ports, lines = written["ports"], []
    if written["missing_plugin"]:
        lines += ["", f"# {written['missing_plugin']} is missing: install mosquitto 2 with its plugin for dynamic security, and run this again"]
    for site in written["sites"]:
        lines += ["", f"# site {site['site']}: its nodes name {site['host']} as broker.host"]
        lines += [f"scp -r {shlex.quote(site['folder'])} {site['host']}:", f"# on {site['host']}: the site's broker"]
        lines += [
            f"sudo install -D -o mosquitto -m 600 -t {SITE_FOLDER} {Path(site['folder']).name}/*",
            f"sudo mosquitto -c {SITE_FOLDER}/mosquitto.conf",
        ]
    if written["upgraded"] and "installed" not in written:
        lines += ["", f"# now with certificates: {', '.join(written['upgraded'])}; restart the broker first, then these"]
    if written["unsealed"]:
        files = ", ".join(written["unsealed"])
        lines += [
            "",
            f"# when the jobs that are not sealed have ended: remove `insecure: true` from {files} and the other nodes' files, and restart them",
        ]
    if ports["plain"]:
        step = "when all nodes have certificates, run this again with --close-plain" if ports["certificates"] else "without --insecure it gets TLS"
        lines += ["", f"# port {ports['plain']} is plain text, and jobs are not sealed; {step}"]
    if ports["certificates"]:
        lines += ["", "# each further node: `fogctl enroll NAME --tier edge --site home` prints the line to type there"]
    return lines
