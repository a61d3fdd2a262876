"""`fogctl node`: list the nodes of the fleet, show one of them, drain it, say what it is and may do."""

from __future__ import annotations

import re
import time
from collections.abc import Mapping, Sequence
from typing import Annotated, Final, cast, get_args

import typer
from msgspec import UNSET
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.ids import checked_id
from fog_common.wire.api.access_control import RIGHTS, Right
from fog_common.wire.api.fleet import NodeDetails
from fog_common.wire.api.requests import DrainNode, ListNodes, ReadNode, RemoveNode, RevokeNode, SetNode
from fog_common.wire.control.link_report import LinkKind
from fog_common.wire.text import printable
from fogctl.completion import node_names
from fogctl.session import Session, command
from fogctl.show.links import link_lines
from fogctl.show.output import duration, size, state_text
from fogctl.show.servers import provider_text

BARRED_S: Final = 5.0
"""Longest wait for the broker's word on a revoked node."""

app = typer.Typer(no_args_is_help=True, help="Inspect and manage the nodes of the fleet.")
Name = Annotated[str, typer.Argument(metavar="NODE", help="Name of the node.", autocompletion=node_names)]


@command(app, "list")
def list_(session: Session) -> None:
    """List all nodes that the coordinator knows."""
    body = session.ask(ListNodes())
    rows = [
        (
            node.node,
            state_text(node.state, node.draining, node.stopped, node.revoked),
            node.tier,
            node.site,
            str(node.cores),
            size(node.memory_bytes or None),
            "yes" if node.torch else "no",
            printable(node.version) or "-",
            size(node.disk_free_bytes),
            "-" if node.certificate_ends_at is None else time.strftime("%Y-%m-%d", time.gmtime(node.certificate_ends_at)),
            _labels_text(node.labels) or "-",
            ", ".join(node.jobs) or "-",
            duration(body.now - node.since),
            re.sub(r"^\w+ for [^:]+: ", "", node.note),  # state and time have columns
        )
        for node in body.nodes
    ]
    columns = ("node", "state", "tier", "site", "cores", "memory", "torch", "version", "disk free", "cert ends", "labels", "jobs", "since", "note")
    spare = ("torch", "cores", "memory", "site", "tier", "since", "cert ends", "disk free", "labels", "version")
    session.out.table(body, columns, rows, "no nodes yet: start `fog-agent run --config FILE` on a machine", spare)


@command(app, "show")
def show(session: Session, node: Name) -> None:
    """Show a node's profile, workers and measurements."""
    body = session.ask(ReadNode(node))
    session.out.result(body, list(node_lines(body)))


@command(app, "drain")
def drain(session: Session, node: Name, undo: Annotated[bool, typer.Option("--undo", help="Let the node take tasks again.")] = False) -> None:
    """Move a node's tasks elsewhere, and give it no new ones.

    Tasks that need the node's data finish their round and then wait for the node.
    """
    body = session.ask(DrainNode(node, undo))
    moving = f", moving {', '.join(body.moving)}" if body.moving else ""
    session.out.result(
        body, [f"{node}: takes tasks again" if undo else f"{node}: draining{moving}; `fogctl node show {node}` says what it waits for"]
    )


@command(app, "set")
def set_(
    session: Session,
    node: Name,
    tier: Annotated[str, typer.Option(metavar="TIER", help="Tier of the node: thing, edge, fog or cloud.")] = "",
    site: Annotated[str, typer.Option(metavar="SITE", help="Site of the node. It must match `site:` in the agent's configuration.")] = "",
    right: Annotated[list[str] | None, typer.Option("--right", metavar="RIGHT", help=f"Grant a right: {', '.join(RIGHTS)}. Repeatable.")] = None,
    no_right: Annotated[list[str] | None, typer.Option("--no-right", metavar="RIGHT", help="Take a right away. Repeatable.")] = None,
    label: Annotated[
        list[str] | None, typer.Option("--label", metavar="KEY=VALUE", help="Set a label, by which jobs select nodes. Repeatable.")
    ] = None,
    no_label: Annotated[list[str] | None, typer.Option("--no-label", metavar="KEY", help="Remove a label that was set here. Repeatable.")] = None,
    link: Annotated[
        str, typer.Option(metavar="KIND", help="`metered` makes the node save bytes. `normal` leaves that to `link:` in the agent's configuration.")
    ] = "",
) -> None:
    """Admit a node, or change its tier, site, rights, labels and link.

    These settings override the coordinator's configuration file and what the node's agent announces.
    """
    rights = _rights("--right", right), _rights("--no-right", no_right)
    removed = tuple(checked_id(key, "--no-label") for key in no_label or ())
    question = SetNode(node, tier, site, *rights, dict(map(_label, label or ())) or UNSET, removed or UNSET)  # older coordinators know no labels
    if link:
        question = replace(question, link=_link_kind(link))
    body = session.ask(question)
    for key in body.labels.keys() & removed:
        session.out.note(f"{node} still has the label {key} from its agent.yaml; remove it there")
    labels = f"; labels: {_labels_text(body.labels)}" if body.labels else ""
    seen = "" if body.seen else "; it has not announced itself yet"
    session.out.result(
        body, [f"{body.node}: tier {body.tier}, site {body.site}, {_allowed(body.rights)}{labels}{f'; link: {link}' if link else ''}{seen}"]
    )


