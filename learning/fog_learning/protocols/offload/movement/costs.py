"""What it costs to process and to send a row, in one unit: that of the job's prices. Pure."""

from __future__ import annotations

from fog_common.facts import NodeLink
from fog_learning.job.objectives import Prices
from fog_learning.job.place import USUAL_BYTE_J, USUAL_BYTES_S, USUAL_CORE_W


def processing_price(seconds: float, node: NodeLink, prices: Prices) -> float:
    """seconds: for which the node is busy. The power of its core is the usual one of placement if it is unknown."""
    return (prices.latency + prices.energy * (USUAL_CORE_W if node.core_w is None else node.core_w)) * seconds


def sending_price(size: float, sender: NodeLink, receiver: NodeLink, prices: Prices) -> float:
    """size: bytes, over the links of both nodes to their broker. Unknown links are the usual ones of placement."""
    rate = min(link.bandwidth_bytes_s or USUAL_BYTES_S for link in (sender, receiver))
    joules = sum(USUAL_BYTE_J if link.byte_j is None else link.byte_j for link in (sender, receiver))
    return prices.latency * size / rate + prices.energy * size * joules + prices.bytes * size / 1e6
