"""Static safety checks of an untrusted ONNX file, made before any of it runs. All errors are ConfigError.

A served model must read no other file and use only standard operators, and its cost must not depend on a request's
values. Because of the last rule, a test run (a "trial" in the messages) with any values shows what rows of that shape
cost. The one exception is selection by a boolean mask, as in `x[mask]`, whose worst case gets a test run of its own
(see `varying_outputs`). A detector with its own non-maximum suppression keeps the rule of `suppression`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from math import prod
from typing import Final

import onnx
from onnx import FunctionProto, GraphProto, ModelProto, NodeProto, SparseTensorProto, TensorProto, helper, numpy_helper

from fog_common.errors import ConfigError
from fog_learning.serving.export.declarations import BOXES_KEY, model_metadata
from fog_learning.serving.export.graph import (
    all_nodes,
    axes_of,
    lengths_of,
    names_read,
    parse_inlined,
    parse_model,
    required_inputs,
    subgraphs,
    type_of,
    walk_messages,
)
from fog_learning.serving.export.memory import peak_live_bytes
from fog_learning.serving.export.suppression import check_selections, has_suppression
from fog_learning.serving.export.varying_outputs import MASK_INPUT_INDEX

_STRING_PASS_THROUGH_OPS: Final = {
    "Identity",
    "Reshape",
    "Flatten",
    "Squeeze",
    "Unsqueeze",
    "Transpose",
    "Slice",
    "Split",
}
"""Operators whose outputs hold each input string at most once."""
_STRING_GATHER_OPS: Final = {"Gather", "ArrayFeatureExtractor"}
"""Operators that hold each string at most once if they pick a single index."""
_STRING_LOOKUP_OPS: Final = {"LabelEncoder", "OneHotEncoder", "CategoryMapper", "Equal", "Shape", "Size"}
"""Operators that read strings without copying them."""


def check_strings(content: bytes) -> None:
    """Raise ConfigError unless a request's strings are only passed on and looked up. Run `screen_model` first."""
    graph = ModelProto.FromString(content).graph
    strings = {info.name for info in required_inputs(graph) if type_of(info) == TensorProto.STRING}
    scalar_constants = {tensor.name for tensor in graph.initializer if prod(tensor.dims) == 1}
    for top_level_node in graph.node:
        for node in all_nodes([top_level_node]):
            if strings.isdisjoint(node.input):
                continue
            is_standard = node.domain in _DOMAINS
            if is_standard and node is top_level_node and _passes_strings_on(node, scalar_constants):
                strings.update(node.output)
            elif not (is_standard and node.op_type in _STRING_LOOKUP_OPS):
                raise ConfigError(
                    f"the model hands strings of a request to {node.op_type}, so a trial cannot show its cost; "
                    "a served model may only look strings up, as LabelEncoder and OneHotEncoder do"
                )


def _passes_strings_on(node: NodeProto, scalar_constants: Collection[str]) -> bool:
    """Whether the node's outputs hold each of its input strings at most once."""
    if node.op_type in _STRING_GATHER_OPS:
        return node.input[1] in scalar_constants
    return node.op_type in _STRING_PASS_THROUGH_OPS


MAX_TENSOR_ELEMENTS: Final = 1 << 28
"""The limit for one tensor, which is 1 GiB in float32."""
MAX_GRAPH_NODES: Final = 100_000
"""The limit on operators, counted with all function calls expanded."""
MAX_CALL_DEPTH: Final = 32
MAX_ITERATIONS: Final = 10_000

