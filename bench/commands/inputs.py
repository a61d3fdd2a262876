"""Writes the made-up inputs of the rows. The same size always gives the same file."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import numpy as np
import onnx
import pandas as pd
from PIL import Image

TABLE_COLUMNS: Final = tuple(f"x{number}" for number in range(20))
CLASSES: Final = ("good", "worn", "bad")


def table_values(rows: int) -> np.ndarray:
    return np.random.default_rng(0).normal(size=(rows, len(TABLE_COLUMNS))).round(3)


def write_table(file: Path, rows: int) -> None:
    """Write 20 columns of numbers, and a label that the first three nearly decide."""
    values = table_values(rows)
    noise = 0.3 * np.random.default_rng(1).normal(size=(rows, len(CLASSES)))
    labels = np.array(CLASSES)[(values[:, : len(CLASSES)] + noise).argmax(1)]
    pd.DataFrame(values, columns=TABLE_COLUMNS).assign(label=labels).to_csv(file, index=False)


def write_log(file: Path, rows: int) -> None:
    """Write a machine's log, with a row a second of five quantities that swing slowly."""
    seconds, quantities = np.arange(rows), np.arange(5)
    noise = 0.1 * np.random.default_rng(0).normal(size=(rows, len(quantities)))
    values = 10 * (quantities + 1) + np.sin(seconds[:, None] / 40 + quantities) + noise
    times = pd.Index(np.datetime_as_string(np.datetime64("2026-03-01T00:00:00") + seconds), name="time")
    pd.DataFrame(values.round(3), times).add_prefix("q").to_csv(file)


def write_photos(folder: Path, count: int) -> None:
    """Write JPEG files of 640 x 480 pixels, in a folder for each of two classes that differ in colour."""
    rng = np.random.default_rng(0)
    for number in range(count):
        pixels = rng.integers(0, 128, (30, 40, 3), np.uint8)
        pixels[..., number % 2] += 100
        (class_folder := folder / CLASSES[number % 2]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).resize((640, 480)).save(class_folder / f"{number}.jpg", quality=90)


def write_onnx(file: Path, megabytes: int) -> None:
    """Write a model that is one matrix product."""
    weights = np.random.default_rng(megabytes).normal(size=(500, 500 * megabytes)).astype(np.float32)
    model = onnx.parser.parse_model(f"""<ir_version: 9, opset_import: ["": 18]>
        product (float[n, 500] input) => (float[n, {weights.shape[1]}] output) {{ output = MatMul(input, weights) }}""")
    model.graph.initializer.append(onnx.numpy_helper.from_array(weights, "weights"))
    onnx.save(model, file)
