"""Cuts a finished ONNX file into blocks, which give its outputs when they run one after the other (ADR 110).

Each block is a model of its own. It takes all tensors that cross the cut before it, and gives all that cross the next.
The cuts are tested by running the blocks on random inputs, one block at a time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import accumulate, pairwise
from math import inf, prod
from typing import Any, Final

import msgspec
import numpy as np
from msgspec.structs import replace
from onnx import GraphProto, ModelProto, TensorProto, ValueInfoProto, helper, shape_inference

from fog_common.errors import ConfigError
from fog_common.files.store import stored_file
from fog_common.wire.serving.deployment import CrossingTensor, CutPoint, Cutting, Export, TensorSpec
from fog_common.wire.text import printable
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_learning.models.pretrained.graph_parts import without_weights
from fog_learning.serving.export.cut_points import DataFlow
from fog_learning.serving.export.graph import (
    axes_of,
    lengths_of,
    model_bytes,
    required_inputs,
    restore_weights,
    type_of,
)
from fog_learning.serving.export.memory import estimate_session_memory, peak_live_bytes
from fog_learning.serving.export.probe import PROBE_LENGTHS, ProbeSession, has_independent_rows, random_inputs
from fog_learning.serving.inference.arrays import DATATYPES
from fog_learning.serving.inference.baseline_feed import baseline_feed
from fog_learning.serving.inference.checks import DTYPES, has_varying_cost
from fog_learning.serving.inference.input_review import TRAINING_TABLE_KEY
from fog_learning.serving.inference.onnx_sessions import runtime_session
from fog_learning.serving.inference.session import Feed

TOLERANCE: Final = 4e-6
"""If the blocks differ by more from the whole file, only the cuts that change no bit are kept."""
RELATIVE_TOLERANCE: Final = 1e-5
"""Those must then give the whole file's outputs within this share of the largest value."""
MIN_DIVIDED_BYTES: Final = 4_000_000
"""A block that has a name is cut further only from this size on."""
MAX_STEPS: Final = 20_000
"""Cutting so many operators takes about 4 s. More could exceed the check's limit, which would refuse the whole file."""
MAX_TRIAL_PARTS: Final = 128
"""The tensors are observed in at most so many parts of the graph. Small parts save memory, but each takes time."""
MAX_SHAPE_VALUES: Final = 32
"""A tensor of so few integers may be a shape, which a node cannot make up for its self-test."""


def cut_into_blocks(export: Export, content: bytes, names: Mapping[str, str]) -> tuple[Export, dict[str, bytes]]:
    """Return the export with its blocks, and their files by digest. A model that cannot be cut gets a reason.

    `content` is the checked file `export.whole`. `names` has the output tensor of each block that the model's author
    has named, in order.
    """
    export = replace(export, cutting=Cutting())
    try:
        cut_export, contents = _Cutter(export, content).cut(names)
        return msgspec.json.decode(msgspec.json.encode(cut_export), type=Export), contents  # it checks the limits
    except Exception as error:  # the file has passed its check, so whatever is odd about it, it is served whole
        return replace(export, cutting=Cutting(printable(str(error) or type(error).__name__, 300))), {}


