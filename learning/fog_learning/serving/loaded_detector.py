"""Loads the result of a job with the model `detector`. It runs as on a serving node, with ONNX Runtime and no torch."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from fog_common.errors import ConfigError
from fog_common.wire.serving.deployment import Signature
from fog_learning.serving.inference.boxes import with_min_score
from fog_learning.serving.inference.detections import photo_feed
from fog_learning.serving.inference.media import decode_files
from fog_learning.serving.inference.photo_answers import Box
from fog_learning.serving.inference.session import ModelSession


class LoadedDetector:
    """A trained detector. Call it with photos, and it returns a list of `foglearn.Box` for each."""

    def __init__(self, session: ModelSession) -> None:
        self._session = session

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
