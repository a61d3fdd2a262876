"""`fogctl drift` shows whether the inputs of a served model have changed, and tells nodes that a change is normal."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from fog_common import config
from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.serving import DriftAccepted, ServingNodeInfo
from fog_common.wire.serving.drift_text import NOT_MEASURED, describe_drift
from fog_common.wire.text import group_nodes_by_text
from fogctl.session import Session, argument, option, switch
from foglearn.drift import accept_drift, read_serving

EPILOG: Final = "Exit codes: 0 done, 4 no node could be told, 5 a node did not confirm it within two minutes."


def drift(
    session: Session,
    model: str = argument("MODEL", "The served model. You can leave it out if there is only one.", default=""),
    accept: bool = switch("End the alarm, and add the present inputs to what is normal, as for a second product."),
    forget: bool = switch("End the alarm, and learn anew what is normal, as for a camera that was moved."),
    node_names: list[str] | None = option(
        None,
        "Only this node. Repeat it, or use commas, for several. Without it, --accept and --forget apply to "
        "the nodes that report changed inputs, but not to a black or frozen camera or a stuck sensor.",
        "NODE",
        flag="--node",
    ),
) -> None:
    """Show on which nodes the inputs of a served model have changed, or say that a change is normal."""
    if accept and forget:
        raise ConfigError("give only one of --accept, which keeps what a node has learned, and --forget")
    if ":" in model:
        raise ConfigError(f"name the model without a version: `fogctl drift {model.partition(':')[0]}`")
    nodes = _parse_nodes(node_names or ())
    with session.client(watching=True) as client:
        job, serving = read_serving(client, model)
        if accept or forget:
            sent = accept_drift(client, job, nodes, forget, session.out.note)
            if sent.skipped and not sent.nodes:
                raise Refused("; ".join(["nothing was changed", *group_nodes_by_text(sent.skipped.items())]))
            session.out.result(sent, _outcome_lines(serving.model, sent, forget))
            return
    names = [server.node for server in serving.nodes]
    for node in nodes:
        if node not in names:
            raise ConfigError(f"node {node!r} of {job}: {config.unknown_name_message(node, names, 'node')}")
    shown = tuple(server for server in serving.nodes if not nodes or server.node in nodes)
    states = [
        {"node": server.node, "state": server.state, "drift": msgspec.to_builtins(server.drift)} for server in shown
    ]
    lines = group_nodes_by_text(
        [(server.node, _state_text(server)) for server in shown if server.state != "helping"], max_names=len(shown)
    )
    if any(server.drift and server.drift.state == "drifting" for server in shown):
        lines.append("`fogctl alarms` lists these alarms. If a change is normal, add --accept.")
    session.out.result(
        {"job": job, "model": serving.model, "nodes": states},
        lines or [f"no node answers with {serving.model}; see `fogctl job status {job}`"],
    )


def _parse_nodes(selectors: Sequence[str]) -> list[str]:
    """Return the names in selectors such as 'pi-1,pi-2'."""
    nodes = []
    for text in selectors:
        names = text.split(",")
        if any(not name or "=" in name for name in names):
            raise ConfigError(f"--node: expected names of nodes, such as pi-1,pi-2, got {text!r}")
        nodes += names
    return nodes


def _state_text(server: ServingNodeInfo) -> str:
    if server.drift:
        return describe_drift(server.drift)
    return NOT_MEASURED if server.state == "answering" else f"{server.state}, so its drift is unknown"


def _outcome_lines(model: str, sent: DriftAccepted, forget: bool) -> list[str]:
    if not sent.nodes:
        return [f"no node reports drift of {model}, so nothing was changed; --node NAME tells a node all the same"]
    outcome = "now learning anew what is normal" if forget else "the present inputs count as normal now"
    skipped = ((node, f"left as it is: {reason}") for node, reason in sent.skipped.items())
    return [*group_nodes_by_text(((node, outcome) for node in sent.nodes), 12), *group_nodes_by_text(skipped)]
