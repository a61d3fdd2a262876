"""Clips, a stand-in network camera and signatures for tests of image sources."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
import pytest
from bench.sources.camera_stand_in import PASSWORD, USERNAME, StandInCamera, find_mediamtx, write_clip
from numpy.typing import NDArray

from fog_agent.shared.source_config import SourceConfig
from fog_agent.sources.base import Example, Source
from fog_agent.sources.camera import Camera
from fog_common.wire.data.media import DeclaredImage, ImageInput
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_common.wire.serving.sources import SourceHealth
from fog_learning.serving.inference.arrays import tensor_array

__all__ = ["PASSWORD", "USERNAME", "StandInCamera", "write_clip"]

TIMEOUT_S: Final = 40.0
"""Only a failing test waits this long."""
RED, GREEN, BLUE = (200, 30, 30), (30, 200, 30), (30, 30, 200)


def stand_in_camera(folder: Path, clip: Path) -> StandInCamera:
    """Return an RTSP camera for a `with` block, or skip the test if mediamtx is missing."""
    mediamtx = find_mediamtx()
    if mediamtx is None:
        pytest.skip("needs mediamtx, which `make test-sources` installs")
    return StandInCamera(mediamtx, folder, clip)


def plain_image(colour: tuple[int, int, int], width: int = 64, height: int = 48) -> NDArray[Any]:
    return np.full((height, width, 3), colour, np.uint8)


def image_signature(image: ImageInput | None = None) -> Signature:
    """Return the signature of a classifier that takes such images, by default of 8 x 8 pixels."""
    image = image or ImageInput((8, 8))
    outputs = (TensorSpec("scores", "FP32", (-1, 2)),)
    if isinstance(image, DeclaredImage):
        shape = (*image.size, image.channels) if image.channels_last else image.shape
        return Signature((TensorSpec("input", "FP32", (-1, *shape)),), outputs, declared_image=image)
    return Signature((TensorSpec("input", "FP32", (-1, *image.shape)),), outputs, image=image)


def row_of(example: Example) -> NDArray[Any]:
    (row,) = tensor_array(example.inputs[0])
    return row


def has_colour(row: NDArray[Any], colour: tuple[int, int, int]) -> bool:
    """Whether a row with the channels first has this colour on average, apart from what a codec changes."""
    return bool(np.abs(row.mean(axis=(1, 2)) - colour).max() < 6)


@contextlib.contextmanager
def started_camera(**keys: Any) -> Iterator[Camera]:
    with contextlib.closing(Camera("belt", msgspec.convert(keys, SourceConfig))) as camera:
        camera.start()
        yield camera


def wait_for_health(source: Source, condition: Callable[[SourceHealth], object]) -> SourceHealth:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition(health := source.health()):
        assert time.monotonic() < deadline, health
        time.sleep(0.01)
    return health


def wait_for_colour(source: Source, colour: tuple[int, int, int]) -> Example:
    """Take examples until one that arrived after this call has the colour."""
    called_at = time.monotonic()
    while time.monotonic() < called_at + TIMEOUT_S:
        for example in source.examples(image_signature(), 1.0, 1):
            if example.arrived_at > called_at and has_colour(row_of(example), colour):
                return example
    raise AssertionError(f"no frame in {colour}: {source.health()}")
