"""How an image, a recording or a text becomes the numbers that a model takes. Training and serving read the same description."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fog_common.wire.types import Finite, Text

ImageSide = Annotated[int, Meta(ge=1, le=65_535)]
FitMode = Literal["crop", "pad", "stretch"]
Resample = Literal["nearest", "lanczos", "bilinear", "bicubic", "box", "hamming"]
"""In the order of Pillow's numbers."""
ChannelValues = Annotated[tuple[Finite, ...], Meta(max_length=3)]
TokenCount = Annotated[int, Meta(ge=4, le=8192)]
MAX_SAMPLE_RATE: Final = 768_000
SampleRate = Annotated[int, Meta(ge=1, le=MAX_SAMPLE_RATE)]
SampleCount = Annotated[int, Meta(ge=1, le=1 << 23)]
PADDING_TOKEN: Final = -1
"""Fills a row of token ids behind the end of its text."""


class ImageInput(Struct, frozen=True):
    """An image of any size and mode becomes `shape` values from 0 to 255 (fog_learning.data.images.pixels)."""

    size: tuple[ImageSide, ImageSide]
    """Height and width."""
    channels: Literal[1, 3] = 3
    fit: FitMode = "crop"
    """For another aspect ratio: `crop` keeps the centre, `pad` adds black bars, `stretch` distorts."""
    resample: Resample = "bilinear"
    resize: tuple[ImageSide, ImageSide] | None = None
    """A larger height and width to which the image is fitted, and of which the centre is kept. Not with `pad`."""

    def __post_init__(self) -> None:
        if self.resize is not None and (
            self.fit == "pad" or self.resize[0] < self.size[0] or self.resize[1] < self.size[1]
        ):
            raise ValueError("resize is at least size, and does not go with fit: pad")

    @property
    def shape(self) -> tuple[int, int, int]:
        return self.channels, *self.size


class DeclaredImage(ImageInput, frozen=True):
    """The image of a model whose own graph does not scale pixels: they become (value in `scale` - mean) / std."""

    scale: tuple[Finite, Finite] = (0.0, 255.0)
    """The values of black and of white."""
    mean: ChannelValues = ()
    std: ChannelValues = ()
    """Each is empty, or has a value for each channel in the model's order."""
    channels_last: bool = False
    bgr: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if (
            self.scale[0] >= self.scale[1]
            or min(self.std, default=1) <= 0
            or not {len(self.mean), len(self.std)} <= {0, self.channels}
        ):
            raise ValueError("scale rises, std is positive, and mean and std have a value for each channel")

    @property
    def value_range(self) -> tuple[float, float]:
        """The smallest and the largest value that an image can give."""
        channels = zip(self.mean or (0.0,) * self.channels, self.std or (1.0,) * self.channels, strict=True)
        extremes = [(end - mean) / std for mean, std in channels for end in self.scale]
        return min(extremes), max(extremes)

    @property
    def units(self) -> str:
        """What the values of a tensor mean. Tensors suit two models alike if this is the same for both."""
        normalisation = [
            f"{key} {', '.join(f'{each:g}' for each in values)}"
            for key, values in (("mean", self.mean), ("std", self.std))
            if values
        ]
        return "; ".join(
            [f"{'BGR ' if self.bgr else ''}pixels from {self.scale[0]:g} to {self.scale[1]:g}", *normalisation]
        )


class SoundInput(Struct, frozen=True):
    """A WAV file becomes `length` samples of one channel (fog_learning.data.sound)."""

    rate: SampleRate
    """Samples a second."""
    length: SampleCount
    scale: tuple[Finite, Finite] = (-1.0, 1.0)
    """That, or the range of 16 bits."""

    @property
    def value_range(self) -> tuple[float, float]:
        return self.scale

    @property
    def units(self) -> str:
        """As of DeclaredImage."""
        return f"samples from {self.scale[0]:g} to {self.scale[1]:g} at {self.rate} Hz"


class TextInput(Struct, frozen=True):
    """A text becomes `max_tokens` token ids (fog_learning.data.tokens). The tokenizer is in the model's file."""

    max_tokens: TokenCount
    column: Text = ""
    """The name of the text's column in the training table."""
