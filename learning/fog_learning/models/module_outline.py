"""Records which tensors flow between the blocks of a custom module, and so what would cross each cut. Imports torch.

Only shapes are recorded, so the module's weights need no values. A *value* is a tensor between blocks that depends on
the examples or on a parameter. Every node can compute all other tensors by itself, such as positions or a causal mask.

A call between two blocks belongs to the first. One that uses only the examples belongs to the first block of all, so
that a mask which `forward` derives late is still computed where the examples are.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import takewhile
from math import nan, prod
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils._pytree import TreeSpec, tree_flatten, tree_map_only

from fog_learning.models.call_interception import VALUE_READS, Arguments, CallInterceptor, operands, tensors_in
from fog_learning.models.layers import Shape
from fog_learning.models.module_blocks import probe_examples, trial_run
from fog_learning.models.module_effects import named_tensors, uncuttable, undone_changes

RECORDED_BATCH_SIZE: Final = 2
INPUT: Final = 0
"""The number of the value that `forward` is given."""


@dataclass(frozen=True, slots=True)
class Value:
    shape: Shape
    """Its shape for a batch of RECORDED_BATCH_SIZE."""
    dtype: torch.dtype
    block: int
    """The index of the block to which the call that makes it belongs."""
    is_learned: bool
    """Whether it depends on a parameter."""
    is_sample: bool
    """Whether it holds values of the examples that no block has seen. A mask does not count."""
    growth: Shape = ()
    """By how much each axis grows with one more example."""

    def shape_for(self, batch_size: int) -> Shape:
        extra = batch_size - RECORDED_BATCH_SIZE
        return tuple(size + step * extra if step else size for size, step in zip(self.shape, self.growth, strict=True))

    @property
    def batch_axis(self) -> int | None:
        """The one axis that has an entry for each example, if there is such."""
        axes = [axis for axis, step in enumerate(self.growth) if step]
        return axes[0] if len(axes) == 1 and (self.growth[axes[0]], self.shape_for(1)[axes[0]]) == (1, 1) else None

    @property
    def example_shape(self) -> Shape:
        return tuple(size for size, step in zip(self.shape, self.growth, strict=True) if not step)

    @property
    def has_gradient(self) -> bool:
        return self.is_learned and self.dtype.is_floating_point


class NewValue(NamedTuple):
    number: int


class Operand(NamedTuple):
    position: int


@dataclass(frozen=True, slots=True)
class Call:
    """A call that uses a value, a parameter or a statistic."""

    name: str
    block: int
    inputs: tuple[int, ...]
    """The numbers of the values that it uses."""
    tensor_names: frozenset[str]
    """The module's parameters and buffers that it uses."""
    results: tuple[Any, ...]
    """The leaves of what it returns, with a NewValue or an Operand for each tensor."""
    structure: TreeSpec
    changed_operands: dict[int, int]
    """The new value of each operand that it changes in place, by position."""


@dataclass(slots=True)
class Flow:
    """The calls of `forward` in one mode, training or evaluation."""

    blocks: list[str] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)
    values: list[Value] = field(default_factory=list)
    outputs: tuple[int, ...] = ()
    loose_names: set[str] = field(default_factory=set)
    """The parameters and statistics that are used between blocks."""
    assigned: dict[str, int] = field(default_factory=dict)
    """The number of the value that `forward` assigns to a buffer between blocks, by the buffer's name."""

    def is_learned(self, call: Call) -> bool:
        return bool(call.tensor_names) or any(self.values[number].is_learned for number in call.inputs)

    def tensor_names(self, first: int, last: int) -> frozenset[str]:
        assigned = [name for name, number in self.assigned.items() if first <= self.values[number].block < last]
        return frozenset(assigned).union(*(call.tensor_names for call in self.calls if first <= call.block < last))

    def crossing(self, cut: int) -> dict[int, Value]:
        """Return, by number, the values that are made before the block `cut` and used from it on, in order of use."""
        used = [*(number for call in self.calls if call.block >= cut for number in call.inputs), *self.outputs]
        return {number: self.values[number] for number in used if self.values[number].block < cut}


