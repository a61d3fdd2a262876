"""The key `data.arrive`: examples that arrive during the job."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct


class Arrivals(Struct, frozen=True, forbid_unknown_fields=True):
    """Each node's training rows arrive in a random order that the job's seed gives; or as they come to the node's files."""

    intervals: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    """The number of intervals over which the examples arrive, in a random order that depends on the seed. Leave it out with `rate: live`."""
    rate: Literal["steady", "uniform", "poisson", "live"] = "uniform"
    """How many examples arrive in an interval. `steady` is always the mean, `uniform` is between 0 and twice the mean, and `poisson` follows a
    Poisson distribution. `live` takes the examples that were added to the node's files since the last round."""
    part: Annotated[float, Meta(gt=0, le=1)] = 1.0
    """The fraction of a node's examples that arrives over all intervals, on average."""

    def __post_init__(self) -> None:
        if (self.rate == "live") == (self.intervals > 0):
            raise ValueError("intervals: set the number of intervals over which the examples arrive; with rate: live leave the key out")
