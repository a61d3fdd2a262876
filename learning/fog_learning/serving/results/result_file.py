"""Reads a result and its model card. Does not import torch.

Files of format version 1 lack parts of the card, which the user supplies through --trained-on, --scale and --model.
`card.version1` then holds what the job said about its data set.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_common import config
from fog_common.buffers import MAX_BLOB_BYTES, content_digest, map_file
from fog_common.compat.formats import check_json_format
from fog_common.errors import ConfigError, WireError
from fog_common.ids import is_id
from fog_common.system.bounded_reads import check_size, read_at_most
from fog_common.wire import tensors
from fog_common.wire.api.jobs import ModelCard, Version1Data
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.text import path_argument
from fog_learning.core import model_card_v1
from fog_learning.core.model_card import (
    MODELS_ON_NODES_HINT,
    check_format_version,
    missing_model_error,
    missing_scale_error,
    personalised_model_path,
    stored_card,
    tensor_shapes,
)
from fog_learning.data.known import find_known_dataset
from fog_learning.data.labels import normalise_label
from fog_learning.data.scaling import IDENTITY_SCALE
from fog_learning.job.detector import is_detector
from fog_learning.job.sections import FixedScale
from fog_learning.models import check_model
from fog_learning.models.layers import Shape

MAX_UNCHECKED_BYTES: Final = 2 << 30
"""The most bytes that are read before the header is checked. It is also the limit for a pipe."""


class SuppliedDetails(Struct, frozen=True):
    """What the user says about a result of format version 1; `fog_learning.load` describes the fields."""

    trained_on: str = ""
    """The data set on which the model was trained, from which the scale is measured again."""
    scale: str | Mapping[str, Any] | None = None
    model: Mapping[str, Any] | None = None


class _DataSection(Struct):
    name: str = "digits"
    local: bool = False
    """Whether each node had data files of its own."""


class _JobSpec(Struct):
    model: dict[str, Any]
    data: _DataSection = msgspec.field(default_factory=_DataSection)


class _ResultJson(Struct):
    """The JOB.json beside a result. In a coordinator's `results` folder, it is the only description of the weights."""

    job: str
    digest: str
    model: ModelCard | None = None
    spec: _JobSpec | None = None


def read_result(
    path: Path, node: str = "", supplied: SuppliedDetails = SuppliedDetails()
) -> tuple[Path, tensors.Buffer, ModelCard]:
    """Return the file, the bytes and the card of a result, or of the node's personalised model if the job has those.

    Raises the errors of `read_result_card`.
    """
    personalised_path = personalised_model_path(path, node) if path.name else path
    try:
        is_large = path.is_file() and path.stat().st_size > MAX_UNCHECKED_BYTES
        content = map_result_file(path) if is_large else read_at_most(path, MAX_UNCHECKED_BYTES)
    except OSError as error:
        # A job without shared weights may have no such file, but only the folder of its personalised models.
        if not (personalised_path.parent.suffix == ".nodes" and personalised_path.parent.is_dir()):
            remedy = f"; to get a trained model's file, run `fogctl job result {path_argument(path)} --out .`" * is_id(
                str(path)
            )
            raise ConfigError(f"{path} cannot be read: {error.strerror}{remedy}") from None
    else:
        card = read_result_card(path, content, supplied)
        # `owner` is the node of a personalised model, "" for the shared weights of such a job, and UNSET in other jobs.
        if card.owner and node not in ("", card.owner):
            raise ConfigError(f"{path} is the personalised model of {card.owner}, not of {node}")
        if not (card.owner == "" and node):
            return path, content, card
    if node and personalised_path.is_file():
        return read_result(personalised_path, "", supplied)
    folder = personalised_path.parent
    available = ", ".join(sorted(other.stem for other in folder.glob("*.safetensors"))[:20])
    problem = (
        f"{node} has no model in {folder}" if node else "each node of the job has a personalised model: name the node"
    )
    raise ConfigError(
        f"{problem}; there are: {available}" if available else f"{problem}; there are none, and {MODELS_ON_NODES_HINT}"
    )