_DOMAINS: Final = {"": "", "ai.onnx": "", "ai.onnx.ml": "ai.onnx.ml"}
"""The allowed operator domains, each with the name under which `onnx.defs` lists it."""
_RUNTIME_DOMAINS: Final = ("ai.onnx", "com.microsoft", "com.ms", "org.pytorch")
"""A function in one of these could share its name with an onnxruntime operator, which would then run unchecked."""
_RANDOM_OPS: Final = {
    "RandomNormal",
    "RandomNormalLike",
    "RandomUniform",
    "RandomUniformLike",
    "Bernoulli",
    "Multinomial",
}
_SIZE_DECIDING_INPUTS: Final = {
    op: positions
    for positions, ops in (
        (slice(0, None), "ConstantOfShape Range If NonZero Unique StringSplit StringNormalizer ImageDecoder"),
        (slice(0, None), "BlackmanWindow HammingWindow HannWindow MelWeightMatrix"),
        (
            slice(1, None),
            (
                "Expand Tile Reshape Resize Upsample Slice Split Squeeze Unsqueeze TopK Compress "
                "CenterCropPad Col2Im AffineGrid"
            ),
        ),
        (
            slice(1, None),
            "DFT STFT RoiAlign SplitToSequence SequenceAt SequenceErase ReduceL1 ReduceL2 ReduceLogSum ReduceLogSumExp",
        ),
        (slice(1, None), "ReduceMax ReduceMean ReduceMin ReduceProd ReduceSum ReduceSumSquare"),
        (slice(2, None), "MaxUnpool SequenceInsert"),
        (slice(1, None, 2), "Pad"),
        (slice(1, 2), "OneHot"),
        (slice(0, 2), "Loop"),
    )
    for op in ops.split()
}
"""For each operator, the positions of the inputs whose values decide its output's size or its cost."""
_MONOTONIC_OPS: Final = {"Concat", "Add", "Min", "Max"}
_PASS_THROUGH_OPS: Final = {"Identity", "Cast", "Gather", "Slice", "Reshape", "Squeeze", "Unsqueeze"}
"""A larger first input never makes the result of these smaller. For _MONOTONIC_OPS, that holds for every input."""


def screen_model(content: bytes) -> tuple[int, int]:
    """Check a file, and return the bytes of its constants and the peak bytes of live tensors for one row.

    The sizes cover only tensors whose shapes can be inferred.
    """
    model = parse_model(content)
    if not (model.HasField("graph") and model.opset_import):
        raise ConfigError("the file is neither an ONNX model nor the result of a job, or it is not complete")
    _check_tensors_and_ops(model)
    del model  # the checker parses a copy of its own
    try:
        onnx.checker.check_model(content)
        model = parse_inlined(content)
        if model.functions:
            raise ConfigError(
                "the model has functions of another opset than its own; export it with its functions inlined"
            )
        inputs = {info.name for info in required_inputs(model.graph)}
        read_tensors = {name for node in all_nodes(model.graph.node) for name in node.input}
        final_outputs = {info.name for info in model.graph.output} - read_tensors
        if BOXES_KEY in model_metadata(model) and has_suppression(model):
            request_dependent = check_selections(model.graph, _SIZE_DECIDING_INPUTS)
        else:
            request_dependent = _check_data_flow(model.graph, inputs, {}, final_outputs, _MaskTracker())
        return _measure_sizes(model, request_dependent)
    except (
        onnx.checker.ValidationError,
        onnx.shape_inference.InferenceError,
        RuntimeError,
        ValueError,
        TypeError,
        LookupError,
    ) as error:
        raise ConfigError(f"the file is not valid ONNX: {error}") from None


def _check_tensors_and_ops(model: ModelProto) -> None:
    functions = {(function.domain, function.name, function.overload): function for function in model.functions}
    for proto in walk_messages(model):
        if isinstance(proto, TensorProto):
            if proto.external_data or proto.data_location != TensorProto.DEFAULT:
                raise ConfigError(
                    f"tensor {proto.name!r} of the model is external data, which would be read from the node's disk; "
                    "push the model where the package onnx is installed, or export it as one file (torch.onnx.export: "
                    "external_data=False)"
                )
            _checked_element_count(proto.name, proto.dims)
        elif isinstance(proto, SparseTensorProto):
            _checked_element_count(proto.values.name, proto.dims)
        elif isinstance(proto, FunctionProto):
            if not proto.domain or str(proto.domain).startswith(_RUNTIME_DOMAINS):
                raise ConfigError(
                    f"the model defines {proto.name!r} in the reserved domain {proto.domain!r}; "
                    "export it with its functions inlined"
                )
        elif isinstance(proto, NodeProto) and (proto.domain, proto.op_type, proto.overload) not in functions:
            if proto.domain not in _DOMAINS or not onnx.defs.has(proto.op_type, _DOMAINS[proto.domain]):
                raise ConfigError(
                    f"the model has the custom operator {proto.op_type!r} of domain {proto.domain!r}; "
                    "only those of standard ONNX may run"
                )
            if proto.op_type in _RANDOM_OPS:
                raise ConfigError(
                    f"the model draws random numbers ({proto.op_type}), but a repeated request must get the same answer"
                )
    for count, _ in enumerate(_expand_function_calls(model.graph.node, functions, 0)):
        if count == MAX_GRAPH_NODES:
            raise ConfigError(f"the model has more than {MAX_GRAPH_NODES} operators")


