"""`fogctl broker` sets up an MQTT broker for a fleet on a local network.

`init` writes the files for the broker and its users, and prints the commands to run on each machine. A "member" is any
user of the broker: the coordinator, an operator, a node or a device.
"""

from __future__ import annotations

import os
import shlex
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import typer

from fog_common.errors import ConfigError, explain_os_error
from fog_common.grouping import grouped
from fog_common.ids import CLOUD_SITE, TIERS, validate_id
from fog_common.wire.api.access_control import OPERATOR_ROLES
from fog_common.wire.api.requests import ReadRevocationList
from fog_common.wire.topics import ALL_SITES
from fogctl.commands.devices import topic_lines
from fogctl.session import Session, argument, command, option, switch

if TYPE_CHECKING:
    from foglearn.fleet.broker_folder import Member

app = typer.Typer(no_args_is_help=True, help="Set up an MQTT broker for a local network.")

ROLE_DESCRIPTIONS: Final = {"read": "see everything", "submit": "submit jobs and end them", "admin": "do everything"}
"""Maps an operator's role to what it allows."""


@command(app, "init", connects=False)
def init(
    session: Session,
    listen: str = option(
        "",
        "Address on which the broker listens: this machine's address on the network, or 0.0.0.0 for all interfaces.",
        "ADDRESS[:PORT]",
    ),
    out: Path | None = option(None, "Folder for the files. It is created if needed.", "DIR"),
    install: bool = switch(
        "Write to /etc/foglearn, start the broker, the coordinator and the cloud agent as services, "
        "and configure your fogctl."
    ),
    node: list[str] | None = option(
        None,
        "Create a node's key here, for a machine that cannot use `fogctl enroll`. Repeatable.",
        "NAME[:TIER[:SITE]]",
    ),
    operator: list[str] | None = option(
        None,
        "Add an operator with the role read (the default), submit or admin. Repeatable. "
        "Without it, one admin called operator is added.",
        "NAME[:ROLE]",
    ),
    device: list[str] | None = option(
        None, "Add a device that may send requests to served models. Repeatable.", "NAME[:SITE]"
    ),
    site: list[str] | None = option(
        None, "Add a site that has its own broker, bridged to this one. Repeatable.", "NAME:ADDRESS"
    ),
    fleet: str | None = option(
        None, "Name of the fleet on this broker (default: that of the earlier run, otherwise main)."
    ),
    address: list[str] | None = option(
        None,
        "Host name or address by which others reach this machine, if it differs from --listen. Repeatable.",
        "HOST",
    ),
    password_port: int = option(
        0,
        "Port on which devices and enrolling nodes log in with a password (default: the port after that of --listen).",
        "PORT",
        min=0,
        max=65_535,
        show_default=False,
    ),
    insecure: bool = switch("Listen without TLS on --listen, and give new users passwords for that listener."),
    close_plain: bool = switch("Remove the listener without TLS. Use this once all nodes have certificates."),
    rabbitmq: str = option(
        "", "Write the files for a RabbitMQ cluster on these machines, in place of --listen and mosquitto.", "A,B,C"
    ),
) -> None:
    """Create a CA, a mosquitto configuration with TLS, and the files for the coordinator, the operators and a cloud node.

    The cloud node is called cloud-1 unless --node names another. Run the command again to add users; existing users keep their keys and passwords.

    In a folder that was set up without TLS, the command adds TLS. The old listener stays open until you pass --close-plain.
    """
    from foglearn.fleet.broker_folder import (
        COORDINATOR_FILE,
        DEFAULT_FLEET,
        Member,
        cluster_in,
        fleet_in,
        members_in,
        write_fleet_folder,
    )

    if insecure and close_plain:
        raise ConfigError("--insecure opens the listener that --close-plain removes; give one of them")
    if rabbitmq and (listen or install):
        raise ConfigError(
            "--rabbitmq takes the place of --listen, and installs nothing; "
            "give --out DIR, and run the commands that it prints"
        )
    out = _output_folder(out, install)
    cluster_hosts: list[str] = []
    if not listen:
        from foglearn.fleet.rabbitmq import parse_cluster

        if not install and not rabbitmq:
            rabbitmq = ",".join(cluster_in(out))  # the cluster of an earlier run, if there was one
        if install or not rabbitmq:
            raise ConfigError(
                "give --listen ADDRESS for mosquitto on this machine, or --rabbitmq A,B,C with --out for a cluster"
            )
        cluster_hosts, port = parse_cluster(rabbitmq)
        listen = f"{cluster_hosts[0]}:{port}" if port else cluster_hosts[0]
    if fleet is None:
        fleet = fleet_in(out) or DEFAULT_FLEET
    fleet = validate_id(fleet, "--fleet")
    nodes = [_parse_node(text) for text in node or []]
    existing_members = members_in(out)
    roles = {member.name: member.role for member in existing_members if member.kind == "operator"}
    operators = [_parse_operator(text, roles) for text in operator or []]
    if operator and not roles and ":" not in operator[0] and not any(each.role == "admin" for each in operators):
        raise ConfigError(f"a new fleet needs somebody to run it; give a role, as in --operator {operator[0]}:admin")
    if not any(member.tier == "cloud" for member in nodes):
        existing_cloud_nodes = [member for member in existing_members if member.tier == "cloud"]
        nodes += existing_cloud_nodes or [Member("cloud-1", "node", "cloud", "cloud")]
    # Only operators have a role, and one whom the coordinator's configuration no longer admits has none.
    operators = operators or [member for member in existing_members if member.role]
    if not operators and roles:
        raise ConfigError(
            f"{out / COORDINATOR_FILE} lists none of the earlier operators under `operators:`; "
            "name one with --operator NAME[:ROLE]"
        )
    operators = operators or [Member("operator", "operator", role="admin")]
    members = [Member("coordinator", "coordinator"), *operators, *nodes, *map(_parse_device, device or [])]
    if not cluster_hosts:
        _check_mosquitto_can_enter(out)
    setup = write_fleet_folder(
        out,
        listen,
        fleet,
        members,
        plaintext="open" if insecure else "close" if close_plain else "keep",
        password_port=password_port,
        addresses=address or (),
        sites=dict(map(_parse_site, site or [])),
        hosts=cluster_hosts,
    )
    setup["start"] = [_mosquitto_command(), "-c", setup.pop("conf")]
    if cluster_hosts:
        setup |= {"start": ["rabbitmq-server"], "apparmor": []}
    elif install:
        setup["installed"] = _install_services(out, members)
    else:
        setup["apparmor"] = _apparmor_instructions(out)
    session.out.result(setup, [*_setup_instructions(setup), *_revoked_operator_lines(out, members)], wrap=False)


