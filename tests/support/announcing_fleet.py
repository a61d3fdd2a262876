"""A stand-in for the client of a fleet whose nodes have data sets. It calls the nodes' readers directly."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from fog_common import config
from fog_common.compat.version import VERSION
from fog_common.errors import ConfigError
from fog_common.identity.authority import CertificateAuthority
from fog_common.wire.api.data_stats import RelayedStats
from fog_common.wire.api.datasets import AnnouncedContents
from fog_common.wire.api.fleet import NodeList, NodeSummary
from fog_common.wire.api.recordings import NodeRecordings, RecordingReport
from fog_common.wire.api.requests import ListNodes, ReadContents, ReadDataStats, ReadRecordings
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery, StatsWorkItem
from fog_common.wire.data.recordings import RecordedDataset
from fog_learning.data.contents import describe_dataset
from fog_learning.data.stats.answer import answer_stats_query
from foglearn.client import Signer
from support.identities import keyring


class AnnouncingFleet:
    """The nodes in `paths`, each with its data sets by name, and `cloud-1` if `paths` does not have it."""

    def __init__(self, paths: Mapping[str, Mapping[str, Path]], authority: CertificateAuthority | None = None) -> None:
        self.paths: dict[str, Mapping[str, Path]] = {"cloud-1": {}, **paths}
        self.keys = {node: keyring(authority, node) for node in self.paths} if authority else {}
        self.signer = Signer(keyring(authority, "ada", "operator"), "s", insecure=False) if authority else None
        self.summary_fields: dict[str, dict[str, Any]] = {}
        """Other values for a node's row in the list of nodes, such as its `state`."""
        self.refusals: dict[str, str] = {}
        self.withholding: set[str] = set()
        """The nodes that withhold their class counts."""
        self.recorded: dict[str, RecordedDataset] = {}
        self.requests: list[Any] = []
        self.answers: list[StatsAnswer] = []
        self._contents: dict[tuple[str, Path], Any] = {}

    def __enter__(self) -> AnnouncingFleet:
        return self

    def __exit__(self, *error: object) -> None:
        pass

    def now(self) -> float:
        return 0.0

    def ask(self, request: Any) -> Any:
        self.requests.append(request)
        if isinstance(request, ListNodes):
            return NodeList(now=0.0, nodes=tuple(map(self._summary, sorted(self.paths))))
        if isinstance(request, ReadContents):
            contents = {
                node: tuple(self._describe(*item) for item in paths.items()) for node, paths in self.paths.items()
            }
            recorded = {node: (dataset.name,) for node, dataset in self.recorded.items()}
            return AnnouncedContents(contents=contents, recorded=recorded)
        if isinstance(request, ReadRecordings):
            nodes = (NodeRecordings(node=node, datasets=(dataset,)) for node, dataset in self.recorded.items())
            return RecordingReport(nodes=tuple(nodes))
        if isinstance(request, ReadDataStats):
            return RelayedStats(answer=self._answer(config.convert(msgspec.to_builtins(request), ReadDataStats)))
        raise ConfigError(f"the stand-in does not know {request.command}")

    def _describe(self, name: str, path: Path) -> Any:
        if (name, path) not in self._contents:
            self._contents[name, path] = describe_dataset(name, str(path), headers_only=True)
        return self._contents[name, path]

    def _answer(self, request: ReadDataStats) -> StatsAnswer:
        node = request.node
        if node in self.refusals:
            return StatsAnswer(node, request.ask.ticket, refusal=self.refusals[node])
        path = str(self.paths[node][request.ask.data])
        work_item = StatsWorkItem(node, StatsQuery("ada", request.ask), path, node in self.withholding)
        self.answers.append(answer_stats_query(work_item, self.keys.get(node)))
        return self.answers[-1]

    def _summary(self, node: str) -> NodeSummary:
        fields: dict[str, Any] = {
            "state": "online",
            "since": 0.0,
            "tier": "cloud" if node.startswith("cloud") else "edge",
            "site": "home",
            "draining": False,
            "jobs": (),
            "cores": 4,
            "memory_bytes": 1 << 30,
            "memory_free_bytes": 1 << 30,
            "torch": True,
            "datasets": tuple(self.paths[node]),
            "version": VERSION,
            "note": "",
        }
        return NodeSummary(node=node, **(fields | self.summary_fields.get(node, {})))
