"""The job file's section `participation`, which samples the nodes that train in a round (McMahan et al. 2017).

The root applies the rules. They choose among slots.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from math import ceil
from typing import Annotated, Final

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.wire.types import PositiveRatio, StrictStruct

EXPLORE_EVERY: Final = 5
"""Once in this many rounds, the rule `fast` chooses the slots that have waited longest instead."""


class SlotSamplingStats(Struct, omit_defaults=True):
    """The root's record of one slot."""

    last_called_round: int = field(default=0, name="called")
    """The last round that chose it, or in which it first joined."""
    response_time_s: float = field(default=0.0, name="seconds")
    """The seconds that it last took to answer, or 0 if that has not been measured yet."""
    update_norm: float | None = field(default=None, name="norm")
    """The L2 norm of its last update, as the node itself reports it."""


class SamplingRule(Struct, frozen=True):
    """One way to choose the slots of a round."""

    rank: Callable[[SlotSamplingStats, int], float] = lambda stats, round_number: 0.0
    """Ranks a slot whose node is online. The lowest ranks are chosen, and `random_draw` breaks ties."""
    keeps_stats: bool = True
    """Whether the root keeps SlotSamplingStats."""
    needs_measurements: bool = False
    """Whether the rule needs response times or update norms."""
    reweights_updates: bool = False
    """Whether slots are drawn with unequal chances and their updates are rescaled
    (`fog_learning.protocols.rounds.sampling`). The rank then only says who is added if no drawn slot gives an update.
    """


SAMPLING_RULES: Final[dict[str, SamplingRule]] = {
    "random": SamplingRule(keeps_stats=False),
    "importance": SamplingRule(needs_measurements=True, reweights_updates=True),
    "fast": SamplingRule(
        lambda stats, round_number: stats.response_time_s if round_number % EXPLORE_EVERY else stats.last_called_round,
        needs_measurements=True,
    ),
    "fair": SamplingRule(lambda stats, round_number: stats.last_called_round),
}
"""The values of `participation.by`; docs/how-to/stragglers.md says which are unbiased."""


def random_draw(seed: int, round_number: int, slot: int) -> float:
    """Return a uniform number from 0 to 1 that depends only on the arguments, not on which other nodes are present."""
    digest = blake2b(f"participation/{seed}/{round_number}/{slot}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") / 2**64


class Participation(StrictStruct):
    fraction: PositiveRatio | None = None
    """The fraction of the live nodes with data that train in a round, rounded up. In asynchronous rounds, that train at
    a time.
    """
    count: Annotated[int, Meta(ge=1)] | None = None
    """The number of nodes that train in a round, or at a time in asynchronous rounds. If fewer are live, all of them
    train.
    """
    by: str = "random"
    """How the nodes are chosen. `random` gives each the same chance. `importance` prefers nodes with many examples and
    large updates, and rescales their updates so that the mean stays unbiased, which needs `aggregation: mean`. `fast`
    takes the nodes that answered fastest, except that every fifth round is `fair`. `fair` takes the nodes that have
    waited longest.
    """
    grants: bool | UnsetType = UNSET
    """If `true`, the server asks the network which of the chosen nodes may send. Only the base station of a simulated
    radio cell with a scheduler ever refuses a node, and the simulator sets this key itself.
    """

    def __post_init__(self) -> None:
        if (self.fraction is None) == (self.count is None):
            raise ValueError("set either fraction or count, e.g. {fraction: 0.25}")
        if self.by not in SAMPLING_RULES:
            raise ValueError(f"by: expected one of {', '.join(SAMPLING_RULES)}, got {self.by!r}")

    @property
    def rule(self) -> SamplingRule:
        return SAMPLING_RULES[self.by]

    def sample_size(self, nodes: int) -> int:
        """Return how many of `nodes` nodes a round chooses."""
        # The 1e-9 keeps a product such as 0.07 * 100 = 7.000000000000001 from being rounded up to 8.
        return min(nodes, self.count or max(1, ceil((self.fraction or 1.0) * nodes - 1e-9)))
