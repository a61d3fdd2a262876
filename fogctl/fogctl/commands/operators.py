"""`fogctl operator` lists and revokes operators."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Final

import typer
from msgspec.structs import replace

from fog_common.ids import validate_id
from fog_common.wire.api.operators import OperatorsRevoked, RevokedOperator
from fog_common.wire.api.requests import ListOperators, RevokeOperators
from fog_common.wire.text import format_list, printable
from fogctl.session import Session, argument, command, switch

CONFIRMATION_TIMEOUT_S: Final = 5.0
"""How long to wait for the broker and the serving nodes to confirm a revocation."""
BROKER_OUTCOMES: Final = {
    True: "the broker has ended their connections and refuses them every topic",
    False: "the broker has not confirmed it yet; the coordinator keeps trying, and `fogctl doctor` reports any problem",
    None: "the broker still lets them in: remove their passwords there, or give it the list of `fogctl broker crl`",
}

app = typer.Typer(no_args_is_help=True, help="List and revoke operators, the people who manage the fleet.")


@command(app, "list")
def list_(session: Session) -> None:
    """List the operators, with their last request and the end of the certificate that signed it."""
    reply = session.ask(ListOperators())
    rows = [
        (
            printable(operator.name),
            operator.role or "-",
            f"revoked by {printable(operator.revoked_by)}" if operator.revoked_by else operator.state,
            _format_time(operator.last_request_at, "%Y-%m-%d %H:%M"),
            _format_time(operator.certificate_ends_at, "%Y-%m-%d"),
        )
        for operator in reply.operators
    ]
    session.out.table(reply, ("name", "role", "state", "last request", "certificate ends"), rows, "no operators")
    if reply.open:
        session.out.note(
            "the coordinator's configuration has no `operators:`, so any user that the broker lets send requests "
            "is an admin"
        )


@command(app, "revoke")
def revoke(
    session: Session,
    names: list[str] = argument("NAME...", "Names of the operators."),
    force: bool = switch("Also revoke a name that the coordinator has never seen."),
) -> None:
    """Lock out operators permanently, with all their certificates.

    Their jobs go on, and their names cannot be used again. This needs the role admin and cannot be undone.
    """
    request = RevokeOperators(tuple(validate_id(name, "operator") for name in names), force)
    with session.client() as client:
        reply = client.ask(request)
        deadline = time.monotonic() + CONFIRMATION_TIMEOUT_S
        while (reply.barred is False or reply.unconfirmed) and time.monotonic() < deadline:
            client.process_next_event(time.monotonic() + 0.1)
            reply = replace(client.ask(request), operators=reply.operators)
    lines = [line for operator in reply.operators for line in _operator_lines(operator)]
    session.out.result(reply, [*lines, BROKER_OUTCOMES[reply.barred], *_node_lines(reply)])


def _operator_lines(operator: RevokedOperator) -> Iterator[str]:
    yield f"{operator.name}: {'revoked already' if operator.repeated else 'revoked'}"
    if operator.jobs:
        yield f"  jobs that go on, and that an admin can stop: {format_list(operator.jobs)}"
    if operator.loops:
        yield f"  loops that begin no new cycle until an admin stops and starts them: {format_list(operator.loops)}"
    if operator.withdrawn:
        yield f"  enrolment lines that no longer work: {format_list(operator.withdrawn)}"


def _node_lines(reply: OperatorsRevoked) -> Iterator[str]:
    if reply.unconfirmed:
        yield f"serving nodes that have not confirmed it yet: {format_list(reply.unconfirmed)}"
    if reply.unreached:
        yield f"serving nodes that are offline, and learn of it when they return: {format_list(reply.unreached)}"
    if reply.old_agents:
        yield f"nodes that learn of it only after their upgrade: {format_list(reply.old_agents)}"


def _format_time(unix_time: float | None, pattern: str) -> str:
    return "-" if unix_time is None else time.strftime(pattern, time.localtime(unix_time))
