"""Counts, seeds and shortens the data loaders that a user passes to a TorchLearner for training in a federated job.

The count of examples is the node's weight in the average. A shortened loader serves for the dry run that a node makes
before the job starts.

This file is also imported by the user's own Python interpreter, which may lack foglearn's dependencies.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from copy import copy
from itertools import islice
from time import perf_counter
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from fog_common.disclosure import public
from fog_common.errors import ConfigError
from fog_learning.training.job_warnings import warn

DRY_RUN_BATCHES: Final = 2
MAX_COUNTED_BATCHES: Final = 1_000_000
"""A batch sampler without a length that yields this many batches is assumed to be endless."""
_counted: Final[WeakKeyDictionary[Any, tuple[int, int]]] = WeakKeyDictionary()
"""The batches and examples of each loader that had to be read to count them."""


def count_examples(loader: Any) -> int | None:
    """Return the number of examples in one pass, or None if the pass has no known length."""
    if isinstance(loader, list | tuple):
        return sum(map(_count_rows, loader))
    sampler = getattr(loader, "sampler", None)
    if isinstance(sampler, BatchSampler):  # its length counts batches
        return _count_indices(sampler)
    if isinstance(loader, DataLoader) and loader.batch_size is None:
        return _count_ready_batches(loader) if loader.batch_sampler is None else _count_indices(loader.batch_sampler)
    counts = (length_or_none(part) for part in (sampler, getattr(loader, "dataset", None)))
    return next((count for count in counts if count is not None), None)


def _count_indices(batches: Any) -> int | None:
    # A batch sampler that keeps torch's own iteration only groups the indices of its inner sampler.
    if type(batches).__iter__ is BatchSampler.__iter__ and (count := length_or_none(batches.sampler)) is not None:
        return count
    # Opacus draws batches of random sizes from `num_samples` rows.
    if hasattr(batches, "sample_rate") and hasattr(batches, "num_samples"):
        return int(batches.num_samples)
    if isinstance(batches, Iterator):  # counting would use it up
        return None
    sizes = [len(batch) for batch in islice(batches, length_or_none(batches) or MAX_COUNTED_BATCHES)]
    return sum(sizes) if len(sizes) < MAX_COUNTED_BATCHES else None


def _count_ready_batches(loader: Any) -> int | None:
    """Count the examples of a DataLoader that does no batching. Its items may differ in size, so it is read once."""
    length = length_or_none(loader)
    if length is None:
        return None
    if loader not in _counted or _counted[loader][0] != length:
        with torch.random.fork_rng(devices=[]):  # each pass draws a seed
            _counted[loader] = length, _sum_batch_sizes(loader, length)
    return _counted[loader][1]


def _sum_batch_sizes(loader: Any, length: int) -> int:
    examples = 0
    for item in islice(loader, length):
        sizes = {len(_batch_parts(item)[-1])} if _has_detector_targets(item) else set(_first_axes(item))
        if len(sizes) != 1 or (size := sizes.pop()) is None or getattr(item, "ndim", None) == 1:
            warn(
                public(
                    "each item of a DataLoader with batch_size=None is counted as one example, "
                    "since its tensors have no common batch axis; "
                    "if they are batches, write the method count_examples in a subclass of TorchLearner"
                )
            )
            return length
        examples += size
    return examples


def _first_axes(item: Any) -> Iterator[int | None]:
    """Yield the length of each tensor or list of plain values in an item, and None for anything else but text."""
    for part in _batch_parts(item):
        is_plain_list = isinstance(part, list | tuple) and all(isinstance(value, str | int | float) for value in part)
        if is_plain_list or getattr(part, "ndim", 0) > 0:
            yield len(part)
        elif isinstance(part, Mapping | list | tuple):
            yield from _first_axes(part)
        elif not isinstance(part, str | None):
            yield None


def refuse_dropped_examples(loader: Any, examples: int) -> None:
    """Given a loader that yields no batches, raise ConfigError if it does have examples."""
    if examples:
        size = getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
        cause = ""
        if size:
            cause = (
                f", since it drops the last batch if that has fewer than {size}; "
                "set drop_last=False, or lower batch_size"
            )
        raise ConfigError(public(f"train_loader gives no batch of its {examples} examples{cause}"))


def check_count(loader: Any, examples: int, first_batch: Any) -> None:
    """Warn if the example count is far from what the batch count and the first batch's size suggest."""
    batches = length_or_none(loader)
    sizes = {len(part) if getattr(part, "ndim", 0) else 0 for part in _batch_parts(first_batch)}
    if isinstance(loader, DataLoader) and loader.batch_size:  # its collate function may return anything
        sizes = {loader.batch_size}
    elif (
        isinstance(loader, list | tuple | DataLoader)
        or getattr(loader, "batch_sampler", None) is not None
        or len(_batch_parts(first_batch)) < 2
    ):
        return  # its batches may differ in size, or a lone tensor's first axis may not be the batch axis
    if not batches or len(sizes) != 1 or not (size := sizes.pop()):
        return
    min_plausible = (batches - 1) * size / 2
    max_plausible = batches * size * 2
    if not min_plausible <= examples <= max_plausible:
        warn(
            f"{examples} examples are counted, which is this node's weight in the average, but train_loader gives "
            f"{batches} batches of {size}; write the method count_examples in a subclass of TorchLearner"
        )


