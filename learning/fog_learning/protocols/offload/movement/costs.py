"""Price the processing and sending of training rows, and name the metrics that report those costs.

A "flow" is the rows that one trainer sends to another. A round's metrics include `cost/COMPONENT`, `plan/COMPONENT` and
`rows/I.J`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from fog_common.runtime.machine import Metrics
from fog_common.wire.facts import NodeLink
from fog_learning.job.node_profile import DEFAULT_BYTE_J, DEFAULT_BYTES_S, DEFAULT_CORE_W
from fog_learning.job.objectives import Prices

COST_COMPONENTS: Final = ("processing", "sending", "discarding")
MEASURED_COST_PREFIX: Final = "cost/"
"""The prefix of the measured cost of one of COST_COMPONENTS, over all rows of the round."""
PLANNED_COST_PREFIX: Final = "plan/"
"""The prefix of the planned cost of a component, over all new rows that arrived at the trainers."""
FLOW_PREFIX: Final = "rows/"
"""A trainer reports the rows that it sends to slot J as `rows/J`. The round's record has `rows/I.J` for sender I."""
MAX_REPORTED_FLOWS: Final = 64
"""A round reports at most this many flows, and keeps the largest."""


def flow_metrics_of(slot: int, metrics: Metrics) -> Metrics:
    """Rename a trainer's flow metrics for the round's record. A trainer can report only for its own slot."""
    sent = {name.removeprefix(FLOW_PREFIX): rows for name, rows in metrics.items() if name.startswith(FLOW_PREFIX)}
    return {
        f"{FLOW_PREFIX}{slot}.{receiver}": rows for receiver, rows in sent.items() if receiver.isdecimal() and rows > 0
    }


def largest_flows(flows: Iterable[tuple[str, float]]) -> Metrics:
    """Keep the largest of these (metric name, rows) pairs. Ties go by name."""
    return dict(sorted(flows, key=lambda flow: (-flow[1], flow[0]))[:MAX_REPORTED_FLOWS])


def flows_by_pair(metrics: Mapping[str, float]) -> dict[tuple[int, int], float]:
    """Return the number of rows for each (sender's slot, receiver's slot) in a round's metrics."""
    rows_by_pair = {}
    for name, rows in metrics.items():
        sender, separator, receiver = name.removeprefix(FLOW_PREFIX).partition(".")
        if name.startswith(FLOW_PREFIX) and separator and sender.isdecimal() and receiver.isdecimal():
            rows_by_pair[int(sender), int(receiver)] = rows
    return rows_by_pair


def processing_price(seconds: float, node: NodeLink, prices: Prices) -> float:
    """Return the price of keeping the node busy for `seconds`. A core of unknown power counts as DEFAULT_CORE_W."""
    watts = DEFAULT_CORE_W if node.core_w is None else node.core_w
    return (prices.latency + prices.energy * watts) * seconds


def sending_price(size_bytes: float, sender: NodeLink, receiver: NodeLink, prices: Prices) -> float:
    """Return the price of sending the bytes over both nodes' links to the broker. Unknown links get the defaults."""
    bytes_per_s = min(link.bandwidth_bytes_s or DEFAULT_BYTES_S for link in (sender, receiver))
    joules_per_byte = sum(DEFAULT_BYTE_J if link.byte_j is None else link.byte_j for link in (sender, receiver))
    return (
        prices.latency * size_bytes / bytes_per_s
        + prices.energy * size_bytes * joules_per_byte
        + prices.bytes * size_bytes / 1e6
    )
