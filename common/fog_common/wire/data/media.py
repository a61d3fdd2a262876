"""Describes how an image, a recording or a text is converted into a model's input.

Training and serving read the same description.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.wire.types import Finite, Text

ImageSide = Annotated[int, Meta(ge=1, le=65_535)]
PixelBits = Annotated[int, Meta(ge=8, le=16)]
PixelValue = Annotated[int, Meta(ge=0, le=255)]
FitMode = Literal["crop", "pad", "stretch"]
Resample = Literal["nearest", "lanczos", "bilinear", "bicubic", "box", "hamming"]
"""The resampling filters, in the order in which Pillow numbers them."""
ChannelValues = Annotated[tuple[Finite, ...], Meta(max_length=3)]
TokenCount = Annotated[int, Meta(ge=4, le=8192)]
MAX_SAMPLE_RATE: Final = 768_000
SampleRate = Annotated[int, Meta(ge=1, le=MAX_SAMPLE_RATE)]
MAX_SAMPLE_COUNT: Final = 1 << 23
SampleCount = Annotated[int, Meta(ge=1, le=MAX_SAMPLE_COUNT)]
PADDING_TOKEN: Final = -1
"""Pads a row of token ids after the end of its text."""


class _BitDepth(Struct, frozen=True, kw_only=True):
    """A field of `ImageInput` that is given by keyword, and so leaves the positions of a subclass's fields alone."""

    bits: PixelBits | UnsetType = UNSET
    """How many bits of a 16-bit file are in use, if not all. Their largest value becomes 255."""


class ImageInput(_BitDepth, frozen=True):
    """How an image of any size and mode becomes an array of `shape` with values from 0 to 255.

    `fog_learning.data.images.pixels` does the conversion.
    """

    size: tuple[ImageSide, ImageSide]
    """Height and width."""
    channels: Literal[1, 3] = 3
    fit: FitMode = "crop"
    """For another aspect ratio: `crop` keeps the centre, `pad` adds black bars, `stretch` distorts."""
    resample: Resample = "bilinear"
    resize: tuple[ImageSide, ImageSide] | None = None
    """A larger height and width to which the image is fitted before its centre is cropped. It cannot be used with
    `pad`.
    """

    def __post_init__(self) -> None:
        if self.resize is None:
            return
        if self.fit == "pad" or self.resize[0] < self.size[0] or self.resize[1] < self.size[1]:
            raise ValueError("resize is at least size, and does not go with fit: pad")

    @property
    def shape(self) -> tuple[int, int, int]:
        return self.channels, *self.size


class DeclaredImage(ImageInput, frozen=True):
    """The image input of a model that does not scale pixels itself, as the model's author has declared it.

    A pixel is mapped to the range `scale`, and then normalised as `(value - mean) / std`.
    """

    scale: tuple[Finite, Finite] = (0.0, 255.0)
    """The values of black and of white."""
    mean: ChannelValues = ()
    std: ChannelValues = ()
    """`mean` and `std` are each empty, or have a value for each channel in the model's order."""
    channels_last: bool = False
    bgr: bool = False
    pad_value: PixelValue | UnsetType = UNSET
    """The grey of the bars of `pad`, if they are not black."""
    pad_at_end: bool | UnsetType = UNSET
    """With `pad`, the image lies in the top left corner instead of the centre."""

    def __post_init__(self) -> None:
        super().__post_init__()
        empty_or_per_channel = {len(self.mean), len(self.std)} <= {0, self.channels}
        if self.scale[0] >= self.scale[1] or min(self.std, default=1) <= 0 or not empty_or_per_channel:
            raise ValueError("scale rises, std is positive, and mean and std have a value for each channel")

    @property
    def value_range(self) -> tuple[float, float]:
        """The smallest and the largest value that an image can give."""
        means = self.mean or (0.0,) * self.channels
        stds = self.std or (1.0,) * self.channels
        extremes = [(limit - mean) / std for mean, std in zip(means, stds, strict=True) for limit in self.scale]
        return min(extremes), max(extremes)

    @property
    def units(self) -> str:
        """A description of the tensor's values. Two models accept the same tensors if their descriptions are equal."""
        normalisation = [
            f"{key} {', '.join(f'{value:g}' for value in values)}"
            for key, values in (("mean", self.mean), ("std", self.std))
            if values
        ]
        channel_order = "BGR " if self.bgr else ""
        pixel_range = f"{channel_order}pixels from {self.scale[0]:g} to {self.scale[1]:g}"
        return "; ".join([pixel_range, *normalisation])

    @property
    def text(self) -> str:
        """The whole preprocessing in words."""
        resized = f" from {self.resize[0]} x {self.resize[1]}" if self.resize else ""
        bars = (f" with grey {self.pad_value}" if self.pad_value else "") + (" at the end" if self.pad_at_end else "")
        return f"{self.size[0]} x {self.size[1]}{resized}, {self.fit}{bars}, {self.resample}; {self.units}"


class SoundInput(Struct, frozen=True):
    """How a WAV file becomes `length` samples of one channel (see `fog_learning.data.sound`)."""

    rate: SampleRate
    """The samples per second."""
    length: SampleCount
    scale: tuple[Finite, Finite] = (-1.0, 1.0)
    """The range of a sample, which is -1 to 1 or that of 16-bit integers."""
    min_length: SampleCount | UnsetType = UNSET
    """A recording with fewer samples is refused, because the model has not learned to ignore so much added silence."""

    @property
    def value_range(self) -> tuple[float, float]:
        return self.scale

    @property
    def units(self) -> str:
        """A description of the tensor's values. Two models accept the same tensors if their descriptions are equal."""
        return f"samples from {self.scale[0]:g} to {self.scale[1]:g} at {self.rate} Hz"


class TextInput(Struct, frozen=True):
    """A text becomes `max_tokens` token ids (fog_learning.data.tokens). The tokenizer is in the model's file."""

    max_tokens: TokenCount
    column: Text = ""
    """The name of the text's column in the training table."""
