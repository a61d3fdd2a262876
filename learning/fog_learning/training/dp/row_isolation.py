"""Under differential privacy, stops a torch module from carrying information from one row to the next, or into the
result.

DP-SGD's clipping bounds only the gradients. A forward pass can also write to a weight, as `nn.Embedding(max_norm=…)`
does, or keep a running mean in an attribute. Changes to weights and buffers are refused. Attributes are restored after
each row instead, because most are harmless, such as caches or values for a plot.

This file is also imported by the user's own Python interpreter, which may lack foglearn's dependencies.
"""

from __future__ import annotations

import sys
import zlib
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from operator import is_
from types import CellType, FunctionType, MethodType, SimpleNamespace
from typing import Any, Final, NoReturn
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn

from fog_common.errors import ConfigError

_DICTS: Final = (dict, OrderedDict, defaultdict, Counter)
_COLLECTIONS: Final = (list, set, deque)

_refused_modules: Final[WeakKeyDictionary[nn.Module, str]] = WeakKeyDictionary()
"""Modules that a row has changed, each with the reason.

They stay refused, because a second attempt might find nothing left to change.
"""


@contextmanager
def isolate_rows(module: nn.Module, loss: object = None) -> Iterator[Callable[[], str | None]]:
    """Watch a module and its loss while they compute on private rows.

    This yields a function to call after each row. It restores the attributes, and returns the name of one that had
    changed, or None.

    Raises:
        ConfigError: A weight, a buffer or another array of theirs has changed.
    """
    if module in _refused_modules:
        raise ConfigError(_refused_modules[module])
    # The checksums would notice max_norm only once a row has a token whose embedding exceeds it.
    for name, layer in module.named_modules():
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm is not None:
            raise ConfigError(
                f"privacy.dp: layer {name} has max_norm, which changes the weights of the rows' tokens without noise; "
                "remove max_norm"
            )
    snapshot = _Snapshot(module, loss)
    try:
        yield snapshot.restore
    finally:
        snapshot.restore()
        snapshot.check_arrays()


class _Snapshot:
    """The state that is reachable from a module and its loss: copies of containers, and checksums of arrays."""

    def __init__(self, module: nn.Module, loss: object) -> None:
        self._module = module
        self._visited_ids: set[int] = set()
        self._containers: list[tuple[str, Any, Any]] = []
        """(name, container, a shallow copy of it)"""
        self._cells: list[tuple[str, CellType, object]] = []
        """(name, variable of a closure, its value)"""
        self._arrays: list[tuple[str, Any, int]] = []
        """(name, tensor or numpy array, checksum)"""
        self._registered_tensors: list[tuple[str, dict[str, Any], str, Tensor]] = []
        """The parameters and persistent buffers, each as (name, the layer's dict that holds it, its key, tensor)."""
        self._visit(module, "")
        self._visit(loss, "loss")

    def restore(self) -> str | None:
        """Restore the attributes, and return the name of one that had changed. Refuse a replaced weight or buffer."""
        replaced = [
            name
            for name, holder, key, tensor in self._registered_tensors
            if key not in holder or not _is_same(holder[key], tensor)
        ]
        changed_name = None
        for name, container, saved_content in self._containers:
            # The first test quickly skips empty containers, such as the many dicts of hooks in each layer.
            if (container or saved_content) and _has_changed(container, saved_content):
                changed_name = name or "the model"
                container.clear()
                if isinstance(container, list | deque):
                    container.extend(saved_content)
                else:
                    container.update(saved_content)
        for name, cell, value in self._cells:
            if cell.cell_contents is not value:
                changed_name = name
                cell.cell_contents = value
        if replaced:
            self._refuse(replaced[0])
        return changed_name

    def check_arrays(self) -> None:
        for name, array, checksum in self._arrays:
            if _checksum(array) != checksum:
                self._refuse(name)

    def _refuse(self, name: str) -> NoReturn:
        _refused_modules[self._module] = (
            f"privacy.dp: the forward pass changes {name}, and that change would get no noise; "
            "only the optimiser may change it"
        )
        raise ConfigError(_refused_modules[self._module])

    def _visit(self, value: Any, name: str) -> None:
        if id(value) in self._visited_ids:
            return
        self._visited_ids.add(id(value))
        if isinstance(value, Tensor | np.ndarray):
            self._arrays.append((name, value, _checksum(value)))
        elif isinstance(value, nn.Module):
            for holder in (value._parameters, value._buffers):
                for key, tensor in holder.items():
                    if tensor is not None and key not in value._non_persistent_buffers_set:
                        self._registered_tensors.append((_join_name(name, key), holder, key, tensor))
            self._visit_attributes(value, name)
        elif type(value) in (*_DICTS, *_COLLECTIONS, tuple):
            if not isinstance(value, tuple):
                self._containers.append((name, value, value.copy()))
            items = value.values() if isinstance(value, dict) else value
            for item in items:
                self._visit(item, name)  # the name goes into errors, so omit the key, which may come from a row
        elif isinstance(value, MethodType):
            self._visit(value.__self__, name)
        elif isinstance(value, partial):
            for component in (value.func, value.args, value.keywords):
                self._visit(component, name)
        elif isinstance(value, FunctionType) and _is_user_package(value.__module__):
            for variable, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
                with suppress(ValueError):  # the variable has no value yet
                    self._cells.append((variable, cell, cell.cell_contents))
                    self._visit(cell.cell_contents, variable)
        elif isinstance(value, SimpleNamespace) or (
            _is_user_package(type(value).__module__) and isinstance(getattr(value, "__dict__", None), dict)
        ):
            self._visit_attributes(value, name)

    def _visit_attributes(self, value: object, name: str) -> None:
        attributes = vars(value)
        self._containers.append((name, attributes, attributes.copy()))
        registered = (value._parameters, value._buffers, value._modules) if isinstance(value, nn.Module) else ()
        for holder in (*registered, attributes):
            for key, attribute in holder.items():
                self._visit(attribute, _join_name(name, key))


def _is_user_package(module: str | None) -> bool:
    """Whether a Python module is outside torch and the standard library.

    Objects from those two are not searched, because nearly everything in the process is reachable from them.
    """
    package = str(module).partition(".")[0]
    return package != "torch" and package not in sys.stdlib_module_names


def _join_name(name: str, key: str) -> str:
    return f"{name}.{key}" if name else key


def _has_changed(container: Any, saved_content: Any) -> bool:
    if len(container) != len(saved_content) or not all(map(is_, container, saved_content)):
        return True
    return isinstance(container, dict) and not all(map(is_, container.values(), saved_content.values()))


def _is_same(current: Tensor | None, original: Tensor) -> bool:
    return current is original or (current is not None and _checksum(current) == _checksum(original))


def _checksum(array: Tensor | np.ndarray[Any, Any]) -> int:
    """Return a CRC of the values.

    A copy would double the memory of a large model, and a tensor's version counter misses writes through `.data`.
    """
    if isinstance(array, Tensor):
        values = array.detach().to_dense().cpu().contiguous()
        if not values.numel():
            return 0
        # A view as bytes needs stride 1, which `reshape` does not ensure for a tensor with a single value.
        flat_bytes = values.as_strided((values.numel(),), (1,)).view(torch.uint8)
        return zlib.crc32(flat_bytes.numpy().data)
    return zlib.crc32(array.tobytes())
