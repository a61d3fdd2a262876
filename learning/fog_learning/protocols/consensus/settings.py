"""The `consensus` section of the methods `fog` and `gossip`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType

from fog_common.wire.types import Ratio, StrictStruct
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import Count, NonNegative, Positive
from fog_learning.protocols.consensus.graphs import Graph, GraphKind, make_graph


class Consensus(StrictStruct):
    """The settings by which the members of a cluster average among themselves."""

    graph: GraphKind = "full"
    """Which members exchange values. `full` links every pair, and `ring` links each member to two neighbours.
    `geometric` places the members at random in a unit square and links those within `radius`. `small_world` is a ring
    lattice with some links rewired at random. `measured` links all members that can reach each other.
    """
    radius: Positive = 0.5
    """For `geometric`, the largest distance between linked members."""
    degree: Annotated[int, Meta(ge=2)] = 4
    """For `small_world`, the number of neighbours of each member before rewiring."""
    rewire: Ratio = 0.2
    """For `small_world`, the probability that a link is rewired."""
    turns: Annotated[int, Meta(ge=0, le=100_000)] | Literal["auto"] = 0
    """The number of turns, in each of which every member averages with its neighbours once. With 0, it is the number
    needed to reach `shrink`, computed from the graph's second eigenvalue. With `auto`, each cluster of `fog` adds turns
    until its measured error is within `tolerance`.
    """
    shrink: Annotated[float, Meta(gt=0, lt=1)] = 0.01
    """With `turns: 0`, the fraction of the members' initial disagreement that may remain."""
    max_error: NonNegative = 0.0
    """Doubles the number of turns until the measured consensus error is at most this. With 0, the error is only
    measured and reported.
    """
    max_turns: Count = 1000
    """The largest number of turns in one consensus."""
    sketch: Annotated[int, Meta(ge=128, multiple_of=8)] = 128
    """The number of values that each member sends so that an upper bound on the consensus error can be estimated. If
    this is at least the size of the model, the error is exact.
    """
    stall_s: Positive = 30.0
    """After this many seconds of silence from a neighbour, the link to it is reported and dropped, and the consensus
    restarts. `gossip` waits longer if a peer's link is too slow to carry its models in that time.
    """
    tolerance: Positive | UnsetType = UNSET
    """With `turns: auto`, the error that a cluster may pass on, as a fraction of the length of its mean update. If it
    is left out, it is 0.4.
    """

    def build_graph(self, n: int, seed: int) -> Graph:
        """Return the graph for `n` members, assuming that no link is broken."""
        return make_graph(self.graph, n, seed, self.radius, self.degree, self.rewire)

    def ineffective_keys(self) -> Iterator[IneffectiveKeys]:
        """Yield the keys that have no effect with these settings, each with the reason."""
        if self.graph != "geometric":
            yield IneffectiveKeys(
                "method.consensus", ("radius",), f"only graph: geometric reads it, this is {self.graph}"
            )
        if self.graph != "small_world":
            yield IneffectiveKeys(
                "method.consensus", ("degree", "rewire"), f"only graph: small_world reads it, this is {self.graph}"
            )
        if self.turns == "auto":
            yield IneffectiveKeys(
                "method.consensus", ("shrink",), "turns: auto follows the measured error", "set tolerance"
            )
            return
        yield IneffectiveKeys("method.consensus", ("tolerance",), "only turns: auto reads it")
        if self.turns:
            yield IneffectiveKeys("method.consensus", ("shrink",), "the number of turns is given", "set turns: 0")
