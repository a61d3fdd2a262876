"""A picture of one colour shows nothing, and a thing on a coloured belt does."""

from __future__ import annotations

from io import BytesIO

import av
import numpy as np
import pytest
from PIL import Image, ImageDraw, ImageFont

from fog_agent.sources.blank_pictures import may_be_blank, photo_problem
from fog_agent.sources.frame_converter import FrameConverter

BLUE, GREEN, DULL = (10, 20, 230), (0, 135, 0), (90, 120, 160)


def drawn(colour, caption="", part=None, side=24, shading=0.0, noise=2.0):
    image = Image.new("RGB", (320, 180), colour)
    draw = ImageDraw.Draw(image)
    draw.text((160, 90), caption, "white", ImageFont.load_default(16), "mm")
    if part:
        draw.rectangle((100, 60, 100 + side, 60 + side), part)
    pixels = np.asarray(image) * np.linspace(1 - shading, 1, 320)[:, None]
    return (pixels + np.random.default_rng(0).normal(0, noise, pixels.shape)).clip(0, 255).astype(np.uint8)


@pytest.mark.parametrize(
    ("picture", "is_blank"),
    [
        pytest.param({"colour": BLUE}, True, id="blue"),
        pytest.param({"colour": DULL}, True, id="dull"),
        pytest.param({"colour": GREEN, "noise": 8}, True, id="noise"),
        pytest.param({"colour": BLUE, "caption": "NO SIGNAL"}, True, id="no signal"),
        pytest.param({"colour": GREEN, "caption": "12:30:59"}, True, id="clock"),
        pytest.param({"colour": BLUE, "part": "white"}, False, id="a part"),
        pytest.param({"colour": BLUE, "part": (40, 50, 200)}, False, id="a faint part"),
        pytest.param({"colour": (30, 70, 190), "shading": 0.15}, False, id="an empty belt"),
        pytest.param({"colour": (200, 40, 40), "noise": 16}, False, id="a fine texture"),
        pytest.param({"colour": DULL, "caption": "LOT 1234"}, False, id="a label"),
        pytest.param({"colour": (0, 0, 0), "caption": "/"}, False, id="a scratch in the dark"),
    ],
)
def test_one_colour_shows_nothing_in_a_frame_or_a_photo(picture, is_blank):
    file = BytesIO()
    Image.fromarray(drawn(**picture)).save(file, "JPEG", quality=70)
    photo = Image.open(file)
    pixels = np.asarray(photo)
    for problem in (FrameConverter().problem(av.VideoFrame.from_ndarray(pixels)), photo_problem(photo)):
        assert problem.startswith("the picture is all one colour") if is_blank else not problem
    assert may_be_blank(pixels.transpose(2, 0, 1)) or not is_blank
