"""A Learner's torch module as ONNX. Runs in the Learner's process, so of foglearn it imports nothing that needs more than numpy."""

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
from fog_learning.serving.export.converted import NOT_INSTALLED, Converted
from fog_learning.serving.export.torch_outputs import Place, lists_of_rows, named_tensors, unserved
from fog_learning.training.learner import Arrays, Learner
from fog_learning.training.torch_learner.example_input import Forward, batch_inputs

TRACED_ROWS: Final = 2
"""Torch would take a batch of one row for a constant."""
RANDOM_ROWS: Final = 8
"""Of the trial that stands in for an example whose values are all equal."""
_ON_VALUES: Final = "its control flow depends on data{}; use tensor operations such as torch.where in place of `if`, .item() and .tolist()"
_PACKED: Final = "ONNX has no packed sequences{}; in evaluation mode, run the layer on the padded batch and gather the step at each length"
_HIDDEN_STATE: Final = (
    "a served model keeps no hidden state, so let module() return a wrapper that starts from zeros (`fogctl docs export-a-learner`)"
)

Inputs = Mapping[str, Tensor]
Call = Callable[[nn.Module, dict[str, Tensor]], Any]
"""Gives a module its inputs in the way in which it takes them."""


class _Flat(nn.Module):  # type: ignore[misc]
    """A module that takes and gives plain tuples of tensors."""

    def __init__(self, module: nn.Module, names: Sequence[str], call: Call) -> None:
        super().__init__()
        self.module, self.names, self.call = module, names, call
        self.row_lists: Collection[Place] = ()

    def forward(self, *inputs: Tensor) -> tuple[Tensor, ...]:
        return tuple(self.named(*inputs).values())

    def result(self, *inputs: Tensor) -> Any:
        return self.call(self.module, dict(zip(self.names, inputs, strict=True)))

    def named(self, *inputs: Tensor) -> dict[str, Tensor]:
        return named_tensors(self.result(*inputs), self.row_lists)


def trace(learner: str, module: nn.Module, example: Any, opset: int, sizes: Sequence[int], made_up: bool) -> Converted:
    """Export the module of the Learner with this name. Other arguments and errors as of `writing.write`."""
    if isinstance(module, torch.jit.ScriptModule):
        raise ConfigError(public(f"torch cannot export TorchScript; give {learner} the module without torch.jit.script or torch.jit.trace"))
    example = _only_input(module, example, made_up)
    inputs, call = _inputs(learner, module, example)
    if made_up:
        inputs = {key: _random(each) if each.is_floating_point() else torch.ones_like(each) for key, each in inputs.items()}
    flat, title = _Flat(module.cpu(), list(inputs), call).eval(), f"the module of {learner}"
    with _without_fast_path():
        with torch.no_grad():
            results = _results(flat, inputs, title)
            flat.row_lists = lists_of_rows(results) if len(results) > 1 else ()
            rows = 1 if flat.row_lists or len(results) == 1 else TRACED_ROWS
            varied = _varied(flat, inputs, rows)
            with FlopCounterMode(display=False) as counter:
                result = flat.result(*_batch(inputs, rows))
            outputs = named_tensors(result, flat.row_lists)
            _check_repeatable(flat, varied or inputs, rows, title)
        if both := sorted(inputs.keys() & outputs.keys()):
            raise ConfigError(public(f"{title} has an input and an output named {both[0]!r}; rename one"))
        for key, tensor in (inputs | outputs).items():
            _check_dtype(key, tensor)
        converted = Converted(None, flops=counter.get_total_flops() / rows, notes=unserved(result, flat.row_lists))
        try:
            converted.proto = _proto(flat, inputs, rows, title, opset, list(outputs))
        except ConfigError as error:
            # A loop over the rows fixes their number. One row at a time then gives the same answers, unless the rows affect each other.
            if rows == 1 or "depends on data" in str(error) or not _has_independent_rows(flat, varied or inputs):
                raise
            rows, converted.proto = 1, _proto(flat, inputs, 1, title, opset, list(outputs))
        converted.trials = _trials(flat, inputs, varied, converted.proto, sizes if rows > 1 else ())
    if isinstance(example, Mapping):
        _drop_unused_inputs(converted.proto, keep=Forward(module).keywords)
    return converted


