"""Runs some consecutive blocks of a custom module, by running its own `forward`. Imports torch.

No graph is captured. A call that belongs to another segment is skipped, and answers with placeholders of the recorded
shapes. Where the segment's own calls use a placeholder, they get the tensor that has crossed the cut.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from math import prod
from operator import attrgetter
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only, tree_unflatten

from fog_common.errors import OpError
from fog_learning.models.call_interception import VALUE_READS, Arguments, CallInterceptor, operands, tensors_in
from fog_learning.models.module_blocks import parameter_dtype
from fog_learning.models.module_effects import named_tensors
from fog_learning.models.module_outline import INPUT, Call, Flow, ModuleOutline, NewValue, Operand, Value

_Table = dict[str, Any]
"""A layer's parameters or its buffers."""


class Segment(nn.Module):
    """The blocks `first` to `last - 1` of `module`, whose tensors it holds, each under its first name only.

    It takes and gives one tensor, with the examples along the first axis. If several values cross a cut, such as a skip
    connection or a mask, each example's are concatenated into one vector.
    """

    def __init__(self, module: nn.Module, outline: ModuleOutline, first: int, last: int) -> None:
        super().__init__()
        self._routes = {
            mode: _Route(module, flow, first, last)
            for mode, flow in ((True, outline.training), (False, outline.evaluation))
        }
        own_names, stored_names = outline.tensor_names(first, last), module.state_dict().keys()
        homes: dict[int, tuple[_Table, str]] = {}
        for name, tensor in named_tensors(module).items():
            if name in own_names:
                parent, attribute = self._parent_of(name)
                if isinstance(tensor, nn.Parameter):
                    parent.register_parameter(attribute, tensor)
                    homes[id(tensor)] = parent._parameters, attribute
                else:
                    parent.register_buffer(attribute, tensor, persistent=name in stored_names)
                    homes[id(tensor)] = parent._buffers, attribute
        tables: list[_Table] = [table for layer in module.modules() for table in (layer._parameters, layer._buffers)]
        self._uses = [
            (table, key, *homes[id(tensor)]) for table in tables for key, tensor in table.items() if id(tensor) in homes
        ]
        """Each place at which `module` looks for one of these tensors, and where this segment has it."""
        self.train(module.training)

    def train(self, mode: bool = True) -> Segment:
        super().train(mode)
        self._routes[mode].module.train(mode)  # which may keep some blocks in evaluation mode
        return self

    def forward(self, x: Tensor) -> Tensor:
        """Lend this segment's tensors to the module for one pass, and keep what it assigns to a buffer."""
        swaps = [(table, key, table[key], home, name, home[name]) for table, key, home, name in self._uses]
        for table, key, *_, lent in swaps:
            table[key] = lent
        try:
            return _Pass(self._routes[self.training]).output_for(x)
        finally:
            for table, key, original, home, name, lent in swaps:
                if table[key] is not lent and table[key] is not None:
                    home[name] = table[key].detach()
                table[key] = original

    def _parent_of(self, name: str) -> tuple[nn.Module, str]:
        *path, attribute = name.split(".")
        parent: nn.Module = self
        for part in path:
            if not hasattr(parent, part):
                parent.add_module(part, nn.Module())
            parent = parent.get_submodule(part)
        return parent, attribute


class _Route:
    """What a segment has to do in one mode."""

    def __init__(self, module: nn.Module, flow: Flow, first: int, last: int) -> None:
        self.module = module
        self.flow = flow
        self.dtype = parameter_dtype(module)
        self.blocks = {name: module.get_submodule(name) for name in flow.blocks}
        self.own_blocks = range(first, last)
        self.ends_model = last == len(flow.blocks)
        self.received = flow.crossing(first) if first else {}
        self.sent = {} if self.ends_model else flow.crossing(last)
        self.assigns_buffer = any(flow.values[number].block in self.own_blocks for number in flow.assigned.values())
        # The last segment needs the recorded calls only as far as it skips some. It may then branch as it likes.
        followed = (at for at, call in enumerate(flow.calls) if (call.block in self.own_blocks) != self.ends_model)
        self.calls = flow.calls[: max(followed, default=-1) + 1]


