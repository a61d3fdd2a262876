"""Exports a frozen base or a frozen front once on this machine, and describes it for the job.

The base's file goes into the same cache as other bases. Beside that cache, a small record for each export leads from
the checkpoint and the settings to that file, so that a later job needs neither torch nor transformers.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import msgspec
from blake3 import blake3
from msgspec import UNSET
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.wire.api.models import Provenance
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import StoredFile
from fog_learning.job.detector import DEFAULT_SIZE, DetectorParameters, is_detector
from fog_learning.job.images import ImageSection
from fog_learning.job.model_traits import BASELINE, DETECTOR, models_where, traits_of
from fog_learning.job.pretrained import MAX_PATCHES_PER_SIDE, PinnedBase
from fog_learning.job.sums import UNKNOWN_KEY, SumsParameters, sums_parameters
from fog_learning.models.pretrained.base_file import (
    BaseDescription,
    BaseForm,
    base_cache,
    file_matches,
    hash_file,
    store_base,
)
from fog_learning.models.pretrained.hub import HubCheckpoint
from foglearn.long_work import Log

EXPORT_VERSION: Final = 1
"""Raise this when the exporter changes what it writes, so that earlier exports are not used again."""
CHECKPOINT_SUFFIXES: Final = (".json", ".safetensors", ".txt", ".model")
"""The files of a checkpoint that decide its weights, its preprocessing and its tokenizer."""


def export_base(model: dict[str, Any], overrides: ImageSection, log: Log) -> StoredFile:
    """Return the cached file of the base that the job's `model` section names, after exporting it if necessary.

    `overrides` is the job's `data.image`. The errors are those of `with_pretrained_base`.
    """
    parameters = _parameters(model)
    if is_detector(model):
        overrides = replace(overrides, size=overrides.size or DEFAULT_SIZE)
    if not Path(parameters.source).is_dir():
        _require_packages(parameters.source, "huggingface_hub")
    checkpoint = HubCheckpoint(parameters.source, log)
    provenance = checkpoint.provenance()
    key = _export_key(checkpoint, provenance, parameters, overrides, _form(model))
    if file := _earlier_export(key):
        return file
    _require_packages(parameters.source, "torch", "transformers", "onnx", "onnxscript", "onnxruntime")
    log(f"exporting {parameters.source} to ONNX, which later jobs on this machine need not repeat")
    from fog_learning.models.pretrained.network import translate_transformers_errors
    from fog_learning.models.pretrained.packing import open_checkpoint
    from fog_learning.serving.export.base_graph import export_frozen_base
    from fog_learning.serving.export.detector_base import export_detector_base

    description, _, backbone = open_checkpoint(checkpoint, parameters.source)
    shape: tuple[int, ...] = (parameters.max_tokens,) if isinstance(parameters, SumsParameters) else ()
    if description.preprocessing is not None:
        image = description.preprocessing.image
        shape = replace(image, size=overrides.height_and_width or image.size, resize=None).shape
    export = export_detector_base if is_detector(model) else partial(export_frozen_base, form=_form(model))
    with translate_transformers_errors(parameters.source):
        content = export(replace(description, provenance=provenance), backbone, shape, parameters.precision)
    return _store_export(key, content)


def export_front(spec: dict[str, Any], log: Log) -> StoredFile:
    """Return the cached file of a job's frozen front, after exporting it if necessary. The job has its base pinned."""
    model = spec["model"]
    settings = (EXPORT_VERSION, model["base"], model.get("max_tokens"), spec["method"].get("cut", 1))
    key = blake3(msgspec.json.encode(settings, order="sorted")).hexdigest()
    if file := _earlier_export(key):
        return file
    _require_packages(model["source"], "torch", "transformers", "onnx", "onnxscript", "onnxruntime")
    log(f"exporting the front of {model['source']} to ONNX, so that the nodes with data need no torch")
    from fog_learning.serving.export.front_graph import export_frozen_front
    from fog_learning.validation.job_reader import job_from

    return _store_export(key, export_frozen_front(job_from(spec)))


def _record_path(key: str) -> Path:
    return base_cache().folder.with_name("exports") / key


def _earlier_export(key: str) -> StoredFile | None:
    with suppress(OSError, msgspec.MsgspecError):
        file = msgspec.json.decode(_record_path(key).read_bytes(), type=StoredFile)
        if file_matches(base_cache().path(file.digest), file):
            return file
    return None


