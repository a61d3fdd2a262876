"""What a job with a pretrained model cannot have, as far as its file tells."""

from __future__ import annotations

from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.core.method import Method
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import JobFile


def check_pretrained(job: JobFile, method: Method) -> None:
    """ConfigError, which begins with the key at fault."""
    model, data = job.model, job.data
    others = {f"models.{name}": each.model for name, each in (job.models or {}).items()}
    for where, other in (others | {f"data.views.{name}": view.model for name, view in data.seen.items()}).items():
        if is_pretrained(other):
            raise ConfigError(f"{where}.model: only the job's own section `model` can name a pretrained model")
    if not is_pretrained(model):
        return
    if method.segments is not None or method.branches or not method.reads_data:
        why = "cuts its model" if method.reads_data else "reads no data set"
        raise ConfigError(f"model.name: method {method.name} {why}, so it cannot train a pretrained one; choose a method such as fedavg")
    for given, key, why in (
        ("input_shape" in model, "model.input_shape", "its base decides the shape, which data.image.size or model.max_tokens can change"),
        ("lora_rank" in model and model.get("train") != "lora", "model.lora_rank", "only `train: lora` has adapters"),
        (model.get("exits"), "model.exits", "it has no side heads"),
        (job.models, "models", "all nodes have the same base"),
        (data.scale != "shared", "data.scale", "it scales its inputs as it was trained to"),
        (data.views, "data.views", "it sees whole images or texts"),
        (data.windows, "data.windows", "it takes images or texts"),
        (data.public is not UNSET, "data.public", "public examples do not get its preprocessing"),
        (data.missing not in (UNSET, "refuse", "drop"), "data.missing", "no number can stand in for a text, though `drop` works"),
    ):
        if given:
            raise ConfigError(f"{key}: this does not work with a pretrained model ({why}); remove the key")
    if len(data.features) > 1:
        raise ConfigError("data.features: a pretrained model reads one column of text; name only that one")


def with_source_folder(job: JobFile, folder: Path) -> JobFile:
    """The job whose `model.source` is an absolute path if it names a folder. folder: where the job file is."""
    if not is_pretrained(job.model):
        return job
    source = job.model["source"]
    if (place := folder / (Path(source).expanduser() if source.startswith("~/") else source)).is_dir():
        return replace(job, model=job.model | {"source": str(place.resolve())})
    if source.startswith((".", "/", "~")) or place.is_file():
        raise ConfigError(f"model.source: {place} is not a folder; give the one that holds config.json and model.safetensors")
    return job
