"""Replaces a node's examples by the features of a frozen base, for a numpy model. Does not import torch.

Features are computed when a batch first needs them, and are cached on disk only, so that memory does not grow with the
number of examples.
"""

from __future__ import annotations

import shutil
import tempfile
import weakref
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from blake3 import blake3

from fog_common.errors import ConfigError
from fog_learning.core.arrays import Array
from fog_learning.data import Dataset, LoadOptions
from fog_learning.data.lazy import LazyRows, lazy_rows
from fog_learning.job.pretrained import PinnedBase, Pretrained
from fog_learning.models.pretrained.base_session import Accelerate, BaseSession
from fog_learning.training.backends.feature_cache import FeatureCache
from fog_learning.training.backends.model_outline import ReadDataset

CHUNK_ROWS: Final = 8
"""The number of examples that are decoded, and whose features are stored, at a time."""
KEY_BYTES: Final = 16


class BaseHost(NamedTuple):
    """What the process that runs a frozen base provides for it."""

    accelerate: Accelerate | None = None
    on_missing: Callable[[], None] | None = None
    """It is set on a node that has not fetched the base, because none of its tasks read examples. It is called if
    features are needed after all, and the base cannot be opened.
    """


class BaseFeatures:
    """Computes the features of the base that `section` pins, and caches them in the file `cache`.

    Without that file, as in a simulation, a temporary one is used. `weight_files` maps the names of this node's weights
    files to their paths.
    """

    def __init__(
        self, section: Pretrained, weight_files: Mapping[str, str], threads: int, cache: Path | None, host: BaseHost
    ) -> None:
        self._section = section
        self._weight_files = weight_files
        self._threads = threads
        self._host = host
        self.shape = section.pinned.feature_shape
        self.dtype = _stored_dtype(section.pinned)
        self._key_prefix = f"{section.pinned.file.digest} {section.pinned.output_name} {self.dtype} ".encode()
        if cache is None:
            folder = tempfile.mkdtemp(prefix="foglearn-features-")
            weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
            cache = Path(folder, "features.sqlite")
        self.cache = FeatureCache(cache)

    def read_as_features(
        self, read: ReadDataset, name: str, paths: Mapping[str, str], env: Mapping[str, str], options: LoadOptions
    ) -> Dataset:
        """Read a data set, and replace its inputs by features. Raises ConfigError if the base cannot run here."""
        raw = read(name, paths, env, replace(options, caches_images=False))  # the features are cached instead
        if self._host.on_missing is None:
            _ = self._session  # open the base now, to fail early if it cannot run here
        return self.of_dataset(raw)

    def of_dataset(self, raw: Dataset) -> Dataset:
        train, test = (lazy_rows(_FeatureReader(x, self), len(x)) for x in (raw.train_x, raw.test_x))
        return replace(raw, train_x=train, test_x=test)

    def of_example(self, example: Array) -> Array:
        return np.asarray(_FeatureReader(example[None], self).read(np.zeros(1, int))[0])

    def key_of(self, example: Array) -> bytes:
        return bytes(blake3(self._key_prefix + example.tobytes()).digest(KEY_BYTES))

    def compute(self, example: Array) -> bytes:
        """Return one example's features in the form in which they are cached."""
        return self._session.features(example[None]).astype(self.dtype).tobytes()

    @cached_property
    def _session(self) -> BaseSession:
        try:
            return BaseSession(self._section, self._weight_files, self._threads, self._host.accelerate)
        except ConfigError:
            if self._host.on_missing is not None:
                self._host.on_missing()
            raise


def _stored_dtype(base: PinnedBase) -> np.dtype[Any]:
    if base.for_detector:
        return np.dtype(np.int8)  # the graph has rounded them
    # Patches are many, and half precision keeps their unit length to three digits.
    return np.dtype(np.float16 if base.grid else np.float32)


class _FeatureReader:
    """Reads the features of the examples `x` for a LazyRows, an array whose rows are loaded on demand."""

    augments = False

    def __init__(self, x: Array | LazyRows, features: BaseFeatures) -> None:
        self._x = x
        self._features = features
        self.row_shape = features.shape
        self.dtype = features.dtype
        self._keys = np.zeros(len(x), f"V{KEY_BYTES}")
        """Each example's key in the cache, or zeros until it is first read. Later rounds then decode no photo."""

    def read(self, rows: Array, seeds: Array | None = None) -> Array:
        result = np.empty((len(rows), *self.row_shape), self.dtype)
        for start in range(0, len(rows), CHUNK_ROWS):
            for index, content in enumerate(self._read_chunk(rows[start : start + CHUNK_ROWS]), start):
                result[index] = np.frombuffer(content, self.dtype).reshape(self.row_shape)
        return result

    def _read_chunk(self, rows: Array) -> list[bytes]:
        cache = self._features.cache
        values = cache.get(self._keys[rows].tolist())
        if missing_rows := [row for row in rows.tolist() if self._keys[row].item() not in values]:
            examples = np.asarray(self._x[np.array(missing_rows)])
            keys = list(map(self._features.key_of, examples))
            self._keys[missing_rows] = keys
            values |= cache.get(keys)  # from an earlier job or worker
            uncached = {key: example for key, example in zip(keys, examples, strict=True) if key not in values}
            if computed := {key: self._features.compute(example) for key, example in uncached.items()}:
                cache.put(computed)
            values |= computed
        return [values[key] for key in self._keys[rows].tolist()]
