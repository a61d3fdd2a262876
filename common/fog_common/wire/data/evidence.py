"""What a node shows of an alarm or a machine. It travels only in a labeller's channel."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from fog_common.wire.types import Finite, Ratio, ShortStr, Text

MAX_POINTS: Final = 240
MAX_QUANTITIES: Final = 16
MAX_PHOTOS: Final = 4
MAX_PICTURE_SIDE: Final = 640
HISTORY_S: Final = 7 * 86_400

Points = Annotated[tuple[Finite | None, ...], Meta(max_length=2 * MAX_POINTS)]
"""A value for each of the times. It is null in a gap."""


class QuantityCurve(Struct, frozen=True):
    """The lowest and the highest reading from each time to the next."""

    name: ShortStr
    low: Points
    high: Points


class EvidencePhoto(Struct, frozen=True):
    at: Finite
    jpeg: Annotated[bytes, Meta(max_length=300_000)]
    box: tuple[Ratio, Ratio, Ratio, Ratio] | None = None
    """The anomaly of an alarm, or the region of a camera: left, top, right and bottom, in fractions of this photo."""
    caption: ShortStr = ""


class Evidence(Struct, frozen=True, kw_only=True):
    """Curves and photos, with Unix times by the coordinator's clock."""

    times: Annotated[tuple[Finite, ...], Meta(max_length=2 * MAX_POINTS)] = ()
    scores: Points = ()
    thresholds: Points = ()
    """Both are multiples of the threshold that was learned."""
    quantities: Annotated[tuple[QuantityCurve, ...], Meta(max_length=MAX_QUANTITIES)] = ()
    """The causes come first."""
    causes: Annotated[tuple[Text, ...], Meta(max_length=MAX_QUANTITIES)] = ()
    """Those at an alarm's peak, such as `flow 32, normally 54`."""
    photos: Annotated[tuple[EvidencePhoto, ...], Meta(max_length=MAX_PHOTOS)] = ()
    problem: Text = ""
    """Why something is missing, and what to do."""

    def __post_init__(self) -> None:
        curves = (self.scores, self.thresholds, *(part for each in self.quantities for part in (each.low, each.high)))
        if any(len(curve) != len(self.times) for curve in curves):
            raise ValueError("a curve does not have a value for each time")