class _SegmentDone(BaseException):
    """Ends `forward`. It is no Exception, because the user's code might catch that."""


class _Pass(CallInterceptor):
    def __init__(self, route: _Route) -> None:
        super().__init__()
        self._route = route
        self._replacements: dict[int, Tensor] = {}
        """The received value for which a placeholder stands, by the placeholder's id."""
        self._values: dict[int, Tensor] = {}
        """The values that cross either end of the segment, by number."""
        self._placeholders: dict[int, Tensor] = {}
        self._tracked = WeakValueDictionary[int, Tensor]()
        """The values and parameters by id. A call that uses none of them was not recorded."""
        # torch.export cannot follow an exception out of a submodule, so there `forward` runs to its end.
        self._may_stop_early = not (route.ends_model or route.assigns_buffer or torch.compiler.is_compiling())
        self._calls = route.calls if self._may_stop_early or route.ends_model else route.flow.calls
        self._position = 0
        self._rng_state: Tensor | None = None

    def output_for(self, x: Tensor) -> Tensor:
        route = self._route
        self._batch_size, self._device = x.shape[0], x.device
        self._track([attrgetter(name)(route.module) for name in route.flow.loose_names])
        if route.received:
            self._values = _unpack(x, route.received)
            x = self._placeholder(INPUT)
            if route.module.training:  # the segment's random numbers must not depend on what comes before it
                self._rng_state = torch.get_rng_state()
        else:
            self._keep(INPUT, x)
        self._track([x])
        output = None
        with suppress(_SegmentDone):
            output = self.run(route.module, route.blocks, x)
        if self._position < len(self._calls) or (route.ends_model and self._has_placeholder(tensors_in(output))):
            raise self._other_path_error()
        if route.ends_model:
            return self._replacements.get(id(output), output)
        return _pack(self._values, route.sent, self._batch_size, route.dtype)

    def on_call(self, name: str, is_block: bool, function: Callable[..., Any], arguments: Arguments) -> Any:
        route = self._route
        tensors = operands(name, is_block, arguments)
        uses_value = is_block or any(id(tensor) in self._tracked for tensor in tensors)
        expected = self._calls[self._position] if self._position < len(self._calls) else None
        if expected is None or not uses_value or name != expected.name:
            if expected is None:
                self._restore_rng()
            result = self._compute(function, arguments)
            needs_values = is_block or name in VALUE_READS or name == "__setitem__" or tensors_in(result)
            if needs_values and (self._has_placeholder(tensors) or (expected is not None and uses_value)):
                raise self._other_path_error()
            return result
        self._position += 1
        if expected.block in route.own_blocks:
            result = self._run_own(expected, function, arguments, tensors)
        else:
            result = self._skip(expected, tensors)
        if self._position == len(self._calls) and self._may_stop_early:
            raise _SegmentDone
        self._track([tensor for tensor in tensors_in(result) if not any(tensor is given for given in tensors)])
        self._track([tensors[position] for position in expected.changed_operands])
        return result

    def _run_own(self, call: Call, function: Callable[..., Any], arguments: Arguments, tensors: list[Tensor]) -> Any:
        self._restore_rng()
        result = self._compute(function, arguments)
        leaves = tree_leaves(result)
        if len(leaves) != len(call.results) or self._has_placeholder(tensors):
            raise self._other_path_error()
        for recorded, leaf in zip(call.results, leaves, strict=True):
            if isinstance(recorded, NewValue):
                self._keep(recorded.number, leaf)
        for position, number in call.changed_operands.items():
            self._keep(number, self._replacements.get(id(tensors[position]), tensors[position]))
        return result

    def _skip(self, call: Call, tensors: list[Tensor]) -> Any:
        for position, number in call.changed_operands.items():
            self._stand_in(tensors[position], number)

        def stand_in_for(leaf: Any) -> Any:
            if isinstance(leaf, NewValue):
                return self._placeholder(leaf.number)
            return tensors[leaf.position] if isinstance(leaf, Operand) else leaf

        return tree_unflatten(list(map(stand_in_for, call.results)), call.structure)

    def _compute(self, function: Callable[..., Any], arguments: Arguments) -> Any:
        if any(id(tensor) in self._replacements for tensor in tensors_in(arguments)):
            arguments = tree_map_only(Tensor, lambda tensor: self._replacements.get(id(tensor), tensor), arguments)
        return function(*arguments[0], **arguments[1])

    def _placeholder(self, number: int) -> Tensor:
        value = self._route.flow.values[number]
        # Nothing writes to it, so it takes no memory on a CPU.
        tensor = torch.empty(value.shape_for(self._batch_size), dtype=value.dtype, device=self._device)
        self._stand_in(tensor, number)
        return tensor

    def _stand_in(self, tensor: Tensor, number: int) -> None:
        self._placeholders[id(tensor)] = tensor
        self._replacements.pop(id(tensor), None)
        if number in self._route.received:
            self._replacements[id(tensor)] = self._values[number]

    def _has_placeholder(self, tensors: list[Tensor]) -> bool:
        return any(id(tensor) in self._placeholders and id(tensor) not in self._replacements for tensor in tensors)

    def _keep(self, number: int, tensor: Tensor) -> None:
        if number in self._route.sent:
            self._values[number] = tensor

    def _track(self, tensors: list[Tensor]) -> None:
        self._tracked.update((id(tensor), tensor) for tensor in tensors)

    def _restore_rng(self) -> None:
        if self._rng_state is not None:
            torch.set_rng_state(self._rng_state)
            self._rng_state = None

    def _other_path_error(self) -> OpError:
        flow = self._route.flow
        block = flow.blocks[flow.calls[max(0, self._position - 1)].block]
        return OpError(f"after {block}, forward makes other calls for this batch than for those on which it was cut")