def _expand_function_calls(
    nodes: Iterable[NodeProto], functions: Mapping[tuple[str, str, str], FunctionProto], depth: int
) -> Iterator[NodeProto]:
    if depth > MAX_CALL_DEPTH:
        raise ConfigError(f"the model's functions call each other more than {MAX_CALL_DEPTH} deep")
    for node in all_nodes(nodes):
        yield node
        if (function := functions.get((node.domain, node.op_type, node.overload))) is not None:
            yield from _expand_function_calls(function.node, functions, depth + 1)


class _MaskTracker:
    """Tracks the tensors that a mask has selected (selections), and values derived from their sizes (counts).

    A count may decide other sizes as long as the largest selection gives the largest sizes, because the worst-case test
    run then bounds the cost.
    """

    def __init__(self) -> None:
        self._selected: set[str] = set()
        self._counts: set[str] = set()

    def loses_bound(self, node: NodeProto, is_mask: bool) -> bool:
        """Track the next node, and return whether the worst-case run no longer bounds the values of its outputs.

        That is so if it reads a selection or a count, except to take a size or to pass a count on monotonically.
        `is_mask` says that the node itself selects by a request's values.
        """
        input_names = names_read(node)
        reads_selection = not self._selected.isdisjoint(input_names)
        reads_count = not self._counts.isdisjoint(input_names)
        passes_through = node.op_type in _PASS_THROUGH_OPS and self._counts.isdisjoint(node.input[1:])
        if node.op_type in ("Shape", "Size"):
            if reads_selection:
                self._counts.update(node.output)
            return False
        if reads_count and not reads_selection and (passes_through or node.op_type in _MONOTONIC_OPS):
            self._counts.update(node.output)
            return False
        if is_mask or reads_selection or reads_count:
            self._selected.update(name for name in node.output if name)
        return reads_selection or reads_count

    def read_in_subgraphs(self, node: NodeProto) -> set[str]:
        """Return the selections and counts that a branch or a loop reads. They are not tracked inside it."""
        return names_read(node) & (self._selected | self._counts) if any(subgraphs(node)) else set()


def _check_data_flow(
    graph: GraphProto,
    request_dependent: set[str],
    constants: Mapping[str, TensorProto],
    final_outputs: Collection[str] = (),
    mask_tracker: _MaskTracker | None = None,
) -> set[str]:
    """Refuse sizes, branches and loops that depend on a request's values.

    This is a taint analysis. `request_dependent` names the tensors that depend on those values, and is extended in
    place and returned. `final_outputs` are the model's outputs that no operator reads. `mask_tracker` is None inside a
    branch or a loop, where nothing may select by a mask.
    """
    constants = {**constants, **{tensor.name: tensor for tensor in graph.initializer}}
    for node in graph.node:
        if node.op_type == "Constant":
            constants.update((node.output[0], attribute.t) for attribute in node.attribute if attribute.name == "value")
        size_deciding_positions = _SIZE_DECIDING_INPUTS.get(node.op_type, slice(0))
        size_deciding = request_dependent.intersection(node.input[size_deciding_positions])
        depends_on_request = node.op_type not in ("Shape", "Size") and not request_dependent.isdisjoint(node.input)
        if mask_tracker is not None:
            is_mask = bool(size_deciding) and node.op_type in MASK_INPUT_INDEX
            depends_on_request |= mask_tracker.loses_bound(node, is_mask)
            size_deciding = set() if is_mask else size_deciding | mask_tracker.read_in_subgraphs(node)
        is_loop = node.op_type == "Loop"
        if is_loop and not _is_valid_bound(constants.get(node.input[0])):
            raise ConfigError(f"the model has a loop without a constant bound of at most {MAX_ITERATIONS} iterations")
        if node.op_type == "NonMaxSuppression" and depends_on_request:
            _check_non_max_suppression(node, constants, final_outputs)
        for body in subgraphs(node):
            # A loop body's first two inputs, the counter and the condition, do not depend on the request.
            body_inputs = body.input[2:] if is_loop else body.input
            request_dependent.update(info.name for info in body_inputs)
            _check_data_flow(body, request_dependent, constants)
            depends_on_request |= any(info.name in request_dependent for info in body.output)
            if is_loop:
                continue_condition = body.output[0].name
                size_deciding |= request_dependent & {continue_condition}
        if size_deciding:
            raise ConfigError(
                f"the values of a request decide how much the model's operator {node.op_type} computes, "
                "so a trial cannot show its cost; export the model without that step"
            )
        # Dropout may be random, so its outputs are as unpredictable as a request's values.
        if depends_on_request or node.op_type == "Dropout":
            request_dependent.update(name for name in node.output if name)
    return request_dependent


