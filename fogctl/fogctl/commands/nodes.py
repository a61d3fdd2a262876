"""`fogctl node` lists, inspects, admits, drains, configures, revokes and removes the nodes of the fleet.

A node's tier is its kind (thing, edge, fog or cloud), its site is its local network, and its rights say what it may do
besides training on its own data.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Final, get_args

import typer
from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError, Refused
from fog_common.ids import validate_id
from fog_common.wire.api.access_control import RIGHTS, Right
from fog_common.wire.api.fleet import NodeDetails
from fog_common.wire.api.requests import DrainNode, ListNodes, ReadNode, RemoveNode, RevokeNode, SetNode
from fog_common.wire.control.link_report import LinkKind
from fog_common.wire.text import format_duration, printable
from fogctl import node_batches
from fogctl.batch import Action, Batch, DryRunOption
from fogctl.completion import node_names
from fogctl.selection import is_one_name
from fogctl.session import Session, command, option, switch
from fogctl.show.output import format_bytes, node_state_text

if TYPE_CHECKING:
    from foglearn.client import Client

BROKER_BLOCK_TIMEOUT_S: Final = 5.0
"""How long to wait for the broker to confirm that it blocks a revoked node."""

app = typer.Typer(no_args_is_help=True, help="Inspect and manage the nodes of the fleet.")
NodeArgument = Annotated[str, typer.Argument(metavar="NODE", help="Name of the node.", autocompletion=node_names)]
NodesArgument = Annotated[
    list[str], typer.Argument(metavar="NODE...", help="Names of the nodes.", autocompletion=node_names)
]
SelectedNodesArgument = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[NODE]...", help="Names of nodes, or quoted patterns such as 'pi-*'.", autocompletion=node_names
    ),
]
OnOption = Annotated[
    list[str] | None,
    typer.Option(
        "--on",
        metavar="KEY=VALUE",
        help="Select nodes: tier=edge, site=hall-2 or label.line=3. If repeated, all conditions must hold.",
    ),
]
YesOption = Annotated[bool, typer.Option("--yes", help="Do not ask before changing the nodes that a selector matches.")]


@command(app, "list")
def list_(session: Session) -> None:
    """List all nodes that the coordinator knows."""
    reply = session.ask(ListNodes())
    rows = [
        (
            node.node,
            node_state_text(node.state, node.draining, node.stopped, node.revoked),
            node.tier,
            node.site,
            str(node.cores),
            format_bytes(node.memory_bytes or None),
            "yes" if node.torch else "no",
            printable(node.version) or "-",
            format_bytes(node.disk_free_bytes),
            _format_date(node.certificate_ends_at),
            _labels_text(node.labels) or "-",
            ", ".join(node.jobs) or "-",
            format_duration(reply.now - node.since),  # how long it has been in this state
            re.sub(r"^\w+ for [^:]+: ", "", node.note),  # drops the prefix 'STATE for DURATION: '
        )
        for node in reply.nodes
    ]
    columns = (
        "node",
        "state",
        "tier",
        "site",
        "cores",
        "memory",
        "torch",
        "version",
        "disk free",
        "cert ends",
        "labels",
        "jobs",
        "since",
        "note",
    )
    optional_columns = (  # a narrow terminal drops these, in this order
        "torch",
        "cores",
        "memory",
        "site",
        "tier",
        "since",
        "cert ends",
        "disk free",
        "labels",
        "version",
    )
    session.out.table(
        reply, columns, rows, "no nodes yet: start `fog-agent run --config FILE` on a machine", optional_columns
    )


@command(app, "show")
def show(session: Session, node: NodeArgument) -> None:
    """Show a node's profile, workers and measurements."""
    reply = session.ask(ReadNode(node))
    session.out.result(reply, node_detail_lines(reply))


