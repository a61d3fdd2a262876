"""Loads a job's data set and derives its model spec (the description of the architecture), without torch.

All backends share these functions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from msgspec import UNSET

from fog_common.disclosure import public
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.method import ModelFacts
from fog_learning.core.registry import method_of, plan_of
from fog_learning.data import DataError, Dataset, LoadOptions
from fog_learning.data.box_targets import label_map_shape
from fog_learning.data.job_options import load_options
from fog_learning.data.known import known_shape
from fog_learning.data.private_sets import with_declared_classes
from fog_learning.data.splits.exit_holdout import split_exit_holdout
from fog_learning.data.splits.public import set_aside_public_rows, with_public_dataset
from fog_learning.data.tables.columns import encoding_changes_shape, with_encoded_input_shape
from fog_learning.job.sections import Data, JobFile
from fog_learning.models import ModelSpec, Shape, resolve_model
from fog_learning.models.exits import parse_exit_keys

ReadDataset = Callable[[str, Mapping[str, str], Mapping[str, str], LoadOptions], Dataset]
"""The signature of `fog_learning.data.loading.load_dataset`."""
SET_SHAPE_HINT: Final = "or set model.input_shape and model.classes, which a node without the data cannot know"


def job_dataset(
    job: JobFile, read_dataset: ReadDataset, paths: Mapping[str, str], env: Mapping[str, str], data: Data
) -> Dataset:
    """Load the data set that a `data` section names, with the job's row limits applied.

    Two kinds of rows are removed from the training rows: those that are held out to calibrate a model's early exits,
    and public rows, which all nodes use without labels for distillation.

    Raises:
        DataError: This node does not have the data set.
    """
    dataset = full_dataset(job, read_dataset, paths, env, data)
    exit_settings = parse_exit_keys(job.model)
    if exit_settings.exits:
        training_indices, _ = split_exit_holdout(dataset, exit_settings.exit_holdout)
        dataset = dataset.select_training_rows(training_indices)
    if data.public is not UNSET and data.public.name is not None:
        dataset = with_public_dataset(dataset, data.public.name, data.public.rows, paths, env, job.seed)
    elif data.public is not UNSET:
        dataset = set_aside_public_rows(dataset, data.public.rows, data.train_limit, job.seed)
    return dataset.limit_rows(data.train_limit, data.test_limit, job.seed)


def full_dataset(
    job: JobFile, read_dataset: ReadDataset, paths: Mapping[str, str], env: Mapping[str, str], data: Data
) -> Dataset:
    """Load the data set that a `data` section names, with all of its rows."""
    dataset = read_dataset(data.name, paths, env, load_options(job, data))
    if label_map_shape(dataset.train_y):
        _check_label_map_conflicts(job, data)
    # With `data.local`, each node has its own files. Otherwise all have the same data set, and each uses a part of it.
    if job.privacy.dp and data.local and not job.regression:
        dataset = with_declared_classes(dataset, job.privacy.dp.classes)
    sets_threshold_on_node = job.finds_anomalies and job.uses_all_local_rows and job.evaluation.where == "federated"
    if sets_threshold_on_node and len(dataset.test_y):
        note = f"the test part of {data.name} is not used, because the threshold for anomalies needs normal examples"
        dataset = replace(dataset, notes=(*dataset.notes, note))
    return dataset if data.local else dataset.with_row_ids()


def _check_label_map_conflicts(job: JobFile, data: Data) -> None:
    method = method_of(job)
    conflicts = {
        f"method {method.name}": method.branches or method.models_differ,
        "privacy.dp": job.privacy.dp,
        "data.shared": data.shared,
        "data.arrive": data.arrive,
        "retrain": job.retrain,
        f"data.partition.kind: {data.partition.kind}": data.partition.kind != "iid",
    }
    if key := next((key for key, is_conflict in conflicts.items() if is_conflict), ""):
        problem = f"{key} needs one label per row, but data set {data.name} has one for each token or pixel"
        raise DataError(public(f"{problem}; do without it (see `fogctl docs data`)"))


def model_spec(
    job: JobFile, shape_of_slot: Callable[[int], tuple[Shape, int]], allow_models: Sequence[str] | None
) -> ModelSpec:
    """Resolve the job's model. With `data.views`, it is sized for the first view with the job's data set and model.

    `shape_of_slot` returns the input shape and class count of a slot's local data. It is called only if neither the
    data set catalogue nor the job gives them. See `resolve_model` for `allow_models` and the errors.
    """
    if not method_of(job).reads_data:
        return resolve_model(job.model, None, None, allow_models)
    catalogue_shape = known_shape(job.data.name, job.regression, job.data.view(job.data.default_view_slot))
    if catalogue_shape is None and job.states_model_shape:  # the job's file states the shape
        return resolve_model(job.model, None, 1 if job.regression else None, allow_models)
    return resolve_model(job.model, *(catalogue_shape or shape_of_slot(job.data.default_view_slot)), allow_models)


def encoded_spec(job: JobFile, raw_spec: ModelSpec, inputs: Inputs | None) -> ModelSpec:
    """Return the model's spec for a table's encoded columns (one-hot, say), which may be wider than the raw row."""
    if not encoding_changes_shape(inputs):
        return raw_spec
    return resolve_model(with_encoded_input_shape(job.model, inputs), None, raw_spec.classes)


def method_problems(job: JobFile, model: str, tensor_names: Iterable[str], blocks: tuple[str, ...] = ()) -> list[str]:
    """Return the reasons why the job's method (its algorithm) cannot train a model with these tensors.

    This is part of the preflight, and may also raise ConfigError. `blocks` names the model's consecutive parts, and is
    passed on to ModelFacts.
    """
    method, method_settings = plan_of(job)
    weighted_blocks = tuple(dict.fromkeys(tensor.split(".")[0] for tensor in tensor_names))
    return method.preflight(ModelFacts(model, weighted_blocks, blocks), method_settings)