def _revoked_operator_lines(folder: Path, members: list[Member]) -> list[str]:
    from foglearn.fleet.blocked_users import blocked_users

    blocked = blocked_users(folder.expanduser())
    names = [member.name for member in members if member.kind == "operator" and member.name in blocked]
    return [f"# {name} is revoked, and these files do not change that; give --operator another name" for name in names]


@command(app, "crl")
def crl(
    session: Session,
    out: Path = argument("FILE", "File to write, such as revoked.crl next to mosquitto.conf."),
) -> None:
    """Write the certificate revocation list, for brokers whose users the coordinator cannot manage."""
    from fog_common.system.credentials import write_text_atomically
    from foglearn.fleet.ca_folder import CaFolder, revoked_serials

    reply = session.ask(ReadRevocationList())
    pem = reply.pem
    if (folder := CaFolder(out.parent)).is_changing:
        # The broker needs a list of each CA, but the coordinator knows the new one only after its restart.
        pem = folder.new.revocation_list(revoked_serials(pem))
    with explain_os_error(f"cannot write {out}"):
        write_text_atomically(out, pem, secret=False)
        out.chmod(0o644)
    lines = [
        (
            f"{out}: certificates of {', '.join(reply.nodes) or 'nobody'}; "
            "a broker that has read this file (mosquitto: kill -HUP) refuses their next connection"
        )
    ]
    if reply.unknown:
        lines.append(f"no certificate is known for {', '.join(reply.unknown)}")
    session.out.result(reply, lines)


