"""Finds what a custom module's `forward` does to the module's own tensors, and undoes it. Imports torch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from fog_common.errors import ConfigError
from fog_learning.models.call_interception import tensors_in

UNCUT_REMEDY: Final = "choose a method that trains it uncut"


def uncuttable(reason: str, remedy: str) -> ConfigError:
    return ConfigError(f"the module cannot be cut: {reason}; {remedy}, or {UNCUT_REMEDY}")


def named_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and buffers, each under its first name."""
    return dict((*module.named_parameters(), *module.named_buffers()))


def tensor_aliases(module: nn.Module) -> dict[str, str]:
    """Map each further name of a tensor in the `state_dict` to its first name."""
    by_address: dict[int, str] = {}
    for name, weight in module.named_parameters():
        if weight.requires_grad and weight.numel() and by_address.setdefault(weight.data_ptr(), name) != name:
            raise uncuttable(f"{name} lies in the memory of another weight", "tie them as in `a.weight = b.weight`")
    first = {id(tensor): name for name, tensor in named_tensors(module).items()}
    state = module.state_dict(keep_vars=True)
    return {name: first[id(tensor)] for name, tensor in state.items() if first.get(id(tensor), name) != name}


@contextmanager
def undone_changes(module: nn.Module, statistics: set[str]) -> Iterator[None]:
    """Put the module's mode, attributes and buffers back afterwards, and add the changed stored ones to `statistics`.

    Raises:
        ConfigError: The module has made a change that its segments would lose.
    """
    tensors, stored = named_tensors(module), module.state_dict().keys()
    before = {name: tensor.detach() for name, tensor in tensors.items()}
    contents = {name: buffer.detach().clone() for name, buffer in module.named_buffers()}
    tables = [(table, dict(table)) for layer in module.modules() for table in (vars(layer), layer._buffers)]
    with _WriteWatch() as watch:
        yield
    after = named_tensors(module)
    if new := module.state_dict().keys() ^ stored:
        raise uncuttable(f"forward creates or removes {min(new)}", "give it its first value in __init__")
    for name, old in before.items():
        now = after.get(name, old)
        is_written = now.data_ptr() != old.data_ptr() or old.data_ptr() in watch.addresses
        if name not in contents:
            if is_written:
                raise uncuttable(f"forward changes the weight {name}", "let it compute with a changed copy instead")
        elif is_written or not torch.allclose(now, contents[name], 0, 0, equal_nan=True):
            if name not in stored:  # a cache, unless it follows the examples
                if now.isnan().any():
                    raise uncuttable(f"forward keeps values of its batch in {name}", "make that buffer persistent")
            elif (now.shape, now.dtype) != (old.shape, old.dtype):
                raise uncuttable(f"forward changes the shape or dtype of {name}", "keep both")
            else:
                statistics.add(name)
            tensors[name].data = contents[name]
    for table, entries in tables:
        table.clear()
        table.update(entries)


class _WriteWatch(TorchFunctionMode):
    """Collects the tensors that are written to. A weight's own version would miss a write through its `data`."""

    def __init__(self) -> None:
        super().__init__()
        self.addresses: set[int] = set()

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        versions = [(tensor, tensor._version) for tensor in tensors_in((args, kwargs))]
        result = func(*args, **(kwargs or {}))
        for tensor, version in versions:
            if tensor._version != version and tensor.layout == torch.strided and tensor.numel():
                self.addresses.add((tensor if tensor._base is None else tensor._base).data_ptr())
        return result
