"""The catalogue of models, and the parsing of a job's `model:` section into a `ModelSpec` that describes the network.

The built-in models are called the *zoo*. They are sequences of *blocks* (named groups of layers), and may have *side
heads*, which are extra classifiers for early exit. A *custom module* is a user's `nn.Module`, which is either installed
on the nodes (`import`) or shipped to them from the coordinator's registry (`module`). A shipped module is *pinned* once
its name has been resolved to an exact version.

Read `spec.py` first. This module does not import torch, and `build.py` makes the torch modules.
"""

from __future__ import annotations

import hashlib
import importlib.util
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from fog_common import config
from fog_common.errors import ConfigError, Refused
from fog_common.ids import is_id
from fog_common.wire.api.models import ModelReference
from fog_common.wire.files.modules import pinned_module
from fog_learning.job.detector import DetectorParameters
from fog_learning.job.model_traits import AUTOENCODER, BASELINE, DETECTOR, KMEANS, PRETRAINED, RIDGE, traits_of
from fog_learning.job.pretrained import Pretrained, is_numpy_model, is_pretrained, pretrained_of
from fog_learning.job.sums import BaselineParameters, RidgeParameters, SumsParameters
from fog_learning.models.baseline import baseline_spec
from fog_learning.models.detector import detector_spec
from fog_learning.models.exits import EXIT_KEYS, parse_exit_keys, with_exits
from fog_learning.models.layers import Shape
from fog_learning.models.pretrained.specs import trained_spec
from fog_learning.models.spec import Block, BlockFacts, ModelSpec
from fog_learning.models.sums import kmeans_spec, ridge_spec
from fog_learning.models.zoo import (
    AutoencoderParameters,
    CnnParameters,
    LeafParameters,
    MlpParameters,
    NoParameters,
    VggParameters,
    alexnet,
    autoencoder,
    cnn,
    leaf_cnn,
    lenet5,
    mlp,
    vgg16,
)

__all__ = ["MODELS", "Block", "BlockFacts", "ModelEntry", "ModelSpec", "Shape", "check_model", "resolve_model"]


class ModelEntry(Struct, frozen=True):
    """One model of the catalogue. `make_spec` takes the parameters, the input shape and the number of classes."""

    title: str
    parameters: type[Struct]
    """The frozen struct that holds this model's keys of the `model` section, such as its layer sizes."""
    make_spec: Callable[[Any, Shape, int], ModelSpec]
    example_shape: Shape = (1, 28, 28)
    """The input shape for which the model is designed, and the default of `fogctl architectures show`."""


MODELS: dict[str, ModelEntry] = {
    "mlp": ModelEntry("multilayer perceptron, for any input", MlpParameters, mlp),
    "cnn": ModelEntry("two convolutions, for images or time series", CnnParameters, cnn),
    "lenet5": ModelEntry("LeNet-5, for images of 12x12 or more", NoParameters, lenet5),
    "leaf_cnn": ModelEntry("the CNN of the LEAF benchmark", LeafParameters, leaf_cnn),
    "alexnet": ModelEntry("narrow AlexNet, for images of 32x32 or more", NoParameters, alexnet, (3, 96, 96)),
    "vgg16": ModelEntry("VGG-16 with GroupNorm, for images of 32x32 or more", VggParameters, vgg16, (3, 32, 32)),
    AUTOENCODER: ModelEntry("finds anomalies, for any input", AutoencoderParameters, autoencoder, (10,)),
}

NON_ZOO_MODELS: dict[str, ModelEntry] = {
    RIDGE: ModelEntry("classes, numbers or forecasts in one round", RidgeParameters, ridge_spec, (9, 128)),
    KMEANS: ModelEntry("finds anomalies and defects", SumsParameters, kmeans_spec, (9, 128)),
    BASELINE: ModelEntry("watches machines by their readings or photos", BaselineParameters, baseline_spec, (8, 10)),
    DETECTOR: ModelEntry("finds and counts objects in photos", DetectorParameters, detector_spec),
    PRETRAINED: ModelEntry("a model of Hugging Face, for images or text", Pretrained, trained_spec),
}
"""What `model.name` may be besides the zoo."""

_FACTORY_PATTERN = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*")


def is_custom_model(model: Mapping[str, Any]) -> bool:
    """Whether torch is needed to find out what a `model:` section trains.

    That is the case for a custom module, and for a pretrained model of which more than the final layer is trained.
    """
    return "import" in model or "module" in model or (is_pretrained(model) and model.get("train", "head") != "head")


def needs_torch_to_export(model: Mapping[str, Any]) -> bool:
    """Whether only a node with torch can export the model of this section to ONNX."""
    return is_custom_model(model) or (is_pretrained(model) and not is_numpy_model(model))


