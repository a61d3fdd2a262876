"""How an image or a text becomes the numbers that a model takes. Training and serving read the same description."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fog_common.wire.types import Text

Side = Annotated[int, Meta(ge=1, le=65_535)]
Fit = Literal["crop", "pad", "stretch"]
Resample = Literal["nearest", "lanczos", "bilinear", "bicubic", "box", "hamming"]
"""In the order of Pillow's numbers."""
TokenCount = Annotated[int, Meta(ge=4, le=8192)]
NO_TOKEN: Final = -1
"""Fills a row of token ids behind the end of its text."""


class ImageInput(Struct, frozen=True):
    """An image of any size and mode becomes `shape` values from 0 to 255 (fog_learning.data.pixels)."""

    size: tuple[Side, Side]
    """Height and width."""
    channels: Literal[1, 3] = 3
    fit: Fit = "crop"
    """For another aspect ratio: `crop` keeps the centre, `pad` adds black bars, `stretch` distorts."""
    resample: Resample = "bilinear"
    resize: tuple[Side, Side] | None = None
    """A larger height and width to which the image is fitted, and of which the centre is kept. Not with `pad`."""

    def __post_init__(self) -> None:
        if self.resize is not None and (self.fit == "pad" or self.resize[0] < self.size[0] or self.resize[1] < self.size[1]):
            raise ValueError("resize is at least size, and does not go with fit: pad")

    @property
    def shape(self) -> tuple[int, int, int]:
        return self.channels, *self.size


class TextInput(Struct, frozen=True):
    """A text becomes `max_tokens` token ids (fog_learning.data.tokens). The tokenizer is in the model's file."""

    max_tokens: TokenCount
    column: Text = ""
    """The name of the text's column in the training table."""
