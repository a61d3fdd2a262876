"""Hides the differences between the releases of Flower, the federated learning framework whose apps foglearn can run.

Import this before any other part of Flower, so that an outdated release gives a clear error instead of an ImportError.
"""

from __future__ import annotations

import re
import sys
from importlib import import_module
from typing import Any, Final

import flwr

from fog_common.disclosure import public
from fog_common.errors import ConfigError

MIN_FLOWER_VERSION: Final = (1, 21)
"""The first release with `flwr.serverapp.strategy`."""

_installed_version = tuple(int(number) for number in re.findall(r"\d+", flwr.__version__)[:2])
if _installed_version and _installed_version < MIN_FLOWER_VERSION:
    _min_version_text = ".".join(map(str, MIN_FLOWER_VERSION))
    raise ConfigError(
        public(
            f"foglearn needs Flower {_min_version_text} or later, and {sys.executable} has {flwr.__version__}; "
            f"install 'flwr>={_min_version_text}'"
        )
    )


def _import_first_available(*modules: str) -> Any:
    try:
        return import_module(modules[0])
    except ModuleNotFoundError:
        if len(modules) == 1:
            raise
    return _import_first_available(*modules[1:])


legacy: Final = _import_first_available("flwr.compat.common.recorddict_compat", "flwr.common.recorddict_compat")
"""Converts the messages of the older API. Flower 1.32 has moved it."""
toml: Final = _import_first_available("tomllib", "tomli")
"""Python 3.10 has only `tomli`, on which Flower depends."""
