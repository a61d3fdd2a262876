"""Converts a torch module to ONNX for serving, and records test cases against which the file is checked.

The module and an example batch come from a Learner. This runs in the Learner's process, so it imports only parts of
foglearn that need no more than numpy.

The example may be private data. An error's text is therefore marked `public`, or is a `Problem`.
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence
from torch.utils.flop_counter import FlopCounterMode

from fog_common.disclosure import Problem, public
from fog_common.errors import ConfigError
from fog_common.system.quiet_exporter import quiet_export
from fog_learning.serving.export.converted import MISSING_PACKAGE_PREFIX, ConvertedModel
from fog_learning.serving.export.torch_outputs import OutputPath, find_per_row_lists, named_tensors, non_tensor_notes
from fog_learning.training.learner import Arrays, Learner
from fog_learning.training.torch_learner.example_input import ForwardSignature, batch_inputs

TRACED_ROWS: Final = 2
"""The batch size for tracing. With one row, torch would treat the size as a constant."""
RANDOM_ROWS: Final = 8
"""The rows of the random test case that is added when an example's values are all equal."""
_DATA_DEPENDENT_MESSAGE: Final = (
    "its control flow depends on data{}; use tensor operations such as torch.where in place of `if`, "
    ".item() and .tolist()"
)
_PACKED_SEQUENCE_MESSAGE: Final = (
    "ONNX has no packed sequences{}; "
    "in evaluation mode, run the layer on the padded batch and gather the step at each length"
)
_HIDDEN_STATE_REMEDY: Final = (
    "a served model keeps no hidden state, "
    "so let module() return a wrapper that starts from zeros (`fogctl docs learners`)"
)

Inputs = Mapping[str, Tensor]
ModuleCaller = Callable[[nn.Module, dict[str, Tensor]], Any]
"""Calls a module with named inputs, in the form that its `forward` expects."""


class _FlatModule(nn.Module):  # type: ignore[misc]
    """A module that takes and gives plain tuples of tensors."""

    def __init__(self, module: nn.Module, names: Sequence[str], call: ModuleCaller) -> None:
        super().__init__()
        self.module = module
        self.names = names
        self.call = call
        self.row_lists: Collection[OutputPath] = ()
        """Where the module's result has lists with one entry per row, as that of an object detector does."""

    def forward(self, *inputs: Tensor) -> tuple[Tensor, ...]:
        return tuple(self.named_outputs(*inputs).values())

    def raw_output(self, *inputs: Tensor) -> Any:
        return self.call(self.module, dict(zip(self.names, inputs, strict=True)))

    def named_outputs(self, *inputs: Tensor) -> dict[str, Tensor]:
        return named_tensors(self.raw_output(*inputs), self.row_lists)


