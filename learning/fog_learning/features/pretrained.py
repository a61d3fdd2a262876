"""Validates a job file that fine-tunes a pretrained model, which is called its base.

The nodes check the rest once they have the base.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.core.registry import method_of
from fog_learning.features.basics import has_known_method
from fog_learning.features.feature import Conflict, Feature, conflict_unless_default
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import JobFile


def check_other_models(job: JobFile) -> None:
    """Refuse a pretrained model as the model of a group of nodes (`models`) or of one source of data (`data.views`)."""
    group_models = {f"models.{name}": group.model for name, group in (job.models or {}).items()}
    view_models = {f"data.views.{name}": view.model for name, view in job.data.resolved_views.items()}
    for key_path, model in (group_models | view_models).items():
        if is_pretrained(model) and has_known_method(job):
            raise ConfigError(f"{key_path}.model: only the job's own section `model` can name a pretrained model")


def _check_method(job: JobFile) -> None:
    """Refuse a method that joins several sources or reads no data set, and a cut that leaves nothing to train."""
    method = method_of(job)
    if method.branches or not method.reads_data or (method.segments is not None and job.trains_with_numpy):
        reason = "cuts its model" if method.reads_data else "reads no data set"
        raise ConfigError(
            f"model.name: method {method.name} {reason}, so it cannot train a pretrained one; "
            "choose a method such as fedavg"
        )
    if method.segments is not None and job.model.get("train", "head") == "head":
        raise ConfigError(
            f"model.train: method {method.name} cuts the model, and a new last layer alone cannot be cut; "
            "set it to lora or all, or choose a method such as fedavg"
        )


def _check_one_column(job: JobFile) -> None:
    if len(job.data.features) > 1:
        raise ConfigError("data.features: a pretrained model reads one column of text; name only that one")


def _with_source_folder(job: JobFile, folder: Path) -> JobFile:
    """Make `model.source` an absolute path if it names a folder. `folder` is where the job file is."""
    if not is_pretrained(job.model):
        return job
    source = job.model["source"]
    source_path = folder / (Path(source).expanduser() if source.startswith("~/") else source)
    if source_path.is_dir():
        return replace(job, model=job.model | {"source": str(source_path.resolve())})
    if source.startswith((".", "/", "~")) or source_path.is_file():
        raise ConfigError(
            f"model.source: {source_path} is not a folder; give the one that holds config.json and model.safetensors"
        )
    return job


FEATURE: Final = Feature(
    "model.name: pretrained",
    "Pretrained models",
    # The rules look up the job's learning method, so they apply only if `method.name` is valid.
    when=lambda job: is_pretrained(job.model) and has_known_method(job),
    error_template="{key}: this does not work with a pretrained model ({reason}); remove the key",
    resolve_paths=_with_source_folder,
    rules=(
        _check_method,
        Conflict(
            "model.input_shape",
            "its base decides the shape, which data.image.size or model.max_tokens can change",
            lambda job: "input_shape" in job.model,
        ),
        Conflict(
            "model.lora_rank",
            "only `train: lora` has adapters",
            lambda job: "lora_rank" in job.model and job.model.get("train") != "lora",
        ),
        Conflict("model.exits", "it has no side heads"),  # the extra classifiers of early exits
        Conflict("models", "all nodes have the same base"),
        conflict_unless_default("data.scale", "it scales its inputs as it was trained to"),
        Conflict("data.views", "it sees whole images or texts"),
        Conflict("data.windows", "it takes images or texts"),
        Conflict("data.public", "public examples do not get its preprocessing"),
        Conflict(
            "data.missing", "no number can stand in for a text, though `drop` works", lambda job: job.data.fills_missing
        ),
        _check_one_column,
    ),
)
