"""Collects statistics of a data set from the nodes that have it, for `Fleet.data_stats` and `fogctl data stats`.

In the first round, each node summarises its columns. The client derives common limits of histogram bins from these,
and in the second round each node counts its values into those bins.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError, WireError
from fog_common.identity.envelopes import open_envelope, seal_envelope
from fog_common.identity.interfaces import CertificateHolder
from fog_common.wire.api.data_stats import DataStats, RelayedStats
from fog_common.wire.api.requests import ListNodes, ReadDataStats
from fog_common.wire.data.data_stats import MIN_REPORTED_COUNT, MIN_ROWS, DatasetSummary, StatsRequest
from fog_common.wire.security.signatures import SealedEnvelope
from fog_common.wire.text import format_list, printable
from fog_learning.data.stats.findings import NodeFinding, build_stats_report
from fog_learning.data.stats.pooling import bin_limits
from fog_learning.job.table_format import TableFormat
from foglearn.client import Client
from foglearn.datasets import missing_dataset_message
from foglearn.long_work import Log, long_work

MAX_CONCURRENT_NODES: Final = 32
"""The maximum number of nodes with an outstanding request."""
POLL_S: Final = 0.2
READ_TIMEOUT_S: Final = 300.0
"""Seconds that a node gets for one pass over its files."""


def data_stats(
    client: Client,
    name: str,
    *,
    label: str = "",
    nodes: Sequence[str] = (),
    min_rows: int = MIN_ROWS,
    format: Mapping[str, Any] | None = None,
    wait_s: float = READ_TIMEOUT_S,
    log: Log = lambda text: None,
) -> DataStats:
    """Implement `Fleet.data_stats`. `log` receives a progress message at the start of each round.

    `label` names the label column. A node with fewer than `min_rows` rows reports no statistics of its columns.
    """
    if min_rows < MIN_REPORTED_COUNT:
        raise ConfigError(f"min_rows: expected at least {MIN_REPORTED_COUNT}, got {min_rows}")
    if not wait_s > 0:  # also refuses NaN
        raise ConfigError(f"the time to wait must be above 0 s, got {wait_s:g}")
    format_keys = msgspec.to_builtins(config.convert(dict(format or {}), TableFormat, key="format"))
    holders = _nodes_to_ask(client, name, nodes)
    request = StatsRequest("", name, " ".join(label.split()), min_rows, format_keys)
    collector = StatsCollector(client, request, wait_s)
    log(f"reading {printable(name, 64)} on {format_list(holders)}")
    collector.run_round(dict.fromkeys(holders))
    limits = bin_limits(collector.summaries)
    limits_by_node = {}
    for node, summary in collector.summaries.items():
        numeric_columns = [column_name for column_name, column in summary.columns.items() if column.moments is not None]
        if node_limits := {
            column_name: limits[column_name] for column_name in numeric_columns if column_name in limits
        }:
            limits_by_node[node] = msgspec.msgpack.encode(node_limits)
    if limits_by_node:
        log("counting the histograms")
        collector.run_round(limits_by_node)
    return build_stats_report(name, collector.summaries, limits, min_rows, collector.failures)


def summarise_tables(
    client: Client, name: str, nodes: Sequence[str], label: str, format: TableFormat
) -> dict[str, DatasetSummary]:
    """Ask nodes for the columns and patterns of a table. Return the summaries of those that answer."""
    request = StatsRequest("", name, label, format=msgspec.to_builtins(format), with_patterns=True)
    collector = StatsCollector(client, request, READ_TIMEOUT_S)
    collector.run_round(dict.fromkeys(nodes))
    return collector.summaries


def _nodes_to_ask(client: Client, name: str, requested_nodes: Sequence[str]) -> list[str]:
    """Return the requested nodes, or else all that have the data set. Raise ConfigError if one of them lacks it."""
    nodes = [node for node in client.ask(ListNodes()).nodes if not node.revoked]
    holders = [node.node for node in nodes if name in node.datasets]
    if not holders:
        raise ConfigError(missing_dataset_message(name, nodes))
    if nodes_without_data := [node for node in requested_nodes if node not in holders]:
        raise ConfigError(f"{name} is not on {format_list(nodes_without_data)}, but on {format_list(holders)}")
    return sorted(set(requested_nodes)) or holders


class StatsCollector:
    """Polls the nodes, and keeps each node's latest summary and the reasons for missing answers."""

    def __init__(self, client: Client, request: StatsRequest, wait_s: float) -> None:
        self._client = client
        self._base_request = replace(request, certificate=client.signer.keys.certificate if client.signer else b"")
        self._wait_s = wait_s
        self._sealing_nodes: dict[str, CertificateHolder] = {}
        """The nodes that encrypted their answers. The bin limits for these nodes are encrypted too."""
        self.summaries: dict[str, DatasetSummary] = {}
        self.failures: list[NodeFinding] = []

    def run_round(self, limits: Mapping[str, bytes | None]) -> None:
        """Ask the nodes in `limits`, each with its encoded bin limits, until all have answered or been given up on."""
        unasked = iter(limits)
        pending = dict[str, tuple[StatsRequest, float]]()
        done_count = 0
        with long_work(f"reading {printable(self._base_request.data, 64)}", "nodes") as report:
            while done_count < len(limits):
                report(done_count, len(limits))
                for node in islice(unasked, MAX_CONCURRENT_NODES - len(pending)):
                    pending[node] = (self._request_for(node, limits[node]), self._client.now() + self._wait_s)
                for node, (request, deadline) in list(pending.items()):
                    relayed = self._client.ask(ReadDataStats(node, request))
                    if relayed.answer is not None or relayed.absent or self._client.now() >= deadline:
                        del pending[node]
                        done_count += 1
                        self._record_answer(node, request, relayed)
                time.sleep(POLL_S if pending else 0.0)

    def _request_for(self, node: str, limits: bytes | None) -> StatsRequest:
        """Return the request for one node, with a new random id in `ticket`."""
        request = replace(self._base_request, ticket=secrets.token_hex(12), limits=limits)
        signer = self._client.signer
        if limits is None or signer is None or node not in self._sealing_nodes:
            return request
        sealed_limits = seal_envelope(signer.keys, self._sealing_nodes[node], request.associated_data("limits"), limits)
        return replace(request, limits=sealed_limits)

    def _record_answer(self, node: str, request: StatsRequest, relayed: RelayedStats) -> None:
        """Store the node's summary, or else the reason why there is none."""
        answer = relayed.answer
        prefix = "no histograms: " if node in self.summaries else ""
        if answer is None:
            reason = relayed.absent or f"no answer within {self._wait_s:g} s"
            self.failures.append(NodeFinding("no_answer", node, "", prefix + reason))
        elif answer.figures is None:
            self.failures.append(NodeFinding("refused", node, "", f"{prefix or 'no statistics: '}{answer.refusal}"))
        else:
            try:
                encoded_summary = self._unseal(node, request, answer.figures)
                self.summaries[node] = msgspec.msgpack.decode(encoded_summary, type=DatasetSummary)
            except (WireError, msgspec.DecodeError, ValueError, RecursionError) as error:
                self.failures.append(NodeFinding("no_answer", node, "", f"{prefix}the answer fails its check: {error}"))

    def _unseal(self, node: str, request: StatsRequest, summary: bytes | SealedEnvelope) -> bytes:
        """Decrypt a node's summary. A user with a certificate accepts a plain one only with `broker.insecure` set."""
        signer = self._client.signer
        if isinstance(summary, bytes):
            if signer is not None and not signer.insecure:
                raise WireError(f"it is not sealed; run `fogctl enroll {node}`")
            return summary
        if signer is None:
            raise WireError("it is sealed, and fogctl has no `identity:`")
        content = open_envelope(signer.keys, summary, request.associated_data("figures"), (node, "node"))
        self._sealing_nodes[node] = signer.keys.verify_certificate(summary.certificate)
        return content
