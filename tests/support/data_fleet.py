"""A stand-in for the client of a fleet whose nodes describe real files, with the code that an agent uses for that."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

from msgspec.structs import replace

from fog_common.wire.api.data_stats import RelayedStats
from fog_common.wire.api.recordings import NodeRecordings, RecordingReport
from fog_common.wire.api.requests import ListNodes, ReadDataStats, ReadNode, ReadRecordings
from fog_common.wire.data.contents import DatasetContents
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery, StatsWorkItem
from fog_common.wire.data.recordings import RecordedDataset
from fog_learning.data.contents import describe_dataset
from fog_learning.data.stats.answer import answer_stats_query


class DataFleet:
    """Answers the requests with which a job is chosen. A data set is named after its folder or file."""

    signer = None

    def __init__(self) -> None:
        self.nodes: dict[str, SimpleNamespace] = {}
        self.requests: list[Any] = []

    def add(
        self,
        node: str,
        path: Path | None,
        recorded: RecordedDataset | None = None,
        withhold: str = "",
        budget: float | None = None,
        **facts: Any,
    ) -> Self:
        contents = [] if path is None else [describe_dataset(path.stem, str(path), headers_only=True)]
        if withhold == "class_counts":
            contents = [replace(each, counts={}) for each in contents]
        if budget is not None:
            contents = [DatasetContents(each.name, problem="it has a privacy budget", open=True) for each in contents]
        names = tuple(each.name for each in contents)
        defaults = {"state": "online", "tier": "edge", "site": "hall", "labels": {}, "torch": False, "onnx": True}
        self.nodes[node] = SimpleNamespace(
            node=node,
            path=path,
            recorded=recorded,
            withhold=withhold,
            datasets=names,
            ledgers=[SimpleNamespace(data=recorded.source if recorded else name, budget=budget) for name in names],
            profile=SimpleNamespace(contents=contents, recordings=names if recorded else (), privacy="real"),
            **{"revoked": False, "draining": False, "note": "", "exclusion_reason": None} | defaults | facts,
        )
        return self

    def now(self) -> float:
        return 0.0

    def ask(self, request: Any) -> Any:
        self.requests.append(request)
        match request:
            case ListNodes():
                return SimpleNamespace(nodes=list(self.nodes.values()))
            case ReadNode():
                return self.nodes[request.node]
            case ReadRecordings():
                nodes = (NodeRecordings(node=node, datasets=(self.nodes[node].recorded,)) for node in request.nodes)
                return RecordingReport(nodes=tuple(nodes))
            case ReadDataStats(name, query):
                node = self.nodes[name]
                if node.withhold == "data_stats":
                    return RelayedStats(answer=StatsAnswer(name, query.ticket, refusal="its policy withholds them"))
                order = StatsWorkItem(name, StatsQuery("ada", query), str(node.path), node.withhold == "class_counts")
                return RelayedStats(answer=answer_stats_query(order, None))
        raise AssertionError(request)