@dataclass(frozen=True, slots=True)
class ModuleOutline:
    input_shape: Shape
    training: Flow
    evaluation: Flow
    trained: frozenset[str]
    """The parameters that get gradients. Here as elsewhere in the outline, a tensor is known by its first name."""
    statistics: frozenset[str]
    """The buffers of the `state_dict` that training changes, such as the running means of BatchNorm."""
    mixing: tuple[str, ...]
    """For each block, a layer that mixes the rows of a batch in training or keeps statistics, or ''."""
    inner_cuts: tuple[str, ...]
    """For each block, the last of its layers with weights that is defined before that one, or ''."""

    @property
    def blocks(self) -> tuple[str, ...]:
        return tuple(self.training.blocks)

    def tensor_names(self, first: int, last: int) -> frozenset[str]:
        """Return the parameters and buffers that the blocks `first` to `last - 1` use."""
        return self.training.tensor_names(first, last) | self.evaluation.tensor_names(first, last)

    def shared_names(self, cut: int) -> frozenset[str]:
        """Return the tensors that are used on both sides of a cut."""
        return self.tensor_names(0, cut) & self.tensor_names(cut, len(self.blocks))

    def shape_before(self, cut: int) -> Shape:
        """Return the shape in which one example enters the block `cut`, or leaves the module behind the last block.

        Several values travel as one vector.
        """
        values = list(self.training.crossing(cut).values()) if cut else [self.training.values[INPUT]]
        if len(values) == 1:
            return values[0].example_shape
        return (sum(prod(value.example_shape) for value in values),)


def outline_module(module: nn.Module, input_shape: Shape, blocks: Collection[str]) -> ModuleOutline:
    """Record the module's flow between those of `blocks` that it calls. The module stays as it was.

    Raises:
        ConfigError: The module fails, or no cut of it can work.
    """
    changed: set[str] = set()

    def record(training: bool, statistics: Collection[str] = ()) -> Flow:
        with undone_changes(module, changed):
            return _record_flow(module.train(training), input_shape, blocks, statistics)

    def rows_with_nan(filler: float) -> set[int]:
        probe = _RowProbe(module, blocks, training, filler)
        with undone_changes(module, changed), suppress(Exception), trial_run(input_shape):
            module.train()
            probe.record(torch.cat([probe_examples(module, input_shape, 1)] * (RECORDED_BATCH_SIZE + 1)))
        return probe.with_nan

    evaluation, training = record(False), record(True)
    if training.blocks != evaluation.blocks:
        name = min(set(training.blocks) ^ set(evaluation.blocks), default=training.blocks[0])
        raise uncuttable(f"forward uses its blocks differently in training and in evaluation ({name})", "change that")
    if mixed := rows_with_nan(nan):
        mixed -= rows_with_nan(1.0)  # weights without values can give NaN too
    mixing = {training.values[number].block: training.blocks[training.values[number].block] for number in mixed}
    if not all(name.startswith(tuple(f"{block}." for block in training.blocks)) for name in changed):
        evaluation, training = record(False, changed.copy()), record(True, changed.copy())
    if unowned := changed - training.tensor_names(0, len(training.blocks)):
        raise uncuttable(f"forward changes {min(unowned)}, which no block uses", "move that buffer into a layer")
    layers = {name.rpartition(".")[0] for name in changed}
    stored = module.state_dict().keys()
    statistics = [name for name, _ in module.named_buffers() if name in stored and name.rpartition(".")[0] in layers]
    for index in range(len(training.blocks)):
        if name := next(filter(training.tensor_names(index, index + 1).__contains__, statistics), ""):
            mixing[index] = name.rpartition(".")[0] or name
        elif index in mixing:
            named = module.get_submodule(mixing[index]).named_modules(prefix=mixing[index])
            mixing[index] = next((name for name, layer in named if isinstance(layer, _BatchNorm)), mixing[index])
    trained = frozenset(name for name, parameter in module.named_parameters() if parameter.requires_grad)
    by_block = tuple(mixing.get(index, "") for index in range(len(training.blocks)))
    inner_cuts = tuple(map(partial(_layer_before, module), training.blocks, by_block))
    return ModuleOutline(tuple(input_shape), training, evaluation, trained, frozenset(statistics), by_block, inner_cuts)


def _layer_before(module: nn.Module, block: str, layer: str) -> str:
    named = module.get_submodule(block).named_modules(prefix=block) if layer.startswith(f"{block}.") else ()
    earlier = takewhile(lambda each: each[0] != layer, named)
    return ["", *(name for name, each in earlier if list(each.parameters()) and not list(each.children()))][-1]


