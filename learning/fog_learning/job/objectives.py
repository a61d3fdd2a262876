"""The objectives that the coordinator can minimise in placement, where it decides which nodes run the parts of a job.

The job file names one in `placement.objective`. It turns the estimated time, energy and traffic of a training step into
one price, and the cheapest placement wins.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final

from msgspec import Meta, Struct

from fog_common.wire.types import StrictStruct
from fog_learning.job.node_profile import NodeProfile

Price = Annotated[float, Meta(ge=0)]
TIE_BREAK_PER_S: Final = 1e-9
"""A tiny price per second, so that the faster of two otherwise equal placements wins."""


class Prices(StrictStruct):
    """The section `placement.weights`, for the objective `weighted`: what a second, a joule and a megabyte of a
    training step cost.
    """

    latency: Price = 1.0
    """The price of one second."""
    energy: Price = 0.0
    """The price of one joule, used by any of the nodes involved."""
    bytes: Price = 0.0
    """The price of one megabyte of network traffic."""


class Cost(Struct, frozen=True):
    """Cost of one training step; costs that arise once a round are divided among its steps."""

    seconds: float
    joules: float
    bytes: float
    phase_seconds: tuple[tuple[str, float], ...] = ()
    """The name and the seconds of each phase of the step, such as a computation or a transfer."""


ShortlistKey = Callable[[NodeProfile], float]
"""A sort key, smallest first, that picks the nodes worth pricing when there are too many to price them all."""
SPEED_KEYS: Final[tuple[ShortlistKey, ...]] = (
    lambda node_profile: -node_profile.flops,
    lambda node_profile: -node_profile.bytes_s,  # bandwidth
    lambda node_profile: node_profile.rtt_s,
    lambda node_profile: node_profile.op_s,  # the fixed overhead of each computation, in seconds
)
ENERGY_KEYS: Final[tuple[ShortlistKey, ...]] = (
    lambda node_profile: node_profile.idle_w,  # watts at rest
    lambda node_profile: node_profile.core_w / node_profile.flops,  # the extra watts of a busy core, per FLOP/s
    lambda node_profile: node_profile.byte_j,  # joules to send or receive a byte
    lambda node_profile: node_profile.idle_w + node_profile.core_w,
)


class Objective(Struct, frozen=True):
    """One objective: how it prices a training step, and which nodes are worth pricing."""

    name: str
    help: str
    price: Callable[[Cost, Prices], float]
    """The cost of a training step in the objective's own unit; smaller is better."""
    shortlist_keys: tuple[ShortlistKey, ...] = SPEED_KEYS
    """Everything that can make a node the best choice under this objective."""
    uses_weights: bool = False
    """Whether the price depends on the job's `placement.weights`."""


def _weighted_price(cost: Cost, weights: Prices) -> float:
    return weights.latency * cost.seconds + weights.energy * cost.joules + weights.bytes * cost.bytes / 1e6


OBJECTIVES: Final[dict[str, Objective]] = {
    objective.name: objective
    for objective in (
        Objective("latency", "seconds of a training step", lambda cost, _: cost.seconds),
        Objective(
            "energy",
            "joules of all nodes that take part",
            lambda cost, _: TIE_BREAK_PER_S * cost.seconds + cost.joules,
            (*ENERGY_KEYS, *SPEED_KEYS),
        ),
        # A server saves the same traffic on any node with data, and none elsewhere, so time breaks the many ties.
        Objective(
            "bytes", "megabytes on the network", lambda cost, _: TIE_BREAK_PER_S * cost.seconds + cost.bytes / 1e6
        ),
        Objective(
            "weighted",
            "the sum of the three at the prices of `placement.weights`",
            _weighted_price,
            (*SPEED_KEYS, *ENERGY_KEYS),
            uses_weights=True,
        ),
    )
}
"""The objectives by name, in the order in which they are listed to users."""
DEFAULT_OBJECTIVE: Final = "latency"
