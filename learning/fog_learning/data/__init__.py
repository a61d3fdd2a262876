"""Data sets: their file formats, input scaling and splits. Read `loading.py` first, then `base.py`.

The coordinator and the agent's daemon import some of these modules, so this file and the modules that it imports load
numpy only inside functions.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from fog_learning.data.base import DataError, Dataset, LoadOptions, NoData
from fog_learning.data.partition import check_partition, partition

__all__ = ["DataError", "Dataset", "LoadOptions", "NoData", "check_partition", "dataset_search_paths", "partition"]


def dataset_search_paths(name: str, paths: Mapping[str, str], env: Mapping[str, str]) -> list[Path]:
    """Return the paths at which this node looks for a data set, in order.

    `paths` holds those that the node's configuration gives by name, and `env` the environment variables.
    """
    if name in paths:
        return [Path(paths[name]).expanduser()]
    return [Path(env["FOGLEARN_DATA"]).expanduser() / name] if env.get("FOGLEARN_DATA") else []
