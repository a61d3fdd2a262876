"""Flattens whatever a torch module returns into named tensors, which become the outputs of its ONNX export.

The result may be a tensor, or nested tuples, lists, dicts and dataclasses. Some modules, such as object detectors,
return a list with one entry per row.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from torch import Tensor

from fog_common.disclosure import public
from fog_common.errors import ConfigError
from fog_common.wire.text import format_list

OutputPath = tuple[str | int, ...]
"""The keys and indices that lead to a part of a module's result."""


def named_tensors(result: Any, per_row_lists: Collection[OutputPath] = ()) -> dict[str, Tensor]:
    """Return the tensors of a result by the names under which they are served, with `logits` first.

    Args:
        result: What the module has returned.
        per_row_lists: The paths of the lists that have one entry per row. The result must then be for one row, and the
            tensors in that entry get a batch axis.

    Raises:
        ConfigError: There is no tensor, or two get the same name.
    """
    tensors: dict[str, Tensor] = {}
    for name, value in _leaves(result, (), (), per_row_lists):
        if isinstance(value, Tensor):
            if name in tensors:
                raise ConfigError(public(f"two outputs of the module get the name {name!r}; rename one"))
            tensors[name] = value
    if not tensors:
        kinds = " and ".join(sorted({type(value).__name__ for _, value in _leaves(result, (), (), ())}))
        description = type(result).__name__
        if kinds and _children(result):
            description += f" of {kinds}"
        raise ConfigError(
            public(
                f"the module returns a {description}, without a tensor; "
                "return a tensor, or tuples, lists or dicts of tensors"
            )
        )
    return {name: tensors[name] for name in sorted(tensors, key=lambda name: name != "logits")}


def non_tensor_notes(result: Any, per_row_lists: Collection[OutputPath]) -> list[str]:
    """Return a note that names any parts of a result that are not tensors. See `named_tensors` for the arguments."""
    non_tensors = [
        f"{name!r} ({type(value).__name__})"
        for name, value in _leaves(result, (), (), per_row_lists)
        if not isinstance(value, Tensor)
    ]
    if not non_tensors:
        return []
    listed = format_list(non_tensors)
    return [f"outputs that are no tensors are not served: {listed}; return tensors to serve them"]


def find_per_row_lists(results: Mapping[int, Any]) -> set[OutputPath]:
    """Return the paths of the lists that have one entry per row, given a module's results by batch size."""
    candidates = [
        {path for path, length in _list_lengths(result, ()) if length == rows} for rows, result in results.items()
    ]
    return set.intersection(*candidates)


def _children(value: Any) -> list[tuple[str | int, Any]] | None:
    """Return a container's (key, value) pairs, or None for any other value."""
    if isinstance(value, Mapping):
        return [(str(key), child) for key, child in value.items()]
    if dataclasses.is_dataclass(value):
        return [(field.name, getattr(value, field.name)) for field in dataclasses.fields(value)]
    if isinstance(value, tuple | list):
        # The results of torch.max and topk name their fields in __match_args__.
        fields = getattr(value, "_fields", None) or getattr(value, "__match_args__", None)
        return list(zip(fields or range(len(value)), value, strict=True))
    return None


def _leaves(
    value: Any, path: OutputPath, name: OutputPath, per_row_lists: Collection[OutputPath]
) -> Iterator[tuple[str, Any]]:
    """Yield the output name and value of each leaf. `name` is `path` without the indices into per-row lists."""
    if path in per_row_lists:
        for leaf_name, leaf in _leaves(value[0], (*path, 0), name, per_row_lists):
            yield leaf_name, leaf[None] if isinstance(leaf, Tensor) else leaf
    elif (children := _children(value)) is not None:
        for key, child in children:
            yield from _leaves(child, (*path, key), (*name, key), per_row_lists)
    elif value is not None:
        name_parts = name if name and isinstance(name[0], str) else ("output", *name)
        yield "_".join(map(str, name_parts)), value


def _list_lengths(value: Any, path: OutputPath) -> Iterator[tuple[OutputPath, int]]:
    if isinstance(value, tuple | list):
        yield path, len(value)
    for key, child in _children(value) or ():
        yield from _list_lengths(child, (*path, key))
