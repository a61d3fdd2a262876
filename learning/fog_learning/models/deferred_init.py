"""Builds a custom module without allocating its large weights, so that a node pays only for those that it uses.

The meta device would save the memory too, but it draws no random numbers, so the weights that a node keeps would not be
those of the whole module with the same seed. Here a large tensor lies on pages that nobody has written, which read as
zeros and take no memory. Its initialisation is recorded, and torch's generator advances as if it had run.
"""

from __future__ import annotations

import mmap
import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any, Final

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from fog_learning.models.forked_rng import forked_rng

MIN_DEFERRED_BYTES: Final = 1 << 17
_DRAWS_AT_A_TIME: Final = 1 << 16
"""A multiple of 16, because torch draws normal values in groups of that size."""
_FILLS: Final = {
    "uniform_": Tensor.uniform_,
    "kaiming_uniform_": Tensor.uniform_,
    "normal_": Tensor.normal_,
    "constant_": None,
    "fill_": None,
    "zero_": None,
}
"""The functions that overwrite a tensor, each with the kind of random numbers that it draws."""
_UPDATES: Final = frozenset({"add_", "clamp_", "div_", "erfinv_", "mul_", "sub_"})
_COPIES: Final = frozenset({"clone", "contiguous", "double", "float", "to"})
_COMPARISONS: Final = frozenset({"gt", "lt", "__gt__", "__lt__"})
_READS_NO_VALUES: Final = frozenset(
    """__get__ __set__ __len__ __hash__ _has_compatible_shallow_copy_type data_ptr detach dim element_size empty_like
    is_complex is_contiguous is_floating_point ndimension nelement new_empty new_tensor new_zeros numel requires_grad_
    size stride""".split()  # noqa: SIM905
)


@dataclass(slots=True)
class _Deferred:
    memory: weakref.ref[mmap.mmap]
    """Its pages, which only tensors keep alive."""
    shape: tuple[int, ...]
    dtype: torch.dtype
    compute: Callable[[], Tensor]
    """Returns the values as a new tensor."""


class DeferredInit(TorchFunctionMode):
    """While this is active, large tensors get no values. Any use that it does not know computes them first."""

    def __init__(self) -> None:
        super().__init__()
        self._by_address: dict[int, _Deferred] = {}

    def materialise(self, tensors: Iterable[Tensor] | None = None) -> None:
        """Give these tensors, or all that still exist, the values that they would have had without this mode."""
        for address in list(self._by_address if tensors is None else map(_address, tensors)):
            if (deferred := self._by_address.pop(address, None)) and (memory := deferred.memory()) is not None:
                torch.frombuffer(memory, dtype=deferred.dtype).view(deferred.shape).copy_(deferred.compute())

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = dict(kwargs or {})
        name = getattr(func, "__name__", "")
        if func in (torch.empty, torch.zeros):
            return self._allocate(func, args, kwargs)
        if name in _READS_NO_VALUES:
            return func(*args, **kwargs)
        if not args and "tensor" in kwargs:  # as torch.nn.init passes it
            args = (kwargs.pop("tensor"),)
        operands = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor | torch.Generator)]
        if len(operands) == 1 and args and (deferred := self._covered_by(args[0])):
            result = self._defer(name, args[0], deferred, lambda tensor: func(tensor, *args[1:], **kwargs))
            if result is not None:
                return result
        self.materialise(operand for operand in operands if isinstance(operand, Tensor))
        return func(*args, **kwargs)

    def _allocate(self, func: Callable[..., Tensor], args: Sequence[Any], kwargs: dict[str, Any]) -> Tensor:
        shape = tuple(tree_leaves(args))
        options = {key: value for key, value in kwargs.items() if value is not None}
        dtype = options.pop("dtype", torch.get_default_dtype())
        is_plain = str(options.pop("device", torch.get_default_device())) == "cpu" and not options
        if not is_plain or prod(shape) * dtype.itemsize < MIN_DEFERRED_BYTES:
            return func(*args, **kwargs)
        return self._new(shape, dtype, lambda: torch.zeros(shape, dtype=dtype))

    def _new(self, shape: Sequence[int], dtype: torch.dtype, compute: Callable[[], Tensor]) -> Tensor:
        memory = mmap.mmap(-1, prod(shape) * dtype.itemsize, flags=mmap.MAP_PRIVATE)
        pages = torch.frombuffer(memory, dtype=dtype).view(shape)
        self._by_address[_address(pages)] = _Deferred(weakref.ref(memory), tuple(shape), dtype, compute)
        return pages.data

    def _covered_by(self, tensor: Any) -> _Deferred | None:
        """Return the deferred tensor that this is, unless it is only a part or a rearrangement of one."""
        deferred = self._by_address.get(_address(tensor)) if isinstance(tensor, Tensor) else None
        if deferred is None or deferred.memory() is None or not tensor.is_contiguous():
            return None
        return deferred if (tensor.shape, tensor.dtype) == (deferred.shape, deferred.dtype) else None

    def _defer(self, name: str, tensor: Tensor, deferred: _Deferred, apply: Callable[[Tensor], Tensor]) -> Any:
        """Record the function `apply` and return its result, or return None if it has to run now."""
        previous, shape, dtype = deferred.compute, tensor.shape, tensor.dtype
        if name in _FILLS:
            state = torch.get_rng_state()

            def fill() -> Tensor:
                with forked_rng():
                    torch.set_rng_state(state)
                    return apply(torch.empty(shape, dtype=dtype))

            deferred.compute = fill
            if draw := _FILLS[name]:
                _skip_draws(draw, tensor.numel(), dtype)
            return tensor
        if name in _UPDATES:
            deferred.compute = lambda: apply(previous())
            return tensor
        if name in _COMPARISONS:
            return apply(previous())
        if name in _COPIES:
            sample = torch.empty((1,) * len(shape), dtype=dtype)
            converted = apply(sample)
            if converted is sample:
                return tensor
            if converted.is_cpu:
                return self._new(shape, converted.dtype, lambda: apply(previous()))
        return None


def _address(tensor: Tensor) -> int:
    try:
        return int(tensor.untyped_storage().data_ptr())
    except (RuntimeError, ValueError):  # it is sparse, or has no shape yet
        return 0


def _skip_draws(draw: Callable[[Tensor], Tensor], count: int, dtype: torch.dtype) -> None:
    """Advance torch's generator as `draw` would on a tensor of `count` values."""
    scratch = torch.empty(2 * _DRAWS_AT_A_TIME, dtype=dtype)
    while count >= len(scratch):
        draw(scratch[:_DRAWS_AT_A_TIME])
        count -= _DRAWS_AT_A_TIME
    draw(scratch[:count])
