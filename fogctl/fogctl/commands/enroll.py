"""`fogctl enroll` prints a command for each new node, with a one-time token that lets it join the fleet.

With its token, a node logs in to the broker as a one-time user and gets a certificate from the coordinator. A "line" is
the token as text, or the command that contains it.
"""

from __future__ import annotations

import secrets
import time
from typing import TYPE_CHECKING, Final

from fog_common import config
from fog_common.errors import ConfigError, Refused, TimedOut
from fog_common.ids import validate_id
from fog_common.wire.api.enrolment import EnrolmentTokenList
from fog_common.wire.api.requests import MAX_TOKEN_LIFETIME_S, EnrolNodes
from fog_common.wire.clocks import MAX_CLOCK_SKEW_S, format_clock_skew, format_utc
from fog_common.wire.text import format_duration
from fog_common.wire.types import Tier
from fogctl.durations import parse_duration_s
from fogctl.session import Session, argument, option, switch

if TYPE_CHECKING:
    from fog_common.identity.enrolment_token import EnrolmentToken
    from foglearn.client import Client

POLL_INTERVAL_S: Final = 0.1
"""The pause before asking again whether the broker has created the one-time users."""


def enroll(
    session: Session,
    nodes: list[str] = argument("NODE...", "Names of the new nodes."),
    tier: str = option(
        "", "Tier of the nodes: thing, edge, fog or cloud (default: the node's known tier, otherwise edge).", "TIER"
    ),
    site: str = option(
        "", "Site of the nodes, which share a local network (default: the node's known site, otherwise home).", "SITE"
    ),
    expires: str = option("1h", "How long the lines stay valid, such as 10m, 1h or 7d.", "TIME"),
    replace: bool = switch("Enrol a node that already has a key. The old key becomes invalid once the line is used."),
    address: str = option(
        "", "Address at which the nodes reach the broker (default: the one that fogctl uses).", "HOST"
    ),
    alarms: bool = switch(
        "Have the nodes report the alarms of their cameras and sensors, and show you the readings and pictures."
    ),
) -> None:
    """Enrol new nodes: print a command to run on each machine.

    Each line works once. Keep it secret until it has been used.
    """
    from fog_common.bus.address import host_problem

    if address and (reason := host_problem(address)):
        # The advice after the ';' is about keys of a configuration file, so it is left out.
        raise ConfigError(f"--address: {reason.partition(';')[0]}")
    request = EnrolNodes(
        tuple(validate_id(name, "node") for name in nodes),
        secrets.token_hex(8),  # an idempotency key: a repeated request gets the same secrets
        tier=config.convert(tier, Tier, key="--tier") if tier else None,
        site=validate_id(site, "--site") if site else "",
        expires_s=parse_duration_s(expires, "--expires", max_s=MAX_TOKEN_LIFETIME_S),
        replace=replace,
    )
    with session.client() as client:
        reply, tokens = issue_enrolment_tokens(client, request, address)
        # The consent is not inside the token, so that the node's owner sees it and can leave it out.
        consent = f" --alarms-for {_operator_name(client)}" if alarms else ""
    commands = [f"sudo fog-agent join '{token.text}' --install{consent}" for token in tokens]
    join_entries = [
        {
            "node": issued.node,
            "tier": issued.tier,
            "site": issued.site,
            "line": token.text,
            "command": command,
            "expires_at": issued.expires_at,
        }
        for issued, token, command in zip(reply.tickets, tokens, commands, strict=True)
    ]
    session.out.result({"lines": join_entries}, commands, wrap=False)
    locations = ", ".join(dict.fromkeys(f"tier {issued.tier} at site {issued.site}" for issued in reply.tickets))
    session.out.note(
        f"{locations}; a line works once, within {format_duration(request.expires_s)}, and must stay secret until then"
    )
    for issued in reply.tickets:
        if issued.on_disk:
            session.out.note(f"a new disk in {issued.node} will lack {'; '.join(issued.on_disk)}")
    if not alarms:
        session.out.note(
            "for nodes with a camera or sensor, add --alarms; otherwise `fogctl alarms` cannot show theirs"
        )
    else:
        session.out.note(
            "for `fogctl watch NAME`, a node's agent.yaml also needs that source, "
            "and `record: {sources: [NAME]}` under `policy`; see `fogctl docs watch`"
        )
    if reply.tickets:
        clock_offset_s = max(issued.made_at for issued in reply.tickets) - time.time()
        if abs(clock_offset_s) > MAX_CLOCK_SKEW_S:
            session.out.note(
                f"the coordinator's clock is {format_clock_skew(clock_offset_s)} this machine's, "
                "and certificates follow it; run `fogctl doctor`"
            )
    if not reply.password_port:  # the broker's port for one-time users, or 0 if there are none
        session.out.note(
            "the coordinator cannot create users at this broker: "
            "each node needs its own user under `broker:` in its agent.yaml first"
        )


def issue_enrolment_tokens(
    client: Client, request: EnrolNodes, host: str = ""
) -> tuple[EnrolmentTokenList, list[EnrolmentToken]]:
    """Ask the coordinator to enrol nodes, and wait until their tokens work.

    Args:
        host: The address at which the nodes reach the broker. If empty, the client's own address for it is used.

    Returns:
        The coordinator's reply, and a token for each entry of its `tickets`, which hold the nodes' one-time secrets.

    Raises:
        ConfigError: fogctl has no identity (key and certificate) configured, for which the reply could be encrypted.
        Refused: The coordinator refuses, or would issue certificates that have already expired by this machine's clock.
        TimedOut: The tokens do not work within the client's timeout.
    """
    from fog_common.identity.enrolment_token import EnrolmentToken
    from fog_common.identity.keyring import Keyring

    settings = client.settings
    deadline = time.monotonic() + client.timeout_s
    if settings.identity is None:
        raise ConfigError(
            "fogctl's configuration has no `identity:`, for which the lines are sealed; `fogctl broker init` writes one"
        )
    keys = Keyring.read(settings.identity)
    while (reply := client.ask(request)).pending:  # why the broker does not know the one-time users yet
        if time.monotonic() >= deadline:
            raise TimedOut(f"no line works yet: {reply.pending}")
        time.sleep(POLL_INTERVAL_S)
    now = time.time()
    if reply.certificate_ends_at is not None and reply.certificate_ends_at <= now:
        raise Refused(
            f"the coordinator would issue certificates that ended on {format_utc(reply.certificate_ends_at)}, "
            f"and this machine's clock says {format_utc(now)}; "
            "set the wrong clock (`fogctl doctor` compares them), and enrol again"
        )
    # While the CA is being replaced, broker and coordinator show certificates of the old one.
    coordinator = client.signer.coordinator if client.signer is not None else None
    ca_key = keys.ca_key_of(coordinator or keys.local_holder)
    endpoints = settings.broker.endpoints
    return reply, [
        EnrolmentToken(
            issued.node,
            settings.fleet,
            host or ",".join(endpoint.host for endpoint in endpoints if endpoint.port == endpoints[0].port),
            endpoints[0].port,
            reply.password_port,
            ca_key,
            issued.secret,
            int(issued.made_at),
            int(issued.expires_at),
        )
        for issued in reply.tickets
    ]


def _operator_name(client: Client) -> str:
    """Return the name in the operator's certificate, by which a node knows a labeller."""
    from fog_common.identity.keyring import Keyring

    assert client.settings.identity is not None
    return Keyring.read(client.settings.identity).local_holder.name