def _store_export(key: str, content: bytes | bytearray) -> StoredFile:
    from fog_learning.models.pretrained.network import translate_transformers_errors

    with translate_transformers_errors(f"the folder {base_cache().folder}"):
        file = store_base(lambda path: path.write_bytes(content))
        _record_path(key).parent.mkdir(exist_ok=True)
        _record_path(key).write_bytes(msgspec.json.encode(file))
    return file


def _form(model: dict[str, Any]) -> BaseForm:
    if traits_of(model["name"]).learns_machines:
        return "shortened"
    return "lean" if model.get(UNKNOWN_KEY) else "plain"


def _parameters(model: dict[str, Any]) -> SumsParameters | DetectorParameters:
    if not is_detector(model):
        return sums_parameters(model)
    keys = {key: model[key] for key in DetectorParameters.__struct_fields__ if key in model}
    return config.convert(keys, DetectorParameters, key="model")


def _require_packages(source: str, *names: str) -> None:
    if missing := [name for name in names if find_spec(name) is None]:
        raise ConfigError(
            f"to export {source}, this machine needs {', '.join(missing)}: pip install 'foglearn[models]'"
        )


def _export_key(
    checkpoint: HubCheckpoint,
    provenance: Provenance | msgspec.UnsetType,
    parameters: SumsParameters | DetectorParameters,
    image: ImageSection,
    form: BaseForm,
) -> str:
    """Return a digest of everything that decides the exported file. On the hub, the commit stands for the files."""
    files = {}
    if not (provenance and provenance.commit):
        paths = (path for path in sorted(checkpoint.folder.iterdir()) if path.suffix in CHECKPOINT_SUFFIXES)
        try:
            files = {path.name: hash_file(path) for path in paths if path.is_file()}
        except OSError as error:
            raise ConfigError(f"{error.filename} cannot be read: {error.strerror}") from None
    variant = parameters.max_tokens if isinstance(parameters, SumsParameters) else DETECTOR
    settings = (parameters.precision, variant, image.height_and_width, *[form] * (form != "plain"))
    return str(blake3(msgspec.json.encode((EXPORT_VERSION, provenance or None, files, settings))).hexdigest())


def default_image_settings(description: BaseDescription, given: ImageSection) -> ImageSection:
    """Return the job's `data.image` with the size of the base's graph."""
    assert description.graph is not UNSET
    _, height, width = description.graph.input_shape
    return replace(given, size=given.size or (height, width))


def pin_frozen_base(
    model: dict[str, Any], source: str, file: StoredFile, description: BaseDescription, image: ImageInput | None
) -> dict[str, Any]:
    """Return the keys of the `model` section that follow from the base's file.

    Raises:
        ConfigError: The base was exported for another model or with other settings, or lacks the patches that it reads.
    """
    graph = description.graph
    assert graph is not UNSET
    if bool(graph.for_detector) != is_detector(model) or (graph.is_shortened and _form(model) != "shortened"):
        made_for = models_where(lambda traits: traits.is_from_sums and not traits.learns_machines)
        if graph.for_detector or graph.is_shortened:
            made_for = f"the model {DETECTOR if graph.for_detector else BASELINE}"
        raise ConfigError(
            f"model.source: {source} is a base for {made_for}, and {model['name']} needs it in another form; "
            "give the model's name on the hub, or its folder"
        )
    remedy = "remove the key, or give the model's name on the hub or its folder as the source"
    if model.get("precision", graph.precision) != graph.precision:
        raise ConfigError(f"model.precision: {source} has {graph.precision} weights; {remedy}")
    keys: dict[str, Any] = {"precision": graph.precision} if graph.precision != "float32" else {}
    if image is None:
        (max_tokens,) = graph.input_shape
        if model.get("max_tokens", max_tokens) != max_tokens:
            raise ConfigError(f"model.max_tokens: {source} was exported for {max_tokens} tokens; {remedy}")
        return keys | {"max_tokens": max_tokens, "base": PinnedBase(file, description.width)}
    if image.shape != graph.input_shape:
        _, height, width = graph.input_shape
        raise ConfigError(f"data.image.size: {source} was exported for [{height}, {width}] pixels; {remedy}")
    if not traits_of(model["name"]).reads_patches:
        return keys | {"base": PinnedBase(file, description.width, image)}
    if graph.patches is None:
        raise ConfigError(
            f"model.source: {source} does not give the features of at most {MAX_PATCHES_PER_SIDE} patches a side, "
            f"which {model['name']} needs; lower data.image.size, or choose a model such as facebook/dinov2-small"
        )
    patch_width, rows, columns = graph.patches
    return keys | {"base": PinnedBase(file, patch_width, image, (rows, columns), graph.for_detector)}