def trace(
    learner: str, module: nn.Module, example: Any, opset: int, sizes: Sequence[int], synthetic: bool
) -> ConvertedModel:
    """Convert a module to ONNX, for any batch size if possible, and otherwise for one row at a time.

    Args:
        learner: The Learner's class name, for messages.
        module: The module, with its trained weights.
        example: One batch of inputs, as a tensor or as a tuple or dict of tensors.
        sizes: The batch sizes of the test cases.
        synthetic: Use only the shapes and types of the example, whose values may be private.

    Raises:
        ConfigError: The module fails on the example, or cannot be exported or served.
    """
    if isinstance(module, torch.jit.ScriptModule):
        raise ConfigError(
            public(
                "torch cannot export TorchScript; "
                f"give {learner} the module without torch.jit.script or torch.jit.trace"
            )
        )
    example = _select_only_input(module, example, synthetic)
    inputs, call = _named_inputs(learner, module, example)
    if synthetic:
        inputs = {
            key: _random_like(tensor) if tensor.is_floating_point() else torch.ones_like(tensor)
            for key, tensor in inputs.items()
        }
    flat_module = _FlatModule(module.cpu(), list(inputs), call).eval()
    title = f"the module of {learner}"
    with _without_fast_path():
        with torch.no_grad():
            results = _results_by_batch_size(flat_module, inputs, title)
            takes_batches = len(results) > 1
            flat_module.row_lists = find_per_row_lists(results) if takes_batches else ()
            rows = TRACED_ROWS if takes_batches and not flat_module.row_lists else 1
            random_inputs = _randomised_inputs(flat_module, inputs, rows)
            with FlopCounterMode(display=False) as counter:
                result = flat_module.raw_output(*_repeat_rows(inputs, rows))
            outputs = named_tensors(result, flat_module.row_lists)
            _check_repeatable(flat_module, random_inputs or inputs, rows, title)
        if name_clashes := sorted(inputs.keys() & outputs.keys()):
            raise ConfigError(public(f"{title} has an input and an output named {name_clashes[0]!r}; rename one"))
        for key, tensor in (inputs | outputs).items():
            _check_dtype(key, tensor)
        converted = ConvertedModel(
            None, flops=counter.get_total_flops() / rows, notes=non_tensor_notes(result, flat_module.row_lists)
        )
        try:
            converted.proto = _export_flat_module(flat_module, inputs, rows, title, opset, list(outputs))
        except ConfigError as error:
            # A loop over the rows fixes their number. One row at a time then gives the same answers, unless the rows
            # affect each other.
            if (
                rows == 1
                or "depends on data" in str(error)
                or not _has_independent_rows(flat_module, random_inputs or inputs)
            ):
                raise
            rows = 1
            converted.proto = _export_flat_module(flat_module, inputs, rows, title, opset, list(outputs))
        converted.test_cases = _build_test_cases(
            flat_module, inputs, random_inputs, converted.proto, sizes if rows > 1 else ()
        )
    if isinstance(example, Mapping):
        _drop_unused_inputs(converted.proto, keep=ForwardSignature(module).keywords)
    return converted


def sample_real_inputs(learner: Learner, module: nn.Module) -> Arrays:
    """Return the first input of the `example`, and that of a training `batch` if one of the same form is available.

    They serve to check the value range that the Learner declares for images or sound.
    """
    example = _first_input(module, learner.example_input())
    with suppress(Exception):  # a user's loader may raise any exception, and this node need not have the data
        batch = _first_input(module, batch_inputs(module, next(iter(getattr(learner, "train_loader", ())))))
        if (batch.dtype, batch.shape[1:]) == (example.dtype, example.shape[1:]):
            return {"example": example, "batch": batch}
    return {"example": example}


def _first_input(module: nn.Module, example: Any) -> np.ndarray[Any, Any]:
    inputs, _ = _named_inputs("", module, _select_only_input(module, example))
    rows: np.ndarray[Any, Any] = next(iter(inputs.values())).numpy()
    return rows


def export_to_onnx(
    module: nn.Module,
    example: tuple[Tensor, ...],
    free_axes: Any,
    title: str,
    opset: int,
    inputs: list[str],
    outputs: list[str] | None = None,
) -> Any:
    """Run torch's exporter and return the ModelProto. Raises ConfigError, whose message calls the module `title`."""
    try:
        with quiet_export(), _without_transformers_checks():
            program: Any = torch.onnx.export(
                module,
                example,
                dynamo=True,
                opset_version=opset,
                input_names=inputs,
                output_names=outputs,
                dynamic_shapes=free_axes,
                verbose=False,
            )
        proto = program.model_proto
        for weight in program.model.graph.initializers.values():  # the exporter's optimiser keeps its last graph alive
            weight.const_value = None
        return proto
    except Exception as error:  # a user's module may raise any exception
        raise ConfigError(_export_problem(error, title)) from None


