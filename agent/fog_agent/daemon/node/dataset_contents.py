"""What the data sets of this node hold. A child process opens them, because the agent imports neither numpy nor torch."""

from __future__ import annotations

import importlib.util
import threading
from collections.abc import Callable, Mapping

import msgspec
from msgspec import Struct

from fog_agent.daemon.node.run_in_child import run_module
from fog_common.wire.data.contents import DatasetContents


class DatasetsInspected(Struct, frozen=True):
    """The data sets were opened."""

    contents: tuple[DatasetContents, ...]


def inspect_in_background(dataset_paths: Mapping[str, str], on_event: Callable[[DatasetsInspected], None]) -> None:
    """Open data sets in the background. sets: name -> path."""
    threading.Thread(
        target=lambda: on_event(DatasetsInspected(tuple(inspect_datasets(dataset_paths, headers_only=True)))),
        name="data sets",
        daemon=True,
    ).start()


def inspect_datasets(dataset_paths: Mapping[str, str], headers_only: bool = False) -> list[DatasetContents]:
    """Contents of data sets, by name. Only their names if this machine lacks numpy, which reads them.

    headers: of images and large arrays nothing else is read, and errors quote no value, as the announcement needs it.
    """
    has_numpy = importlib.util.find_spec("numpy") is not None
    return [
        _inspect_dataset(name, dataset_paths[name], headers_only) if has_numpy else DatasetContents(name)
        for name in sorted(dataset_paths)
    ]


def _inspect_dataset(name: str, path: str, headers_only: bool) -> DatasetContents:
    """Each set has a process of its own, so that one that needs more memory than there is ends only its reader."""
    output, failure = run_module("fog_learning.data.contents", name, path, *["headers"] * headers_only)
    if not failure:
        return msgspec.json.decode(output, type=DatasetContents)
    return DatasetContents(name, problem=f"{path} cannot be opened: {failure.unsealed if headers_only else failure}")
