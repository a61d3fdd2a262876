"""Lets a loaded torch module take image or sound files, as the same model does when it is served. Imports torch.

The module comes from a Learner. A Learner declares how files become tensors by a dict of settings, such as the image
size, in its attribute `image` or `sound`.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import torch

from fog_common.errors import ConfigError
from fog_common.wire.data.media import DeclaredImage
from fog_common.wire.serving.deployment import Datatype, Signature, TensorSpec
from fog_learning.serving.inference.declared import declared_input, to_json_value
from fog_learning.serving.inference.media import file_rows
from fog_learning.training.learner import Learner

_DATATYPES: Final[dict[Any, Datatype]] = {
    torch.uint8: "UINT8",
    torch.int16: "INT16",
    torch.int32: "INT32",
    torch.int64: "INT64",
    torch.float16: "FP16",
    torch.float64: "FP64",
}
_DEFAULT_SHAPES: Final = {"image": (-1, -1, -1, -1), "sound": (-1, -1)}
"""The input shape for each kind of file if the Learner gives no example. -1 is an axis of any length."""


def enable_file_inputs(module: torch.nn.Module, learner: Learner) -> None:
    """Let the module take a list of paths or file contents, if the Learner declares an `image` or a `sound`."""
    for kind in _DEFAULT_SHAPES:
        if (declaration := getattr(learner, kind, None)) is not None:
            module._foglearn_files = _FileReader(kind, declaration, _input_spec(learner, kind))
            module.register_forward_pre_hook(_read_files)


def _read_files(module, inputs: tuple[torch.Tensor]) -> tuple[torch.Tensor]:  # type: ignore[no-untyped-def]
    """Decode file arguments before `forward`. torch.jit.script compiles this hook, and needs exactly this form."""
    if not torch.jit.is_scripting():
        inputs = module._foglearn_files.read(module, inputs)
    return inputs


def _input_spec(learner: Learner, kind: str) -> TensorSpec:
    """Return the input's type and shape, taken from the Learner's example input.

    The example may need data that is not on this machine. The axes then have any length, and the declaration must
    give the size.
    """
    with suppress(Exception):
        example = learner.example_input()
        if isinstance(example, Mapping):
            (example,) = example.values()
        elif isinstance(example, tuple | list):
            (example,) = example
        tensor = torch.as_tensor(example)
        return TensorSpec("input", _DATATYPES.get(tensor.dtype, "FP32"), (-1, *tensor.shape[1:]))
    return TensorSpec("input", "FP32", _DEFAULT_SHAPES[kind])


class _FileReader:
    """Decodes files into a tensor, following the Learner's declaration.

    The declaration is validated only when files are passed, so that a model with a wrong one still loads.
    """

    def __init__(self, kind: str, declaration: Any, spec: TensorSpec) -> None:
        self._kind = kind
        self._keys = declaration
        self._spec = spec

    def read(self, module: torch.nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
        files = inputs[0] if len(inputs) == 1 and isinstance(inputs[0], list | tuple) else inputs
        if not files or not all(isinstance(file, str | bytes | os.PathLike) for file in files):
            return inputs
        try:
            declared, spec = declared_input(self._kind, to_json_value(self._keys), (self._spec,))
            field: dict[str, Any] = {"declared_image" if isinstance(declared, DeclaredImage) else "sound": declared}
            sources = [file if isinstance(file, bytes) else Path(file).expanduser() for file in files]
            rows = torch.from_numpy(file_rows(sources, Signature((spec,), (), **field)))
        except ConfigError as error:
            raise ValueError(str(error)) from None  # loaded models without a Learner raise ValueError too
        # Move the rows to the module's device. If it has no parameters, they stay where they are.
        return (rows.to(next(module.parameters(), rows).device),)