def _pack(tensors: Mapping[int, Tensor], values: Mapping[int, Value], batch_size: int, dtype: torch.dtype) -> Tensor:
    parts = []
    for number, value in values.items():
        if tuple(tensors[number].shape) != value.shape_for(batch_size):
            raise OpError(
                f"a tensor at the cut has shape {tuple(tensors[number].shape)} for this batch instead of "
                f"{value.shape_for(batch_size)}, so its shape depends on the data"
            )
        parts.append(tensors[number].movedim(value.batch_axis, 0) if value.batch_axis else tensors[number])
    if len(parts) == 1:
        return parts[0]
    return torch.cat([part.reshape(batch_size, -1).to(dtype) for part in parts], 1)


def _unpack(x: Tensor, values: Mapping[int, Value]) -> dict[int, Tensor]:
    if len(values) == 1:  # `split` may have widened it
        ((number, value),) = values.items()
        return {number: x.movedim(0, value.batch_axis).contiguous() if value.batch_axis else x}
    sizes = [prod(value.example_shape) for value in values.values()]
    if x.shape[1:] != (sum(sizes),):
        raise OpError(f"examples of shape {tuple(x.shape[1:])} have crossed the cut, which takes {(sum(sizes),)}")
    tensors = {}
    for (number, value), part in zip(values.items(), x.split(sizes, 1), strict=True):
        tensor = (part if value.has_gradient else part.detach()).reshape(-1, *value.example_shape)
        # The copy lets `forward` change one in place.
        tensors[number] = tensor.movedim(0, value.batch_axis or 0).to(
            value.dtype, memory_format=torch.contiguous_format, copy=True
        )
    return tensors
