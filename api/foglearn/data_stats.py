"""Ask the nodes for statistics of a data set, in two rounds, and join their answers."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError, WireError
from fog_common.identity.envelopes import packed, unpacked
from fog_common.identity.interfaces import Holder
from fog_common.wire.api.data_stats import DataStats, RelayedStats
from fog_common.wire.api.requests import ListNodes, ReadDataStats
from fog_common.wire.data.data_stats import LEAST_COUNT, MIN_ROWS, NodeFigures, StatsAsk
from fog_common.wire.security.signatures import SealedParcel
from fog_common.wire.text import listed, printable
from fog_learning.data.stats.findings import Remark, report
from fog_learning.data.stats.pooling import bin_limits
from fog_learning.job.table_format import TableFormat
from foglearn.client import Client

AT_ONCE: Final = 32
"""Nodes that are asked at a time."""
POLL_S: Final = 0.2
WAIT_S: Final = 300.0
"""Time that a node gets to read its files once."""


def data_stats(
    client: Client,
    name: str,
    *,
    label: str = "",
    nodes: Sequence[str] = (),
    min_rows: int = MIN_ROWS,
    format: Mapping[str, Any] | None = None,
    wait_s: float = WAIT_S,
    note: Callable[[str], None] = lambda text: None,
) -> DataStats:
    """See `Fleet.data_stats`. note: gets a line for a person when each round begins."""
    if min_rows < LEAST_COUNT:
        raise ConfigError(f"min_rows: expected at least {LEAST_COUNT}, got {min_rows}")
    if not wait_s > 0:
        raise ConfigError(f"the time to wait must be above 0 s, got {wait_s:g}")
    written = msgspec.to_builtins(config.convert(dict(format or {}), TableFormat, key="format"))
    ask = StatsAsk("", name, " ".join(label.split()), min_rows, written, client.signer.keys.certificate if client.signer is not None else b"")
    holders = _holders(client, name, nodes)
    survey = _Survey(client, ask, wait_s)
    note(f"reading {printable(name, 64)} on {listed(holders)}")
    survey.round(dict.fromkeys(holders))
    limits = bin_limits(survey.figures)
    wanted = {
        node: own
        for node, figures in survey.figures.items()
        if (own := {name: limits[name] for name, column in figures.columns.items() if column.moments is not None and name in limits})
    }
    if wanted:
        note("counting the histograms")
        survey.round({node: msgspec.msgpack.encode(own) for node, own in wanted.items()})
    return report(name, survey.figures, limits, min_rows, survey.lacking)


def _holders(client: Client, name: str, named: Sequence[str]) -> list[str]:
    """The nodes to ask."""
    sets = {node.node: node.datasets for node in client.ask(ListNodes()).nodes if not node.revoked}
    holders = [node for node, own in sets.items() if name in own]
    if not holders:
        known = sorted({each for own in sets.values() for each in own})
        hint = config.suggest(name, known, "data set") if known else "name it under `datasets:` in the agents' configuration"
        raise ConfigError(f"no node has a data set {name!r}: {hint}")
    if without := [node for node in named if node not in holders]:
        raise ConfigError(f"{name} is not on {listed(without)}, but on {listed(holders)}")
    return sorted(set(named)) or holders


class _Survey:
    """The newest figures of each node, and why some are lacking."""

    def __init__(self, client: Client, ask: StatsAsk, wait_s: float) -> None:
        self._client, self._ask, self._wait_s = client, ask, wait_s
        self._sealers: dict[str, Holder] = {}
        """The nodes whose answers were sealed."""
        self.figures: dict[str, NodeFigures] = {}
        self.lacking: list[Remark] = []

    def round(self, limits: Mapping[str, bytes | None]) -> None:
        """Ask these nodes, each with the limits of its bins, until each has answered or is given up."""
        waiting, asked = iter(limits), dict[str, tuple[StatsAsk, float]]()
        while True:
            for node in islice(waiting, AT_ONCE - len(asked)):
                asked[node] = (self._ask_of(node, limits[node]), self._client.now() + self._wait_s)
            if not asked:
                return
            for node, (ask, deadline) in list(asked.items()):
                relayed = self._client.ask(ReadDataStats(node, ask))
                if relayed.answer is not None or relayed.absent or self._client.now() >= deadline:
                    del asked[node]
                    self._take(node, ask, relayed)
            time.sleep(POLL_S if asked else 0.0)

    def _ask_of(self, node: str, limits: bytes | None) -> StatsAsk:
        ask, signer = replace(self._ask, ticket=secrets.token_hex(12), limits=limits), self._client.signer
        if limits is None or signer is None or node not in self._sealers:
            return ask
        return replace(ask, limits=packed(signer.keys, self._sealers[node], ask.purpose("limits"), limits))

    def _take(self, node: str, ask: StatsAsk, relayed: RelayedStats) -> None:
        answer, lack = relayed.answer, "no histograms: " if node in self.figures else ""
        if answer is None:
            self.lacking.append(Remark("no_answer", node, "", lack + (relayed.absent or f"no answer within {self._wait_s:g} s")))
        elif answer.figures is None:
            self.lacking.append(Remark("refused", node, "", f"{lack or 'no statistics: '}{answer.refusal}"))
        else:
            try:
                self.figures[node] = msgspec.msgpack.decode(self._opened(node, ask, answer.figures), type=NodeFigures)
            except (WireError, msgspec.DecodeError, ValueError, RecursionError) as error:
                self.lacking.append(Remark("no_answer", node, "", f"{lack}the answer fails its check: {error}"))

    def _opened(self, node: str, ask: StatsAsk, figures: bytes | SealedParcel) -> bytes:
        signer = self._client.signer
        if isinstance(figures, bytes):
            if signer is not None and not signer.insecure:
                raise WireError(f"it is not sealed; run `fogctl enroll {node}`")
            return figures
        if signer is None:
            raise WireError("it is sealed, and fogctl has no `identity:`")
        content = unpacked(signer.keys, figures, ask.purpose("figures"), (node, "node"))
        self._sealers[node] = signer.keys.holder(figures.certificate)
        return content
