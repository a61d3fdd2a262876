"""Writes copies of photos with boxes, names, scores and heat maps, for `--draw` of `fogctl predict` and `fogctl infer`.

It also turns a photo red where an anomaly model's patch scores approach and pass its threshold, for `--draw`.
"""

from __future__ import annotations

import colorsys
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import count
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import numpy as np

from fog_common.errors import ConfigError
from fog_common.wire.data.anomalies import ANOMALY_OUTPUT, PATCH_SCORES_OUTPUT, PATCHES_BOX_OUTPUT, SCORE_OUTPUT
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.text import printable
from fog_learning.core.arrays import Array
from fog_learning.data.images.pixels import BadImage, load_upright_and_size, open_image
from fog_learning.models.baseline import THRESHOLD_SCORE
from foglearn.prediction import Prediction

if TYPE_CHECKING:
    from PIL.Image import Image
    from PIL.ImageFont import FreeTypeFont, ImageFont


FIRST_RED, FULL_RED = 0.8, 1.25
"""The patch scores at which the red begins and is strongest, as multiples of the threshold."""
MAX_OPACITY: Final = 0.4
"""The defect must stay visible under the red."""


class HeatMap(NamedTuple):
    levels: Array
    """The score of each patch as a multiple of the threshold, as (rows, columns)."""
    edges: Array
    """The box that the patches cover, in fractions of the photo. It may reach beyond the photo."""


def heat_map_of(signature: Signature, outputs: Mapping[str, Array], row: int) -> HeatMap | None:
    """Return the heat map of one photo, or None if its outputs make none.

    A pushed model or an older export may not state its threshold. The score of an anomaly then stands in for it, and a
    normal photo stays clean.
    """
    threshold = THRESHOLD_SCORE if signature.baselines else signature.anomaly_threshold
    try:
        if not threshold:
            threshold = float(outputs[SCORE_OUTPUT][row].item()) if outputs[ANOMALY_OUTPUT][row] else 0.0
        scores = np.asarray(outputs[PATCH_SCORES_OUTPUT][row], float)
        edges = np.asarray(outputs[PATCHES_BOX_OUTPUT][row], float).reshape(4)
    except (LookupError, ValueError):
        return None
    has_area = np.isfinite(edges).all() and (edges[:2] < edges[2:]).all()
    if not (0 < threshold < np.inf and scores.ndim == 2 and scores.size and has_area):
        return None
    return HeatMap(scores / threshold, edges)


def draw_heat_map(image: Image, heat_map: HeatMap) -> None:
    """Tint the RGB image of the whole, upright photo."""
    from PIL.Image import Resampling, Transform, fromarray

    levels = np.nan_to_num(heat_map.levels, nan=FULL_RED)  # NaN counts as an anomaly
    opacities = np.interp(levels, (FIRST_RED, FULL_RED), (0, 255 * MAX_OPACITY))
    patches = fromarray(opacities.astype(np.uint8))
    corner, size = heat_map.edges[:2], heat_map.edges[2:] - heat_map.edges[:2]
    photo_in_patches = (np.array([[0, 0], [1, 1]]) - corner) / size * patches.size
    mask = patches.transform(image.size, Transform.EXTENT, photo_in_patches.ravel().tolist(), Resampling.BILINEAR)
    image.paste("red", mask=mask)


COPY_SUFFIX: Final = ".boxes.jpg"
MIN_SIDE: Final = 320
"""A photo whose longer side is shorter is enlarged, so that the names do not cover it."""
MAX_EXACT_SIDE: Final = 3072
"""A JPEG whose sides are both twice as long is drawn at a fraction of its size."""
MIN_FONT_PIXELS: Final = 12
FONT_PIXELS_PER_SIDE: Final = 1 / 50
MAX_NAME_CHARS: Final = 40
FONT_FILES: Final = (
    *("DejaVuSans.ttf", "NotoSans-Regular.ttf", "NotoSansCJK-Regular.ttc", "wqy-zenhei.ttc"),
    *("DroidSansFallbackFull.ttf", "Arial Unicode.ttf", "arial.ttf", "msyh.ttc"),
)
"""The fonts that are looked for on this machine, for a name that Pillow's own font cannot write."""
_MISSING_CHARACTER: Final = "\U0010fffd"
_GOLDEN_RATIO: Final = 0.618034


class Mark(NamedTuple):
    name: str
    class_number: int
    """Chooses the colour, and stands in for a name that no font can write."""
    score: str
    edges: Sequence[float]


class MarkedPhoto(NamedTuple):
    name: str
    source: Path | bytes
    marks: Sequence[Mark]
    heat_map: HeatMap | None = None


def draw_answers(
    answers: Sequence[dict[str, Any]], sources: Sequence[Path | bytes], prediction: Prediction, folder: Path
) -> list[str]:
    """Draw the answers of a detector or a defect model, give each its copy as `drawing`, and return notes."""
    signature = prediction.signature
    assert signature and signature.accepted_image
    photos = [
        MarkedPhoto(
            answer["row"],
            source,
            _marks(answer, prediction.classes),
            None if signature.detector else heat_map_of(signature, prediction.outputs, row),
        )
        for row, (answer, source) in enumerate(zip(answers, sources, strict=True))
    ]
    paths = write_copies(folder.expanduser(), photos, signature.accepted_image, in_fractions=not signature.detector)
    for answer, path in zip(answers, paths, strict=True):
        answer["drawing"] = str(path)
    return [*font_notes(photos), f"wrote {len(paths)} marked {'copy' if len(paths) == 1 else 'copies'} to {folder}"]


