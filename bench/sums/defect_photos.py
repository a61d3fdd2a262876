"""Chooses real photos for `defects.py`, and draws scratches, spots and pasted patches on some of them."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import av
import numpy as np
from PIL import Image, ImageDraw, ImageFilter

Array = np.ndarray[Any, Any]
SIDE: Final = 224
KINDS: Final = ("scratch", "spot", "pasted patch")


@dataclass(frozen=True)
class Photos:
    train: list[Image.Image]
    good: list[Image.Image]
    defective: list[Image.Image]
    masks: list[Array]
    """For each defective photo, the pixels that were changed."""


def cells(data: Path, train_count: int, asked_count: int, validate: bool) -> Photos:
    """Return microscope photos from BCCD's own splits."""
    folder = data / "bccd" / "BCCD"

    def read(split: str, count: int) -> list[Image.Image]:
        names = (folder / "ImageSets" / "Main" / f"{split}.txt").read_text().split()[:count]
        return [_square(Image.open(folder / "JPEGImages" / f"{name}.jpg")) for name in names]

    return _with_defects(read("train", train_count), read("val" if validate else "test", asked_count), validate)


def bottles(data: Path, train_count: int, asked_count: int, validate: bool) -> Photos:
    """Return frames of a fixed camera, in front of which a hand moves bottles.

    The clip is cut into stretches of 120 frames. The first 50 of each are for training, and frames 70 to 99 are asked
    about, so that two thirds of a second lie between them. Every other stretch is for validation.
    """
    with av.open(str(data / "videos" / "bottle-detection.mp4")) as clip:
        frames = [frame.to_image(width=SIDE, height=SIDE) for frame in clip.decode(video=0)]
    train = [frame for number, frame in enumerate(frames) if number % 120 < 50]
    first = 190 if validate else 70
    asked = [frame for number, frame in enumerate(frames) if first <= number % 240 < first + 30]
    return _with_defects(_spread(train, train_count), _spread(asked, asked_count), validate)


def _spread(frames: list[Image.Image], count: int) -> list[Image.Image]:
    return [frames[number] for number in np.linspace(0, len(frames) - 1, count).astype(int)]


def _square(photo: Image.Image) -> Image.Image:
    return photo.convert("RGB").resize((SIDE, SIDE), Image.Resampling.BICUBIC)


def _with_defects(train: list[Image.Image], asked: list[Image.Image], validate: bool) -> Photos:
    """Leave every other asked photo as it is, and give each of the rest one defect."""
    rng = np.random.default_rng(int(validate))
    drawn = [_draw_defect(photo, KINDS[number % len(KINDS)], rng) for number, photo in enumerate(asked[1::2])]
    return Photos(train, asked[::2], [photo for photo, _ in drawn], [mask for _, mask in drawn])


def _draw_defect(photo: Image.Image, kind: str, rng: np.random.Generator) -> tuple[Image.Image, Array]:
    """Return the photo with a defect that covers at most 1.2 % of it, and the defect's pixels."""
    mask = Image.new("L", photo.size)
    draw = ImageDraw.Draw(mask)
    x, y = rng.integers(40, SIDE - 40, 2).tolist()
    is_bright = np.mean(photo.getpixel((x, y))) > 110
    paint = Image.new("RGB", photo.size, (40, 35, 30) if is_bright else (220, 220, 215))
    if kind == "scratch":
        angle, length = rng.uniform(0, np.pi), rng.uniform(10, 22)
        across, down = length * np.cos(angle), length * np.sin(angle)
        draw.line([(x - across, y - down), (x + rng.normal(0, 2), y), (x + across, y + down)], fill=170, width=1)
    elif kind == "spot":
        across, down = rng.uniform(2, 5, 2)
        draw.ellipse([x - across, y - down, x + across, y + down], fill=140)
    else:
        across, down = rng.integers(7, 12, 2).tolist()
        draw.rectangle([x - across, y - down, x + across, y + down], fill=255)
        paint = photo.transpose(Image.Transpose.ROTATE_90)
    return Image.composite(paint, photo, mask.filter(ImageFilter.GaussianBlur(0.5))), np.asarray(mask) > 0
