"""Draw sample photos: JPEGs of four shapes, in the folders train/CLASS and test/CLASS.

`python sample.py FOLDER NODES` writes those of several nodes, into FOLDER/slot-0, FOLDER/slot-1 and so on.
"""

import os
import sys
import tempfile
from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw

CORNERS = {"circle": 24, "square": 4, "triangle": 3, "line": 2}


def write_photos(folder, slot=0, train=256, test=64):
    """Write the photos of one node. Each node sees the shapes in different proportions."""
    rng = np.random.default_rng(slot)
    shares = rng.dirichlet([4] * len(CORNERS))
    for part, count in (("train", train), ("test", test)):
        for number in range(count):
            name = rng.choice(list(CORNERS), p=shares)
            angles = np.linspace(0, 2 * np.pi, CORNERS[name] + 1) + np.pi / 4 + rng.uniform(-0.3, 0.3)
            points = rng.uniform(20, 28, 2) + rng.uniform(12, 18) * np.stack([np.cos(angles), np.sin(angles)], axis=1)
            image = Image.fromarray(rng.integers(0, 120, (48, 48, 3), dtype=np.uint8))
            colour = tuple(rng.integers(130, 256, 3).tolist())
            ImageDraw.Draw(image).polygon(points.ravel().tolist(), fill=colour)
            file = Path(folder, part, name, f"{number:05}.jpg")
            file.parent.mkdir(parents=True, exist_ok=True)
            image.save(file, quality=90)


def sample_photos(slot=0):
    """Return a temporary folder with the photos of one node, which are drawn on first use."""
    folder = Path(tempfile.gettempdir(), f"foglearn-sample-photos-{os.getuid()}", f"slot-{slot}")
    if not folder.is_dir():
        folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder.parent) as draft:
            write_photos(Path(draft, "photos"), slot)
            try:
                Path(draft, "photos").rename(folder)
            except OSError:
                if not folder.is_dir():  # otherwise another process was faster
                    raise
    return folder


if __name__ == "__main__":
    if len(sys.argv) != 3 or not sys.argv[2].isdigit():
        sys.exit("usage: python sample.py FOLDER NODES")
    for slot in range(int(sys.argv[2])):
        write_photos(Path(sys.argv[1], f"slot-{slot}"), slot)