def _output_folder(out: Path | None, install: bool) -> Path:
    if install:
        from foglearn.fleet.services import FOLDER, check_machine

        check_machine(out.expanduser().resolve() if out is not None else FOLDER)
        return FOLDER
    if out is None:
        raise ConfigError("give --out DIR for the files, or --install for services on this machine")
    return out.expanduser().resolve()


def _install_services(folder: Path, members: list[Member]) -> list[str]:
    """Start the services on this machine, and return lines that say what was done.

    The first cloud node runs here, and the first operator is taken to be the person who runs the command.
    """
    from foglearn.fleet.services import install_operator_files, start_services

    cloud_node = next(member for member in members if member.tier == "cloud")
    operator = next(member for member in members if member.kind == "operator")
    return [*start_services(folder / cloud_node.file), install_operator_files(folder / operator.file)]


def _apparmor_instructions(folder: Path) -> list[str]:
    """Return the steps that let mosquitto use the folder, or an empty list if AppArmor does not keep it out."""
    from foglearn.fleet import apparmor
    from foglearn.fleet.broker import find_mosquitto
    from foglearn.fleet.mosquitto import find_plugin

    rules = apparmor.fleet_rules(folder, find_plugin(find_mosquitto()))
    if (profile := apparmor.find_profile()) is None or profile.has_rules(rules):
        return []
    return [
        f"AppArmor confines mosquitto on this machine: first add these lines {profile.remedy}",
        *(f"  {rule}" for rule in rules),
    ]


def _parse_operator(text: str, roles: dict[str, str]) -> Member:
    """Without a role, an operator keeps the one in `roles`, and a new one may read."""
    from foglearn.fleet.broker_folder import Member

    name, _, role = text.partition(":")
    if role and role not in OPERATOR_ROLES:
        raise ConfigError(f"--operator {text}: role {role!r} is not one of {', '.join(OPERATOR_ROLES)}")
    if role and roles.get(name) and roles[name] != role:
        raise ConfigError(
            f"--operator {text}: {name} has the role {roles[name]}; change it under `operators:` in coordinator.yaml"
        )
    return Member(validate_id(name, "--operator"), "operator", role=role or roles.get(name) or "read")


def _parse_node(text: str) -> Member:
    from foglearn.fleet.broker_folder import Member

    name, _, rest = text.partition(":")
    tier, _, site = rest.partition(":")
    validate_id(name, "--node")
    tier = tier or "edge"
    if tier not in TIERS:
        raise ConfigError(f"--node {text}: tier {tier!r} is not one of {', '.join(TIERS)}")
    default_site = CLOUD_SITE if tier == "cloud" else "home"
    return Member(name, "node", tier, validate_id(site, "site") if site else default_site)


def _parse_site(text: str) -> tuple[str, str]:
    name, _, address = text.partition(":")
    if not address or name in (CLOUD_SITE, ALL_SITES):
        raise ConfigError(
            f"--site {text}: expected a site other than {CLOUD_SITE} and {ALL_SITES}, and its broker's address, "
            "such as hall:10.1.0.5"
        )
    return validate_id(name, "--site"), address


def _parse_device(text: str) -> Member:
    from foglearn.fleet.broker_folder import Member

    name, _, site = text.partition(":")
    return Member(validate_id(name, "--device"), "device", "thing", validate_id(site or "home", "site"))


def _mosquitto_command() -> str:
    """Return the command that starts mosquitto here. Debian installs it outside an ordinary user's PATH."""
    from foglearn.fleet.broker import find_mosquitto

    if shutil.which("mosquitto"):
        return "mosquitto"
    return find_mosquitto() or "mosquitto"


