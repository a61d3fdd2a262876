"""Finds the shape and the classes of the examples that a job would get from a data set on this machine.

Of photos, only the headers are read. The rules of `measure.py` on what may leave the node hold here too.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import numpy as np
from blake3 import blake3

from fog_common import config
from fog_common.wire.data.data_stats import MIN_REPORTED_COUNT, ExampleOutline, OutlineRequest
from fog_common.wire.types import MAX_ITEMS
from fog_learning.data import dataset_search_paths
from fog_learning.data.base import Dataset, LoadOptions
from fog_learning.data.box_targets import are_boxes, count_by_class
from fog_learning.data.images.folders import IMAGES
from fog_learning.data.job_options import load_options
from fog_learning.data.labels import normalise_label
from fog_learning.data.loading import innermost_folder, load_dataset
from fog_learning.data.sounds.folders import RECORDINGS
from fog_learning.data.stats.measure import read_dataset_columns
from fog_learning.data.stats.source import MAX_NAME_CHARS, DatasetColumns
from fog_learning.data.tables.files import TrainTestFiles, find_table_files
from fog_learning.job.sections import JobFile


def outline_examples(
    request: OutlineRequest,
    name: str,
    paths: Mapping[str, str],
    env: Mapping[str, str],
    withhold_classes: bool = False,
    is_private: bool = True,
) -> ExampleOutline:
    """Read a data set as the job would, and describe its examples.

    Args:
        request: The job's settings.
        name: The data set, which is found through `paths` and `env` as in `load_dataset`.
        withhold_classes: Whether the node's policy withholds its class counts.
        is_private: Whether the answer leaves the machine.

    Raises:
        ConfigError: The settings are wrong, or the data set cannot be read with them.
    """
    model = {"input_shape": request.input_shape}
    sections = {"name": "outline", "method": {}, "model": model, "data": request.data, "loss": request.loss}
    job = config.convert(sections, JobFile)
    options = replace(load_options(job, job.data), read_mode="headers", hold_out_test=False, label_maps=True)
    if request.is_pretrained and options.features:  # that column holds texts
        options = replace(options, kinds=((options.features[0], "word"),))
    dataset = load_dataset(name, paths, env, options)
    search_paths = dataset_search_paths(name, paths, env)
    class_count: int | None = len(dataset.class_names) if are_boxes(dataset.train_y) else dataset.classes
    names = dataset.class_names
    if is_private and withhold_classes:
        names = ()
    # The operator chooses which column is the label, so a table's classes may be any of its values.
    if is_private and job.loss == "cross_entropy" and (dataset.features or job.data.label):
        counts = count_by_class(np.concatenate([dataset.train_y, dataset.test_y]), dataset.classes)
        if dataset.windows is not None and dataset.windows.resampled:  # one row can label any number of windows
            path = next(path for path in search_paths if path.exists())
            labels = list(dataset.class_names or map(str, range(len(counts))))
            counts *= _are_frequent(labels, dataset.windows.label, read_dataset_columns(name, path, "", options.format))
        names = tuple(name for name, count in zip(names, counts, strict=False) if count >= MIN_REPORTED_COUNT)
        reveals_rare_maximum = not dataset.class_names and counts[-1] < MIN_REPORTED_COUNT and not counts.all()
        if job.data.label and (withhold_classes or reveals_rare_maximum):
            class_count = None
    return ExampleOutline(
        dataset.input_shape,
        class_count,
        tuple(name[:MAX_NAME_CHARS] for name in names[:MAX_ITEMS]),
        is_image=bool(dataset.image),
        fingerprint=_fingerprint(dataset, search_paths, options),
    )


def _are_frequent(labels: list[str], column_name: str, table: DatasetColumns) -> list[bool]:
    """Return for each label whether enough rows have it. A long table has its labels among the other readings."""
    label_column = table.columns.get(column_name)
    if label_column is not None and label_column.kind == "boolean":  # its two words give nothing away
        return [True] * len(labels)
    frequent: set[str] = set()
    for column in table.columns.values() if label_column is None else (label_column,):
        values, counts = np.unique(column.values[~column.missing], return_counts=True)
        for value in values[counts >= MIN_REPORTED_COUNT].tolist():
            frequent.add(normalise_label(column.words[value] if column.kind == "word" else str(value)))
    return [label in frequent for label in labels]


def _fingerprint(dataset: Dataset, paths: list[Path], options: LoadOptions) -> str:
    """Return 16 bits that are equal for copies of one data set. They are too few to confirm a guess of its values.

    A table's are those of its files. If they were those of the examples, an operator could ask for 16 bits on each
    column, which is enough to find the row that has a rare value.
    """
    has_columns = bool(dataset.features) or options.windows is not None
    path = next((path for path in paths if path.exists()), None)
    if has_columns and path and (table := find_table_files(innermost_folder(path), LoadOptions(format=options.format))):
        return _table_fingerprint(table)
    digest = blake3(repr((len(dataset.train_y), len(dataset.test_y), dataset.class_names)).encode())
    if dataset.image or dataset.sound or are_boxes(dataset.train_y):
        # Decoders differ between machines, but the sizes of the files do not.
        kind = RECORDINGS if dataset.sound else IMAGES
        files = [file for path in paths if path.is_dir() for file in kind.files_below(path)]
        digest.update(repr(sorted(file.stat().st_size for file in files if file.exists())).encode())
    else:
        for array in (dataset.train_x, dataset.train_y):
            if isinstance(array, np.ndarray) and array.dtype != object:
                digest.update(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
    return str(digest.hexdigest(2))


def _table_fingerprint(files: TrainTestFiles) -> str:
    digest = blake3()
    for path in (*files.train, *files.test):
        with path.open("rb") as file:
            while block := file.read(1 << 20):
                digest.update(block.replace(b"\r", b""))  # a copy may have other line ends
    return str(digest.hexdigest(2))
