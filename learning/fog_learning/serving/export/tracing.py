"""The part of a Learner's export that runs in the Learner's own process. Of foglearn it imports nothing that needs more than numpy."""

from __future__ import annotations

import inspect
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

from fog_common.errors import ConfigError
from fog_common.quiet import quiet_export
from fog_learning.training.learner import Arrays, Learner, whole_model

TRACED_ROWS: Final = 2
"""Torch would take a batch of one row for a constant."""


class _Flat(nn.Module):  # type: ignore[misc]
    """A module that takes and gives plain tuples of tensors. keywords: names under which it gets its inputs; (): by position."""

    def __init__(self, module: nn.Module, keywords: tuple[str, ...]) -> None:
        super().__init__()
        self.module, self.keywords = module, keywords

    def forward(self, *inputs: Tensor) -> tuple[Tensor, ...]:
        return tuple(self.named(*inputs).values())

    def named(self, *inputs: Tensor) -> dict[str, Tensor]:
        return _outputs(self.module(**dict(zip(self.keywords, inputs, strict=True))) if self.keywords else self.module(*inputs))


def trace(learner: Learner, weights: Arrays, *, file: str, opset: int, sizes: Sequence[int]) -> tuple[Arrays, dict[str, Any]]:
    """Write the Learner's module with these weights as ONNX.

    Args:
        learner: It gives the module and the example input.
        weights: The arrays of its result.
        file: Where the model is written.
        opset: ONNX's version of operators.
        sizes: Numbers of rows of the batches with which the file will be compared.

    Returns:
        Inputs and torch's outputs of each trial, as `TRIAL/NAME`; and the titles of the `trials`, `flops` of one row, `classes` and `features`.

    Raises:
        ConfigError: The Learner gives no module or no example, or torch cannot export them.
    """
    name, module = type(learner).__name__, whole_model(learner, weights)
    if not isinstance(module, nn.Module):
        raise ConfigError(f"{name}.module gave a {type(module).__name__}; only a torch.nn.Module can be exported. Convert it to ONNX, and push that")
    example = learner.example_input()
    inputs = _inputs(name, module, example)
    flat = _Flat(module.cpu(), tuple(inputs) if isinstance(example, Mapping) else ()).eval()
    with torch.no_grad(), FlopCounterMode(display=False) as counter:
        outputs = flat.named(*_batch(inputs, TRACED_ROWS))
    if both := sorted(inputs.keys() & outputs.keys()):
        raise ConfigError(f"the module of {name} has an input and an output named {both[0]!r}; rename one")
    trials = {f"a batch of {size}": _trial(flat, inputs, size) for size in sizes}
    dim, tokens = torch.export.Dim, _sequences(inputs)
    axes = tuple({0: dim.DYNAMIC, **({1: dim.AUTO} if key in tokens else {})} for key in inputs)  # AUTO: free unless the module fixes it
    proto = exported(flat, _batch(inputs, TRACED_ROWS), (axes,), f"the module of {name}", opset, list(inputs), list(outputs))
    if free := [each.name for each in proto.graph.input if each.name in tokens and each.type.tensor_type.shape.dim[1].dim_param]:
        trials["shorter sequences"] = _trial(flat, inputs | {key: inputs[key][:, :-1] for key in free}, TRACED_ROWS)
    Path(file).write_bytes(proto.SerializeToString())
    first_in, first_out = next(iter(inputs.values())), next(iter(outputs.values()))
    names = {key: _names(getattr(learner, key, None), tensor) for key, tensor in (("classes", first_out), ("features", first_in))}
    arrays = {f"{title}/{key}": array for title, trial in trials.items() for key, array in trial.items()}
    return arrays, {"trials": list(trials), "flops": counter.get_total_flops() / TRACED_ROWS, **names}


def exported(
    module: nn.Module, example: tuple[Tensor, ...], free_axes: Any, title: str, opset: int, inputs: list[str], outputs: list[str] | None = None
) -> Any:
    """Run torch's exporter, and return the ModelProto. Raises ConfigError with the reason, in which the module is called `title`."""
    try:
        with quiet_export(), _without_transformers_checks():
            return torch.onnx.export(
                module, example, dynamo=True, opset_version=opset, input_names=inputs, output_names=outputs, dynamic_shapes=free_axes, verbose=False
            ).model_proto
    except Exception as error:  # a user's module may raise any exception
        cause = str(error.__cause__ or error).strip().partition("\n")[0][:300]
        why = "its control flow depends on data; write forward without Python branches on tensor values" if "data-dependent" in cause else cause
        raise ConfigError(f"torch cannot export {title}: {why}") from None


