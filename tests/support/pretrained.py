"""Data and shortcuts for tests that fine-tune and serve pretrained models.

The classes of the photos and texts are so distinct that even a tiny model with random weights can tell them apart.
"""

from __future__ import annotations

import csv
import io
import json
import struct
import zlib
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import numpy as np
from PIL import Image

import foglearn
from support.checkpoints import WORDS
from support.checkpoints import checkpoint as checkpoint  # noqa: PLC0414
from support.example_projects import fogctl

COLOURS = {"blue": (40, 60, 200), "green": (40, 190, 60), "red": (210, 50, 40)}
SIZES = ((64, 48), (48, 64), (33, 33), (320, 240))


def write_photos(folder: Path, per_class: int = 10, seed: int = 0) -> Path:
    """Write noisy JPEG files of several sizes into one subfolder for each colour."""
    rng = np.random.RandomState(seed)
    for name, colour in COLOURS.items():
        (folder / name).mkdir(parents=True)
        for index in range(per_class):
            pixels = (colour + rng.randint(-40, 40, (8, 8, 3))).astype(np.uint8)
            Image.fromarray(pixels).resize(SIZES[index % len(SIZES)]).save(folder / name / f"{name}-{index}.jpg")
    return folder


def write_texts(folder: Path, rows: int = 60, column: str = "report") -> Path:
    rng = np.random.RandomState(0)
    folder.mkdir(parents=True)
    with (folder / "reports.csv").open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["hour", column, "label"])
        for index in range(rows):
            label = list(WORDS)[index % 2]
            separator = ", " if index % 5 else "\n"
            text = separator.join(rng.choice(WORDS[label], rng.randint(3, 7)))
            writer.writerow([index, text, label])
    return folder


def post(url: str, body: bytes, kind: str = "") -> tuple[int, dict]:
    """Send a POST with the content type `kind`, and return (status, decoded JSON)."""
    with closing(HTTPConnection(urlsplit(url).netloc, timeout=60)) as connection:
        connection.request("POST", urlsplit(url).path, body, {"Content-Type": kind})
        response = connection.getresponse()
        return response.status, json.load(response)


def encode_image(image: Image.Image, kind: str = "JPEG", **options) -> bytes:
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def bad_images() -> dict[str, tuple[bytes, str]]:
    """Return image files that must be refused, as {file name: (content, beginning of the reason)}."""
    small = encode_image(Image.new("L", (1, 1)), "PNG")
    header = b"IHDR" + struct.pack(">II", 9000, 9000) + small[24:29]
    return {
        "half.jpg": (encode_image(Image.radial_gradient("L"))[:-900], "is truncated"),
        "bomb.png": (
            small[:12] + header + struct.pack(">I", zlib.crc32(header)) + small[33:],
            "has 9000 x 9000 pixels",
        ),
        "phone.heic": (b"\0\0\0\x18ftypheic\0\0\0\0mif1heic", "is HEIC"),
        "empty.jpg": (b"", "is empty"),
    }


def train_and_load(folder, capsys, name, model, data):
    """Train a job on the running fleet, check its accuracy, and return the loaded model."""
    job = {
        "name": name,
        "method": {"name": "fedavg"},
        "model": model,
        "data": data,
        "train": {"rounds": 3},
        "evaluation": {"where": "federated"},
    }
    (folder / "job.yaml").write_text(json.dumps(job))
    assert fogctl(capsys, "submit", folder / "job.yaml", "--wait")["metrics"]["accuracy"] > 0.7
    return foglearn.load(fogctl(capsys, "job", "result", name, "--out", folder)["weights"])


def serve_model(capsys, name, *options):
    """Serve a model on the node agent-1, and return the URL for inference requests."""
    nodes = fogctl(capsys, "serve", name, "--on", "node=agent-1", *options)["serving"]["nodes"]
    return f"{next(node['url'] for node in nodes if node['url'])}/v2/models/{name}/infer"
