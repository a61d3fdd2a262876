"""`fogctl enroll`: one line for each new node, with which it joins the fleet."""

from __future__ import annotations

import re
import secrets
import time
from typing import TYPE_CHECKING, Annotated, Final

import typer

from fog_common import config
from fog_common.errors import ConfigError, Refused, TimedOut
from fog_common.ids import checked_id
from fog_common.wire.api.enrolment import TicketList
from fog_common.wire.api.requests import LONGEST_TICKET_S, EnrolNodes
from fog_common.wire.clocks import AGREE_S, lead_text, utc
from fog_common.wire.types import Tier
from fogctl.session import Session
from fogctl.show.output import duration

if TYPE_CHECKING:
    from fog_common.identity.enrolment_token import Invitation
    from foglearn.client import Client

UNITS_S: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
ASK_S: Final = 0.1
"""Between two questions whether the broker has the one-time users."""


def enroll(
    session: Session,
    nodes: Annotated[list[str], typer.Argument(metavar="NODE...", help="Names of the new nodes.")],
    tier: Annotated[
        str, typer.Option(metavar="TIER", help="Tier of the nodes: thing, edge, fog or cloud (default: the node's known tier, otherwise edge).")
    ] = "",
    site: Annotated[
        str, typer.Option(metavar="SITE", help="Site of the nodes, which share a local network (default: the node's known site, otherwise home).")
    ] = "",
    expires: Annotated[str, typer.Option(metavar="TIME", help="How long the lines stay valid, such as 10m, 1h or 7d.")] = "1h",
    replace: Annotated[
        bool, typer.Option("--replace", help="Enrol a node that already has a key. The old key becomes invalid once the line is used.")
    ] = False,
    address: Annotated[
        str, typer.Option(metavar="HOST", help="Address at which the nodes reach the broker (default: the one that fogctl uses).")
    ] = "",
) -> None:
    """Enrol new nodes: print a command to run on each machine.

    Each line works once. Keep it secret until it has been used.
    """
    from fog_common.bus.address import misplaced

    if address and (why := misplaced(address)):
        raise ConfigError(f"--address: {why.partition(';')[0]}")
    question = EnrolNodes(
        tuple(checked_id(name, "node") for name in nodes),
        secrets.token_hex(8),
        tier=config.convert(tier, Tier, key="--tier") if tier else None,
        site=site and checked_id(site, "--site"),
        expires_s=_seconds(expires),
        replace=replace,
    )
    with session.client() as client:
        body, invitations = invite(client, question, address)
    shown = [
        {"node": ticket.node, "tier": ticket.tier, "site": ticket.site, "line": invitation.line, "expires_at": ticket.expires_at}
        for ticket, invitation in zip(body.tickets, invitations, strict=True)
    ]
    session.out.result({"lines": shown}, [f"sudo fog-agent join '{invitation.line}' --install" for invitation in invitations], wrap=False)
    places = ", ".join(dict.fromkeys(f"tier {ticket.tier} at site {ticket.site}" for ticket in body.tickets))
    session.out.note(f"{places}; a line works once, within {duration(question.expires_s)}, and must stay secret until then")
    if body.tickets and abs(lead_s := max(ticket.made_at for ticket in body.tickets) - time.time()) > AGREE_S:
        session.out.note(f"the coordinator's clock is {lead_text(lead_s)} this machine's, and certificates follow it; run `fogctl doctor`")
    if not body.password_port:
        session.out.note("the coordinator cannot create users at this broker: each node needs its own user under `broker:` in its agent.yaml first")


def invite(client: Client, question: EnrolNodes, host: str = "") -> tuple[TicketList, list[Invitation]]:
    """The tickets, once they work, and their lines. host: '' = that of the client's broker. ConfigError, Refused, TimedOut."""
    from fog_common.identity.enrolment_token import Invitation
    from fog_common.identity.keyring import Keyring

    settings, deadline = client.settings, time.monotonic() + client.timeout_s
    if settings.identity is None:
        raise ConfigError("fogctl's configuration has no `identity:`, for which the lines are sealed; `fogctl broker init` writes one")
    ca_key = Keyring.read(settings.identity).ca_key
    while (body := client.ask(question)).pending:
        if time.monotonic() >= deadline:
            raise TimedOut(f"no line works yet: {body.pending}")
        time.sleep(ASK_S)
    if body.certificate_ends_at is not None and body.certificate_ends_at <= (now := time.time()):
        raise Refused(
            f"the coordinator would issue certificates that ended on {utc(body.certificate_ends_at)}, and this machine's clock says {utc(now)}; "
            "set the wrong clock (`fogctl doctor` compares them), and enrol again"
        )
    endpoints = settings.broker.endpoints
    return body, [
        Invitation(
            ticket.node,
            settings.fleet,
            host or ",".join(each.host for each in endpoints if each.port == endpoints[0].port),
            endpoints[0].port,
            body.password_port,
            ca_key,
            ticket.secret,
            int(ticket.made_at),
            int(ticket.expires_at),
        )
        for ticket in body.tickets
    ]


def _seconds(text: str) -> float:
    parts = re.fullmatch(r"(\d{1,7})([smhd])", text)
    if parts is None or not 0 < (seconds := int(parts[1]) * UNITS_S[parts[2]]) <= LONGEST_TICKET_S:
        raise ConfigError(f"--expires: expected a time of up to {LONGEST_TICKET_S // 86_400}d, such as 90s, 10m, 1h or 7d, got {text!r}")
    return seconds
