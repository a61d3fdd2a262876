"""The section `data.image` of a job file, which says how images are resized, augmented and cached."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from fog_common.wire.data.media import FitMode, ImageSide, PixelBits
from fog_common.wire.types import StrictStruct


class ImageSection(StrictStruct, omit_defaults=True):
    # Not a fixed-length tuple: msgspec 0.22 corrupts memory with the union of one and a bounded number.
    size: ImageSide | Annotated[tuple[ImageSide, ...], Meta(min_length=2, max_length=2)] | None = None
    """The size to which every image is brought: one number for a square, or `[height, width]`. If it is left out, the
    first of these that applies is used: a pretrained model's size, the size in `model.input_shape`, the images' own
    size if all have the same, and 224.
    """
    fit: FitMode | None = None
    """What happens to an image of another aspect ratio. `stretch` distorts it, `pad` adds black bars, and `crop` keeps
    only its centre. If it is left out, the image is stretched, so that the model sees all of it.
    """
    augment: tuple[Literal["flip", "crop", "color"], ...] = ()
    """Random changes to each training image, which follow from the job's seed. `flip` mirrors half of them from left to
    right, `crop` enlarges a part with 70 to 100 % of each side, and `color` changes brightness, contrast and saturation
    by up to 20 %.
    """
    broken: Literal["skip", "refuse"] = "skip"
    """What happens to a file that cannot be decoded. `skip` leaves it out with a warning that names it, and `refuse`
    ends the job.
    """
    cache_mb: Annotated[int, Meta(ge=0, le=1 << 20)] = 100
    """The memory, in MB, in which a worker keeps resized images. The others are decoded again whenever a batch needs
    them.
    """
    bits: PixelBits | None = None
    """How many bits the camera uses in files of 16 bits, such as 12. If it is left out, each node takes the fewest of
    10, 12, 14 and 16 that hold the brightest pixel of its data set, and the nodes must agree.
    """

    @property
    def height_and_width(self) -> tuple[int, int] | None:
        """The key `size` as height and width."""
        if isinstance(self.size, int):
            return self.size, self.size
        return (self.size[0], self.size[1]) if self.size else None