def _export_problem(error: BaseException, title: str) -> Problem:
    while (
        error.__cause__ is not None
        and type(error).__module__.startswith("torch.onnx")
        and "No ONNX function" not in str(error)
    ):
        error = error.__cause__
    cause, _, other_lines = str(error).strip().partition("\n")
    if cause.endswith(":"):
        second_line = next(iter(other_lines.strip().splitlines()), "")
        cause = f"{cause} {second_line}"
    cause = cause[:400]
    location = _user_code_location(error)
    prefix = f"torch cannot export {title}"
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if any(
        "pack_padded" in frame.f_code.co_name or PackedSequence in map(type, frame.f_locals.values())
        for frame in frames
    ):
        return public(f"{prefix}: {_PACKED_SEQUENCE_MESSAGE.format(location)}")
    if any(frame.f_code.co_name == "_detect_is_causal_mask" for frame in frames):
        return public(
            f"{prefix}: the transformer looks at the values of its mask{location}; "
            "pass is_causal=True or False with the mask"
        )
    if "data-dependent" in cause:
        return public(f"{prefix}: {_DATA_DEPENDENT_MESSAGE.format(location)}")
    remedy = "; write that step with other torch operations, or leave it out in evaluation mode"
    text = f"{prefix}: {cause}{location}{remedy}"
    return Problem(text, f"{prefix}: {type(error).__name__}{location}{remedy}", text)


def _user_code_location(error: BaseException) -> str:
    """Return the last line of the user's code in the traceback, formatted for a message, or an empty string."""
    # The folders of installed packages, of the standard library, and of foglearn.
    libraries = (Path(torch.__file__).parents[1], Path(os.__file__).parent, Path(__file__).parents[2])
    user_frames = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if frame.line
        and Path(frame.filename).is_file()
        and not any(map(Path(frame.filename).is_relative_to, libraries))
    ]
    if not user_frames:
        return ""
    innermost = user_frames[-1]
    source_line = (innermost.line or "")[:120]
    return f" ({Path(innermost.filename).name}:{innermost.lineno}: {source_line})"


@contextmanager
def _without_transformers_checks() -> Iterator[None]:
    """Turn off the tensor assertions in models from `transformers`, for which ONNX has no operator."""
    name = "TRANSFORMERS_DISABLE_TORCH_CHECK"
    previous = os.environ.get(name)
    os.environ[name] = "1"
    try:
        yield
    finally:
        if previous is None:
            del os.environ[name]
        else:
            os.environ[name] = previous


@contextmanager
def _without_fast_path() -> Iterator[None]:
    """Compute nn.Transformer as in training. Its fused kernels have no ONNX form, and zero the padded positions."""
    previous = torch.backends.mha.get_fastpath_enabled()
    torch.backends.mha.set_fastpath_enabled(False)
    try:
        yield
    finally:
        torch.backends.mha.set_fastpath_enabled(previous)


def _named_inputs(learner: str, module: nn.Module, example: Any) -> tuple[dict[str, Tensor], ModuleCaller]:
    """Return the example's tensors by the names that requests use, and a function that passes them to the module.

    A single tensor is called `input`. A dict keeps its keys, and a tuple takes the parameter names of `forward`.
    """
    arguments, call = _bind_arguments(ForwardSignature(module), example)
    for key, value in arguments.items():
        if not isinstance(value, Tensor | np.ndarray):
            remedy = (
                _HIDDEN_STATE_REMEDY if isinstance(value, tuple) else "give a tensor, or a tuple or dict of tensors"
            )
            raise ConfigError(public(f"{learner}.example_input gave a {type(value).__name__} as {key!r}; {remedy}"))
    inputs = {key: torch.as_tensor(value).detach().cpu() for key, value in arguments.items()}
    first_axes = {tuple(tensor.shape[:1]) for tensor in inputs.values()}
    if len(first_axes) != 1 or first_axes & {(), (0,)}:
        rule = "each input needs the same number of rows, at least one, along its first axis"
        text = f"{learner}.example_input gave {_format_shapes(inputs) or 'nothing that forward takes'}; {rule}"
        raise ConfigError(Problem(text, f"{learner}.example_input: {rule}", text))
    return inputs, call