def model_name(model: Mapping[str, Any]) -> str:
    """Return the model's display name, such as 'mlp', 'pkg.mod:Factory', or 'gait:2' for a shipped module."""
    if (module := pinned_module(model)) is not None:
        return module.reference
    return str(model.get("name") or model.get("import") or model.get("module") or "")


def check_model(model: dict[str, Any]) -> None:
    """Raise `ConfigError` if a `model:` section is invalid regardless of the data."""
    _parse_model_section(model)


def resolve_model(
    model: dict[str, Any], input_shape: Shape | None, classes: int | None, allow_models: Sequence[str] | None = None
) -> ModelSpec:
    """Return the spec of a job's `model:` section for data of this shape.

    A custom module's factory, the user's callable that builds it, is not loaded.

    Args:
        model: The section. It has `name` with that model's parameters, or `import` or `module` with `arguments`. It may
            also have `weights`, and `classes` and `input_shape`, which override those of the data. A zoo model may have
            side heads (see `fog_learning.models.exits`).
        input_shape: The shape of one example, or None if it is unknown.
        classes: The number of classes in the data, or None if it is unknown.
        allow_models: The entries "pkg.mod:Factory" or "pkg.mod" that this node may import. None skips the check.

    Raises:
        ConfigError: A name or parameter is unknown, or the shape is unknown or does not fit.
        Refused: The import is not in `allow_models`.
    """
    entry, parameters, declared_shape, declared_classes = _parse_model_section(model)
    shape = declared_shape or input_shape
    outputs = declared_classes or classes
    traits = traits_of(model.get("name"))
    if entry is not None and traits.finds_anomalies:
        outputs = 1  # a placeholder, because such a model needs no classes
    if entry is not None and traits.learns_machines:
        shape = shape or entry.example_shape  # it serves only for estimates
    if entry is not None and is_pretrained(model):
        if outputs is None:
            raise ConfigError("the number of classes is not known here; set model.classes in the job file")
        # This describes the part that the job trains. The pretrained model decides the input shape.
        return entry.make_spec(parameters, (), outputs)
    if shape is None or outputs is None:
        raise ConfigError(
            "the shape of the data is not known here; set model.input_shape and model.classes in the job file"
        )
    if "module" in model:  # whether the node trusts a shipped module is checked later, when it is built
        name = model_name(model)
        return ModelSpec(
            name, shape, outputs, factory=name, arguments=dict(parameters), shipped=pinned_module(model) or name
        )
    if entry is None:
        factory = str(model["import"])
        if allow_models is not None and not is_factory_allowed(factory, allow_models):
            allowed = ", ".join(sorted(allow_models)) or "none"
            module = factory.partition(":")[0]
            # If the factory is listed but not allowed, it is listed with a digest that does not match.
            if any(listed.partition("@")[0] in (factory, module) for listed in allow_models):
                digest = _file_digest(module) or "unknown, as it cannot be found"
                raise Refused(
                    f"model {factory}: the file of {module} is not the one that allow_models of the agent allows; "
                    f"its SHA-256 is {digest}"
                )
            raise Refused(
                f"model {factory} may not be imported on this node (allowed: {allowed}); "
                "add it to allow_models in the agent's configuration"
            )
        return ModelSpec(factory, shape, outputs, factory=factory, arguments=dict(parameters))
    spec = entry.make_spec(parameters, shape, outputs)
    spec.check()
    exit_keys = parse_exit_keys(model)
    return with_exits(spec, exit_keys) if exit_keys.exits else spec


def is_factory_allowed(factory: str, allow_models: Collection[str]) -> bool:
    """Whether `allow_models` lists this factory ("pkg.mod:Factory") or its module ("pkg.mod").

    An entry that ends in "@DIGEST" matches only while the module's file has that SHA-256.
    """
    module = factory.partition(":")[0]
    for allowed in allow_models:
        name, _, digest = allowed.partition("@")
        if name in (factory, module) and (not digest or digest == _file_digest(module)):
            return True
    return False


def _file_digest(module: str) -> str:
    """Return the SHA-256 of a module's file without running it, or an empty string if there is no file."""
    try:
        module_spec = importlib.util.find_spec(module)
        if module_spec is None or not module_spec.origin:
            return ""
        return hashlib.sha256(Path(module_spec.origin).read_bytes()).hexdigest()
    except (ImportError, OSError, ValueError):
        return ""