class _Cutter:
    def __init__(self, export: Export, content: bytes) -> None:
        self._export, self._content = export, content
        self._model = ModelProto.FromString(without_weights(memoryview(content), "", 0))
        graph = self._model.graph
        # Only a baseline is given the inputs that have defaults.
        self.flow = DataFlow(graph, list(graph.input) if export.signature.baselines else required_inputs(graph))
        self._end = len(self.flow.steps)
        self._infos: dict[str, ValueInfoProto] = {}
        """The type and shape of each tensor, as far as they are certain."""
        self._constant_sizes: dict[str, int] = {}

    def cut(self, names: Mapping[str, str]) -> tuple[Export, dict[str, bytes]]:
        signature, flow = self._export.signature, self.flow
        if len(names) < 2 and len(flow.layers) < 2:
            raise ConfigError("it has fewer than two layers with weights outside loops and branches")
        if self._end > MAX_STEPS:
            raise ConfigError(f"it has more than {MAX_STEPS} operators")
        whole = ProbeSession(self._content)
        trials: list[tuple[Feed, Feed]] = []
        dtypes, length = whole.dtypes, signature.trial_length
        for rows, each_length in ((1, length), (2, PROBE_LENGTHS[length]), (2, length)):
            with suppress(ConfigError):
                if len(trials) < 2:
                    values = random_inputs(whole, rows, 0, each_length)
                    feed = {name: np.asarray(values[name], dtype) for name, dtype in dtypes.items()}
                    feed = baseline_feed(signature, feed) if signature.baselines else feed
                    whole.dtypes = {name: array.dtype for name, array in feed.items()}
                    trials.append(
                        (feed, dict(zip((spec.name for spec in whole.outputs), whole.run(feed), strict=True)))
                    )
        has_rows = not signature.batches and all(spec.shape[:1] == (-1,) for spec in signature.inputs)
        if has_rows and has_independent_rows(whole, PROBE_LENGTHS[length]):
            self._export = replace(self._export, cutting=Cutting(independent_rows=True))
        del whole
        tensors = self._describe_tensors([feed for feed, _ in trials])
        sizes = {
            name: prod(each.shape) * np.dtype(DTYPES[each.spec.datatype]).itemsize for name, each in tensors.items()
        }
        constants = {
            name: (type_of(info), tuple(lengths_of(info)))
            for name, info in self._infos.items()
            if name not in tensors and type_of(info)
        } | {tensor.name: (tensor.data_type, tuple(tensor.dims)) for tensor in flow.graph.initializer}
        shapes = {name: shape for name, (_, shape) in constants.items()}
        self._constant_sizes = {
            name: prod(shape) * helper.tensor_dtype_to_np_dtype(datatype).itemsize
            for name, (datatype, shape) in constants.items()
        }
        flops = flow.cumulative_flops(shapes | {name: each.shape for name, each in tensors.items()})
        weight_bytes = list(accumulate((self._constant_bytes(at, at + 1) for at in range(self._end)), initial=0))
        work = [
            (a / max(1, flops[-1]) + b / max(1, weight_bytes[-1])) / 2 for a, b in zip(flops, weight_bytes, strict=True)
        ]
        *inner_names, (last_name, _) = names.items() or [("all", "")]
        named = {flow.position_after(tensor): name for name, tensor in reversed(inner_names)}
        named = {
            at: name for at, name in named.items() if 0 < at < self._end and tensors.keys() >= {*flow.crossing(at)}
        }
        found = flow.good_positions(dict.fromkeys(self._names(0, self._end), inf) | sizes, work)
        positions = [
            position
            for start, end in pairwise(sorted({0, *named, self._end}))
            for position in (*(each for each in found if start < each < end), end)
            if position == end or not named or weight_bytes[end] - weight_bytes[start] >= MIN_DIVIDED_BYTES
        ]
        if len(positions) < 2:
            raise ConfigError("its layers are joined by too many tensors, or by sequences")
        if not self._matches(positions, trials, 0.0):
            positions = self._exact_positions(positions, trials[0][0])
            if len(positions) < 2 or not self._matches(positions, trials, RELATIVE_TOLERANCE):
                raise ConfigError("its blocks would give other answers than the whole file")
        blocks, borders, contents = {}, {}, {}
        block_names = _block_names(positions, {**named, self._end: last_name})
        for name, (start, end) in zip(block_names, pairwise([0, *positions]), strict=True):
            content = self._block(start, end)
            blocks[name] = stored_file(content)
            contents[blocks[name].digest] = content
            steps = GraphProto(node=flow.steps[start:end])
            live = {name: sizes.get(name, 0) for name in (*flow.crossing(start), *self._names(start, end))}
            constant_bytes = self._constant_bytes(start, end)
            memory = estimate_session_memory(content, constant_bytes, peak_live_bytes(steps, live), signature)
            borders[name] = CutPoint(signature.outputs[0], float(flops[end] - flops[start]), memory=memory)
            if end < self._end:
                crossing = sorted(flow.crossing(end), key=lambda tensor: -sizes[tensor])
                borders[name] = replace(
                    borders[name], tensor=tensors[crossing[0]].spec, crossing=tuple(map(tensors.__getitem__, crossing))
                )
        export = replace(self._export, blocks=blocks, borders=borders, flops=self._export.flops or float(flops[-1]))
        return export, contents

    def _describe_tensors(self, feeds: Sequence[Feed]) -> dict[str, CrossingTensor]:
        """Return the tensors that can travel, and complete `_infos` with what the trials show."""
        observed = [dict(self._observe(feed)) for feed in feeds]
        graph = self._model.graph
        with suppress(shape_inference.InferenceError):
            graph = shape_inference.infer_shapes(self._model, data_prop=True).graph
        self._infos = {info.name: info for info in (*graph.value_info, *graph.input)}
        # Otherwise an axis that was the same in all trials may still differ in a request.
        trusts_trials = not has_varying_cost(self._export.signature)
        tensors = {}
        for name, (dtype, shape, values) in observed[0].items():
            other_shape = observed[-1][name][1]
            if len(name) > 128 or len(shape) != len(other_shape) or DATATYPES.get(dtype, "BYTES") == "BYTES":
                continue
            axes = axes_of(self._infos[name]) if name in self._infos else ()
            declared = [axis.dim_value or axis.dim_param or None for axis in axes]
            lengths: list[int | str | None] = []
            for axis, (first, second) in enumerate(zip(shape, other_shape, strict=True)):
                known = declared[axis] if len(declared) == len(shape) else None
                is_fixed = first == second and (trusts_trials or known == first)
                lengths.append(first if is_fixed else known if isinstance(known, str) else None)
            self._infos[name] = helper.make_tensor_value_info(name, helper.np_dtype_to_tensor_dtype(dtype), lengths)
            spec = TensorSpec(name, DATATYPES[dtype], tuple(size if isinstance(size, int) else -1 for size in lengths))
            kind: Any = "input" if name in self.flow.raw else "activation" if name in self.flow.activations else "other"
            tensors[name] = CrossingTensor(spec, shape, kind, values)
        return tensors

    def _observe(self, feed: Feed) -> Iterator[tuple[str, tuple[np.dtype[Any], tuple[int, ...], tuple[int, ...]]]]:
        """Yield each tensor's type, its shape and, for a few integers, its values. It runs part by part."""
        start, stride = 0, len(self.flow.layers) // MAX_TRIAL_PARTS + 1
        for end in (*self.flow.layers[stride::stride], self._end):
            inputs = [
                helper.make_tensor_value_info(name, helper.np_dtype_to_tensor_dtype(array.dtype), None)
                for name, array in feed.items()
            ]
            outputs = [ValueInfoProto(name=name) for name in self._names(start, end)]
            values = feed | _run(self._write(start, end, inputs, outputs), feed)
            values = {name: value for name, value in values.items() if isinstance(value, np.ndarray)}
            for name, array in values.items():
                is_shape = array.dtype.kind == "i" and array.size <= MAX_SHAPE_VALUES
                numbers = array.astype(np.int64).clip(-MAX_SAFE_INTEGER, MAX_SAFE_INTEGER).flat if is_shape else ()
                yield name, (array.dtype, array.shape, tuple(map(int, numbers)))
            if values.keys() >= {*self.flow.crossing(end)}:
                start, feed = end, {name: values[name] for name in self.flow.crossing(end)}

    def _names(self, start: int, end: int) -> list[str]:
        """Return what these steps make, and the inputs if they begin the model."""
        made = [name for node in self.flow.steps[start:end] for name in node.output if name]
        return made if start else [*self.flow.crossing(0), *made]

    def _constant_bytes(self, start: int, end: int) -> int:
        """Return the size of the constants that these steps need, with those that are computed from others."""
        _, needed = self.flow.constants_for(self.flow.steps[start:end], ())
        return sum(self._constant_sizes.get(name, 0) for name in needed)

    def _matches(self, positions: Sequence[int], trials: Sequence[tuple[Feed, Feed]], share: float) -> bool:
        feeds = [feed for feed, _ in trials]
        for start, end in pairwise([0, *positions]):
            block = self._block(start, end)
            feeds = [_run(block, feed) for feed in feeds]
        return all(
            _are_close(feed, expected, TOLERANCE, share) for feed, (_, expected) in zip(feeds, trials, strict=True)
        )

    def _exact_positions(self, positions: Sequence[int], feed: Feed) -> list[int]:
        """Drop the cuts that change any bit, as those do that part two operators which the runtime would fuse."""
        kept = [0]
        values = _run(self._block(0, positions[0]), feed)
        for position, end in pairwise(positions):
            joined = _run(self._block(kept[-1], end), feed)
            if _are_close(_run(self._block(position, end), values), joined):
                kept.append(position)
                feed = values
            values = joined
        return [*kept[1:], self._end]

    def _block(self, start: int, end: int) -> bytes:
        def at(position: int) -> list[ValueInfoProto]:
            return [self._infos[name] for name in self.flow.crossing(position)]

        outputs = at(end) if end < self._end else self._model.graph.output
        return self._write(start, end, at(start) if start else self.flow.inputs, outputs, self._infos)

    def _write(
        self,
        start: int,
        end: int,
        inputs: Iterable[ValueInfoProto],
        outputs: Sequence[ValueInfoProto],
        infos: Mapping[str, ValueInfoProto] | None = None,
    ) -> bytes:
        model, steps = self._model, self.flow.steps[start:end]
        constant_nodes, needed = self.flow.constants_for(steps, (info.name for info in outputs))
        needed -= {*self.flow.crossing(start)} if start else set()  # only the first block has an input's default
        weights = [tensor for tensor in model.graph.initializer if tensor.name in needed]
        block = ModelProto(
            ir_version=max(model.ir_version, 4),  # before that, weights had to be inputs too
            opset_import=model.opset_import,
            functions=model.functions,
            graph=helper.make_graph([*constant_nodes, *steps], "block", [*inputs], outputs, weights),
        )
        for info in block.graph.input if start and infos else ():
            _keep_residual_fused(block.graph, info, f"{info.name}/{start}")
        declared = {info.name for info in model.graph.value_info} - {info.name for info in outputs}
        made = (name for node in steps for name in node.output)
        block.graph.value_info.extend(infos[name] for name in made if infos and name in declared)
        if not start:  # the node that takes the requests needs these
            block.metadata_props.extend(
                prop for prop in model.metadata_props if prop.key in ("tokenizer", TRAINING_TABLE_KEY)
            )
        restore_weights(block.graph, self._content)
        return model_bytes(block)


