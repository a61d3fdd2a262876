"""What a Flower client expects from the rest of its project: the run config, the first weights, and the config of each round."""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
from flwr.app import Context, RecordDict
from flwr.common import parameters_to_ndarrays
from flwr.serverapp.strategy import Strategy

from fog_common.errors import ConfigError
from fog_learning.training.learner import Arrays

if sys.version_info >= (3, 11):
    import tomllib  # noqa: TID251
else:
    import tomli as tomllib  # which Flower requires


class _Started(BaseException):
    """Ends a ServerApp's main function where it would begin its rounds."""


class FlowerProject:
    """folder: has the pyproject.toml, if there is one. run_config: replaces values of that file.

    initial: "module:function" that returns a model or its arrays; if it is given, the project's ServerApp is not asked.
    """

    def __init__(self, folder: str, run_config: Mapping[str, Any], initial: str) -> None:
        file = Path(folder, "pyproject.toml")
        app = tomllib.loads(file.read_text("utf-8")).get("tool", {}).get("flwr", {}).get("app", {}) if folder and file.is_file() else {}
        self.run_config = _flat(app.get("config", {})) | _flat(run_config)
        self.initial: Arrays | None = None
        self._configs: dict[str, Any] = {}
        """`train` and `evaluate` -> a config, or a function of the round that gives one."""
        if initial:
            self.initial = named_arrays(_imported(_in_project(initial, folder))())
        elif server := app.get("components", {}).get("serverapp"):
            self._ask(_imported(server))

    def config(self, kind: str, number: int) -> dict[str, Any]:
        """Return what the ServerApp would send with a call to `train` or `evaluate` in that round."""
        config = self._configs.get(kind) or {}
        return dict(config(number) if callable(config) else config)

    def _ask(self, server: Any) -> None:
        """Run the ServerApp as far as it takes to build its strategy. Flower has no public way to do so."""
        context = Context(1, 1, {}, RecordDict(), dict(self.run_config))
        if (server_fn := getattr(server, "_server_fn", None)) is not None:
            strategy = server_fn(context).strategy
            self._configs = {"train": getattr(strategy, "on_fit_config_fn", None), "evaluate": getattr(strategy, "on_evaluate_config_fn", None)}
            if (parameters := getattr(strategy, "initial_parameters", None)) is not None:
                self.initial = named_arrays(parameters_to_ndarrays(parameters))
            return

        def start(
            strategy: Any,
            grid: Any,
            initial_arrays: Any,
            num_rounds: int = 0,
            timeout: float = 0,
            train_config: Any = None,
            evaluate_config: Any = None,
            *others: Any,
            **more: Any,
        ) -> None:
            self.initial, self._configs = named_arrays(initial_arrays), {"train": train_config, "evaluate": evaluate_config}
            raise _Started

        if getattr(server, "_main", None) is not None:
            with patch.object(Strategy, "start", start), contextlib.suppress(_Started):
                server(_NoGrid(), context)


class _NoGrid:
    def __getattr__(self, name: str) -> Any:
        """A ServerApp with a loop of its own cannot be asked."""
        raise _Started


def named_arrays(model: Any) -> Arrays:
    """Return the arrays of a torch module, an ArrayRecord, a dict or a list. Those of a list are named 0, 1, … as in Flower."""
    model = model.state_dict() if hasattr(model, "state_dict") else model
    pairs = model.items() if isinstance(model, Mapping) else enumerate(model)
    tensors = {str(name): each.detach().cpu() if hasattr(each, "detach") else each for name, each in pairs}
    return {name: np.array(each.numpy() if hasattr(each, "numpy") else each) for name, each in tensors.items()}


def _in_project(reference: str, folder: str) -> str:
    """A job's arguments are not signed, so they may name only code of the project."""
    module = reference.partition(":")[0]
    path = Path(folder, *module.split("."))
    if not re.fullmatch(r"\w+(\.\w+)*:\w+", reference) or not folder or not (path.with_suffix(".py").is_file() or (path / "__init__.py").is_file()):
        raise ConfigError(f'learner.arguments.initial: expected "module:function" with a module in the project folder, got {reference[:80]!r}')
    return reference


def _imported(reference: str) -> Any:
    module, _, name = reference.partition(":")
    return getattr(import_module(module), name)


def _flat(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flower joins the keys of nested tables with dots."""
    parts = (_flat(value, f"{prefix}{key}.") if isinstance(value, Mapping) else {f"{prefix}{key}": value} for key, value in table.items())
    return {key: value for part in parts for key, value in part.items()}