@command(app, "drain")
def drain(
    session: Session,
    nodes: SelectedNodesArgument = None,
    undo: bool = switch("Let the nodes take tasks again."),
    conditions: OnOption = None,
    dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Move the tasks of nodes elsewhere, and give them no new ones.

    Tasks that need a node's data finish their round and then wait for the node.
    """
    names = nodes or []
    node_batches.require_nodes(names, conditions or ())
    with session.client() as client:

        def drain_node(name: str) -> tuple[Struct, str]:
            reply = client.ask(DrainNode(name, undo))
            if undo:
                return reply, "takes tasks again"
            moving_text = f", moving {', '.join(reply.moving)}" if reply.moving else ""
            return reply, f"draining{moving_text}; `fogctl node show {name}` says what it waits for"

        if is_one_name(names) and not conditions and not dry_run:
            _run_for_names(session, names, drain_node)
            return
        known_nodes = client.ask(ListNodes()).nodes
        batch = node_batches.plan_drain(session.out, names, conditions or (), known_nodes, undo)
        if dry_run:
            batch.show_plan()
            return
        if batch.by_selector and not yes:
            batch.confirm("end the drain of" if undo else "drain", needs_yes=False)
        if not undo:
            node_batches.drain_together(client, batch.planned, known_nodes)
        batch.run(drain_node)


@command(app, "set")
def set_(
    session: Session,
    nodes: SelectedNodesArgument = None,
    tier: str = option("", "Tier of the node: thing, edge, fog or cloud.", "TIER"),
    site: str = option("", "Site of the node. It must match `site:` in the agent's configuration.", "SITE"),
    right: list[str] | None = option(None, f"Grant a right: {', '.join(RIGHTS)}. Repeatable.", "RIGHT"),
    no_right: list[str] | None = option(None, "Take a right away. Repeatable.", "RIGHT"),
    label: list[str] | None = option(None, "Set a label, by which jobs select nodes. Repeatable.", "KEY=VALUE"),
    no_label: list[str] | None = option(None, "Remove a label that was set here. Repeatable.", "KEY"),
    link: str = option(
        "", "`metered` makes the node save bytes. `normal` leaves that to `link:` in the agent's configuration.", "KIND"
    ),
    conditions: OnOption = None,
    dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Admit nodes, or change their tier, site, rights, labels and link. What you do not give stays as it is.

    These settings override the coordinator's configuration file and what a node's agent announces. A selector leaves
    out the nodes that are not admitted.
    """
    names = nodes or []
    node_batches.require_nodes(names, conditions or ())
    granted_rights = _parse_rights("--right", right)
    withdrawn_rights = _parse_rights("--no-right", no_right)
    removed_labels = tuple(validate_id(key, "--no-label") for key in no_label or ())
    new_labels = dict(map(_parse_label, label or ()))
    settings = SetNode("", tier, site, granted_rights, withdrawn_rights, new_labels or UNSET, removed_labels or UNSET)
    if link:
        if link not in get_args(LinkKind):
            raise ConfigError(f"--link: expected metered or normal, got {link!r}")
        settings = replace(settings, link=link)
    with session.client() as client:

        def set_node(name: str) -> tuple[Struct, str]:
            return _set_node(session, client, replace(settings, node=name))

        if is_one_name(names) and not conditions and not dry_run:
            _run_for_names(session, names, set_node)
            return
        batch = node_batches.plan_set(session.out, client, names, conditions or (), settings)
        if dry_run:
            batch.show_plan()
            return
        if batch.by_selector and not yes:
            batch.confirm("change", needs_yes=False)
        batch.run(set_node)


@command(app, "admit")
def admit(
    session: Session,
    nodes: SelectedNodesArgument = None,
    conditions: OnOption = None,
    dry_run: DryRunOption = False,
    yes: bool = switch("Do not ask. Without a terminal, this option is needed."),
) -> None:
    """Admit all nodes that have a valid certificate but no record, as after the loss of the coordinator's journal.

    Each gets the tier and site that it claims, and the default rights of that tier. Run it again for nodes that return
    later.
    """
    with session.client() as client:
        fleet = client.ask(ListNodes())
        batch = node_batches.plan_admission(session.out, nodes or (), conditions or (), fleet)
        if not batch.planned:
            session.out.note("No node can be admitted. One that has not connected yet is found once it does.")
        if dry_run:
            batch.show_plan()
            return
        if not yes:
            batch.confirm("admit", needs_yes=True)
        claims = {node.node: SetNode(node.node, node.tier, node.site) for node in fleet.nodes}
        batch.run(lambda name: _set_node(session, client, claims[name]))


@command(app, "revoke")
def revoke(session: Session, nodes: NodesArgument) -> None:
    """Block lost or stolen nodes permanently.

    Their tasks move at once, and their names cannot be used again. This needs the role admin and cannot be undone.
    """
    broker_outcomes = {
        True: "the broker has ended its connections and refuses it every topic",
        False: (
            "the broker has not yet confirmed that it blocks the node; "
            "the coordinator keeps trying, and `fogctl doctor` reports any problem"
        ),
        None: (
            "the broker still lets it in: remove its password there, or give the broker the list of `fogctl broker crl`"
        ),
    }
    timeout_s = BROKER_BLOCK_TIMEOUT_S
    with session.client() as client:

        def revoke_node(name: str) -> tuple[Struct, str]:
            nonlocal timeout_s
            reply = client.ask(RevokeNode(validate_id(name, "node")))
            deadline = time.monotonic() + timeout_s
            # `barred` says whether the broker blocks the node yet. It is None if the coordinator cannot manage the
            # broker. The request can be repeated, which is how we poll for that.
            while reply.barred is False and time.monotonic() < deadline:
                client.process_next_event(time.monotonic() + 0.1)
                reply = replace(reply, barred=client.ask(RevokeNode(name)).barred)
            if reply.barred is False:  # a broker that does not answer must not delay the other revocations
                timeout_s = 0.0
            jobs_text = f", and removed from {', '.join(reply.jobs)}" if reply.jobs else ""
            return reply, f"revoked{jobs_text}; {broker_outcomes[reply.barred]}{_lost_text(reply.on_disk)}"

        if len(nodes) > 1:  # no task may move to a stolen node whose turn has yet to come
            with suppress(Refused):  # each revocation gets its own answer
                node_batches.drain_together(client, nodes, client.ask(ListNodes()).nodes)
        _run_for_names(session, nodes, revoke_node)


@command(app, "rm")
def remove(session: Session, nodes: NodesArgument) -> None:
    """Forget nodes that are permanently offline, along with their settings from `fogctl node set`.

    Their users at the broker are kept.
    """
    with session.client() as client:

        def remove_node(name: str) -> tuple[Struct, str]:
            reply = client.ask(RemoveNode(name))
            consequence = "it joins again if its agent starts" if reply.admitted else "it is not admitted any more"
            return reply, f"removed; {consequence}{_lost_text(reply.on_disk)}"

        _run_for_names(session, nodes, remove_node)


def _lost_text(on_disk: Sequence[str]) -> str:
    return f". Gone with its disk: {'; '.join(on_disk)}" if on_disk else ""


def _run_for_names(session: Session, names: Sequence[str], action: Action) -> None:
    if len(names) == 1:
        reply, text = action(names[0])
        session.out.result(reply, [f"{names[0]}: {text}"])
        return
    batch = Batch(session.out, "node", by_selector=False)
    for name in names:
        batch.plan(name, "")
    batch.run(action)


def _set_node(session: Session, client: Client, request: SetNode) -> tuple[Struct, str]:
    reply = client.ask(request)
    for key in reply.labels.keys() & (request.without_labels or ()):
        session.out.note(f"{request.node} still has the label {key} from its agent.yaml; remove it there")
    text = f"tier {reply.tier}, site {reply.site}, {_rights_text(reply.rights)}"
    if reply.labels:
        text += f"; labels: {_labels_text(reply.labels)}"
    if request.link:
        text += f"; link: {request.link}"
    if not reply.seen:
        text += "; it has not announced itself yet"
    return reply, text


def _parse_label(text: str) -> tuple[str, str]:
    key, _, value = text.partition("=")
    if not value:
        raise ConfigError(f"--label: expected KEY=VALUE, as in line=3, got {text!r}")
    return validate_id(key, "--label"), value


def _format_date(unix_time: float | None) -> str:
    return "-" if unix_time is None else time.strftime("%Y-%m-%d", time.gmtime(unix_time))


def _labels_text(labels: Mapping[str, str]) -> str:
    return printable(", ".join(f"{key}={value}" for key, value in sorted(labels.items())))


def _rights_text(rights: Sequence[str]) -> str:
    return f"rights: {', '.join(rights) or 'none, it only trains on its own data'}"


def _parse_rights(option: str, names: list[str] | None) -> tuple[Right, ...]:
    return config.convert(names or [], tuple[Right, ...], key=option)


def node_detail_lines(reply: NodeDetails) -> Iterator[str]:
    """Yield the lines of `fogctl node show`."""
    from fogctl.show.links import link_lines
    from fogctl.show.servers import provider_text
    from fogctl.show.source_states import source_notes, source_summary

    yield f"{reply.node}: {reply.state}, tier {reply.tier}, site {reply.site}{', draining' if reply.draining else ''}"
    yield (
        f"  {reply.cores} cores, "
        f"{format_bytes(reply.memory_bytes or None)} memory ({format_bytes(reply.memory_free_bytes or None)} free), "
        f"{reply.profile.arch or 'unknown architecture'}, torch {'yes' if reply.torch else 'no'}, "
        f"onnxruntime {'yes' if reply.onnx else 'no'}, foglearn {reply.version or 'unknown'}"
    )
    if reply.onnx and not reply.torch:
        yield "  serves any model, and trains those that need no torch, such as a sensor's"
    if reply.memory_reserved_bytes:
        yield f"  serving reserves {reply.memory_reserved_bytes / 1e6:.0f} MB"
    if reply.rights is not None:
        yield f"  {_rights_text(reply.rights)}"
    if reply.labels:
        yield f"  labels: {_labels_text(reply.labels)}"
    if reply.disk_free_bytes is not None:
        yield f"  disk: {format_bytes(reply.disk_free_bytes)} free"
    if reply.certificate_ends_at is not None:
        yield f"  certificate: until {time.strftime('%Y-%m-%d %H:%M', time.gmtime(reply.certificate_ends_at))} UTC"
    if reply.note:
        yield f"  {reply.note}"
    if reply.link is not None:
        yield from (f"  {line}" for line in link_lines(reply.link))
    if reply.datasets:
        dataset_descriptions = {dataset.name: dataset.text for dataset in reply.profile.contents}
        yield "  data sets, as they were when the agent last read them:"
        yield from (f"    {dataset_descriptions.get(name, name)}" for name in reply.datasets)
    if sources := reply.profile.sources:
        yield f"  sources: {', '.join(f'{name} ({kind})' for name, kind in sources.items())}"
    if event_brokers := reply.profile.event_brokers:
        yield f"  brokers for events: {', '.join(event_brokers)}"
    if reply.ledgers:  # the differential privacy budget that each data set has spent
        yield "  privacy ledgers:"
        yield from (f"    {ledger.text}" for ledger in reply.ledgers)
    for worker in reply.workers:
        yield (
            f"  job {worker.job}: {worker.phase}, {', '.join(worker.tasks) or 'no tasks'}, "
            f"memory {format_bytes(worker.gauges.get('rss_bytes'))}"
        )
        if worker.provider:  # the ONNX Runtime execution provider of a served model
            yield f"    {provider_text(worker.provider, worker.provider_note)}"
        for source_state in worker.sources:
            yield f"    {source_summary(source_state)}"
            yield from (f"      {note}" for note in source_notes(source_state))
        yield from (f"    {problem}" for problem in worker.problems)
    for source, joules in sorted(reply.energy_j.items()):
        yield f"  energy: {joules:.1f} J ({source})"
