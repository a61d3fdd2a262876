"""The prices of processing and sending a row, and the numbers of a round's record that report them: `cost/PART`, `plan/PART`, `rows/I.J`. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from fog_common.runtime.machine import Numbers
from fog_common.wire.facts import NodeLink
from fog_learning.job.node_profile import USUAL_BYTE_J, USUAL_BYTES_S, USUAL_CORE_W
from fog_learning.job.objectives import Prices

PARTS: Final = ("processing", "sending", "discarding")
SPENT: Final = "cost/"
"""Measured cost of a part, of all rows of the round."""
PLANNED: Final = "plan/"
"""The same as planned, of all rows that arrived."""
FLOW: Final = "rows/"
"""A trainer says `rows/J` of the rows that it sends to slot J; the record of the round has `rows/I.J`, I being the sender's slot."""
MOST: Final = 64
"""Flows that a round tells, the largest."""


def flows_of(slot: int, numbers: Numbers) -> Numbers:
    """The flows of a trainer's rows as the round's record names them. A trainer speaks for its own slot only."""
    sent = {name.removeprefix(FLOW): rows for name, rows in numbers.items() if name.startswith(FLOW)}
    return {f"{FLOW}{slot}.{to}": rows for to, rows in sent.items() if to.isdecimal() and rows > 0}


def largest(flows: Iterable[tuple[str, float]]) -> Numbers:
    return dict(sorted(flows, key=lambda flow: (-flow[1], flow[0]))[:MOST])


def by_pair(numbers: Mapping[str, float]) -> dict[tuple[int, int], float]:
    """(sender's slot, receiver's) -> rows, from the numbers of a round."""
    found = {}
    for name, rows in numbers.items():
        sender, point, receiver = name.removeprefix(FLOW).partition(".")
        if name.startswith(FLOW) and point and sender.isdecimal() and receiver.isdecimal():
            found[int(sender), int(receiver)] = rows
    return found


def processing_price(seconds: float, node: NodeLink, prices: Prices) -> float:
    """seconds: for which the node is busy. The power of its core is the usual one of placement if it is unknown."""
    return (prices.latency + prices.energy * (USUAL_CORE_W if node.core_w is None else node.core_w)) * seconds


def sending_price(size: float, sender: NodeLink, receiver: NodeLink, prices: Prices) -> float:
    """size: bytes, over the links of both nodes to their broker. Unknown links are the usual ones of placement."""
    rate = min(link.bandwidth_bytes_s or USUAL_BYTES_S for link in (sender, receiver))
    joules = sum(USUAL_BYTE_J if link.byte_j is None else link.byte_j for link in (sender, receiver))
    return prices.latency * size / rate + prices.energy * size * joules + prices.bytes * size / 1e6