def _select_only_input(module: nn.Module, example: Any, synthetic: bool = False) -> Any:
    """Reduce a dict such as {image, mask} to the one tensor that `forward(x)` accepts, unless it accepts the dict."""
    required = ForwardSignature(module).required
    if not isinstance(example, Mapping) or len(required) != 1 or required[0] in example:
        return example
    tensors = {key: value.cpu() for key, value in example.items() if isinstance(value, Tensor) and value.ndim}
    probes = {key: torch.ones_like(value) if synthetic else value.clone() for key, value in tensors.items()}

    def accepts(argument: Any) -> bool:
        with torch.no_grad(), suppress(Exception):  # a user's module may raise any exception
            module.cpu().eval()(argument)
            return True
        return False

    if accepts({**example, **probes}):
        return example
    accepted_keys = [key for key in tensors if accepts(probes[key])]
    return tensors[accepted_keys[0]] if len(accepted_keys) == 1 else example


def _bind_arguments(forward: ForwardSignature, example: Any) -> tuple[dict[str, Any], ModuleCaller]:
    """Return the example's values by input name, and a function that passes such values to `forward`."""
    if isinstance(example, Mapping):
        scalars = {str(key): value for key, value in example.items() if isinstance(value, bool | int | float | str)}
        tensors = {str(key): value for key, value in example.items() if isinstance(value, Tensor | np.ndarray)}
        if len(forward.required) == 1 and forward.required[0] not in example:  # it takes the whole dict
            return tensors or dict(example), lambda module, inputs: module(scalars | inputs)
        scalars = {key: value for key, value in scalars.items() if key in forward.keywords or forward.takes_any_keyword}
        arguments = {
            key: value
            for key, value in example.items()
            if key in forward.keywords and key not in scalars and value is not None
        }
        accepted = arguments | (tensors if forward.takes_any_keyword else {})
        ordered = {key: accepted[key] for key in example if key in accepted}
        return ordered, lambda module, inputs: module(**inputs, **scalars)
    if not isinstance(example, tuple | list) or len(example) < 2:
        arguments = {"input": example[0] if isinstance(example, tuple | list) and example else example}
    elif len(forward.positional) == 1 and not forward.takes_any_position:  # it takes the whole tuple
        arguments = {f"input_{index}": value for index, value in enumerate(example)}
        return arguments, lambda module, inputs: module(list(inputs.values()))
    else:
        arguments = {
            forward.positional[index] if index < len(forward.positional) else f"input_{index}": value
            for index, value in enumerate(example)
        }
    return arguments, lambda module, inputs: module(*inputs.values())


def _format_shapes(inputs: Inputs) -> str:
    return ", ".join(
        f"{key} {str(tensor.dtype).removeprefix('torch.')} {list(tensor.shape)}" for key, tensor in inputs.items()
    )


def _results_by_batch_size(flat_module: _FlatModule, inputs: Inputs, title: str) -> dict[int, Any]:
    """Return the module's results for batches of 2 and 3 rows, or for 1 row if it takes no more."""
    try:
        return {rows: flat_module.raw_output(*_repeat_rows(inputs, rows)) for rows in (TRACED_ROWS, TRACED_ROWS + 1)}
    except Exception as error:  # a user's module may raise any exception
        failure = error
    with suppress(Exception):
        return {1: flat_module.raw_output(*_repeat_rows(inputs, 1))}
    failing_input = "its example input"
    remedy = "give example_input=TENSORS, exactly as your training loop passes them to the module"
    with suppress(Exception):
        flat_module.raw_output(*(tensor.clone() for tensor in inputs.values()))
        # The example itself works, so the module fails only on other batch sizes.
        failing_input = "another number of rows than its example has"
        remedy = "put the rows on the first axis, and take their number from the input"
    kind = type(failure).__name__
    location = _user_code_location(failure)
    text = (
        f"{title} fails on {failing_input} ({_format_shapes(inputs)}): {kind}: {str(failure)[:200]}{location}; {remedy}"
    )
    raise ConfigError(
        Problem(text, f"{title} fails on {failing_input} ({', '.join(inputs)}): {kind}{location}; {remedy}")
    )


def _random_like(template: Tensor) -> Tensor:
    return torch.rand(template.shape, generator=torch.Generator().manual_seed(template.numel())).to(template.dtype)