def placeholder_spec(model: dict[str, Any]) -> ModelSpec:
    """Return a zoo model's spec for an arbitrary input shape, to look up what does not depend on the data."""
    with_classes = {"classes": 10, **model}
    stand_in_shape: Shape = (3, 32, 32)
    if model.get("features") == "spectral" or model.get("random_features"):  # these do not take such images
        stand_in_shape = (1, 128) if model.get("features") == "spectral" else (10,)
    return resolve_model(with_classes, tuple(model.get("input_shape") or stand_in_shape), with_classes["classes"])


def _parse_model_section(model: dict[str, Any]) -> tuple[ModelEntry | None, Any, Shape | None, int | None]:
    """Validate a `model:` section, and return its catalogue entry, parameters, input shape and number of classes.

    For a custom module, the entry is None and the parameters are its `arguments`. The last two are None if not set.
    """
    remaining_keys = {key: value for key, value in model.items() if key not in EXIT_KEYS}
    classes = remaining_keys.pop("classes", None)
    input_shape = remaining_keys.pop("input_shape", None)
    weights = remaining_keys.pop("weights", None)
    remaining_keys.pop("weights_file", None)  # set by the coordinator, not by the user
    if isinstance(weights, str) and ":" in weights:
        config.convert(weights, ModelReference, key="model.weights")
    elif weights is not None and not (isinstance(weights, str) and is_id(weights)):
        raise ConfigError(
            f"model.weights must be a name (letters, digits, - and _), got {weights!r}; "
            "`weights:` in each agent's configuration maps it to a file"
        )
    if isinstance(classes, list):
        raise ConfigError(
            "model.classes is the number of outputs, and the names come from the data's folders or labels; "
            "remove the key, and the nodes give it"
        )
    if classes is not None and (not isinstance(classes, int) or isinstance(classes, bool) or classes < 1):
        raise ConfigError(f"model.classes must be a whole number of at least 1, got {classes!r}")
    if input_shape is not None and not _is_shape(input_shape):
        raise ConfigError(
            f"model.input_shape must be 1 to 3 whole numbers of at least 1, such as [1, 28, 28], got {input_shape!r}"
        )
    shape = tuple(input_shape) if input_shape is not None else None
    if parse_exit_keys(model).exits and is_custom_model(remaining_keys):
        raise ConfigError(
            "model.exits: only built-in models can have side heads; "
            "remove the key, or choose one of `fogctl architectures`"
        )
    if "import" in remaining_keys or "module" in remaining_keys:
        kind = "import" if "import" in remaining_keys else "module"
        factory = remaining_keys.pop(kind)
        arguments = remaining_keys.pop("arguments", {})
        if kind == "module" and pinned_module(model) is None:
            config.convert(factory, ModelReference, key="model.module")
        if kind == "import" and not (isinstance(factory, str) and _FACTORY_PATTERN.fullmatch(factory)):
            raise ConfigError(f'model.import must look like "package.module:Factory", got {factory!r}')
        if not isinstance(arguments, dict) or any(not isinstance(key, str) for key in arguments):
            raise ConfigError("model.arguments must be a mapping of names to values")
        # `send_frozen` makes the nodes also exchange the parameters that are not trained.
        if not isinstance(remaining_keys.pop("send_frozen", False), bool):
            raise ConfigError("model.send_frozen must be true or false")
        if remaining_keys:
            raise ConfigError(
                f"model.{min(remaining_keys)} is unknown beside model.{kind}; allowed: "
                "arguments, classes, input_shape, weights, send_frozen"
            )
        return None, arguments, shape, classes
    name = remaining_keys.pop("name", None)
    entries = MODELS | NON_ZOO_MODELS
    if not isinstance(name, str) or name not in entries:
        raise ConfigError(
            f'model.name {name!r} is unknown; allowed: {", ".join(entries)} (or import: "package.module:Factory")'
        )
    entry = entries[name]
    if unknown := [key for key in remaining_keys if key not in entry.parameters.__struct_fields__]:
        allowed = ", ".join(
            ("name", *entry.parameters.__struct_fields__, "classes", "input_shape", "weights", *EXIT_KEYS)
        )
        raise ConfigError(f"model.{unknown[0]} is unknown for model {name}; allowed: {allowed}")
    if name == PRETRAINED:
        return entry, pretrained_of(model), shape, classes
    try:
        return entry, msgspec.convert(remaining_keys, entry.parameters), shape, classes
    except msgspec.ValidationError as error:
        message, _, key_path = str(error).partition(" - at `$")
        raise ConfigError(f"model{key_path.rstrip('`')}: {message}") from None


def _is_shape(value: Any) -> bool:
    return (
        isinstance(value, list | tuple)
        and 1 <= len(value) <= 3
        and all(isinstance(n, int) and not isinstance(n, bool) and n >= 1 for n in value)
    )