def read_result_card(path: Path, content: tensors.Buffer, supplied: SuppliedDetails = SuppliedDetails()) -> ModelCard:
    """Read the model card of a result.

    Args:
        path: The file. Weights without a card are described by the JOB.json beside them, if that names their digest and
            their model.
        supplied: The details that a result of format version 1 lacks.

    Returns:
        A card whose `inputs` are set.

    Raises:
        FormatError: The result has an unknown format version.
        ConfigError: The file is not a result, lacks a detail that was not supplied, or already has one that was.
    """
    card = stored_card(str(path), content) or _card_from_sidecar(path, content)
    has_supplied_details = supplied != SuppliedDetails()
    # A card with inputs is complete. Only one of format version 1 may still be corrected by the user.
    if card is not None and card.inputs is not None and (card.version1 is msgspec.UNSET or not has_supplied_details):
        if has_supplied_details:
            raise ConfigError(
                f"{path} describes its model and its scale itself; leave out --trained-on, --scale and --model"
            )
        return card
    shapes = tensor_shapes(content)
    card = card or model_card_v1.infer_card_from_shapes(path.stem, shapes)
    if supplied.model is not None:
        card = card or ModelCard(job=path.stem, model={})
        replaces_model = "name" in supplied.model or "import" in supplied.model
        card = replace(card, model={**({} if replaces_model else card.model), **supplied.model})
        check_model(card.model)
    if card is None:
        raise missing_model_error(str(path))
    return _complete_card(str(path), card, shapes, supplied)


def read_learner_card(path: Path, supplied: SuppliedDetails = SuppliedDetails()) -> ModelCard | None:
    """Return the card if a Learner made the result and it is readable, else None.

    Raises the same errors as `read_result_card`.
    """
    return _read_card_if(lambda card: card.learner is not msgspec.UNSET, path, supplied)


def read_detector_card(path: Path, supplied: SuppliedDetails = SuppliedDetails()) -> ModelCard | None:
    """Do the same as `read_learner_card` for the model `detector`."""
    return _read_card_if(lambda card: is_detector(card.model), path, supplied)


def _read_card_if(is_wanted: Callable[[ModelCard], bool], path: Path, supplied: SuppliedDetails) -> ModelCard | None:
    try:
        content = map_result_file(path)
    except OSError:
        return None
    card = stored_card(str(path), content) or _card_from_sidecar(path, content)
    if card is None or not is_wanted(card):
        return None
    return read_result_card(path, content, supplied)


def assumptions(card: ModelCard) -> list[str]:
    """Return warnings about what had to be assumed because a result of format version 1 did not store it."""
    # `card.scale` says where the scale comes from. "shared" means here that the data set's usual one was assumed, and
    # "given" that the user has supplied it.
    if not card.version1 or card.scale != "shared" or card.version1.name == "digits":
        return []
    return [
        f"{card.job} stored no scale, so it gets that of the usual files of {card.version1.name}, whose values are "
        "bytes (0 to 255); if it was trained on other files, pass --trained-on PATH, in Python trained_on=PATH"
    ]


def check_replaceable(path: Path) -> None:
    """Check that a result's .safetensors or .json file may be overwritten.

    Raises:
        FormatError: The file exists, and has an unknown format version.
    """
    with suppress(OSError, WireError):
        if path.suffix == ".json":
            check_json_format(str(path), path.read_bytes())
        else:
            check_format_version(str(path), tensors.metadata(map_result_file(path)))


def map_result_file(path: Path) -> memoryview:
    """Memory-map a file, so that reading its header loads no weights. Raises OSError if unreadable or too large."""
    check_size(path, MAX_BLOB_BYTES)
    with path.open("rb") as file:
        return map_file(file)


def _card_from_sidecar(path: Path, content: tensors.Buffer) -> ModelCard | None:
    """Return the card from the JOB.json beside the weights, or None unless that file names their digest."""
    sidecar = path.with_suffix(".json")
    try:
        text = sidecar.read_bytes()
        if content_digest(content).encode() not in text:
            return None
        check_json_format(str(sidecar), text)
        result_json = msgspec.json.decode(text, type=_ResultJson)
        if result_json.model is not None or (spec := result_json.spec) is None:
            return result_json.model
    except (OSError, msgspec.MsgspecError, UnicodeError, RecursionError):
        return None
    check_model(spec.model)
    inferred_card = model_card_v1.infer_card_from_shapes(result_json.job, tensor_shapes(content))
    outputs = inferred_card.outputs if inferred_card else None
    return model_card_v1.job_card(result_json.job, spec.model, outputs, Version1Data(spec.data.name, spec.data.local))