def real_rows(learner: Learner, module: nn.Module) -> Arrays:
    """Return the first input of the `example`, and of a training `batch` if that has the same form and can be had here."""
    example = _first_input(module, learner.example_input())
    with suppress(Exception):  # a user's loader may raise any exception, and this node need not have the data
        batch = _first_input(module, batch_inputs(module, next(iter(getattr(learner, "train_loader", ())))))
        if (batch.dtype, batch.shape[1:]) == (example.dtype, example.shape[1:]):
            return {"example": example, "batch": batch}
    return {"example": example}


def _first_input(module: nn.Module, example: Any) -> np.ndarray[Any, Any]:
    rows: np.ndarray[Any, Any] = next(iter(_inputs("", module, _only_input(module, example))[0].values())).numpy()
    return rows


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
        raise ConfigError(_export_problem(error, title)) from None


def _export_problem(error: BaseException, title: str) -> Problem:
    while error.__cause__ is not None and type(error).__module__.startswith("torch.onnx") and "No ONNX function" not in str(error):
        error = error.__cause__
    first, _, rest = str(error).strip().partition("\n")
    cause = f"{first} {next(iter(rest.strip().splitlines()), '')}" if first.endswith(":") else first
    cause, place, start = cause[:400], _place(error), f"torch cannot export {title}"
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if any("pack_padded" in frame.f_code.co_name or PackedSequence in map(type, frame.f_locals.values()) for frame in frames):
        return public(f"{start}: {_PACKED.format(place)}")
    if any(frame.f_code.co_name == "_detect_is_causal_mask" for frame in frames):
        return public(f"{start}: the transformer looks at the values of its mask{place}; pass is_causal=True or False with the mask")
    if "data-dependent" in cause:
        return public(f"{start}: {_ON_VALUES.format(place)}")
    remedy = "; write that step with other torch operations, or leave it out in evaluation mode"
    text = f"{start}: {cause}{place}{remedy}"
    return Problem(text, f"{start}: {type(error).__name__}{place}{remedy}", text)


def _place(error: BaseException) -> str:
    """The last line of the user's code on the way to an error."""
    frames = traceback.extract_tb(error.__traceback__)
    libraries = (Path(torch.__file__).parents[1], Path(os.__file__).parent, Path(__file__).parents[2])
    own = [
        frame for frame in frames if frame.line and Path(frame.filename).is_file() and not any(map(Path(frame.filename).is_relative_to, libraries))
    ]
    return f" ({Path(own[-1].filename).name}:{own[-1].lineno}: {(own[-1].line or '')[:120]})" if own else ""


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


@contextmanager
def _without_fast_path() -> Iterator[None]:
    """Compute nn.Transformer as in training. Its fused kernels have no ONNX form, and give zeros for padded positions."""
    before = torch.backends.mha.get_fastpath_enabled()
    torch.backends.mha.set_fastpath_enabled(False)
    try:
        yield
    finally:
        torch.backends.mha.set_fastpath_enabled(before)


def _inputs(learner: str, module: nn.Module, example: Any) -> tuple[dict[str, Tensor], Call]:
    """The example by the names that requests use: `input`, the keys of a dict, or for a tuple the parameters of `forward`."""
    named, call = _arguments(Forward(module), example)
    for key, value in named.items():
        if not isinstance(value, Tensor | np.ndarray):
            remedy = _HIDDEN_STATE if isinstance(value, tuple) else "give a tensor, or a tuple or dict of tensors"
            raise ConfigError(public(f"{learner}.example_input gave a {type(value).__name__} as {key!r}; {remedy}"))
    inputs = {key: torch.as_tensor(value).detach().cpu() for key, value in named.items()}
    rows = {tuple(each.shape[:1]) for each in inputs.values()}
    if len(rows) != 1 or rows & {(), (0,)}:
        rule = "each input needs the same number of rows, at least one, along its first axis"
        text = f"{learner}.example_input gave {_shapes(inputs) or 'nothing that forward takes'}; {rule}"
        raise ConfigError(Problem(text, f"{learner}.example_input: {rule}", text))
    return inputs, call


def _only_input(module: nn.Module, example: Any, made_up: bool = False) -> Any:
    """Of a dict such as {image, mask} for `forward(x)`, return the only tensor that the module takes, unless it takes the whole dict."""
    required = Forward(module).required
    if not isinstance(example, Mapping) or len(required) != 1 or required[0] in example:
        return example
    tensors = {key: value.cpu() for key, value in example.items() if isinstance(value, Tensor) and value.ndim}
    tried = {key: torch.ones_like(value) if made_up else value.clone() for key, value in tensors.items()}

    def takes(argument: Any) -> bool:
        with torch.no_grad(), suppress(Exception):  # a user's module may raise any exception
            module.cpu().eval()(argument)
            return True
        return False

    taken = [] if takes({**example, **tried}) else [key for key in tensors if takes(tried[key])]
    return tensors[taken[0]] if len(taken) == 1 else example


