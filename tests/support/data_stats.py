"""Helpers for tests of `fogctl data stats`, which asks nodes for statistics of their local data.

They write small sensor tables, and provide a client that calls the nodes' statistics code directly, without a broker.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np

from fog_common import config
from fog_common.identity.authority import CertificateAuthority
from fog_common.wire.api.data_stats import DataStats, RelayedStats
from fog_common.wire.api.requests import ListNodes, ReadDataStats
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery, StatsWorkItem
from fog_learning.data.stats.answer import answer_stats_query
from foglearn.client import Signer
from foglearn.data_stats import data_stats
from support.identities import keyring


def sensor_columns(seed: int, rows: int = 400) -> dict[str, Any]:
    """Return the columns of one node's table, by name."""
    rng = np.random.default_rng(seed)
    return {
        "temperature": rng.normal(21, 3, rows).round(2),
        "pressure": rng.normal(1013, 8, rows).round(1),
        "mode": rng.choice(["manual", "automatic"], rows),
        "label": rng.choice(["idle", "run", "fault"], rows, p=[0.5, 0.35, 0.15]),
    }


def write_table(file: Path, columns: Mapping[str, Any]) -> Path:
    """Write columns as a CSV file, in which NaN becomes an empty cell."""
    rows = [columns, *zip(*columns.values(), strict=True)]
    file.write_text(
        "".join(",".join("" if str(value) == "nan" else str(value) for value in row) + "\n" for row in rows)
    )
    return file


def write_skewed_tables(folder: Path) -> dict[str, Path]:
    """Write the tables of three nodes, and return each node's file. pi-2 has missing values and no row of the class
    `fault`, and pi-3 measures in Fahrenheit.
    """
    tables = {f"pi-{number}": sensor_columns(number) for number in (1, 2, 3)}
    tables["pi-2"]["pressure"][:40] = np.nan
    tables["pi-2"]["label"][tables["pi-2"]["label"] == "fault"] = "idle"
    tables["pi-3"]["temperature"] = (tables["pi-3"]["temperature"] * 1.8 + 32).round(2)
    return {node: write_table(folder / f"{node}.csv", columns) for node, columns in tables.items()}


class DirectStatsClient:
    """Stands in for the client of the operator `ada`, for the coordinator and for the agents, all in one.

    Args:
        paths: The file of each node's data set, which is named `machines`.
        authority: Issues keys to the operator and the nodes. Without it, they have none.
        withholding: The nodes that are configured to withhold their statistics.
    """

    def __init__(
        self,
        paths: Mapping[str, Path],
        authority: CertificateAuthority | None = None,
        withholding: tuple[str, ...] = (),
    ) -> None:
        self.paths = paths
        self.withholding = withholding
        self.keys = {node: keyring(authority, node) for node in paths} if authority else {}
        self.signer = Signer(keyring(authority, "ada", "operator"), "s", insecure=False) if authority else None
        self.messages: list[StatsQuery | StatsAnswer] = []
        self.intercept: Callable[[Any], Any] = lambda message: message
        """Receives each query and each answer, and returns the message to pass on in its place."""

    def __enter__(self) -> DirectStatsClient:
        return self

    def __exit__(self, *error: object) -> None:
        pass

    def now(self) -> float:
        return 0.0

    def ask(self, request: ListNodes | ReadDataStats) -> Any:
        if isinstance(request, ListNodes):
            return SimpleNamespace(
                nodes=[SimpleNamespace(node=node, datasets=("machines",), revoked=False) for node in self.paths]
            )
        node = request.node
        decoded_request = config.convert(msgspec.to_builtins(request), ReadDataStats)
        query = self.intercept(StatsQuery("ada", decoded_request.ask))
        work_item = StatsWorkItem(node, query, str(self.paths[node]), node in self.withholding)
        answer = answer_stats_query(work_item, self.keys.get(node))
        self.messages += [query, answer]
        return RelayedStats(answer=self.intercept(answer))

    def stats(self, **options: Any) -> DataStats:
        client: Any = self
        return data_stats(client, "machines", **options)