def _batch_parts(batch: Any) -> list[Any]:
    if isinstance(batch, Mapping):
        return list(batch.values())
    if isinstance(batch, list | tuple):
        return list(batch)
    return [batch]


def _has_detector_targets(batch: Any) -> bool:
    """An object detector's targets have one dict for each image."""
    targets = _batch_parts(batch)[-1]
    return isinstance(targets, list | tuple) and bool(targets) and isinstance(targets[0], Mapping)


def _count_rows(batch: Any) -> int:
    if _has_detector_targets(batch):
        return len(_batch_parts(batch)[-1])
    while isinstance(batch, Mapping | list | tuple):
        batch = _batch_parts(batch)[0]
    return len(batch)


class TruncatedLoader:
    """Wraps a loader for the dry run, and ends each pass after DRY_RUN_BATCHES batches.

    Its length, items and attributes are those of the full loader.
    """

    def __init__(self, loader: Any, batches: float, examples: int) -> None:
        self._loader = loader
        self._skipped_batches = batches - DRY_RUN_BATCHES
        self._examples = examples
        self.first_batch: Any = None
        self.skipped_s = 0.0
        """The time of the skipped batches, estimated from the last batch, since the first includes warm-up."""

    def __iter__(self) -> Iterator[Any]:
        started_at = ended_at = perf_counter()
        for index, batch in enumerate(islice(self._loader, DRY_RUN_BATCHES)):
            if index == 0:
                self.first_batch = batch
                check_count(self._loader, self._examples, batch)
            yield batch
            started_at, ended_at = ended_at, perf_counter()
        self.skipped_s += (ended_at - started_at) * self._skipped_batches

    def __len__(self) -> int:
        return len(self._loader)

    def __getitem__(self, index: Any) -> Any:
        return self._loader[index]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


def thinnable_batch_size(loader: Any) -> int | None:
    """Return the batch size of a DataLoader that groups indices itself. Any other may need its batches whole."""
    is_indexed = isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)
    return loader.batch_size if is_indexed else None


def thinned_loader(loader: Any, rows: int, round_number: int) -> Any:
    """Return a copy of a DataLoader that loads only `rows` examples of each of its batches."""
    thinned = copy(loader)
    # A DataLoader refuses assignments to these attributes.
    vars(thinned).update(batch_size=rows, batch_sampler=_ThinnedBatches(loader.batch_sampler, rows, round_number))
    return thinned


class _ThinnedBatches:
    """Each round takes the next rows of every batch, so that even a loader that does not shuffle comes to them all."""

    def __init__(self, batches: Any, rows: int, round_number: int) -> None:
        self.sampler = batches.sampler
        self._batches = batches
        self._positions = range((round_number - 1) * rows, round_number * rows)

    def __iter__(self) -> Iterator[list[Any]]:
        for batch in self._batches:
            yield [batch[position % len(batch)] for position in self._positions[: len(batch)]]

    def __len__(self) -> int:
        return len(self._batches)


def length_or_none(sized: Any) -> int | None:
    try:
        return len(sized)
    except TypeError:
        return None


def reseed_loader(loader: Any) -> Any:
    """Reseed a DataLoader's own generators and workers from torch's current seed, and return the loader.

    Otherwise its random numbers would depend on its earlier passes.
    """
    for owner in (
        loader,
        getattr(loader, "sampler", None),
        getattr(getattr(loader, "batch_sampler", None), "sampler", None),
    ):
        if isinstance(generator := getattr(owner, "generator", None), torch.Generator):
            generator.manual_seed(torch.initial_seed())
    if getattr(loader, "persistent_workers", False):
        loader._iterator = None  # workers are seeded only when they start
    return loader
