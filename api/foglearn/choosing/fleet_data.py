"""Asks a fleet which nodes have a data set, and what they say of it."""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from fog_common.errors import ConfigError
from fog_common.wire.api.fleet import NodeDetails, NodeSummary
from fog_common.wire.api.requests import ListNodes, ReadNode, ReadRecordings
from fog_common.wire.api.states import ONLINE
from fog_common.wire.data.contents import DatasetContents
from fog_common.wire.data.recordings import RecordedDataset
from fog_common.wire.text import format_list, group_nodes_by_text, printable
from fog_learning.job.sections import Nodes, NodeSelector
from foglearn.choosing.choice import Holding, Survey
from foglearn.choosing.local_data import BUILT_IN_LABELS, built_in_contents
from foglearn.client import Client
from foglearn.data_stats import summarise_tables
from foglearn.datasets import missing_dataset_message
from foglearn.job_polling import ask_recorders
from foglearn.long_work import Log

POLL_S: Final = 0.2
INSPECTION_TIMEOUT_S: Final = 120.0
"""How long to wait for an agent that has only just started or ended a recording, and still looks at the files."""


def fleet_has_dataset(client: Client, name: str) -> bool:
    return any(name in node.datasets and not node.revoked for node in client.ask(ListNodes()).nodes)


def survey_fleet(client: Client, name: str, select: NodeSelector, log: Log) -> Survey:
    """Return what the selected nodes have of a data set. Raise ConfigError if none of them can train on it."""
    all_nodes = [node for node in client.ask(ListNodes()).nodes if not node.revoked]
    read_table = partial(summarise_tables, client, name)
    if not any(name in node.datasets for node in all_nodes):
        if name not in BUILT_IN_LABELS:
            raise ConfigError(_missing_message(client, name, all_nodes))
        has_torch = all(node.torch for node in all_nodes if node.tier in Nodes().select.tier)
        holding = Holding(node="", contents=built_in_contents(name), has_torch=has_torch)
        return Survey(name, name, [holding], read_table, is_built_in=True)

    holders = {node.node: node for node in _selected_holders(name, all_nodes, select)}
    details = _await_details(client, name, [node.node for node in holders.values() if not _unavailable(node)], log)
    recorded_on = [node for node, detail in details.items() if name in (detail.profile.recordings or ())]
    recorded = _read_recordings(client, name, recorded_on) if recorded_on else {}
    recorded = {node: dataset for node, dataset in recorded.items() if dataset.usable}
    holdings = [_holding(name, node, details.get(node.node), recorded.get(node.node)) for node in holders.values()]
    survey = Survey(name, name, holdings, read_table)
    survey.leave_out(lambda holding: _unavailable(holders[holding.node]))
    survey.leave_out(lambda holding: None if _contents(details[holding.node], name) else "it still reads the files")
    return survey


def _missing_message(client: Client, name: str, nodes: Sequence[NodeSummary]) -> str:
    online = (node.node for node in nodes if node.state == ONLINE)
    if recorded_on := [node for node in online if name in (client.ask(ReadNode(node)).profile.recordings or ())]:
        datasets = _read_recordings(client, name, recorded_on)
        recordings = [(node, recording) for node, dataset in datasets.items() for recording in dataset.recordings]
        if recordings and all(recording.state == "failed" for _, recording in recordings):
            reasons = group_nodes_by_text((node, printable(recording.reason, 500)) for node, recording in recordings)
            return f"nothing was recorded as {name} on {'; '.join(reasons)}. Mend that, and record again"
        return (
            f"no recording of {name} is ready yet; wait with `fogctl data recordings {name} --wait`, "
            f"or end it now with `fogctl data stop {name}`"
        )
    return missing_dataset_message(name, nodes)


def _selected_holders(name: str, nodes: Sequence[NodeSummary], select: NodeSelector) -> list[NodeSummary]:
    holders = [node for node in nodes if name in node.datasets]
    holder_names = [node.node for node in holders]
    if lacking := [node for node in select.names if node not in holder_names]:
        raise ConfigError(f"{name} is not on {format_list(lacking)}, but on {format_list(holder_names)}")
    selected = [node for node in holders if select.admits(node.node, node.tier, node.site, node.labels)]
    if not selected:
        raise ConfigError(f"{name} is on {format_list(holder_names)}, and the selection has none of these nodes")
    if select.names or select.tier:
        return selected
    # A copy in the cloud is there to test on, or is the same as the others.
    return [node for node in selected if node.tier != "cloud"] or selected


def _unavailable(node: NodeSummary) -> str | None:
    if node.state != ONLINE:
        return "it is offline; train again when it is back"
    if node.draining:
        return "it is being drained"
    return node.exclusion_reason


def _contents(details: NodeDetails, name: str) -> DatasetContents | None:
    return next((contents for contents in details.profile.contents if contents.name == name), None)


def _await_details(client: Client, name: str, nodes: Sequence[str], log: Log) -> dict[str, NodeDetails]:
    """Return what the nodes have announced, once that covers the data set or the time is up."""
    deadline = client.now() + INSPECTION_TIMEOUT_S
    details = {node: client.ask(ReadNode(node)) for node in nodes}
    if pending := [node for node in nodes if _contents(details[node], name) is None]:
        log(f"waiting for {format_list(pending)} to look at the files of {name}")
    while pending and client.now() < deadline:
        time.sleep(POLL_S)
        details |= {node: client.ask(ReadNode(node)) for node in pending}
        pending = [node for node in pending if _contents(details[node], name) is None]
    return details


def _read_recordings(client: Client, name: str, nodes: Sequence[str]) -> dict[str, RecordedDataset]:
    report = ask_recorders(client, ReadRecordings(secrets.token_hex(12), name, tuple(nodes)))
    return {node.node: dataset for node in report.nodes for dataset in node.datasets}


def _holding(name: str, node: NodeSummary, details: NodeDetails | None, recorded: RecordedDataset | None) -> Holding:
    if details is None:
        return Holding(node=node.node, contents=DatasetContents(name))
    ledger_names = (name, recorded.source) if recorded is not None and recorded.private else (name,)
    budgets = [ledger.budget for ledger in details.ledgers if ledger.data in ledger_names and ledger.budget is not None]
    return Holding(
        node=node.node,
        contents=_contents(details, name) or DatasetContents(name),
        recorded=recorded,
        has_torch=node.torch,
        has_onnx=node.onnx,
        budget=min(budgets, default=None),
    )
