"""The job file's key `aggregation`: how a server, or the head of a cluster of nodes, combines a round's updates into
one model.

Besides the mean there are robust rules, which withstand some hostile (Byzantine) updates. The docstrings of the fields
are shown to users in the reference.
"""

from __future__ import annotations

from math import ceil
from typing import Annotated, Final, Literal

from msgspec import Meta

from fog_common.wire.types import StrictStruct

Rule = Literal["mean", "clipped", "median", "trimmed_mean", "krum", "multi_krum", "each"]

EXTRA_UPDATES_NEEDED: Final[dict[str, int]] = {"trimmed_mean": 1, "krum": 3, "multi_krum": 3}
"""To withstand f hostile updates, a rule needs 2f plus this many in all (Yin et al. 2018; Blanchard et al. 2017)."""
DEFAULT_BYZANTINE_SHARE: Final = 0.2
"""The share of a round's updates that may be hostile, unless the job sets `byzantine`."""


class Aggregation(StrictStruct):
    rule: Rule = "mean"
    """`mean` averages the updates, weighted by their numbers of examples, so a single hostile update can move the model
    anywhere. `clipped` first limits each update to the L2 norm `clip`. `median` takes the median of each value, and
    tolerates fewer than half of the updates being hostile. `trimmed_mean` averages each value without its f largest and
    f smallest entries, where f is `byzantine`, and needs 2f + 1 updates. `krum` takes the update that is closest to its
    neighbours, and `multi_krum` averages the n - f - 2 closest of n updates. Both need 2f + 3 updates. The last four
    rules ignore the numbers of examples. `each` is the mean too, but the server keeps each update so that your own
    aggregation code (`strategy`) can iterate over them. All rules except `mean` need `stragglers.late: drop`.
    """
    byzantine: Annotated[int, Meta(ge=1)] | None = None
    """For `trimmed_mean`, `krum` and `multi_krum`, the number of hostile updates in a round that the rule tolerates. If
    it is left out, it is a fifth of the round's updates, rounded up. If too few updates arrive for the rule, the round
    uses their median.
    """
    clip: Annotated[float, Meta(gt=0)] | None = None
    """For `clipped`, the largest L2 distance that an update may have from the round's starting weights. If it is left
    out, it is the median of the round's distances. `gossip`, and `fog` with `mode: d2d` or `auto`, need a number here.
    """
    strikes: Annotated[int, Meta(ge=1)] = 3
    """A node is excluded from the job after this many of its updates were rejected, for example because of wrong shapes
    or values that are not finite.
    """

    @property
    def sums_updates_on_arrival(self) -> bool:
        """Whether updates are added up as they arrive. Otherwise all are kept until the round closes."""
        return self.rule == "mean"

    @property
    def min_updates(self) -> int:
        """The number of updates that the rule needs for the job's `byzantine`, or 1 if that is not set."""
        if self.byzantine is None or self.rule not in EXTRA_UPDATES_NEEDED:
            return 1
        return 2 * self.byzantine + EXTRA_UPDATES_NEEDED[self.rule]


def byzantine_tolerance(rule: str, byzantine: int, updates: int) -> int | None:
    """Return f, the number of hostile updates that the rule tolerates in a round with this many updates.

    If `byzantine` is 0, f is a fifth of the updates. A rule without such a parameter gives 0. The result is None if the
    rule needs more updates. The median then takes its place, because it withstands as many hostile ones as any rule
    can.
    """
    if rule not in EXTRA_UPDATES_NEEDED:
        return 0
    # The 1e-9 keeps a rounding error from pushing a whole number up to the next one.
    f = byzantine or ceil(DEFAULT_BYZANTINE_SHARE * updates - 1e-9)
    return f if updates >= 2 * f + EXTRA_UPDATES_NEEDED[rule] else None
