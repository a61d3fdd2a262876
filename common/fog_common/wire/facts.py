"""The measured and configured properties ("facts") of nodes, and the links between nodes.

Agents report them, and the coordinator uses them to decide where a job's tasks run and to predict what that costs.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Annotated, Final

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.types import (
    MAX_SAFE_INTEGER,
    FleetItemsBy,
    ItemsBy,
    NonNegativeFloat,
    NonNegativeInt,
    Ratio,
    ShortStr,
    Text,
    Texts,
    Tier,
)

Rate = Annotated[float, Meta(gt=0, le=MAX_SAFE_INTEGER)]


class NodeLink(Struct, frozen=True, kw_only=True, gc=False):
    """A node's link to its broker and its energy costs, which other nodes of a job plan with. None means unknown."""

    rtt_s: NonNegativeFloat | None = None
    """The round-trip time to the broker."""
    bandwidth_bytes_s: NonNegativeFloat | None = None
    """The bandwidth in each direction."""
    byte_j: NonNegativeFloat | None = None
    """The joules per byte at the node's network interface, as configured in its energy model."""
    core_w: NonNegativeFloat | None = None
    """The watts that a busy core draws above idle, as configured in the energy model."""

    @classmethod
    def of(cls, facts: NodeLink) -> NodeLink:
        """Copy only the link's fields out of a subclass such as `NodeFacts`."""
        return cls(**{name: getattr(facts, name) for name in NodeLink.__struct_fields__})


class Link(Struct, frozen=True):
    """The network path from one node to another."""

    latency_s: NonNegativeFloat
    """The one-way latency in seconds."""
    bytes_per_s: Rate
    """The bandwidth of the slowest hop, in bytes per second."""
    relay_bytes_per_s: Rate | None = None
    """The bandwidth of the faster hop, if a relay receives each chunk in full before it forwards it. `null` means that
    there is no relay.
    """


LOOPBACK_LINK: Final = Link(0.0, math.inf)


class NodeFacts(NodeLink, frozen=True, gc=True):
    """The properties of a node that decide where tasks are placed and what they cost.

    None, an empty string and 0 mean that a value is unknown.
    """

    tier: Tier
    """The kind of node: `thing`, `edge`, `fog` or `cloud`."""
    site: Id
    """The name of the local network that the node is in."""
    cores: NonNegativeInt = 1
    memory_bytes: NonNegativeInt = 0
    memory_free_bytes: NonNegativeInt = 0
    torch: bool = True
    """Whether torch is installed. Without it, the node takes only tasks that need no torch."""
    onnx: bool = False
    """ONNX Runtime is installed, so the node can serve models."""
    aes: bool = False
    """The processor has instructions for AES-GCM."""
    flops: NonNegativeFloat | None = None
    """The FLOP/s that the node reaches on the standard benchmark op."""
    op_s: NonNegativeFloat | None = None
    """The fixed overhead of an op in seconds, whatever its size."""
    step_s: NonNegativeFloat | None = None
    """The overhead of each training step of the benchmark model within an op. None means the same as `op_s`."""
    forward_flops: NonNegativeFloat | None = None
    """The FLOP/s on the forward pass of the benchmark op, as in an evaluation."""
    message_s: NonNegativeFloat | None = None
    """The CPU seconds to send and receive one message, whatever its size. The sender and the receiver each spend half
    of their own node's value.
    """
    save_s: NonNegativeFloat | None = None
    """The fixed time in seconds to write a checkpoint durably, whatever its size."""
    machine: ShortStr = ""
    """The name of the physical computer. Nodes with the same name here share their cores."""
    battery: Ratio | None = None
    """The battery's charge, from 0 to 1."""
    idle_w: NonNegativeFloat | None = None
    """Power at rest, as configured for the energy model."""
    datasets: Texts = ()
    labels: ItemsBy[Text, Text] = {}
    """Free-form labels, such as `{room: "12"}`, by which a job can select nodes."""
    links: FleetItemsBy[Id, Link] = {}
    """The direct links to other nodes, by node. They are listed only where the path through the broker does not apply.
    """


class LinkMatrix:
    """A sparse matrix of the links between nodes.

    A pair without an entry communicates through the broker, so its link is derived from the broker links of both nodes.
    Memory grows with the nodes and the entries, never with the number of pairs.
    """

    def __init__(
        self, nodes: Mapping[str, NodeLink], entries: Mapping[tuple[str, str], Link] = {}, *, default: NodeLink
    ) -> None:
        """Build the matrix.

        Args:
            nodes: Each node's link to the broker, by node id.
            entries: Direct links by (sender, receiver). An entry applies to that direction only.
            default: The values to assume where a node's link is unknown.
        """
        self._default_hop = _broker_hop(default, default)
        self._hops = {name: _broker_hop(link, default) for name, link in nodes.items()}
        self._entries = dict(entries)

    @classmethod
    def of(cls, facts: Iterable[tuple[str, NodeFacts | None]], *, default: NodeLink) -> LinkMatrix:
        """Build the matrix from (node, facts) pairs. The facts are None for a node that was never seen."""
        known_facts = {name: node_facts for name, node_facts in facts if node_facts is not None}
        entries = {
            (name, other): link for name, node_facts in known_facts.items() for other, link in node_facts.links.items()
        }
        return cls(known_facts, entries, default=default)

    def between(self, sender: str, receiver: str) -> Link:
        """Return the link from `sender` to `receiver`. An unknown node is assumed to have the default link."""
        if sender == receiver:
            return LOOPBACK_LINK
        if (entry := self._entries.get((sender, receiver))) is not None:
            return entry
        sender_rtt_s, sender_rate = self._hops.get(sender, self._default_hop)
        receiver_rtt_s, receiver_rate = self._hops.get(receiver, self._default_hop)
        latency_s = (sender_rtt_s + receiver_rtt_s) / 2
        if sender_rate <= receiver_rate:
            return Link(latency_s, sender_rate, receiver_rate)
        return Link(latency_s, receiver_rate, sender_rate)

    def direct_links(self, pairs: Iterable[tuple[str, str]]) -> list[Link]:
        """Return the direct links of the (sender, receiver) pairs that have one. Their traffic bypasses the broker."""
        return [self._entries[pair] for pair in pairs if pair in self._entries] if self._entries else []


def _broker_hop(link: NodeLink, default: NodeLink) -> tuple[float, float]:
    """Return (round-trip seconds, bytes per second) of a link to the broker, with `default` for unknown values."""
    rtt_s = link.rtt_s if link.rtt_s is not None else (default.rtt_s or 0.0)
    return rtt_s, link.bandwidth_bytes_s or default.bandwidth_bytes_s or math.inf