def _record_flow(module: nn.Module, input_shape: Shape, blocks: Collection[str], statistics: Collection[str]) -> Flow:
    """Record two batch sizes, to see how each value grows. One example is repeated, as shapes may depend on it."""
    example = probe_examples(module, input_shape, 1)
    with trial_run(input_shape):
        flow, larger = (
            _Recorder(module, blocks, statistics).record(torch.cat([example] * size))
            for size in (RECORDED_BATCH_SIZE, RECORDED_BATCH_SIZE + 1)
        )
    calls, larger_calls = ([call.name for call in each.calls] for each in (flow, larger))
    ranks, larger_ranks = ([len(value.shape) for value in each.values] for each in (flow, larger))
    if calls != larger_calls or ranks != larger_ranks:
        index = next((i for i, pair in enumerate(zip(calls, larger_calls, strict=False)) if len(set(pair)) > 1), -1)
        raise uncuttable(
            f"after {flow.blocks[flow.calls[index].block] if flow.blocks else 'its start'}, "
            "forward does not make the same calls for every batch",
            "let it loop over no examples and skip no layers at random",
        )
    flow.values = [
        replace(value, growth=tuple(more - size for size, more in zip(value.shape, other.shape, strict=True)))
        for value, other in zip(flow.values, larger.values, strict=True)
    ]
    return flow


class _Recorder(CallInterceptor):
    def __init__(self, module: nn.Module, blocks: Collection[str], statistics: Collection[str] = ()) -> None:
        super().__init__()
        self._statistics = frozenset(statistics)
        self._module = module
        self._blocks = {name: module.get_submodule(name) for name in blocks}
        self._flow = Flow()
        self._names = {id(tensor): name for name, tensor in named_tensors(module).items()}
        self._parameter_names = {id(tensor): name for name, tensor in module.named_parameters()}
        self._buffers_behind = {id(tensor): frozenset([name]) for name, tensor in module.named_buffers()}
        """The buffers from which each tensor that is no value was computed."""
        self._numbers: dict[int, int] = {}
        self._alive: list[Tensor] = []
        """The tensors in these tables, whose ids must not be used again."""
        self._next_block_start: int | None = None
        """The call at which `forward` has entered a submodule with blocks. A cut before its first block lies there."""
        self._has_read_values = False

    def record(self, x: Tensor) -> Flow:
        def on_entry(*_: Any) -> None:
            if self._next_block_start is None and not self._is_inside_block:
                self._next_block_start = len(self._flow.calls)

        self._add_value(x, 0, is_learned=False, is_sample=True)
        hooks = [
            submodule.register_forward_pre_hook(on_entry)
            for name, submodule in self._module.named_modules()
            if any(block.startswith(f"{name}.") for block in self._blocks)
        ]
        try:
            output = self.run(self._module, self._blocks, x)
        finally:
            for hook in hooks:
                hook.remove()
        numbers = {tensor.data_ptr(): self._numbers.get(id(tensor)) for tensor in self._alive if self._statistics}
        for name, buffer in self._module.named_buffers():
            if name in self._statistics and (number := numbers.get(buffer.data_ptr())) is not None:
                self._flow.assigned[name] = number
        self._flow.outputs = self._value_numbers(tensors_in(output))
        return self._flow

    def on_call(self, name: str, is_block: bool, function: Callable[..., Any], arguments: Arguments) -> Any:
        tensors = operands(name, is_block, arguments)
        inputs = self._value_numbers(tensors)
        parameters = {self._parameter_names[id(tensor)] for tensor in tensors if id(tensor) in self._parameter_names}
        buffers = frozenset().union(*(self._buffers_behind.get(id(tensor), ()) for tensor in tensors))
        versions = [tensor._version for tensor in tensors]
        result = function(*arguments[0], **arguments[1])
        changed = [position for position, tensor in enumerate(tensors) if tensor._version != versions[position]]
        if not (is_block or changed or tensors_in(result) or name in VALUE_READS):
            return result  # it asks for a shape or the like
        self._flow.loose_names |= (loose_names := parameters | (buffers & self._statistics))
        if not (is_block or inputs or loose_names):
            self._alive += tensors_in(result)
            self._buffers_behind.update((id(tensor), buffers) for tensor in tensors_in(result))
            return result
        if is_block:
            self._begin_block(name)
            block = self._blocks[name]
            own = named_tensors(block).items()
            parameters |= {self._names.get(id(tensor), f"{name}.{key}") for key, tensor in own}
        self._has_read_values |= name in VALUE_READS and not is_block
        used = [self._flow.values[number] for number in inputs]
        is_learned = bool(parameters) or any(value.is_learned for value in used)
        uses_only_samples = not is_learned and any(value.is_sample for value in used)
        moves_to_front = uses_only_samples and not self._has_read_values and not any(value.block for value in used)
        index = 0 if moves_to_front else max(0, len(self._flow.blocks) - 1)

        def add(tensor: Tensor) -> int:
            return self._add_value(tensor, index, is_learned, uses_only_samples and tensor.dtype != torch.bool)

        changed_operands = {position: add(tensors[position]) for position in changed}
        positions = {id(tensor): position for position, tensor in enumerate(tensors)}
        leaves, structure = tree_flatten(result)
        for at, leaf in enumerate(leaves):
            if isinstance(leaf, Tensor):
                leaves[at] = Operand(positions[id(leaf)]) if id(leaf) in positions else NewValue(add(leaf))
        self._flow.calls.append(
            Call(name, index, inputs, buffers | parameters, tuple(leaves), structure, changed_operands)
        )
        return result

    def _begin_block(self, name: str) -> None:
        flow, start, self._next_block_start = self._flow, self._next_block_start, None
        if name in flow.blocks:
            return
        flow.blocks.append(name)
        index = len(flow.blocks) - 1
        for at in range(len(flow.calls) if start is None else start, len(flow.calls)):
            call = flow.calls[at]
            made = [leaf.number for leaf in call.results if isinstance(leaf, NewValue)]
            used = [flow.values[number] for number in call.inputs]
            if not call.block and any(value.is_sample for value in used) and not flow.is_learned(call):
                continue
            flow.calls[at] = replace(call, block=index)
            for number in (*made, *call.changed_operands.values()):
                flow.values[number] = replace(flow.values[number], block=index)

    def _value_numbers(self, tensors: list[Tensor]) -> tuple[int, ...]:
        return tuple(self._numbers[id(tensor)] for tensor in tensors if id(tensor) in self._numbers)

    def _add_value(self, tensor: Tensor, block: int, is_learned: bool, is_sample: bool) -> int:
        self._alive.append(tensor)
        self._numbers[id(tensor)] = len(self._flow.values)
        self._flow.values.append(Value(tuple(tensor.shape), tensor.dtype, block, is_learned, is_sample))
        return self._numbers[id(tensor)]