def _complete_card(path: str, card: ModelCard, shapes: Mapping[str, Shape], supplied: SuppliedDetails) -> ModelCard:
    """Fill in the inputs, the number of outputs and the class names from what the user has supplied."""
    data = card.version1 or Version1Data()
    outputs = card.model.get("classes") or card.outputs
    if supplied.trained_on and supplied.scale is not None:
        raise ConfigError("--trained-on and --scale both give the scale; leave one out")
    if supplied.trained_on:
        name, inputs, classes = _resolve_trained_on(supplied.trained_on, data.name)
        data = replace(data, name=name)
        outputs = outputs or classes
    elif supplied.scale is not None:
        known_dataset = find_known_dataset(data.name)
        shape = card.model.get("input_shape") or (
            known_dataset.input_shape if known_dataset else model_card_v1.mlp_input_shape(card.model, shapes)
        )
        if shape is None:
            raise ConfigError(
                f"{path} does not store the shape of its examples; "
                "pass it, as in --model '{input_shape: [1, 28, 28]}'"
            )
        inputs = _inputs_from_scale(supplied.scale, tuple(shape))
    elif card.inputs is not None:
        return card
    else:
        raise missing_scale_error(path, card)
    if outputs is None:
        raise ConfigError(f"{path} does not store the number of its classes; add it to --model, as in classes: 10")
    names = inputs.classes or tuple(map(normalise_label, data.classes))
    if names:  # the remaining classes are named by their numbers
        names += tuple(map(str, range(len(names), outputs)))
    if len(names) > outputs:
        raise ConfigError(
            f"--trained-on: the data set has {len(names)} classes, the model of {path} {outputs}; "
            "give the files on which it was trained"
        )
    return replace(card, outputs=outputs, inputs=replace(inputs, classes=names), scale="given", version1=data)


def _resolve_trained_on(text: str, stored_name: str) -> tuple[str, Inputs, int]:
    """Return the name, the inputs and the class count of the data set that `--trained-on` names.

    `text` is NAME or NAME=PATH, or just PATH if the result stores the name.
    """
    name, equals, location = text.partition("=")
    if not (equals and is_id(name)):
        is_known_name = bool(model_card_v1.default_inputs(text))
        name, location = (text, "") if is_known_name else (stored_name, text)
    if not name:
        raise ConfigError(
            f"--trained-on {text}: expected a known data set such as digits or mnist, "
            "or NAME=PATH with the job's data.name, which determines the examples that were held out"
        )
    if stored_name and name != stored_name:
        raise ConfigError(f"--trained-on {text}: the job's data set was {stored_name}, not {name}")
    known_dataset = find_known_dataset(name)
    inputs = None if location else model_card_v1.default_inputs(name)
    if known_dataset is not None and inputs is not None:
        return name, inputs, known_dataset.classes
    if not location:
        raise ConfigError(f"--trained-on {text}: the path of the data set is missing")
    from fog_learning.data.inputs_v1 import measure_v1_inputs

    inputs, classes = measure_v1_inputs(name, Path(location).expanduser())
    return name, inputs, known_dataset.classes if known_dataset is not None else classes


def _inputs_from_scale(scale: str | Mapping[str, Any], shape: Shape) -> Inputs:
    if scale == "none":
        return Inputs(shape, IDENTITY_SCALE.shift, IDENTITY_SCALE.divide)
    if isinstance(scale, str):
        raise ConfigError(
            f"--scale: expected none or {{shift: [..], divide: [..]}}, got {scale[:40]!r}; "
            "a data set is named by --trained-on"
        )
    given_scale = config.convert(
        {key: values.tolist() if hasattr(values, "tolist") else values for key, values in scale.items()},
        FixedScale,
        key="scale",
    )
    if {len(given_scale.shift), len(given_scale.divide)} - {1, shape[0]}:
        raise ConfigError(
            f"--scale: shift and divide need one number, or one for each of the {shape[0]} columns or channels of "
            f"examples of shape {shape}; pass another shape, as in --model '{{input_shape: [3, 32, 32]}}'"
        )
    return Inputs(shape, tuple(given_scale.shift), tuple(given_scale.divide))
