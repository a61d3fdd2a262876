"""Writes the model of a Learner as an ONNX file, for serving.

This is the part of the export that runs in the Learner's own process, so it imports only parts of foglearn that need no
more than numpy. Another process then checks the file against the test cases recorded here.

A Learner's "module" is its model: a torch module, a scikit-learn estimator or an ONNX model. It may also declare the
names of its `classes` and `features`, and how an `image` or `sound` file is preprocessed.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from importlib.util import find_spec
from numbers import Integral
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_common.disclosure import public
from fog_common.errors import ConfigError
from fog_learning.serving.export.converted import MISSING_PACKAGE_PREFIX, ConvertedModel
from fog_learning.training.learner import BOX_FORMS, Arrays, Learner, boxes_declaration, full_model
from fog_learning.training.process.child import as_arrays

NO_MODULE_MESSAGE: Final = "the Learner has no method module(weights) that returns a model"
REAL_ROWS_PREFIX: Final = "real rows of the "
"""The start of the keys under which `write` returns real inputs, so that the declared range of values can be checked.

A key ends in "example" for the Learner's example input, or in "batch" for one of its training batches.
"""


def write(
    learner: Learner,
    weights: Arrays,
    *,
    file: str,
    opset: int,
    sizes: Sequence[int],
    initial: bool = False,
    synthetic: bool = False,
) -> tuple[Arrays, dict[str, Any]]:
    """Write the Learner's module with these weights as ONNX.

    Args:
        learner: Provides the module, the example input and the declarations.
        file: Where the model is written.
        sizes: The batch sizes on which the file will be compared with the module.
        initial: Use the Learner's initial weights instead of `weights`.
        synthetic: Use only the shapes and types of the example, whose values may be private.

    Returns:
        The inputs and expected outputs of each test case, keyed `TITLE/NAME`, and a report with the fields of
        `learner.ExportReport`. In it, `trials` are the titles of the test cases, and `texts` their arrays of strings.

    Raises:
        ConfigError: The Learner gives no module or no example, or they cannot be exported.
    """
    name = type(learner).__name__
    # `full_model` checks the shapes of the weights, and calls `learner.module` with them.
    module = full_model(learner, as_arrays("initial_weights", learner.initial_weights()) if initial else weights)
    library = _detect_library(name, module)
    declared = {key: getattr(learner, key, None) for key in ("image", "sound")}
    media = {key: _to_json_types(value) for key, value in declared.items() if isinstance(value, Mapping)}
    boxes = getattr(learner, "boxes", None)
    if boxes_keys := boxes_declaration(boxes):
        media["boxes"] = _to_json_types(boxes_keys)
    arrays: Arrays = {}
    if library == "onnx":
        converted = ConvertedModel(module)
    elif library == "torch":
        _require_packages(("onnx", "onnxscript"), "export-torch")
        from fog_learning.serving.export.tracing import sample_real_inputs, trace

        converted = trace(name, module, _example_input(learner), opset, sizes, synthetic)
        if media and not synthetic:
            arrays = {REAL_ROWS_PREFIX + source: rows for source, rows in sample_real_inputs(learner, module).items()}
    else:
        _require_packages(("onnx", "skl2onnx"), "export-sklearn")
        from fog_learning.serving.export.estimators import convert_estimator

        converted = convert_estimator(module, _example_input(learner), opset, synthetic)
    for key, value in declared.items():
        if isinstance(value, int | str | tuple):  # a Learner may have an attribute of that name for another purpose
            converted.notes.append(
                f"`{key}` is not used: it is a {type(value).__name__}; declare the input with a dict"
            )
    if not boxes_keys and (isinstance(boxes, str) or (isinstance(boxes, Mapping) and "min_score" in boxes)):
        converted.notes.append(f"`boxes` is not used: it names none of the forms {', '.join(BOX_FORMS)}")
    Path(file).write_bytes(converted.proto.SerializeToString())
    string_arrays: dict[str, Any] = {}
    for title, test_case in converted.test_cases.items():
        for key, array in test_case.items():
            if array.dtype.kind in "OU":  # only numeric arrays can be sent to the other process
                string_arrays[f"{title}/{key}"] = array.astype(str).tolist()
            else:
                arrays[f"{title}/{key}"] = array
    report = {
        "library": library,
        "trials": list(converted.test_cases),
        "texts": string_arrays,
        "flops": converted.flops,
        "notes": converted.notes,
        **media,
    }
    features = converted.features or _parse_names(getattr(learner, "features", None)) or []
    classes = getattr(learner, "classes", None)
    # A mere number of classes would name them 0, 1, …, but an estimator has its own labels.
    if library == "sklearn" and isinstance(classes, Integral):
        classes = None
    return arrays, {**report, "classes": _parse_classes(classes, converted.notes), "features": features}


def _detect_library(learner: str, module: Any) -> str:
    if module is None:
        raise ConfigError(public(NO_MODULE_MESSAGE))
    for library, package, base_class in (
        ("torch", "torch.nn", "Module"),
        ("sklearn", "sklearn.base", "BaseEstimator"),
        ("onnx", "onnx", "ModelProto"),
    ):
        if package in sys.modules and isinstance(module, getattr(sys.modules[package], base_class)):
            return library
    kinds = "a torch.nn.Module, a scikit-learn estimator, or an onnx.ModelProto that you convert it to"
    raise ConfigError(public(f"{learner}.module gave a {type(module).__name__}; return {kinds}"))


def _require_packages(packages: Iterable[str], extra: str) -> None:
    if missing := [name for name in packages if find_spec(name) is None]:
        raise ConfigError(
            public(
                f"{MISSING_PACKAGE_PREFIX} {', '.join(missing)}; "
                f"pip install {' '.join(missing)}, or 'foglearn[{extra}]'"
            )
        )


def _example_input(learner: Learner) -> Any:
    if (example := learner.example_input()) is None:
        name = type(learner).__name__
        raise ConfigError(
            public(
                f"{name} has no method example_input(), which the export needs; "
                "return one batch of inputs for its module"
            )
        )
    return example


def _parse_classes(value: Any, notes: list[str]) -> dict[str, list[str]]:
    """Return the class names by output. The key is an empty string if the Learner names no output."""
    if value is None:
        return {}
    if (names := _parse_names(value)) is not None:
        return {"": names} if names else {}
    # A dict of several integers gives the indices by name. Any other dict is keyed by output.
    if isinstance(value, Mapping) and (
        len(value) == 1 or not all(isinstance(item, Integral) for item in value.values())
    ):
        by_output = {str(output): names for output, declared in value.items() if (names := _parse_names(declared))}
        if len(by_output) == len(value):
            return by_output
    notes.append(
        f"`classes` is not used: it is a {type(value).__name__}; give a list of names in the order of the scores"
    )
    return {}


def _parse_names(value: Any) -> list[str] | None:
    """Return names from a list, a count, a dict of names by index or one of indices by name, and otherwise None."""
    if isinstance(value, Integral):
        return [str(index) for index in range(int(value))]
    if isinstance(value, Mapping):
        for pairs in (list(value.items()), [(index, name) for name, index in value.items()]):
            names_by_index = {int(index): name for index, name in pairs if isinstance(index, Integral)}
            if sorted(names_by_index) == list(range(len(value))):
                return [str(names_by_index[index]) for index in range(len(value))]
        return None
    if getattr(value, "ndim", None) == 1:
        value = value.tolist()
    if isinstance(value, list | tuple | range) and all(np.isscalar(name) for name in value):
        return [str(name) for name in value]
    return None


def _to_json_types(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {str(key): _to_json_types(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json_types(item) for item in value]
    if hasattr(value, "tolist"):
        return value.tolist()
    return value if value is None or isinstance(value, str | int | float) else str(value)
