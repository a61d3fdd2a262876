"""Draws seeded photos of coloured shapes, and writes them with their boxes as COCO JSON, YOLO or Pascal VOC.

write_box_photos(folder, "yolo", train=draw_photos(40, seed=1), test=draw_photos(10, seed=2))
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from PIL import Image, ImageDraw

FORMATS: Final = ("coco", "yolo", "voc")
COLOURS: Final = {"ball": (220, 40, 40), "brick": (40, 200, 60), "cone": (50, 80, 230)}
CLASSES: Final = tuple(COLOURS)
Box = tuple[str, float, float, float, float]
"""The class, and the left, top, right and bottom edge in pixels."""


class BoxPhoto(NamedTuple):
    name: str
    """The name of its file."""
    image: Image.Image
    boxes: list[Box]


def draw_photos(
    count: int,
    seed: int = 0,
    size: tuple[int, int] = (96, 64),
    classes: Sequence[str] = CLASSES,
    objects: tuple[int, int] = (0, 3),
) -> list[BoxPhoto]:
    """Draw photos of this width and height, each with `objects[0]` to `objects[1]` shapes that do not overlap."""
    rng = np.random.RandomState(seed)
    photos = []
    for index in range(count):
        image = Image.fromarray(rng.randint(100, 140, (size[1], size[0], 3)).astype(np.uint8))
        wanted = rng.randint(objects[0], objects[1] + 1)
        boxes: list[Box] = []
        for _ in range(50 * wanted):
            width, height = (int(rng.randint(min(size) // 5, min(size) * 2 // 5)) for _ in range(2))
            left, top = int(rng.randint(size[0] - width + 1)), int(rng.randint(size[1] - height + 1))
            box = (classes[rng.randint(len(classes))], left, top, left + width, top + height)
            if len(boxes) < wanted and not any(_overlap(box, other) for other in boxes):
                boxes.append(box)
                _draw(image, box)
        photos.append(BoxPhoto(f"photo_{seed}_{index:05}.png", image, boxes))
    return photos


def write_box_photos(
    folder: Path,
    format: str,
    photos: Sequence[BoxPhoto] = (),
    *,
    names: Sequence[str] = (),
    **parts: Sequence[BoxPhoto],
) -> Path:
    """Write undivided `photos`, or parts such as `train=` and `test=`. `names` orders the classes in the files."""
    all_parts = parts or {"": photos}
    names = names or sorted({box[0] for part in all_parts.values() for photo in part for box in photo.boxes})
    for part, part_photos in all_parts.items():
        photo_folder = folder / "JPEGImages" if format == "voc" else folder / "images" / part
        photo_folder.mkdir(parents=True, exist_ok=True)
        for photo in part_photos:
            photo.image.save(photo_folder / photo.name, exif=photo.image.getexif())
        write_labels(folder, format, part, part_photos, names)
    return folder


def write_labels(folder: Path, format: str, part: str, photos: Sequence[BoxPhoto], names: Sequence[str]) -> None:
    """Write the labels of one part, without its photos."""
    stems = [Path(photo.name).stem for photo in photos]
    if format == "coco":
        write_text(folder / "annotations" / f"instances_{part or 'default'}.json", json.dumps(coco_json(photos, names)))
    elif format == "yolo":
        write_text(folder / "data.yaml", f"names: {json.dumps(list(names))}\n")
        for stem, photo in zip(stems, photos, strict=True):
            write_text(folder / "labels" / part / f"{stem}.txt", yolo_text(photo, names))
    else:
        for stem, photo in zip(stems, photos, strict=True):
            write_text(folder / "Annotations" / f"{stem}.xml", voc_xml(photo))
        if part:
            write_text(folder / "ImageSets" / "Main" / f"{part}.txt", "".join(f"{stem}\n" for stem in stems))


def coco_json(photos: Sequence[BoxPhoto], names: Sequence[str]) -> dict[str, list[dict[str, object]]]:
    boxes = [(number, box) for number, photo in enumerate(photos, 1) for box in photo.boxes]
    return {
        "images": [
            {"id": number, "file_name": photo.name, "width": photo.image.width, "height": photo.image.height}
            for number, photo in enumerate(photos, 1)
        ],
        "categories": [{"id": number, "name": name} for number, name in enumerate(names, 1)],
        "annotations": [
            {
                "id": number,
                "image_id": image_id,
                "category_id": names.index(name) + 1,
                "bbox": [left, top, right - left, bottom - top],
                "area": (right - left) * (bottom - top),
                "iscrowd": 0,
            }
            for number, (image_id, (name, left, top, right, bottom)) in enumerate(boxes, 1)
        ],
    }


def yolo_text(photo: BoxPhoto, names: Sequence[str]) -> str:
    width, height = photo.image.size
    return "".join(
        f"{names.index(name)} {(left + right) / 2 / width:.6f} {(top + bottom) / 2 / height:.6f} "
        f"{(right - left) / width:.6f} {(bottom - top) / height:.6f}\n"
        for name, left, top, right, bottom in photo.boxes
    )


def voc_xml(photo: BoxPhoto) -> str:
    objects = "".join(
        f"<object><name>{name}</name><difficult>0</difficult><bndbox><xmin>{left}</xmin><ymin>{top}</ymin>"
        f"<xmax>{right}</xmax><ymax>{bottom}</ymax></bndbox></object>\n"
        for name, left, top, right, bottom in photo.boxes
    )
    size = f"<size><width>{photo.image.width}</width><height>{photo.image.height}</height><depth>3</depth></size>"
    return f"<annotation>\n<filename>{photo.name}</filename>\n{size}\n{objects}</annotation>\n"


def write_text(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(text.encode())


def _overlap(first: Box, second: Box) -> bool:
    return first[1] < second[3] and second[1] < first[3] and first[2] < second[4] and second[2] < first[4]


def _draw(image: Image.Image, box: Box) -> None:
    name, left, top, right, bottom = box
    right, bottom = right - 1, bottom - 1  # Pillow includes the last pixel
    draw = ImageDraw.Draw(image)
    if name == "ball":
        draw.ellipse((left, top, right, bottom), COLOURS[name])
    elif name == "cone":
        draw.polygon([(left, bottom), (right, bottom), ((left + right) / 2, top)], COLOURS[name])
    else:
        draw.rectangle((left, top, right, bottom), COLOURS.get(name, (240, 220, 40)))
