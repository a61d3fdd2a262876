"""The section `data.image`."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from fog_common.wire.media import Fit, Side


class ImageSection(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    # `int` is checked below: msgspec 0.22 corrupts memory with the union of a bounded number and a tuple of fixed length.
    size: int | tuple[Side, Side] | None = None
    """The size to which every image is brought: one number for a square, or `[height, width]`. If it is left out, it is that of a pretrained model,
    or that in `model.input_shape`, or the images' own if all have the same, or else 224."""
    fit: Fit | None = None
    """What happens to an image of another aspect ratio. `crop` keeps its centre, `pad` adds black bars, and `stretch` distorts it. If it is left
    out, a pretrained model does what it was trained with, and other models crop."""
    augment: tuple[Literal["flip", "crop", "color"], ...] = ()
    """Random changes to each training image, which follow from the job's seed. `flip` mirrors half of them from left to right, `crop` enlarges a part
    with 70 to 100 % of each side, and `color` changes brightness, contrast and saturation by up to 20 %."""
    broken: Literal["skip", "refuse"] = "skip"
    """What happens to a file that cannot be decoded. `skip` leaves it out with a warning that names it, and `refuse` ends the job."""
    cache_mb: Annotated[int, Meta(ge=0, le=1 << 20)] = 100
    """The memory, in MB, in which a worker keeps resized images. The others are decoded again whenever a batch needs them."""

    def __post_init__(self) -> None:
        if isinstance(self.size, int) and not 1 <= self.size <= 65_535:
            raise ValueError(f"size: expected 1 to 65535, or [height, width], got {self.size}")

    @property
    def sides(self) -> tuple[int, int] | None:
        """The key `size` as height and width."""
        return (self.size, self.size) if isinstance(self.size, int) else self.size