@contextmanager
def _without_transformers_checks() -> Iterator[None]:
    """Leave out the assertions on tensors in models of transformers, such as its detectors. ONNX has no operator for them."""
    name = "TRANSFORMERS_DISABLE_TORCH_CHECK"
    before = os.environ.get(name)
    os.environ[name] = "1"
    try:
        yield
    finally:
        if before is None:
            del os.environ[name]
        else:
            os.environ[name] = before


def _inputs(learner: str, module: nn.Module, example: Any) -> dict[str, Tensor]:
    """The example by the names that requests use: `input`, the keys of a dict, or for a tuple the parameters of `forward`."""
    if example is None:
        raise ConfigError(f"{learner} has no method example_input(), which the export needs; return one batch of inputs for its module")
    if isinstance(example, tuple | list) and len(example) > 1:
        taken = [each.name for each in inspect.signature(module.forward).parameters.values() if each.kind == each.POSITIONAL_OR_KEYWORD]
        named = {taken[at] if at < len(taken) else f"input_{at}": each for at, each in enumerate(example)}
    elif isinstance(example, Mapping):
        named = dict(example)
    else:
        named = {"input": example[0] if isinstance(example, tuple | list) and example else example}
    for key, value in named.items():
        if not isinstance(value, Tensor | np.ndarray):
            raise ConfigError(f"{learner}.example_input gave a {type(value).__name__} as {key!r}; give a tensor, or a tuple or dict of tensors")
    inputs = {key: torch.as_tensor(value).detach().cpu() for key, value in named.items()}
    rows = {tuple(each.shape[:1]) for each in inputs.values()}
    if len(rows) != 1 or rows & {(), (0,)}:
        shapes = ", ".join(f"{key} {list(each.shape)}" for key, each in inputs.items()) or "nothing"
        raise ConfigError(f"{learner}.example_input gave {shapes}; each input needs the same number of rows, at least one, along its first axis")
    return inputs


def _outputs(value: Any) -> dict[str, Tensor]:
    """The tensors that a module returned, by the names that answers use; `logits` comes first."""
    if isinstance(value, tuple | list):
        value = dict(zip(getattr(value, "_fields", None) or (f"output_{at}" for at in range(len(value))), value, strict=True))
    named = value if isinstance(value, Mapping) else {"output": value}
    tensors = {str(key): named[key] for key in sorted(named, key=lambda key: key != "logits") if isinstance(named[key], Tensor)}
    if not tensors:
        raise ConfigError(f"the module returns a {type(value).__name__} without a tensor; return a tensor, or a tuple or dict of tensors")
    return tensors


def _sequences(inputs: Mapping[str, Tensor]) -> set[str]:
    """Names of the inputs that may have any length: (rows, length) of whole numbers, such as token ids, and their masks."""
    shapes = {each.shape for each in inputs.values() if each.ndim == 2 and each.shape[1] > 1 and each.dtype in (torch.int32, torch.int64)}
    return {key for key, each in inputs.items() if each.shape in shapes}


def _trial(flat: _Flat, inputs: Mapping[str, Tensor], size: int) -> Arrays:
    """A batch of so many rows, and the module's outputs. The module gets a copy, which it may change in place."""
    with torch.no_grad():
        tensors = dict(zip(inputs, _batch(inputs, size), strict=True)) | flat.named(*_batch(inputs, size))
    return {key: _array(key, each) for key, each in tensors.items()}


def _batch(inputs: Mapping[str, Tensor], size: int) -> tuple[Tensor, ...]:
    """So many rows of the example, repeated if it has fewer."""
    return tuple(each[torch.arange(size) % len(each)] for each in inputs.values())


def _array(name: str, tensor: Tensor) -> np.ndarray[Any, Any]:
    if tensor.dtype == torch.bfloat16 or tensor.is_complex():
        raise ConfigError(f"{name!r} of the module is {tensor.dtype}, which cannot be served; convert module and example with .float()")
    array: np.ndarray[Any, Any] = tensor.contiguous().numpy()
    return array


def _names(value: Any, tensor: Tensor) -> list[str]:
    """Names of the columns of a (rows, columns) tensor, from a list of them or their number; [] if `value` is neither."""
    if isinstance(value, int) and tensor.shape[1:] == (value,):
        value = range(value)
    return list(map(str, value)) if isinstance(value, list | tuple | range) and tensor.shape[1:] == (len(value),) else []
