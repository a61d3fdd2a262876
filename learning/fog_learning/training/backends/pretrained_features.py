"""Feature extraction for jobs with `train: head`, which train only the last layers on a frozen pretrained base network.

Such a job trains on the outputs of the base (the backbone) in place of the raw examples. A node computes them when a
batch first needs them, and caches them in memory and on disk.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from blake3 import blake3

from fog_learning.core.arrays import Array
from fog_learning.data import Dataset
from fog_learning.data.lazy import LazyRows, lazy_rows
from fog_learning.job.pretrained import Pretrained
from fog_learning.models.pretrained.network import Backbone, check_backbone, load_backbone
from fog_learning.training.backends.device import Device
from fog_learning.training.backends.feature_cache import FeatureCache
from fog_learning.training.backends.model_outline import ReadDataset

CHUNK_ROWS: Final = 32
"""The number of examples that are decoded, and whose features are stored, at a time."""


class FeatureExtractor:
    """Computes features with a pretrained base, and caches them in the file `cache`.

    `section` is the job's choice of base, and `section.pinned` has that base's file digest and output width.
    `weight_files` maps the names of this node's weights files to their paths.
    """

    def __init__(
        self, section: Pretrained, weight_files: Mapping[str, str], device: Device, cache: Path | None
    ) -> None:
        self._section = section
        self._weight_files = weight_files
        self._device = device
        self._cache = FeatureCache(cache)

    def read_as_features(self, read: ReadDataset, *arguments: Any) -> Dataset:
        """Read a data set, and replace its inputs by features. Raises ConfigError if the base cannot run here."""
        _ = self._backbone  # load the base now, to fail early if it cannot run here
        raw = read(*arguments)
        train, test = (
            lazy_rows(_FeatureReader(x, self._section.pinned.width, self), len(x)) for x in (raw.train_x, raw.test_x)
        )
        return replace(raw, train_x=train, test_x=test)

    def compute(self, example: Array) -> Array:
        """Compute the features of one example.

        Examples are not batched, because rounding errors depend on the batch size, and a resumed job must get exactly
        the same features.
        """
        with torch.no_grad():
            return self._backbone(torch.tensor(example[None], device=self._device.torch_device))[0].cpu().numpy()

    def get_or_compute(self, examples: Array) -> list[Array]:
        """Return the features of these examples, and compute only those that are not cached."""
        keys = [blake3(self._cache_key_prefix + example.tobytes()).digest(16) for example in examples]
        cached = self._cache.get(keys)
        computed = {
            key: self.compute(example).tobytes()
            for key, example in zip(keys, examples, strict=True)
            if key not in cached
        }
        if computed:
            self._cache.put(computed)
        return [np.frombuffer(computed.get(key) or cached[key], np.float32) for key in keys]

    @cached_property
    def _backbone(self) -> Backbone:
        backbone = load_backbone(self._section, self._weight_files)
        return check_backbone(backbone, self._section).to(self._device.torch_device)

    @cached_property
    def _cache_key_prefix(self) -> bytes:
        """Everything besides the example that determines the exact bits of the features."""
        software = [version(name) for name in ("torch", "transformers")]
        return repr(
            (
                self._section.pinned.file.digest,
                self._section.raw_shape,  # of an example's pixels or token ids
                software,
                self._device.torch_device,
                torch.get_num_threads(),
            )
        ).encode()


class _FeatureReader:
    """Reads the features of the examples `x` for a LazyRows, an array whose rows are loaded on demand.

    It keeps the features of unaugmented examples in memory.
    """

    dtype: np.dtype[Any] = np.dtype(np.float32)

    def __init__(self, x: Array | LazyRows, width: int, extractor: FeatureExtractor) -> None:
        self._x = x
        self._extractor = extractor
        self.row_shape: tuple[int, ...] = (width,)
        self.augments = isinstance(x, LazyRows) and x.reader.augments
        """Whether the examples are changed at random on each read, so that their features cannot be cached."""
        self._features_by_row: dict[int, Array] = {}

    def read(self, rows: Array, seeds: Array | None = None) -> Array:
        """Return the features at the indices `rows`. `seeds` has a seed for each row's random augmentation."""
        if seeds is not None and self.augments:
            assert isinstance(self._x, LazyRows)
            features = [
                self._extractor.compute(self._x[rows[index : index + 1]].read(seeds[index : index + 1])[0])
                for index in range(len(rows))
            ]
        else:
            uncached_rows = sorted({row for row in rows.tolist() if row not in self._features_by_row})
            for start in range(0, len(uncached_rows), CHUNK_ROWS):
                chunk = uncached_rows[start : start + CHUNK_ROWS]
                chunk_features = self._extractor.get_or_compute(np.asarray(self._x[np.array(chunk)]))
                self._features_by_row.update(zip(chunk, chunk_features, strict=True))
            features = [self._features_by_row[row] for row in rows.tolist()]
        return np.array(features, self.dtype).reshape(len(rows), *self.row_shape)