@command(app, "revoke")
def revoke(session: Session, node: Name) -> None:
    """Block a lost or stolen node permanently.

    Its tasks move at once, and its name cannot be used again. This needs the role admin and cannot be undone.
    """
    with session.client() as client:
        body, until = client.ask(RevokeNode(checked_id(node, "node"))), time.monotonic() + BARRED_S
        while body.barred is False and time.monotonic() < until:
            client.pump(time.monotonic() + 0.1)
            body = replace(body, barred=client.ask(RevokeNode(node)).barred)
    at_broker = {
        True: "the broker has ended its connections and refuses it every topic",
        False: "the broker has not yet confirmed that it blocks the node; the coordinator keeps trying, and `fogctl doctor` reports any problem",
        None: "the broker still lets it in: remove its password there, or give the broker the list of `fogctl broker crl`",
    }
    session.out.result(body, [f"{node}: revoked{', and removed from ' + ', '.join(body.jobs) if body.jobs else ''}; {at_broker[body.barred]}"])


@command(app, "rm")
def remove(session: Session, node: Name) -> None:
    """Forget a node that is permanently offline, along with its settings from `fogctl node set`.

    Its user at the broker is kept.
    """
    body = session.ask(RemoveNode(node))
    later = "it joins again if its agent starts" if body.admitted else "it is not admitted any more"
    session.out.result(body, [f"{node}: removed; {later}"])


def _label(text: str) -> tuple[str, str]:
    key, _, value = text.partition("=")
    if not value:
        raise ConfigError(f"--label: expected KEY=VALUE, as in line=3, got {text!r}")
    return checked_id(key, "--label"), value


def _link_kind(text: str) -> LinkKind:
    if text not in get_args(LinkKind):
        raise ConfigError(f"--link: expected metered or normal, got {text!r}")
    return cast(LinkKind, text)


def _labels_text(labels: Mapping[str, str]) -> str:
    return printable(", ".join(f"{key}={value}" for key, value in sorted(labels.items())))


def _allowed(rights: Sequence[str]) -> str:
    return f"rights: {', '.join(rights) or 'none, it only trains on its own data'}"


def _rights(option: str, names: list[str] | None) -> tuple[Right, ...]:
    return config.convert(names or [], tuple[Right, ...], key=option)


def node_lines(body: NodeDetails) -> list[str]:
    """For a person."""
    lines = [
        f"{body.node}: {body.state}, tier {body.tier}, site {body.site}{', draining' if body.draining else ''}",
        f"  {body.cores} cores, {size(body.memory_bytes or None)} memory ({size(body.memory_free_bytes or None)} free), "
        f"{body.profile.arch or 'unknown architecture'}, torch {'yes' if body.torch else 'no'}, "
        f"onnxruntime {'yes' if body.onnx else 'no'}, foglearn {body.version or 'unknown'}",
    ]
    if body.onnx and not body.torch:
        lines.append("  serves models like any other node; training needs torch")
    if body.rights is not None:
        lines.append(f"  {_allowed(body.rights)}")
    if body.labels:
        lines.append(f"  labels: {_labels_text(body.labels)}")
    if body.disk_free_bytes is not None:
        lines.append(f"  disk: {size(body.disk_free_bytes)} free")
    if body.certificate_ends_at is not None:
        lines.append(f"  certificate: until {time.strftime('%Y-%m-%d %H:%M', time.gmtime(body.certificate_ends_at))} UTC")
    if body.note:
        lines.append(f"  {body.note}")
    if body.link is not None:
        lines += [f"  {line}" for line in link_lines(body.link)]
    if body.datasets:
        known = {each.name: each.text for each in body.profile.contents}
        lines += ["  data sets, as they were when the agent started:", *(f"    {known.get(name, name)}" for name in body.datasets)]
    if body.ledgers:
        lines += ["  privacy ledgers:", *(f"    {ledger.text}" for ledger in body.ledgers)]
    for worker in body.workers:
        tasks = ", ".join(worker.tasks)
        lines.append(f"  job {worker.job}: {worker.phase}, {tasks or 'no tasks'}, memory {size(worker.gauges.get('rss_bytes'))}")
        if worker.provider:
            lines.append(f"    {provider_text(worker.provider, worker.provider_note)}")
        lines += [f"    {problem}" for problem in worker.problems]
    for source, joules in sorted(body.energy_j.items()):
        lines.append(f"  energy: {joules:.1f} J ({source})")
    return lines
