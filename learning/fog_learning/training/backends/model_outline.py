"""The outline of a job's model, which every backend finds out in the same way: its spec on the job's data, the layout of its result. No torch."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from msgspec import UNSET

from fog_common.wire.data.inputs import Inputs
from fog_learning.core.method import ModelFacts
from fog_learning.core.registry import method_of, plan_of
from fog_learning.data import Columns, Dataset
from fog_learning.data.known import known_shape
from fog_learning.data.private_sets import with_given_classes
from fog_learning.data.splits.exit_holdout import exit_split
from fog_learning.data.splits.public import set_aside, with_named
from fog_learning.data.tables.columns import is_widened, model_for
from fog_learning.job.images import ImageSection
from fog_learning.job.sections import Data, JobFile
from fog_learning.job.table_format import TableFormat
from fog_learning.models import ModelSpec, Shape, resolve_model
from fog_learning.models.exits import exit_keys

ReadDataset = Callable[[str, Mapping[str, str], Mapping[str, str], Columns], Dataset]
"""As fog_learning.data.loading.load_dataset."""
SAY_SHAPE: Final = "or set model.input_shape and model.classes, which a node without the data cannot know"


def job_dataset(job: JobFile, read: ReadDataset, paths: Mapping[str, str], env: Mapping[str, str], data: Data) -> Dataset:
    """The data set that a `data` section names, as the job limits it, and without the rows that it holds out for side heads or makes public.

    DataError if this node does not have it.
    """
    dataset, keys = whole_dataset(job, read, paths, env, data), exit_keys(job.model)
    if keys.exits:
        dataset = dataset.training_part(exit_split(dataset, keys.exit_holdout)[0])
    if data.public is not UNSET and data.public.name is not None:
        dataset = with_named(dataset, data.public.name, data.public.rows, paths, env, job.seed)
    elif data.public is not UNSET:
        dataset = set_aside(dataset, data.public.rows, data.train_limit, job.seed)
    return dataset.limited(data.train_limit, data.test_limit, job.seed)


def whole_dataset(job: JobFile, read: ReadDataset, paths: Mapping[str, str], env: Mapping[str, str], data: Data) -> Dataset:
    """As job_dataset, with all rows."""
    columns = Columns(
        data.label,
        tuple(data.features),
        tuple(data.ignore),
        job.regression,
        data.id,
        data.columns == "as_written",
        labelled=not job.finds_anomalies,
        format=data.format or TableFormat(),
        windows=data.windows.windowing if data.windows else None,
        missing="refuse" if data.missing in (UNSET, "refuse") else "drop" if data.missing == "drop" else "keep",
        kinds=tuple((data.kinds or {}).items()),
        image=(data.name == job.data.name and data.image) or ImageSection(),
        input_shape=() if data.views else tuple(job.model.get("input_shape") or ()),
        reading="whole" if data.arrive is not None and data.arrive.rate == "live" else "lazy",  # such files are rewritten during the job
        private=bool(job.privacy.dp),
    )
    dataset = read(data.name, paths, env, columns)
    if job.privacy.dp and data.local and not job.regression:
        dataset = with_given_classes(dataset, job.privacy.dp.classes)
    return dataset if data.local else dataset.numbered()


def model_spec(job: JobFile, shape: Callable[[int], tuple[Shape, int]], allow: Sequence[str] | None) -> ModelSpec:
    """The job's model on its first plain view. shape: slot -> (input shape, classes) of the data here, asked only if neither the name of the
    data set nor the job tells them. allow and errors: as of resolve_model."""
    if not method_of(job).reads_data:
        return resolve_model(job.model, None, None, allow)
    known = known_shape(job.data.name, job.regression, job.data.view(job.data.plain))
    if known is None and job.shape_said:
        return resolve_model(job.model, None, 1 if job.regression else None, allow)
    return resolve_model(job.model, *(known or shape(job.data.plain)), allow)


def encoded_spec(job: JobFile, raw: ModelSpec, inputs: Inputs | None) -> ModelSpec:
    """The job's model on the numbers that its columns give. raw: as of `model_spec`."""
    return resolve_model(model_for(job.model, inputs), None, raw.classes) if is_widened(inputs) else raw


def method_problems(job: JobFile, model: str, tensors: Iterable[str], blocks: tuple[str, ...] = ()) -> list[str]:
    """ConfigError or sentences if the job's method cannot train a model with tensors of these names. blocks: as in ModelFacts."""
    method, plan = plan_of(job)
    return method.preflight(ModelFacts(model, tuple(dict.fromkeys(tensor.split(".")[0] for tensor in tensors)), blocks), plan)