def _marks(answer: dict[str, Any], classes: Sequence[str]) -> list[Mark]:
    if "boxes" in answer:
        return [
            Mark(box["class"], classes.index(box["class"]), f"{box['score']:.2f}", box["box"])
            for box in answer["boxes"]
        ]
    left, top, right, bottom = answer["box"]
    has_defect = answer["anomaly"] and left <= right and top <= bottom
    return [Mark("anomaly", 0, f"{answer['score']:.4g}", answer["box"])] if has_defect else []


def write_copies(
    folder: Path, photos: Sequence[MarkedPhoto], image_input: ImageInput, in_fractions: bool
) -> list[Path]:
    """Write a marked copy of each photo into the folder, and return their paths. Raises ConfigError.

    The edges of the marks are pixels of the upright photo, unless they are `in_fractions` of it.
    """
    paths = list(_copy_paths(folder, photos))
    for photo, path in zip(photos, paths, strict=True):
        try:
            image = _marked_image(photo, image_input, in_fractions)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=True)  # so that no link leads the writing to another file
            image.save(path, "JPEG", quality=90, subsampling=0)
        except BadImage as error:
            raise ConfigError(f"--draw: {photo.name} {error}") from None
        except OSError as error:
            raise ConfigError(f"--draw: {path} cannot be written: {error.strerror}; name another folder") from None
    return paths


def font_notes(photos: Sequence[MarkedPhoto]) -> list[str]:
    """Return a note on the names that are drawn as numbers."""
    numbers = {mark.name: mark.class_number for photo in photos for mark in photo.marks}
    replaced = [f"{name} as #{number}" for name, number in numbers.items() if _font_file(_label(name)) is None]
    if not replaced:
        return []
    return [printable(f"no font here has all letters of some names, so the copies show {', '.join(replaced)}", 500)]


def _copy_paths(folder: Path, photos: Sequence[MarkedPhoto]) -> Iterator[Path]:
    """Yield a path for each copy that is neither an input nor another copy, even where letter case is ignored."""
    taken = {os.path.realpath(photo.source).casefold() for photo in photos if isinstance(photo.source, Path)}
    for photo in photos:
        name = PurePath(photo.name)
        stays_inside = not name.is_absolute() and ".." not in name.parts
        parent = folder / name.parent if stays_inside else folder
        for number in count(1):
            path = parent / f"{name.stem}{f'-{number}' if number > 1 else ''}{COPY_SUFFIX}"
            if (key := os.path.realpath(path).casefold()) not in taken:
                taken.add(key)
                yield path
                break


def _marked_image(photo: MarkedPhoto, image_input: ImageInput, in_fractions: bool) -> Image:
    with open_image(photo.source) as opened:
        full_size = ImageInput((MAX_EXACT_SIDE // 2, MAX_EXACT_SIDE // 2), bits=image_input.bits)
        upright, (width, height) = load_upright_and_size(opened, full_size)
        image = upright.convert("RGB")
    image.info = {}  # the copy is upright, and has none of the original's metadata
    if (enlargement := -(-MIN_SIDE // max(image.size))) > 1:
        image = image.resize((image.width * enlargement, image.height * enlargement))
    scales = image.size if in_fractions else (image.width / width, image.height / height)
    boxes = [[edge * scale for edge, scale in zip(mark.edges, scales * 2, strict=True)] for mark in photo.marks]
    if photo.heat_map:
        draw_heat_map(image, photo.heat_map)
    _draw_marks(image, photo.marks, boxes)
    return image


def _draw_marks(image: Image, marks: Sequence[Mark], boxes: Sequence[Sequence[float]]) -> None:
    """Draw all frames first and the best label last, so that nothing covers it."""
    from PIL import ImageDraw

    canvas = ImageDraw.Draw(image)
    font_pixels = max(MIN_FONT_PIXELS, round(max(image.size) * FONT_PIXELS_PER_SIDE))
    line_pixels = font_pixels // 6
    pairs = list(zip(marks, boxes, strict=True))[::-1]
    for mark, box in pairs:
        canvas.rectangle(box, outline=_colour(mark.class_number), width=line_pixels)
    for mark, (left, top, _, _) in pairs:
        name = _label(mark.name)
        font_file = _font_file(name)
        text = f"{f'#{mark.class_number}' if font_file is None else name} {mark.score}"
        font = _font(font_file or "", font_pixels)
        _, _, text_width, text_height = canvas.textbbox((line_pixels, 0), text, font)
        width, height = text_width + line_pixels, text_height + line_pixels
        x, y = max(0, min(left, image.width - width)), top - height if top >= height else top
        canvas.rectangle((x, y, x + width, y + height), fill=_colour(mark.class_number))
        canvas.text((x + line_pixels, y), text, "black", font)


def _colour(class_number: int) -> tuple[int, ...]:
    """Return a light colour, on which black is legible. Neighbouring numbers differ much in hue."""
    return tuple(round(255 * part) for part in colorsys.hls_to_rgb(class_number * _GOLDEN_RATIO % 1, 0.65, 1))


def _label(name: str) -> str:
    return printable(name, MAX_NAME_CHARS)


@cache
def _font_file(text: str) -> str | None:
    """Return the first font that has all letters of the text, where "" is Pillow's own, or None."""
    for file in ("", *FONT_FILES):
        with suppress(OSError, UnicodeError, ImportError):
            font = _font(file, MIN_FONT_PIXELS)
            missing = bytes(font.getmask(_MISSING_CHARACTER))
            if all(letter == " " or bytes(font.getmask(letter)) != missing for letter in text):
                return file
    return None


@cache
def _font(file: str, pixels: int) -> FreeTypeFont | ImageFont:
    from PIL import ImageFont

    return ImageFont.truetype(file, pixels) if file else ImageFont.load_default(pixels)