class _RowProbe(_Recorder):
    """Fills the second row of each value with NaN, and notes the values in which that has reached another row.

    NaN times zero is NaN, so this needs no real weights.
    """

    def __init__(self, module: nn.Module, blocks: Collection[str], flow: Flow, filler: float) -> None:
        super().__init__(module, blocks)
        self._known = flow.values
        self._filler = filler
        self._embeddings = [layer for layer in module.modules() if isinstance(layer, nn.Embedding | nn.EmbeddingBag)]
        self.with_nan: set[int] = set()

    def record(self, x: Tensor) -> Flow:
        def fill(layer: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> None:
            if inputs and inputs[0].shape == x.shape:
                output[1] = self._filler

        with ExitStack() as hooks:
            for layer in self._embeddings:
                hooks.enter_context(layer.register_forward_hook(fill))
            return super().record(x)

    def on_call(self, name: str, is_block: bool, function: Callable[..., Any], arguments: Arguments) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            with suppress(Exception):
                return function(*args, **kwargs)
            args, kwargs = tree_map_only(Tensor, lambda tensor: tensor.nan_to_num(0), (args, kwargs))  # it refuses NaN
            return function(*args, **kwargs)

        return super().on_call(name, is_block, call, arguments)

    def _add_value(self, tensor: Tensor, block: int, is_learned: bool, is_sample: bool) -> int:
        number = super()._add_value(tensor, block, is_learned, is_sample)
        axis = self._known[number].batch_axis
        may_be_ids = is_sample and self._embeddings
        if axis is not None and tensor.is_floating_point() and 0 not in tensor.stride() and not may_be_ids:
            rows = tensor.data.movedim(axis, 0)
            if rows[::2].isnan().any():
                self.with_nan.add(number)
            rows.nan_to_num_()[1] = self._filler
        return number