def _check_mosquitto_can_enter(folder: Path) -> None:
    """Raise ConfigError if this process runs as root and the user `mosquitto` cannot enter the folder.

    A broker that root starts switches to that user before it reads the password file and the ACL.
    """
    if os.geteuid() != 0:
        return
    inaccessible = [
        path for path in (folder, *folder.parents) if path.exists() and not path.stat().st_mode & stat.S_IXOTH
    ]
    if inaccessible:
        raise ConfigError(
            f"{inaccessible[-1]} cannot be read by the user mosquitto, "
            "which a broker switches to when root starts it; choose --out /etc/foglearn"
        )


def _setup_instructions(setup: dict[str, Any]) -> Iterator[str]:
    """Yield the shell commands for each machine, in the order in which they should be run.

    `setup` describes what was written, and is also the output of --json. Its less obvious keys are:

    - `members`: the coordinator first. Each has its configuration `file`, the other files that it `needs`, and
      whether this run created its credentials (`new`).
    - `start`: the command that starts the broker.
    - `installed`: what --install has done. It is absent without that option.
    - `unrecorded`: the entries that could not be added to the coordinator's configuration, by section.
    - `removed`: earlier operators whom that configuration no longer lists.
    - `upgraded`: the members that this run has moved from a password to a certificate.
    - `renewed`: the members whose certificates were past half of their life, and which this run has renewed.
    - `unsealed`: the files of nodes that still have `insecure: true`, although the listener without TLS is closed.
    - `missing_plugin`: the path of mosquitto's dynamic security plugin, if it is needed and not there.
    - `rabbitmq`: the servers of a RabbitMQ cluster, each with its `host` and `folder`.
    - `ports`: the port of each of the broker's listeners, or 0 if it is closed.
    """
    from foglearn.fleet import config_edits

    coordinator, *others = setup["members"]
    by_kind = grouped((member["kind"], member) for member in others)
    yield from [f"# {line}" for line in setup.get("installed", ())] or _start_instructions(setup)
    for member in by_kind.get("operator", ()):
        heading = f"# operator {member['name']}, who may {ROLE_DESCRIPTIONS[member['role']]}"
        config_file, extra_files = shlex.quote(member["file"]), shlex.join(member["needs"])
        if "installed" in setup:
            yield f"{heading}: {config_file} {extra_files}"
        else:
            copy_command = f"mkdir -p ~/.config/foglearn && cp {config_file} ~/.config/foglearn/fogctl.yaml"
            if extra_files:
                copy_command += f" && cp {extra_files} ~/.config/foglearn/"
            yield from ("", heading, copy_command, "fogctl doctor")
    for member in by_kind.get("node", ()):
        if member["tier"] != "cloud":
            name = member["name"]
            yield from ("", f"# node {name} ({member['tier']}, site {member['site']}): copy it there")
            yield f"scp {shlex.join([member['file'], *member['needs']])} {name}:"
            yield f"# on {name}: the agent"
            yield f"fog-agent run --config ~/{Path(member['file']).name}"
    for member in by_kind.get("device", ()):
        yield ""
        yield f"# device {member['name']} (site {member['site']}): its port, user and password are in {member['file']}"
        yield from (f"#{line}" for line in topic_lines(setup["fleet"], member["name"], member["site"]))
    new_members = [member for member in others if member["new"]]
    if setup["unrecorded"]:
        yield ""
        yield (
            f"# {coordinator['file']} lacks these lines; "
            "add them, and restart the coordinator (see `fogctl docs coordinator`)"
        )
        for section, entries in setup["unrecorded"].items():
            yield f"{section}:"
            yield from (f"  {line}" for line in config_edits.format_entries(entries))
    elif new_members and not coordinator["new"] and "installed" not in setup:
        needs_restart = any(
            member["kind"] == "operator" or (member["kind"] == "device" and setup["rabbitmq"]) for member in new_members
        )
        yield ""
        yield (
            "# if the coordinator is already running, "
            f"restart it{'' if needs_restart else ', or admit the new ones at once'}"
        )
        if not needs_restart:
            for member in new_members:
                if member["kind"] == "device":
                    admit_command = f"device add {member['name']}"
                else:
                    admit_command = f"node set {member['name']} --tier {member['tier']}"
                yield f"fogctl {admit_command} --site {member['site']}"
    for name in setup["removed"]:
        yield ""
        yield (
            f"# {name} is not under `operators:` in {coordinator['file']}, and has no rights; "
            f"--operator {name}:ROLE would restore them"
        )
    yield from _next_steps(setup)


