"""The prices of processing and sending a row, and the numbers of a round's record that report them: `cost/PART`, `plan/PART`, `rows/I.J`. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from fog_common.runtime.machine import Metrics
from fog_common.wire.facts import NodeLink
from fog_learning.job.node_profile import DEFAULT_BYTE_J, DEFAULT_BYTES_S, DEFAULT_CORE_W
from fog_learning.job.objectives import Prices

COST_COMPONENTS: Final = ("processing", "sending", "discarding")
MEASURED_COST_PREFIX: Final = "cost/"
"""Measured cost of a part, of all rows of the round."""
PLANNED_COST_PREFIX: Final = "plan/"
"""The same as planned, of all rows that arrived."""
FLOW_PREFIX: Final = "rows/"
"""A trainer says `rows/J` of the rows that it sends to slot J; the record of the round has `rows/I.J`, I being the sender's slot."""
MAX_REPORTED_FLOWS: Final = 64
"""Flows that a round tells, the largest."""


def flow_metrics_of(slot: int, metrics: Metrics) -> Metrics:
    """The flows of a trainer's rows as the round's record names them. A trainer speaks for its own slot only."""
    sent = {name.removeprefix(FLOW_PREFIX): rows for name, rows in metrics.items() if name.startswith(FLOW_PREFIX)}
    return {
        f"{FLOW_PREFIX}{slot}.{receiver}": rows for receiver, rows in sent.items() if receiver.isdecimal() and rows > 0
    }


def largest_flows(flows: Iterable[tuple[str, float]]) -> Metrics:
    return dict(sorted(flows, key=lambda flow: (-flow[1], flow[0]))[:MAX_REPORTED_FLOWS])


def flows_by_pair(metrics: Mapping[str, float]) -> dict[tuple[int, int], float]:
    """(sender's slot, receiver's) -> rows, from the numbers of a round."""
    found = {}
    for name, rows in metrics.items():
        sender, separator, receiver = name.removeprefix(FLOW_PREFIX).partition(".")
        if name.startswith(FLOW_PREFIX) and separator and sender.isdecimal() and receiver.isdecimal():
            found[int(sender), int(receiver)] = rows
    return found


def processing_price(seconds: float, node: NodeLink, prices: Prices) -> float:
    """seconds: for which the node is busy. The power of its core is the usual one of placement if it is unknown."""
    return (prices.latency + prices.energy * (DEFAULT_CORE_W if node.core_w is None else node.core_w)) * seconds


def sending_price(size_bytes: float, sender: NodeLink, receiver: NodeLink, prices: Prices) -> float:
    """size: bytes, over the links of both nodes to their broker. Unknown links are the usual ones of placement."""
    rate = min(link.bandwidth_bytes_s or DEFAULT_BYTES_S for link in (sender, receiver))
    joules = sum(DEFAULT_BYTE_J if link.byte_j is None else link.byte_j for link in (sender, receiver))
    return prices.latency * size_bytes / rate + prices.energy * size_bytes * joules + prices.bytes * size_bytes / 1e6
