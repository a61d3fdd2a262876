"""The section `data.image`."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from fog_common.wire.media import Fit, Side


class ImageSection(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    size: Side | tuple[Side, Side] | None = None
    """The size to which every image is brought: one number for a square, or `[height, width]`. If it is left out, it is that of a pretrained model,
    or that in `model.input_shape`."""
    fit: Fit | None = None
    """What happens to an image of another aspect ratio. `crop` keeps its centre, `pad` adds black bars, and `stretch` distorts it. If it is left
    out, a pretrained model does what it was trained with, and other models crop."""
    augment: tuple[Literal["flip", "crop", "color"], ...] = ()
    """Random changes to each training image, which follow from the job's seed."""
    broken: Literal["skip", "refuse"] = "skip"
    """What happens to a file that cannot be decoded. `skip` leaves it out with a warning that names it, and `refuse` ends the job."""

    @property
    def sides(self) -> tuple[int, int] | None:
        """The key `size` as height and width."""
        return (self.size, self.size) if isinstance(self.size, int) else self.size
