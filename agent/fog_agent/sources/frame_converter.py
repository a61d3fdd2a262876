"""Converts decoded video frames to the pixels that training would make of the same picture in a file.

Pillow alone needs over ten times as long as FFmpeg for a large frame, and FFmpeg alone resizes differently. So FFmpeg
reduces the frame to twice the model's size, as the JPEG decoder does in training, and `fit_image` takes the last step.
"""

from __future__ import annotations

import math
from typing import Any, Final

import numpy as np
from av import VideoFrame
from av.video.reformatter import Interpolation, VideoReformatter
from numpy.typing import NDArray
from PIL import Image

from fog_agent.sources.image_rows import WHOLE_IMAGE, Region, region_box
from fog_common.wire.data.media import ImageInput
from fog_learning.data.images.pixels import OVERSAMPLING, fit_image

# Without the last two flags, FFmpeg's colours are up to three levels too dark.
_INTERPOLATION: Final = Interpolation.AREA | Interpolation.ACCURATE_RND | Interpolation.FULL_CHR_H_INT


class FrameConverter:
    """Converts the frames of one stream. It follows the colour range, colour matrix and rotation that each states."""

    def __init__(self, region: Region = WHOLE_IMAGE) -> None:
        self._region = region
        self._reformatter = VideoReformatter()  # it keeps its tables from frame to frame

    def pixels(self, frame: VideoFrame, image_input: ImageInput) -> NDArray[Any]:
        """Return the region as bytes of `image_input.shape`."""
        if image_input.resample == "nearest":  # it picks single pixels, which a reduction would average
            return fit_image(self.image(frame), image_input)
        width, height = frame.width, frame.height
        if _quarter_turns(frame) % 2:
            width, height = height, width
        left, top, right, bottom = region_box(self._region, width, height)
        target_height, target_width = image_input.resize or image_input.size
        scale = OVERSAMPLING * max(target_width / (right - left), target_height / (bottom - top))
        return fit_image(self.image(frame, min(scale, 1.0)), image_input)

    def image(self, frame: VideoFrame, scale: float = 1.0) -> Image.Image:
        """Return the upright region, at `scale` times the camera's resolution."""
        reduced = self._reformatter.reformat(
            frame,
            width=math.ceil(frame.width * scale),
            height=math.ceil(frame.height * scale),
            format="rgb24",
            interpolation=_INTERPOLATION,
            threads=1,
        )
        upright = np.rot90(reduced.to_ndarray(), _quarter_turns(frame))
        left, top, right, bottom = region_box(self._region, upright.shape[1], upright.shape[0])
        return Image.fromarray(upright[top:bottom, left:right])


def _quarter_turns(frame: VideoFrame) -> int:
    """Return how often the frame must be turned to the left to be upright."""
    return round(frame.rotation / 90) % 4