def _is_valid_bound(count: TensorProto | None) -> bool:
    return count is not None and bool(numpy_helper.to_array(count).max() <= MAX_ITERATIONS)


def _check_non_max_suppression(
    node: NodeProto, constants: Mapping[str, TensorProto], final_outputs: Collection[str]
) -> None:
    if len(node.input) < 3 or not _is_valid_bound(constants.get(node.input[2])):
        raise ConfigError(
            f"the model's NonMaxSuppression needs a constant max_output_boxes_per_class of at most {MAX_ITERATIONS}, "
            "unless it is pushed as a detector, with --boxes FORM"
        )
    if node.output[0] not in final_outputs:
        raise ConfigError(
            "the values of a request decide how many boxes NonMaxSuppression selects, "
            "so a trial cannot show what the steps after it cost; push a detector with --boxes FORM, "
            "or end the model with the selected indices"
        )


def clear_weights(model: ModelProto) -> ModelProto:
    """Drop the values of large tensors that can be neither shapes nor labels, and return a copy that is that small."""
    for tensor in model.graph.initializer:
        if (
            tensor.dims[1:]
            and prod(tensor.dims) > 1024
            and tensor.data_type not in (TensorProto.INT64, TensorProto.INT32)
        ):
            tensor.ClearField("raw_data")
    return ModelProto.FromString(model.SerializeToString())


def _measure_sizes(model: ModelProto, request_dependent: set[str]) -> tuple[int, int]:
    """Return the two sizes that `screen_model` reports. This clears the model's large weights in place."""
    model = clear_weights(model)  # shape inference copies the model
    constant_bytes = sum(
        prod(each.dims) * helper.tensor_dtype_to_np_dtype(each.data_type).itemsize for each in model.graph.initializer
    )
    del model.graph.value_info[:]
    for info in required_inputs(model.graph):
        for dim in axes_of(info)[:1]:
            dim.dim_value = max(dim.dim_value, 1)
    try:
        graph = onnx.shape_inference.infer_shapes(model, data_prop=True).graph
    except onnx.shape_inference.InferenceError:  # onnx cannot follow every computation of a shape
        graph = onnx.shape_inference.infer_shapes(model).graph
    sizes = {}
    for scope in (graph, *(body for node in all_nodes(graph.node) for body in subgraphs(node))):
        for info in (*required_inputs(scope), *scope.value_info, *scope.output):
            if element_type := type_of(info):
                element_count = _checked_element_count(info.name, [max(length, 1) for length in lengths_of(info)])
                sizes[info.name] = element_count * helper.tensor_dtype_to_np_dtype(element_type).itemsize
    constant_bytes += sum(size for name, size in sizes.items() if name not in request_dependent)
    activation_sizes = {name: size for name, size in sizes.items() if name in request_dependent}
    return constant_bytes, peak_live_bytes(graph, activation_sizes)


def _checked_element_count(name: str, dims: Iterable[int]) -> int:
    shape = list(dims)
    if len(shape) > 32 or min(shape, default=0) < 0 or prod(max(length, 1) for length in shape) > MAX_TENSOR_ELEMENTS:
        raise ConfigError(
            f"tensor {name!r} of the model has shape {shape[:33]}; allowed are 32 axes and {MAX_TENSOR_ELEMENTS} values"
        )
    return prod(shape)