def _arguments(forward: Forward, example: Any) -> tuple[dict[str, Any], Call]:
    if isinstance(example, Mapping):
        options = {str(key): value for key, value in example.items() if isinstance(value, bool | int | float | str)}
        tensors = {str(key): value for key, value in example.items() if isinstance(value, Tensor | np.ndarray)}
        if len(forward.required) == 1 and forward.required[0] not in example:  # it takes the whole dict
            return tensors or dict(example), lambda module, inputs: module(options | inputs)
        options = {key: value for key, value in options.items() if key in forward.keywords or forward.takes_any_keyword}
        named = {key: value for key, value in example.items() if key in forward.keywords and key not in options and value is not None}
        taken = named | (tensors if forward.takes_any_keyword else {})
        return {key: taken[key] for key in example if key in taken}, lambda module, inputs: module(**inputs, **options)
    if not isinstance(example, tuple | list) or len(example) < 2:
        named = {"input": example[0] if isinstance(example, tuple | list) and example else example}
    elif len(forward.positional) == 1 and not forward.takes_any_position:  # it takes the whole tuple
        return {f"input_{at}": each for at, each in enumerate(example)}, lambda module, inputs: module(list(inputs.values()))
    else:
        named = {forward.positional[at] if at < len(forward.positional) else f"input_{at}": each for at, each in enumerate(example)}
    return named, lambda module, inputs: module(*inputs.values())


def _shapes(inputs: Inputs) -> str:
    return ", ".join(f"{key} {str(each.dtype).removeprefix('torch.')} {list(each.shape)}" for key, each in inputs.items())


def _results(flat: _Flat, inputs: Inputs, title: str) -> dict[int, Any]:
    """The module's results by number of rows: for 2 and 3, or for 1 if it takes no more."""
    try:
        return {rows: flat.result(*_batch(inputs, rows)) for rows in (TRACED_ROWS, TRACED_ROWS + 1)}
    except Exception as error:  # a user's module may raise any exception
        failure = error
    with suppress(Exception):
        return {1: flat.result(*_batch(inputs, 1))}
    what, remedy = "its example input", "give example_input=TENSORS, exactly as your training loop passes them to the module"
    with suppress(Exception):
        flat.result(*(each.clone() for each in inputs.values()))
        what, remedy = "another number of rows than its example has", "put the rows on the first axis, and take their number from the input"
    kind, place = type(failure).__name__, _place(failure)
    text = f"{title} fails on {what} ({_shapes(inputs)}): {kind}: {str(failure)[:200]}{place}; {remedy}"
    raise ConfigError(Problem(text, f"{title} fails on {what} ({', '.join(inputs)}): {kind}{place}; {remedy}"))


def _random(like: Tensor) -> Tensor:
    return torch.rand(like.shape, generator=torch.Generator().manual_seed(like.numel())).to(like.dtype)


def _varied(flat: _Flat, inputs: Inputs, rows: int) -> Inputs | None:
    """Random rows for an example such as torch.zeros, which would hide most faults of an export; None if the example needs or allows none."""
    constant = [key for key, each in inputs.items() if each.is_floating_point() and each.unique().numel() == 1]
    if not constant:
        return None
    varied = dict(zip(inputs, _batch(inputs, RANDOM_ROWS), strict=True))
    for at, key in enumerate(constant):
        varied[key] = _random(varied[key]).roll(at, 0)
    with suppress(Exception):  # the module may insist on values of its own kind
        flat.result(*_batch(varied, rows))
        return varied
    return None


def _check_repeatable(flat: _Flat, inputs: Inputs, rows: int, title: str) -> None:
    first, second = (flat.named(*_batch(inputs, rows)) for _ in range(2))
    if name := next((name for name in first if name not in second or not _is_close(first[name], second[name])), None):
        raise ConfigError(
            public(
                f"{name!r} of {title} differs from call to call, but a repeated request must get the same answer; "
                "draw random numbers or change state only `if self.training`, and otherwise use the mean"
            )
        )


def _is_close(one: Tensor, other: Tensor) -> bool:
    return one.shape == other.shape and bool(torch.allclose(one, other, rtol=1e-4, atol=1e-5, equal_nan=True))


