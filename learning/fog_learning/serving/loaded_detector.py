"""Loads the result of a job with the model `detector`. It runs as on a serving node, with ONNX Runtime and no torch."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from importlib.util import find_spec
from pathlib import Path

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.serving.deployment import Release, Signature
from fog_learning.serving.inference.boxes import with_min_score
from fog_learning.serving.inference.detections import photo_feed
from fog_learning.serving.inference.media import decode_files
from fog_learning.serving.inference.photo_answers import Box
from fog_learning.serving.inference.session import ModelSession


class LoadedDetector:
    """A trained detector. Call it with photos, and it returns a list of `foglearn.Box` for each."""

    def __init__(self, content: bytes, release: Release) -> None:
        """Open the ONNX file `content`, which `release` describes."""
        from fog_learning.serving.inference.onnx_sessions import CpuGraph, runtime_session

        self._session = ModelSession(CpuGraph(runtime_session(content)), release, max_batch=1)

    @property
    def signature(self) -> Signature:
        return self._session.signature

    @property
    def classes(self) -> tuple[str, ...]:
        """The names of the classes that it can find."""
        assert self.signature.detector
        return tuple(self.signature.detector.classes)

    @property
    def min_score(self) -> float:
        """Boxes with a lower score are left out. It can be set."""
        assert self.signature.detector
        return self.signature.detector.min_score

    @min_score.setter
    def min_score(self, score: float) -> None:
        if not 0 <= score <= 1:
            raise ValueError(f"min_score: expected a number from 0 to 1, got {score}")
        self._session.signature = with_min_score(self.signature, score)

    def __call__(self, photos: Iterable[str | bytes | Path] | str | bytes | Path) -> list[list[Box]]:
        """Find the objects in each photo, the best first.

        Args:
            photos: The paths or contents of image files. A single one counts as a list of one.

        Raises:
            ValueError: A photo is not an image file, or cannot be read.
        """
        found = []
        for index, photo in enumerate([photos] if isinstance(photos, str | bytes | os.PathLike) else photos):
            if not isinstance(photo, str | bytes | os.PathLike):
                raise ValueError(f"expected the paths or contents of image files, got {type(photo).__name__}")
            source = photo if isinstance(photo, bytes) else Path(photo).expanduser()
            try:
                rows, framings, _ = decode_files([source], self.signature, index)
            except ConfigError as error:
                raise ValueError(str(error)) from None  # as from any other loaded model
            found += self._session.find_boxes(photo_feed(self.signature, rows), framings)
        return found


def load_detector(path: Path, card: ModelCard, weight_files: Mapping[str, str]) -> LoadedDetector:
    """Export a result as the coordinator does, and open that. Raises ConfigError if its base is not found here."""
    if not (find_spec("onnx") and find_spec("onnxruntime")):
        raise ConfigError("running this model needs onnx and onnxruntime: pip install 'foglearn[export]'")
    from fog_learning.serving.export.result import ERROR_SUBJECT
    from fog_learning.serving.export.source import export_source

    try:
        files = export_source(path.read_bytes(), card, weight_files)
    except ConfigError as error:
        raise ConfigError(re.sub(f"^{ERROR_SUBJECT}", lambda _: str(path), str(error))) from None
    return LoadedDetector(files.full_model_bytes, Release(version=1, export=files.export))
