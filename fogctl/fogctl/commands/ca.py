"""`fogctl ca` replaces the certificate authority (CA) of a running fleet.

`replace` and `finish` run on the server, in the folder of `fogctl broker init`. Between them, a node or an operator has
"moved" once it uses a certificate of the new CA.
"""

from __future__ import annotations

import contextlib
import dataclasses
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from fog_common.errors import ConfigError, Refused, Unreachable
from fog_common.wire.api.requests import ReadCaStatus
from fog_common.wire.text import format_duration
from fogctl.session import Session, command, switch

if TYPE_CHECKING:
    from fog_common.wire.api.authority import CaMember, CaStatus
    from foglearn.fleet.ca_change import CaChange

MAX_OPERATORS_TRIED: Final = 3
SERVER_FOLDER: Final = Path("/etc/foglearn")

app = typer.Typer(no_args_is_help=True, help="Replace the fleet's certificate authority (CA) while it runs.")
FolderOption = Annotated[Path, typer.Option("--dir", metavar="DIR", help="Folder that `fogctl broker init` wrote.")]


@command(app, "replace")
def replace(
    session: Session,
    folder: FolderOption = SERVER_FOLDER,
    force: bool = switch("Go on although a broker does not answer here."),
) -> None:
    """Create a new CA, and let the nodes move to it. The old one stays valid until `fogctl ca finish`.

    Run it on the server. It restarts the broker and the coordinator, or tells you to. It is safe to run it again.
    """
    with _open_change(session, folder, force) as change:
        steps = change.replace()
        _report(session, change, "replace", steps, [] if steps else _after_replace(change.files.path))


@command(app, "status")
def status(session: Session) -> None:
    """Show which nodes and operators have yet to move to the new CA."""
    reply = session.ask(ReadCaStatus())
    session.out.result(reply, status_lines(reply))


@command(app, "finish")
def finish(
    session: Session,
    folder: FolderOption = SERVER_FOLDER,
    force: bool = switch("Lock out those who have not moved, or go on although a broker does not answer."),
) -> None:
    """Make the fleet refuse all certificates of the old CA, and delete its key.

    Run it on the server. It restarts the broker and the coordinator, or tells you to. It is safe to run it again.
    """
    with _open_change(session, folder, force) as change:
        if not change.files.is_changing:
            _report(session, change, "finish", [], ["no change of CA is under way"])
            return
        steps = change.finish()
        _report(session, change, "finish", steps, [] if steps else _after_finish(change.files.path))


def status_lines(reply: CaStatus) -> list[str]:
    problems = [f"problem: {problem}" for problem in reply.problems]
    if not reply.old_ca:
        lines = [f"CA {reply.ca}; no change is under way", *problems]
        if reply.trusting_old_ca:
            lines.append(f"trusting the old CA until they are next online: {', '.join(reply.trusting_old_ca)}")
        return lines
    waiting_nodes = sum(member.kind == "node" for member in reply.waiting)
    node_count = len(reply.moved_nodes) + waiting_nodes
    operator_count = len(reply.moved_operators) + len(reply.waiting) - waiting_nodes
    lines = [
        f"CA {reply.ca} is replacing {reply.old_ca}",
        f"moved: {len(reply.moved_nodes)} of {node_count} nodes, "
        f"{len(reply.moved_operators)} of {operator_count} operators",
        *problems,
    ]
    for heading, members in (("not moved:", reply.waiting), ("by hand, before the finish:", reply.by_hand)):
        if members:
            lines += [heading, *(_member_line(member, reply.now) for member in members)]
    if not reply.waiting:
        lines.append("next, on the server: sudo fogctl ca finish")
    return lines


def _member_line(member: CaMember, now: float) -> str:
    away = "" if member.since is None else f" (last heard {format_duration(now - member.since)} ago)"
    return f"  {member.kind} {member.name} {member.reason}{away}"


@contextlib.contextmanager
def _open_change(session: Session, folder: Path, force: bool) -> Iterator[CaChange]:
    from foglearn.fleet.ca_change import CaChange, locked

    folder = folder.expanduser().resolve()
    with locked(folder):
        yield CaChange(folder, lambda: _read_status(session, folder), force)


def _read_status(session: Session, folder: Path) -> CaStatus:
    """Ask the coordinator as one of the folder's admins, since root has no configuration. Some may be revoked."""
    from foglearn.fleet.ca_change import admin_files

    if session.config:
        return session.ask(ReadCaStatus())
    errors: list[Refused | Unreachable] = []
    for file in admin_files(folder)[:MAX_OPERATORS_TRIED]:
        try:
            return dataclasses.replace(session, config=str(file)).ask(ReadCaStatus())
        except (Refused, Unreachable) as error:
            errors.append(error)
    if not errors:
        raise ConfigError(f"{folder} has no file of an operator with the role admin; name one with --config")
    raise type(errors[0])(f"{errors[0]}; to ask as another operator, name their file with --config")


def _report(session: Session, change: CaChange, verb: str, steps: list[str], done_lines: list[str]) -> None:
    """Print what was done, and either the steps before the next run or `done_lines`."""
    lines = [f"restarted {service}" for service in change.restarted]
    if change.left_behind:
        lines.append(f"locked out: {', '.join(change.left_behind)}")
        lines.append("a node must enrol again, and an operator needs the new certificate")
    if steps:
        folder = change.files.path
        folder_option = "" if folder == SERVER_FOLDER else f" --dir {shlex.quote(str(folder))}"
        sudo = "sudo " if folder == SERVER_FOLDER else ""
        lines += ["# not done yet", *steps, "# then, on this machine", f"{sudo}fogctl ca {verb}{folder_option}"]
    data = {"done": not steps, "steps": steps, "restarted": change.restarted, "locked_out": change.left_behind}
    session.out.result(data, [*lines, *done_lines], wrap=False)


def _after_replace(folder: Path) -> list[str]:
    from foglearn.fleet.broker_folder import members_in

    lines = ["the fleet accepts both CAs, and its nodes move to the new one by themselves", *_operator_lines(folder)]
    if any(member.kind == "device" for member in members_in(folder)):
        lines.append(f"give every device the new {folder / 'ca.crt'}")
    return [*lines, "make a new backup, and watch the change with `fogctl ca status`"]


def _after_finish(folder: Path) -> list[str]:
    _update_own_files(folder)
    return [
        "the fleet refuses the old CA, and its key is deleted",
        f"operators and devices stop trusting it when they copy {folder / 'ca.crt'}",
        "make a new backup: earlier ones hold the old CA's key",
    ]


def _operator_lines(folder: Path) -> list[str]:
    """Update the calling user's certificates, and say which files the other operators need."""
    from foglearn.fleet.ca_folder import CaFolder, certificate_file

    own_files = _update_own_files(folder)
    lines = ["your fogctl has its new certificate"] if own_files else []
    others = [member.name for member in CaFolder(folder).moved_operators() if folder / member.file not in own_files]
    if others:
        lines.append(f"operators copy two files from {folder} to their ~/.config/foglearn:")
        lines += [f"  {name}: ca.crt {certificate_file(name, 'operator')}" for name in others]
    return lines


def _update_own_files(folder: Path) -> list[Path]:
    """Copy the calling user's certificates to their configuration, and return their operator's file in the folder."""
    from foglearn.fleet import services
    from foglearn.fleet.broker_folder import members_in

    files = [folder / member.file for member in members_in(folder) if member.role]
    own_files = [file for file in files if services.belongs_to_caller(file)]
    for file in own_files:
        services.update_operator_certificates(file)
    return own_files
