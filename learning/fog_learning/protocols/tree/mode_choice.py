"""The cost model by which a job with `mode: auto` chooses how a cluster of nodes averages its members' models.

In `vertical` mode every member sends its update to the head over its uplink. In `d2d` (device-to-device) mode the
members average among themselves by iterations of average consensus, which users know as "turns", and only the result
crosses the uplink. That needs all members to be in one site. The costs follow from link rates and energy per byte.
Names end in their unit: `_s` is seconds, `_j` joules, and `_bytes_s` bytes per second.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.energy.hardware import LTE, WIFI
from fog_common.wire.facts import NodeLink
from fog_common.wire.types import StrictStruct
from fog_learning.job.sections import NonNegative, Positive
from fog_learning.protocols.consensus.graphs import Graph
from fog_learning.protocols.tree.consensus_head import ConsensusLeader
from fog_learning.protocols.tree.messages import Child

Objective = Literal["energy", "latency", "uplink"]
DEFAULT_MODEL_BYTES: Final = 1_000_000
"""The size that is assumed for a model whose size is unknown."""


class LinkCosts(StrictStruct):
    """The link costs of the members of one cluster.

    The defaults are LTE and WiFi of fog_common.energy.hardware, which names their sources. Where the members' links are
    known, they replace `up_*`. `d2d_*` is never measured, so a job without WiFi should set it.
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
    """Return `costs` with the uplink values replaced by the slowest and most expensive of the known `links`."""
    rates = [rate for link in links if (rate := link.bandwidth_bytes_s or 0.0) > 0.0]
    max_rtt_s = max((link.rtt_s or 0.0 for link in links), default=0.0)
    max_j_per_byte = max((link.byte_j or 0.0 for link in links), default=0.0)
    overrides: dict[str, float] = {"up_bytes_s": min(rates)} if rates else {}
    if max_rtt_s > 0.0:
        overrides["up_latency_s"] = max_rtt_s / 2
    if max_j_per_byte > 0.0:
        overrides["up_j_per_byte"] = max_j_per_byte
    return replace(costs, **overrides)


class ModeComparison(Struct, frozen=True):
    """The costs of one round for a cluster's members. `d2d` says whether d2d is cheaper, and `reason` explains why.

    `d2d_j` is the energy of d2d mode in joules. The two byte counts are each mode's uplink traffic in both directions.
    """

    d2d: bool
    reason: str
    d2d_j: float
    vertical_up_bytes: int
    d2d_up_bytes: int


def relay_s(member_count: int, size_bytes: int, costs: LinkCosts) -> float:
    """Return the seconds until all members have the weights, if one receives them over its uplink and relays them."""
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
    """Estimate the cost of a round in both modes, and choose the cheaper one.

    In vertical mode, every member receives the weights over its uplink and sends its update back. In d2d mode, the
    members receive the weights and exchange values with each neighbour in every iteration, one neighbour after another.
    One model then goes up.

    Args:
        size_bytes: The size of the weights. If it is 0, DEFAULT_MODEL_BYTES is assumed.
        slices: The number of parts of the result, each of which a different member sends up.
        relay: Whether in d2d mode one member receives the weights and forwards them. Otherwise each uses its own
            uplink.
    """
    size = size_bytes or DEFAULT_MODEL_BYTES
    member_count = len(graph)
    directed_links = sum(map(len, graph))
    max_degree = max(map(len, graph), default=0)
    vertical_up_bytes = 2 * member_count * size
    d2d_downloads = 1 if relay else member_count
    d2d_up_bytes = (d2d_downloads + 1) * size
    relay_bytes = (member_count - 1) * size if relay else 0
    neighbour_bytes = iterations * directed_links * size + relay_bytes
    vertical_j = vertical_up_bytes * costs.up_j_per_byte
    d2d_j = d2d_up_bytes * costs.up_j_per_byte + neighbour_bytes * costs.d2d_j_per_byte
    up_s = costs.up_latency_s + size / costs.up_bytes_s
    slice_s = costs.up_latency_s + size / max(1, slices) / costs.up_bytes_s
    iteration_s = costs.d2d_latency_s + max_degree * size / costs.d2d_bytes_s
    distribution_s = relay_s(member_count, size, costs) if relay else up_s
    d2d_s = distribution_s + iterations * iteration_s + slice_s
    d2d_cost, vertical_cost, unit = {
        "energy": (d2d_j, vertical_j, "J"),
        "latency": (d2d_s, 2 * up_s, "s"),
        "uplink": (float(d2d_up_bytes), float(vertical_up_bytes), "B over the uplink"),
    }[objective]
    d2d = d2d_cost < vertical_cost
    reason = (
        f"{objective}: d2d {d2d_cost:.3g} {unit} ({iterations} turn{'' if iterations == 1 else 's'} on "
        f"{directed_links // 2} links), vertical {vertical_cost:.3g} {unit}"
    )
    return ModeComparison(d2d, reason, d2d_j, vertical_up_bytes, d2d_up_bytes)


class ModeChooser(Struct):
    """Chooses one cluster's averaging mode: the one that the job sets, or with `auto` the cheaper one."""

    mode: Literal["vertical", "d2d", "auto"]
    costs: LinkCosts = LinkCosts()
    objective: Objective = "energy"
    reason: str = field(default="", name="why")
    """The reason for the last choice, for the user."""

    def relay_s(self, members: Sequence[Child], size_bytes: int) -> float:
        """Return the seconds until all members have the weights, if one of them relays them."""
        return relay_s(len(members), size_bytes, apply_known_links(self.costs, [member.link for member in members]))

    def should_use_d2d(
        self, called_count: int, members: Sequence[Child], consensus: ConsensusLeader, size_bytes: int, relay: bool
    ) -> bool:
        """Whether the members should average among themselves. The explanation is stored in `reason`.

        `called_count` members were asked to take part in the round, and `members` are the live ones among them.
        `size_bytes` and `relay` are as in `compare_modes`.
        """
        sites = {member.site for member in members}
        if self.mode != "vertical" and len(sites) > 1:
            d2d = False
            self.reason = f"members of {len(sites)} sites: D2D stays inside a site"
        elif self.mode != "auto":
            d2d = self.mode == "d2d"
            self.reason = "as set in the job file"
        elif called_count < 2:
            d2d = False
            self.reason = "fewer than two members"
        else:
            graph = consensus.settings.build_graph(called_count, consensus.seed)
            # With `uplink: diversity`, each member uploads a different slice of the result. Otherwise one uploads all.
            slices = called_count if consensus.uplink == "diversity" else 1
            costs = apply_known_links(self.costs, [member.link for member in members])
            choice = compare_modes(
                graph, consensus.iterations_for(graph), size_bytes, costs, self.objective, slices, relay
            )
            d2d = choice.d2d
            self.reason = choice.reason
        return d2d
