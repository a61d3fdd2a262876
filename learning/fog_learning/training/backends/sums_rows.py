"""Opens the rows of a job that trains with numpy, including those that the node captured while serving."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path

from fog_common.wire.data.inputs import Inputs
from fog_learning.data import Dataset
from fog_learning.data.loading import load_dataset
from fog_learning.job.pretrained import frozen_base_of
from fog_learning.job.sections import Data, JobFile
from fog_learning.training.backends.array_rows import ArrayRows, with_job_classes
from fog_learning.training.backends.base_features import BaseFeatures, BaseHost
from fog_learning.training.backends.captured_rows import captured_dataset, read_captured_only, read_matching_version
from fog_learning.training.backends.model_outline import job_dataset
from fog_learning.training.backends.pretrained_rows import wrap_reader_for_pretrained
from fog_learning.training.captured import CAPTURED_DATASET_NAME


def open_rows(
    job: JobFile,
    roster_size: int,
    paths: Mapping[str, str],
    weights: Mapping[str, str],
    env: Mapping[str, str],
    inherited: Inputs | None,
    feature_cache: Path | None,
    base_host: BaseHost,
) -> ArrayRows:
    """Return the node's rows, which are read when they are first needed. `TorchBackend` explains the arguments."""
    base = frozen_base_of(job.model)
    read = wrap_reader_for_pretrained(base, weights, load_dataset)
    captured = None
    if inherited and CAPTURED_DATASET_NAME in paths:
        captured = captured_dataset(job, paths[CAPTURED_DATASET_NAME], inherited, weights)
    if job.retrain and not job.retrain.old_rows:
        read = partial(read_captured_only, captured)
        captured = None
    if base is not None:
        features = BaseFeatures(base, weights, job.resources.threads, feature_cache, base_host)
        read = partial(features.read_as_features, read)
        captured = captured and features.of_dataset(captured)

    def read_section(data: Data) -> Dataset:
        return with_job_classes(job_dataset(job, read, paths, env, data), rows.job_inputs)

    def read_dataset() -> Dataset:
        return read_section(job.data) if inherited is None else read_matching_version(inherited, read_section, job.data)

    rows: ArrayRows = ArrayRows(job, roster_size, read_dataset)
    if inherited is not None:
        rows.apply_inputs(inherited)
        rows.captured = captured
    return rows