def _keep_residual_fused(graph: GraphProto, info: ValueInfoProto, copy_name: str) -> None:
    """The runtime fuses a residual sum into its convolution, which rounds differently, only if no term is an input.

    Pooling single pixels changes no value, and makes the block compute the same bits as the whole file.
    """
    readers = [node for node in graph.node if info.name in node.input and node.op_type in ("Conv", "Add")]
    if len({node.op_type for node in readers}) == 2 and type_of(info) == TensorProto.FLOAT and len(axes_of(info)) == 4:
        for node in readers:
            node.input[:] = [copy_name if name == info.name else name for name in node.input]
        graph.node.insert(0, helper.make_node("AveragePool", [info.name], [copy_name], kernel_shape=[1, 1]))


def _block_names(positions: Sequence[int], named: Mapping[int, str]) -> list[str]:
    """The parts of a named block get numbers, apart from the last, so that a cut after it stays where it was."""
    names: list[str] = []
    for start, end in pairwise(sorted({0, *named})):
        parts = range(1, sum(start < position <= end for position in positions) + (end not in positions))
        names += [*(f"{named[end][:120]}-{number}" for number in parts), *[named[end]] * (end in positions)]
    # The names may come from a node.
    if len(named) > 1 and len({*names}) == len(names) and all(map(str.isprintable, names)):
        return names
    return [f"b{number}" for number in range(1, len(positions) + 1)]


def _run(block: bytes, feed: Feed) -> Feed:
    try:
        session = runtime_session(block)
        return {info.name: value for info, value in zip(session.get_outputs(), session.run(None, feed), strict=True)}
    except Exception as error:  # onnxruntime's exceptions have no common base class
        raise ConfigError(f"a block does not run: {error}") from None


def _are_close(actual: Feed, expected: Feed, difference: float = 0.0, share: float = 0.0) -> bool:
    def is_close(one: Any, other: Any) -> bool:
        if one.shape != other.shape or other.dtype.kind != "f":
            return np.array_equal(one, other)
        largest = np.abs(other[np.isfinite(other)]).max(initial=0)
        return np.allclose(one, other, 0, difference + share * largest, equal_nan=True)

    return all(is_close(actual[name], array) for name, array in expected.items())
