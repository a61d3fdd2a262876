"""Facts of nodes and links between nodes: one type each for profile, peer table, placement and simulator. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Annotated, Final

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    MAX_ITEMS,
    MAX_SAFE_INTEGER,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
    Text,
    Texts,
    Tier,
)

Rate = Annotated[float, Meta(gt=0, le=MAX_SAFE_INTEGER)]


class NodeLink(Struct, frozen=True, kw_only=True, gc=False):
    """The link of a node to its broker, and what work costs there: what others of a job count with. None: unknown."""

    rtt_s: NonNegativeFloat | None = None
    """To the broker and back."""
    bandwidth_bytes_s: NonNegativeFloat | None = None
    """Each way."""
    byte_j: NonNegativeFloat | None = None
    """Joules of a byte at the node's interface, as its energy model is configured."""
    core_w: NonNegativeFloat | None = None
    """Power of a busy core, beside that at rest, as configured there."""

    @classmethod
    def of(cls, facts: NodeLink) -> NodeLink:
        """The link alone, out of all that is known of a node."""
        return cls(**{name: getattr(facts, name) for name in NodeLink.__struct_fields__})


class Link(Struct, frozen=True):
    """The way from one node to another."""

    latency_s: NonNegativeFloat
    """The one-way latency in seconds."""
    bytes_per_s: Rate
    """The bandwidth of the slowest hop, in bytes per second."""
    relay_bytes_per_s: Rate | None = None
    """The bandwidth of the faster hop, if a relay receives each chunk in full before it forwards it. `null` means that there is no relay."""


LOOPBACK_LINK: Final = Link(0.0, math.inf)
"""From a node to itself."""


class NodeFacts(NodeLink, frozen=True, gc=True):
    """Facts of a node that decide where tasks go and what they cost. None, '' and 0 mean unknown."""

    tier: Tier
    site: Id
    cores: NonNegativeInt = 1
    memory_bytes: NonNegativeInt = 0
    memory_free_bytes: NonNegativeInt = 0
    torch: bool = True
    """False: torch is not installed, so the node takes light tasks only."""
    onnx: bool = False
    """ONNX Runtime is installed, so the node can serve models."""
    aes: bool = False
    """The processor has instructions for AES-GCM."""
    flops: NonNegativeFloat | None = None
    """FLOP/s on the standard op."""
    op_s: NonNegativeFloat | None = None
    """Seconds of an op's overhead, whatever its size."""
    step_s: NonNegativeFloat | None = None
    """Overhead of each training step of the standard model inside an op; None: as much as an op's."""
    forward_flops: NonNegativeFloat | None = None
    """FLOP/s on the forward pass of the standard op, as in an evaluation."""
    message_s: NonNegativeFloat | None = None
    """Processor seconds of sending and receiving one message, whatever its size; each end of a message takes half of its node's figure."""
    save_s: NonNegativeFloat | None = None
    """Seconds of a durable Save, whatever its size."""
    machine: ShortStr = ""
    """Nodes with the same name here share their cores."""
    battery: Annotated[float, Meta(ge=0, le=1)] | None = None
    """Charge, 0 to 1."""
    idle_w: NonNegativeFloat | None = None
    """Power at rest, as configured for the energy model."""
    datasets: Texts = ()
    labels: Annotated[dict[Text, Text], Meta(max_length=MAX_ITEMS)] = {}
    links: Annotated[dict[Id, Link], Meta(max_length=MAX_FLEET_ITEMS)] = {}
    """Node -> the way there, where the way over the broker does not describe it."""


class LinkMatrix:
    """Links between nodes: a sparse matrix. A pair without an entry has the way over the broker, made of the links of both nodes.

    Memory grows with the nodes and the entries, never with the pairs.
    """

    def __init__(
        self, nodes: Mapping[str, NodeLink], entries: Mapping[tuple[str, str], Link] = {}, *, default: NodeLink
    ) -> None:
        """nodes: by id. entries: (sender, receiver) -> link, for that direction only. usual: for what is unknown of a node's link."""
        self._default_hop = _broker_hop(default, default)
        self._hops = {name: _broker_hop(link, default) for name, link in nodes.items()}
        self._entries = dict(entries)

    @classmethod
    def of(cls, facts: Iterable[tuple[str, NodeFacts | None]], *, default: NodeLink) -> LinkMatrix:
        """facts: (node, its facts or None for one that was never seen); entries are the `links` that nodes name."""
        known_facts = {name: node_facts for name, node_facts in facts if node_facts is not None}
        return cls(
            known_facts,
            {
                (name, other): link
                for name, node_facts in known_facts.items()
                for other, link in node_facts.links.items()
            },
            default=default,
        )

    def between(self, sender: str, receiver: str) -> Link:
        """The way from one node to another; INSIDE for one node. A node that is not known has the usual link."""
        if sender == receiver:
            return LOOPBACK_LINK
        if (entry := self._entries.get((sender, receiver))) is not None:
            return entry
        (sender_rtt_s, sender_rate), (receiver_rtt_s, receiver_rate) = (
            self._hops.get(sender, self._default_hop),
            self._hops.get(receiver, self._default_hop),
        )
        return (
            Link((sender_rtt_s + receiver_rtt_s) / 2, sender_rate, receiver_rate)
            if sender_rate <= receiver_rate
            else Link((sender_rtt_s + receiver_rtt_s) / 2, receiver_rate, sender_rate)
        )

    def direct_links(self, pairs: Iterable[tuple[str, str]]) -> list[Link]:
        """Entries of those (sender, receiver) that have one: their bytes do not pass the nodes' links to the broker."""
        return [self._entries[pair] for pair in pairs if pair in self._entries] if self._entries else []


def _broker_hop(link: NodeLink, default: NodeLink) -> tuple[float, float]:
    """(round trip in s, B/s), with the usual figures for unknown ones."""
    rtt_s = link.rtt_s if link.rtt_s is not None else default.rtt_s or 0.0
    return rtt_s, link.bandwidth_bytes_s or default.bandwidth_bytes_s or math.inf