def _randomised_inputs(flat_module: _FlatModule, inputs: Inputs, rows: int) -> Inputs | None:
    """Return random rows to stand in for a constant example such as torch.zeros, which would hide most faults.

    Returns None if the example is not constant, or if the module rejects random values.
    """
    constant_inputs = [
        key for key, tensor in inputs.items() if tensor.is_floating_point() and tensor.unique().numel() == 1
    ]
    if not constant_inputs:
        return None
    random_inputs = dict(zip(inputs, _repeat_rows(inputs, RANDOM_ROWS), strict=True))
    for index, key in enumerate(constant_inputs):
        # Inputs of one size get the same random numbers, so rotate the rows to make them differ.
        random_inputs[key] = _random_like(random_inputs[key]).roll(index, 0)
    with suppress(Exception):  # the module may accept only certain values
        flat_module.raw_output(*_repeat_rows(random_inputs, rows))
        return random_inputs
    return None


def _check_repeatable(flat_module: _FlatModule, inputs: Inputs, rows: int, title: str) -> None:
    first, second = (flat_module.named_outputs(*_repeat_rows(inputs, rows)) for _ in range(2))
    differing = (name for name in first if name not in second or not _is_close(first[name], second[name]))
    if name := next(differing, None):
        raise ConfigError(
            public(
                f"{name!r} of {title} differs from call to call, but a repeated request must get the same answer; "
                "draw random numbers or change state only `if self.training`, and otherwise use the mean"
            )
        )


def _is_close(one: Tensor, other: Tensor) -> bool:
    return one.shape == other.shape and bool(torch.allclose(one, other, rtol=1e-4, atol=1e-5, equal_nan=True))


def _has_independent_rows(flat_module: _FlatModule, inputs: Inputs) -> bool:
    """Whether three different rows get the same answers alone as together."""
    batch = [
        tensor + _random_like(tensor) if tensor.is_floating_point() else tensor for tensor in _repeat_rows(inputs, 3)
    ]
    with torch.no_grad(), suppress(Exception):
        single_outputs = [flat_module(*(tensor[row : row + 1].clone() for tensor in batch)) for row in range(3)]
        return all(
            _is_close(batched_output, torch.cat(row_outputs))
            for batched_output, *row_outputs in zip(flat_module(*batch), *single_outputs, strict=True)
        )
    return False


def _export_flat_module(
    flat_module: _FlatModule, inputs: Inputs, rows: int, title: str, opset: int, outputs: list[str]
) -> Any:
    """Export the module for any batch size, or for exactly one row if `rows` is 1."""
    dim = torch.export.Dim
    sequence_inputs = _sequence_inputs(inputs)
    if not hasattr(dim, "DYNAMIC"):
        raise ConfigError(
            public(
                f"{MISSING_PACKAGE_PREFIX} torch 2.6 or newer; "
                "export with `fogctl model export --node NAME` where it is"
            )
        )
    batch_axis = {0: dim.DYNAMIC} if rows > 1 else {}
    # AUTO leaves the sequence length free unless the module needs a particular one.
    axes = tuple(batch_axis | ({1: dim.AUTO} if key in sequence_inputs else {}) for key in inputs)
    proto = export_to_onnx(flat_module, _repeat_rows(inputs, rows), (axes,), title, opset, list(inputs), outputs)
    # `dim_value` is 0 for a free axis.
    if rows > 1 and any(info.type.tensor_type.shape.dim[0].dim_value for info in proto.graph.input):
        raise ConfigError(
            public(
                f"torch cannot export {title} for any number of rows; "
                "replace its loop over the first axis by tensor operations"
            )
        )
    _fix_squeezed_axes(proto.graph)
    return proto