def _start_instructions(setup: dict[str, Any]) -> Iterator[str]:
    coordinator, *others = setup["members"]
    restart_hint = (
        "" if coordinator["new"] else "; if it is already running, restart it, and its clients will reconnect"
    )
    yield from (f"# {line}" for line in setup["apparmor"])
    yield from _cluster_start_instructions(setup["rabbitmq"]) or (
        f"# on this machine: the broker{restart_hint}",
        shlex.join(setup["start"]),
        "",
    )
    yield "# on this machine, in other terminals"
    yield f"fog-coordinator run --config {shlex.quote(coordinator['file'])}"
    for member in others:
        if member["tier"] == "cloud":
            yield f"fog-agent run --config {shlex.quote(member['file'])}"


def _cluster_start_instructions(nodes: list[dict[str, str]]) -> list[str]:
    """Return the commands that start each server of a RabbitMQ cluster. With mosquitto there are none."""
    lines = []
    for server in nodes:
        host = server["host"]
        folder_name = Path(server["folder"]).name
        lines += [
            f"scp -r {shlex.quote(server['folder'])} {host}:",
            f"# on {host}, unless its node runs already (see `fogctl docs cluster`)",
            "sudo systemctl stop rabbitmq-server",
            f"sudo install -o rabbitmq -m 600 -t /etc/rabbitmq {folder_name}/*",
            f"sudo install -o rabbitmq -m 400 {folder_name}/erlang.cookie /var/lib/rabbitmq/.erlang.cookie",
            "sudo systemctl start --no-block rabbitmq-server",
            "",
        ]
    return lines


def _next_steps(setup: dict[str, Any]) -> Iterator[str]:
    from foglearn.fleet.site_folder import SITE_FOLDER

    ports = setup["ports"]
    if plugin := setup["missing_plugin"]:
        yield ""
        yield f"# {plugin} is missing: install mosquitto 2 with its plugin for dynamic security, and run this again"
    for site in setup["sites"]:
        host = site["host"]
        yield from ("", f"# site {site['site']}: its nodes name {host} as broker.host")
        yield f"scp -r {shlex.quote(site['folder'])} {host}:"
        yield f"# on {host}: the site's broker"
        yield f"sudo install -D -o mosquitto -m 600 -t {SITE_FOLDER} {Path(site['folder']).name}/*"
        yield f"sudo mosquitto -c {SITE_FOLDER}/mosquitto.conf"
    if setup["upgraded"] and "installed" not in setup:
        yield ""
        yield f"# now with certificates: {', '.join(setup['upgraded'])}; restart the broker first, then these"
    if setup["renewed"]:
        yield from ("", f"# renewed certificates: {', '.join(setup['renewed'])}")
        yield "# restart the coordinator if it is one of them; an operator on another machine needs the new .crt"
    if setup["unsealed"]:
        yield ""
        yield (
            "# when the jobs that are not sealed have ended: remove `insecure: true` "
            f"from {', '.join(setup['unsealed'])} and the other nodes' files, and restart them"
        )
    if ports["plain"]:
        if ports["certificates"]:
            advice = "when all nodes have certificates, run this again with --close-plain"
        else:
            advice = "without --insecure it gets TLS"
        yield from ("", f"# port {ports['plain']} is plain text, and jobs are not sealed; {advice}")
    if ports["certificates"]:
        yield ""
        yield "# each further node: `fogctl enroll NAME --tier edge --site home` prints the line to type there"