def _has_independent_rows(flat: _Flat, inputs: Inputs) -> bool:
    """Whether three different rows get the same answers alone as together."""
    batch = [each + _random(each) if each.is_floating_point() else each for each in _batch(inputs, 3)]
    with torch.no_grad(), suppress(Exception):
        alone = [flat(*(each[row : row + 1].clone() for each in batch)) for row in range(3)]
        return all(_is_close(together, torch.cat(parts)) for together, *parts in zip(flat(*batch), *alone, strict=True))
    return False


def _proto(flat: _Flat, inputs: Inputs, rows: int, title: str, opset: int, outputs: list[str]) -> Any:
    """The model for any number of rows, or with `rows` 1 for exactly one."""
    dim, tokens = torch.export.Dim, _sequences(inputs)
    if not hasattr(dim, "DYNAMIC"):
        raise ConfigError(public(f"{NOT_INSTALLED} torch 2.6 or newer; export with `fogctl model export --on node=NAME` where it is"))
    batch_axis = {0: dim.DYNAMIC} if rows > 1 else {}
    axes = tuple(batch_axis | ({1: dim.AUTO} if key in tokens else {}) for key in inputs)  # AUTO: free unless the module fixes it
    proto = exported(flat, _batch(inputs, rows), (axes,), title, opset, list(inputs), outputs)
    if rows > 1 and any(each.type.tensor_type.shape.dim[0].dim_value for each in proto.graph.input):
        raise ConfigError(public(f"torch cannot export {title} for any number of rows; replace its loop over the first axis by tensor operations"))
    _fix_squeezed_axes(proto.graph)
    return proto


def _fix_squeezed_axes(graph: Any) -> None:
    """Let `squeeze()` remove only the axes that it has removed in the trace, and not that of a single row."""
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

    def read(graph: Any) -> Iterator[str]:
        yield from (info.name for info in graph.output)
        for node in graph.node:
            yield from node.input
            for attribute in node.attribute:
                yield from read(attribute.g)

    needed = {*read(proto.graph), *keep}
    for info in [info for info in proto.graph.input if info.name not in needed]:
        proto.graph.input.remove(info)


def _sequences(inputs: Inputs) -> set[str]:
    """Names of the inputs that may have any length: (rows, length) of whole numbers, such as token ids, and their masks."""
    shapes = {each.shape for each in inputs.values() if each.ndim == 2 and each.shape[1] > 1 and each.dtype in (torch.int32, torch.int64)}
    return {key for key, each in inputs.items() if each.shape in shapes}


def _trials(flat: _Flat, inputs: Inputs, varied: Inputs | None, proto: Any, sizes: Sequence[int]) -> dict[str, Arrays]:
    """sizes: of the batches; () for a model that takes one row."""
    batches = {f"a batch of {size}": _batch(inputs, size) for size in sizes}
    if sizes and varied is not None:
        batches["a batch of random values"] = _batch(varied, RANDOM_ROWS)
    if not sizes:
        for kind, rows in (("example", inputs), ("random", varied or {})):
            count = min(RANDOM_ROWS, max(map(len, rows.values()), default=0))
            batches |= {f"{kind} row {row + 1}": tuple(each[row : row + 1] for each in rows.values()) for row in range(count)}
    tokens = _sequences(inputs)
    if free := [each.name for each in proto.graph.input if each.name in tokens and each.type.tensor_type.shape.dim[1].dim_param]:
        shorter = {key: each[:, :-1] if key in free else each for key, each in inputs.items()}
        batches["shorter sequences"] = _batch(shorter, TRACED_ROWS + 1 if sizes else 1)  # not the traced number, which a graph may have kept
    trials = {}
    for title, batch in batches.items():
        try:
            with torch.no_grad():  # the module gets a copy, which it may change in place
                tensors = dict(zip(inputs, batch, strict=True)) | flat.named(*(each.clone() for each in batch))
        except Exception:
            # Another input may hold the lengths of the sequences, and squeeze() may take the axis of a single row.
            if title not in ("shorter sequences", "a batch of 1"):
                raise
        else:
            trials[title] = {key: each.detach().contiguous().numpy() for key, each in tensors.items()}
    return trials


def _batch(inputs: Inputs, size: int) -> tuple[Tensor, ...]:
    """So many rows of the example, repeated if it has fewer."""
    return tuple(each[torch.arange(size) % len(each)] for each in inputs.values())


def _check_dtype(name: str, tensor: Tensor) -> None:
    if tensor.dtype == torch.bfloat16 or tensor.is_complex():
        raise ConfigError(public(f"{name!r} of the module is {tensor.dtype}, which cannot be served; convert module and example with .float()"))