def _fix_squeezed_axes(graph: Any) -> None:
    """Make `squeeze()` remove only the axes that it removed in the trace, so that a batch of one keeps its axis."""
    from onnx import numpy_helper

    shapes = {info.name: info.type.tensor_type.shape.dim for info in (*graph.input, *graph.value_info, *graph.output)}
    for node in graph.node:
        if node.op_type == "Squeeze" and len(node.input) == 1 and node.input[0] in shapes:
            if axes := [axis for axis, dim in enumerate(shapes[node.input[0]]) if dim.dim_value == 1]:
                node.input.append(f"{node.output[0]}.axes")
                graph.initializer.append(numpy_helper.from_array(np.array(axes, np.int64), node.input[1]))
            else:
                node.op_type = "Identity"


def _drop_unused_inputs(proto: Any, keep: Collection[str]) -> None:
    """Remove the entries of a dict that the module was given, but does not read."""

    def used_names(graph: Any) -> Iterator[str]:
        yield from (info.name for info in graph.output)
        for node in graph.node:
            yield from node.input
            for attribute in node.attribute:
                yield from used_names(attribute.g)

    needed = {*used_names(proto.graph), *keep}
    for info in [info for info in proto.graph.input if info.name not in needed]:
        proto.graph.input.remove(info)


def _sequence_inputs(inputs: Inputs) -> set[str]:
    """Return the names of the inputs of variable length: (rows, length) integers such as token ids, and their masks."""
    shapes = {
        tensor.shape
        for tensor in inputs.values()
        if tensor.ndim == 2 and tensor.shape[1] > 1 and tensor.dtype in (torch.int32, torch.int64)
    }
    return {key for key, tensor in inputs.items() if tensor.shape in shapes}


def _build_test_cases(
    flat_module: _FlatModule, inputs: Inputs, random_inputs: Inputs | None, proto: Any, sizes: Sequence[int]
) -> dict[str, Arrays]:
    """Return inputs and the module's outputs for each test case. `sizes` are batch sizes, empty for a one-row model."""
    batches = {f"a batch of {size}": _repeat_rows(inputs, size) for size in sizes}
    if sizes and random_inputs is not None:
        batches["a batch of random values"] = _repeat_rows(random_inputs, RANDOM_ROWS)
    if not sizes:
        for kind, source_inputs in (("example", inputs), ("random", random_inputs or {})):
            count = min(RANDOM_ROWS, max(map(len, source_inputs.values()), default=0))
            batches |= {
                f"{kind} row {row + 1}": tuple(tensor[row : row + 1] for tensor in source_inputs.values())
                for row in range(count)
            }
    sequence_inputs = _sequence_inputs(inputs)
    free_length_inputs = [
        info.name
        for info in proto.graph.input
        if info.name in sequence_inputs and info.type.tensor_type.shape.dim[1].dim_param
    ]
    if free_length_inputs:
        shorter = {key: tensor[:, :-1] if key in free_length_inputs else tensor for key, tensor in inputs.items()}
        # Avoid the traced batch size, which the graph may have kept as a constant.
        batches["shorter sequences"] = _repeat_rows(shorter, TRACED_ROWS + 1 if sizes else 1)
    test_cases = {}
    for case_name, batch in batches.items():
        try:
            with torch.no_grad():  # the module gets a copy, which it may change in place
                outputs = flat_module.named_outputs(*(tensor.clone() for tensor in batch))
                tensors = dict(zip(inputs, batch, strict=True)) | outputs
        except Exception:
            # Another input may hold the lengths of the sequences, and squeeze() may take the axis of a single row.
            if case_name not in ("shorter sequences", "a batch of 1"):
                raise
        else:
            test_cases[case_name] = {key: tensor.detach().contiguous().numpy() for key, tensor in tensors.items()}
    return test_cases


def _repeat_rows(inputs: Inputs, size: int) -> tuple[Tensor, ...]:
    """Return `size` rows of each input, repeating the example if it has fewer."""
    return tuple(tensor[torch.arange(size) % len(tensor)] for tensor in inputs.values())


def _check_dtype(name: str, tensor: Tensor) -> None:
    if tensor.dtype == torch.bfloat16 or tensor.is_complex():
        raise ConfigError(
            public(
                f"{name!r} of the module is {tensor.dtype}, which cannot be served; "
                "convert module and example with .float()"
            )
        )
