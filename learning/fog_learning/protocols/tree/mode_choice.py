"""Cost of a cluster's round by vertical and by d2d averaging, from link rates and energy per byte; the choice of `mode: auto`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.energy.hardware import LTE, WIFI
from fog_common.wire.facts import NodeLink
from fog_learning.job.sections import NonNegative, Positive
from fog_learning.protocols.tree.consensus_head import ConsensusLeader
from fog_learning.protocols.tree.graphs import Graph
from fog_learning.protocols.tree.messages import Child

Objective = Literal["energy", "latency", "uplink"]
DEFAULT_MODEL_BYTES: Final = 1_000_000
"""Bytes assumed for a model of unknown size."""


class LinkCosts(Struct, frozen=True, forbid_unknown_fields=True):
    """Link costs of the members of one cluster. The defaults are LTE and WiFi of fog_common.energy.hardware, which names their sources.

    Known links of the members (their profiles) replace `up_*`; `d2d_*` is never measured, so a job without WiFi should set it.
    """

    up_bytes_s: Positive = LTE.send_bytes_s
    """The rate of a member's uplink, in bytes per second."""
    up_latency_s: NonNegative = 0.04
    """The latency of a member's uplink, in seconds."""
    up_j_per_byte: NonNegative = LTE.end_to_end_j_per_byte / 2
    """The joules that a member uses for each byte on its uplink, as the mean of sending and receiving."""
    d2d_bytes_s: Positive = WIFI.send_bytes_s
    """The rate of a link between neighbours, in bytes per second."""
    d2d_latency_s: NonNegative = 0.003
    """The latency of a link between neighbours, in seconds."""
    d2d_j_per_byte: NonNegative = WIFI.end_to_end_j_per_byte
    """The joules for each byte between neighbours, at both ends together."""


def apply_known_links(costs: LinkCosts, links: Sequence[NodeLink]) -> LinkCosts:
    """The job's link costs, replaced by the slowest and dearest known `links` of the members."""
    rates = [rate for link in links if (rate := link.bandwidth_bytes_s or 0.0) > 0.0]
    max_rtt_s, max_byte_j = (
        max((link.rtt_s or 0.0 for link in links), default=0.0),
        max((link.byte_j or 0.0 for link in links), default=0.0),
    )
    overrides: dict[str, float] = {"up_bytes_s": min(rates)} if rates else {}
    overrides |= {"up_latency_s": max_rtt_s / 2} if max_rtt_s > 0.0 else {}
    overrides |= {"up_j_per_byte": max_byte_j} if max_byte_j > 0.0 else {}
    return replace(costs, **overrides)


class ModeComparison(Struct, frozen=True):
    """Costs of one round for the members of a cluster: joules with d2d, and both ways the bytes over the uplink (up and down).

    d2d: the cheaper way; why: the reason, for a person.
    """

    d2d: bool
    reason: str
    d2d_j: float
    vertical_up_bytes: int
    d2d_up_bytes: int


def relay_s(member_count: int, size_bytes: int, costs: LinkCosts) -> float:
    """Seconds until the last of so many members has the weights, if the first receives them over the uplink and passes them on."""
    size = size_bytes or DEFAULT_MODEL_BYTES
    return (
        costs.up_latency_s
        + size / costs.up_bytes_s
        + (member_count - 1) * size / costs.d2d_bytes_s
        + costs.d2d_latency_s
    )


def compare_modes(
    graph: Graph,
    iterations: int,
    size_bytes: int,
    costs: LinkCosts,
    objective: Objective,
    slices: int = 1,
    relay: bool = True,
) -> ModeComparison:
    """Choose by the objective. graph: of the members; turns: of the consensus; slices: parts of the result, each sent up by another member.

    Vertical: every member receives the weights over the uplink and sends its own. d2d: one member receives them and passes them on (not
    relay: each receives them over the uplink), `turns` exchanges with each neighbour (one after the other on the sender's link), then one
    set of weights goes up. size_bytes: of the weights; 0 = unknown, taken as UNKNOWN_SIZE.
    """
    size, n = size_bytes or DEFAULT_MODEL_BYTES, len(graph)
    directed_links, max_degree = sum(len(row) for row in graph), max((len(row) for row in graph), default=0)
    vertical_bytes, d2d_bytes = 2 * n * size, (2 if relay else n + 1) * size
    relay_bytes = (n - 1) * size if relay else 0
    neighbour_bytes = iterations * directed_links * size + relay_bytes
    vertical_j = vertical_bytes * costs.up_j_per_byte
    d2d_j = d2d_bytes * costs.up_j_per_byte + neighbour_bytes * costs.d2d_j_per_byte
    up_s = costs.up_latency_s + size / costs.up_bytes_s
    slice_s = costs.up_latency_s + size / max(1, slices) / costs.up_bytes_s
    iteration_s = costs.d2d_latency_s + max_degree * size / costs.d2d_bytes_s
    d2d_s = (relay_s(n, size, costs) if relay else up_s) + iterations * iteration_s + slice_s
    d2d_cost, vertical_cost, unit = {
        "energy": (d2d_j, vertical_j, "J"),
        "latency": (d2d_s, 2 * up_s, "s"),
        "uplink": (float(d2d_bytes), float(vertical_bytes), "B over the uplink"),
    }[objective]
    d2d = d2d_cost < vertical_cost
    reason = f"{objective}: d2d {d2d_cost:.3g} {unit} ({iterations} turn{'' if iterations == 1 else 's'} on {directed_links // 2} links), vertical {vertical_cost:.3g} {unit}"
    return ModeComparison(d2d, reason, d2d_j, vertical_bytes, d2d_bytes)


class ModeChooser(Struct):
    """The way of one cluster: as the job says, or the cheaper one (`auto`)."""

    mode: Literal["vertical", "d2d", "auto"]
    costs: LinkCosts = LinkCosts()
    objective: Objective = "energy"
    reason: str = field(default="", name="why")
    """Reason for the last choice, for a person."""

    def relay_s(self, members: Sequence[Child], size_bytes: int) -> float:
        """Seconds until all members have the weights, if one of them passes them on."""
        return relay_s(len(members), size_bytes, apply_known_links(self.costs, [member.link for member in members]))

    def should_use_d2d(
        self, called_count: int, members: Sequence[Child], consensus: ConsensusLeader, size_bytes: int, relay: bool
    ) -> bool:
        """Whether the members average among themselves. called: number of members that take part, `members` being the live ones."""
        sites = {member.site for member in members}
        if self.mode != "vertical" and len(sites) > 1:
            d2d, self.reason = False, f"members of {len(sites)} sites: D2D stays inside a site"
        elif self.mode != "auto":
            d2d, self.reason = self.mode == "d2d", "as set in the job file"
        elif called_count < 2:
            d2d, self.reason = False, "fewer than two members"
        else:
            graph = consensus.build_graph(called_count)
            slices = called_count if consensus.uplink == "diversity" else 1
            costs = apply_known_links(self.costs, [member.link for member in members])
            choice = compare_modes(
                graph, consensus.iterations_for(graph), size_bytes, costs, self.objective, slices, relay
            )
            d2d, self.reason = choice.d2d, choice.reason
        return d2d
