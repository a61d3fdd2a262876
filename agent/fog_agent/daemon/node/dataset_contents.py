"""Finds out what this node's data sets contain, such as their sizes, shapes and classes.

The node's agent announces this to the coordinator, and `fog-agent check` prints it. Child processes read the data,
because the agent's daemon imports neither numpy nor torch.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Callable, Mapping

import msgspec
from msgspec import Struct

from fog_agent.daemon.run_in_child import run_module
from fog_common.system.threads import start_thread
from fog_common.wire.data.contents import DatasetContents


class DatasetsInspected(Struct, frozen=True):
    """The background inspection of the data sets has finished."""

    contents: tuple[DatasetContents, ...]
    generation: int = 0
    """The caller's number for the state of the files, by which it can tell an outdated result."""


def inspect_in_background(
    dataset_paths: Mapping[str, str], on_event: Callable[[DatasetsInspected], None], memory_mb: int, generation: int = 0
) -> None:
    """Inspect the data sets, given as paths by name, on another thread, and pass the result to `on_event`."""

    def inspect_and_report() -> None:
        contents = inspect_datasets(dataset_paths, headers_only=True, memory_mb=memory_mb)
        on_event(DatasetsInspected(tuple(contents), generation))

    start_thread("data sets", inspect_and_report)


def inspect_datasets(
    dataset_paths: Mapping[str, str], headers_only: bool = False, memory_mb: int = 0
) -> list[DatasetContents]:
    """Return the contents of the data sets, sorted by name. Without numpy, only the names are returned.

    With `headers_only`, only the headers of images and large arrays are read, and errors quote no values. That form is
    safe to announce to the coordinator. A data set that needs more than the agent's `memory_mb` gets a problem.
    """
    has_numpy = importlib.util.find_spec("numpy") is not None
    return [
        _inspect_dataset(name, dataset_paths[name], headers_only, memory_mb) if has_numpy else DatasetContents(name)
        for name in sorted(dataset_paths)
    ]


def _inspect_dataset(name: str, path: str, headers_only: bool, memory_mb: int) -> DatasetContents:
    """Inspect one data set in its own process, so that running out of memory affects no other."""
    options = ["headers"] if headers_only else []
    output, failure = run_module("fog_learning.data.contents", name, path, *options, memory_mb=memory_mb)
    if not failure:
        return msgspec.json.decode(output, type=DatasetContents)
    # `unsealed` is the form of the error that quotes no data, and so may travel unencrypted.
    return DatasetContents(name, problem=f"{path} cannot be opened: {failure.unsealed if headers_only else failure}")
