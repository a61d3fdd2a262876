"""Reads the server-side settings of an app for the federated learning framework Flower.

foglearn runs the app's client without Flower's server, but the client still needs the run config, the initial weights
and each round's config. To get them, the project's ServerApp is run until it has built its strategy, and is stopped
before the first round.
"""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
from flwr.app import ArrayRecord, Context, RecordDict
from flwr.common import parameters_to_ndarrays
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.server.workflow import DefaultWorkflow
from flwr.serverapp.strategy import Strategy

from fog_learning.training.flower.privacy import (
    describe_privacy_part,
    find_privacy_parts_in_source,
    is_defined_by_flower,
    module_files,
)
from fog_learning.training.flower.releases import toml
from fog_learning.training.flower.strategy import (
    describe_strategy,
    find_settings_strategy,
    proximal_config,
    reachable_objects,
)
from fog_learning.training.learner import Arrays
from fog_learning.training.project_code import import_project_callable


@dataclass(eq=False)
class _ServerStarted(BaseException):
    """Raised to stop a ServerApp where it would begin its rounds. It carries what the app has built by then."""

    strategy: Any = None
    """The app's strategy, or None if the ServerApp has a custom loop."""
    arguments: Mapping[str, Any] = field(default_factory=dict)
    """The arguments of `Strategy.start`, by name."""
    drivers: Mapping[str, Any] = field(default_factory=dict)
    """In the older API, the server or workflows that would run the strategy, by their names in warnings."""


class FlowerProject:
    """The settings of a Flower project, from its pyproject.toml and its ServerApp.

    Args:
        folder: The folder with the pyproject.toml, if there is one.
        run_config: Overrides the run config in that file.
        initial: A "module:function" that returns a model or its arrays. If it is given, the job runs even if the
            ServerApp fails on a node.
    """

    def __init__(self, folder: str, run_config: Mapping[str, Any], initial: str) -> None:
        file = Path(folder, "pyproject.toml")
        app = {}
        if folder and file.is_file():
            app = toml.loads(file.read_text("utf-8")).get("tool", {}).get("flwr", {}).get("app", {})
        self.run_config = _flatten_config(app.get("config", {})) | _flatten_config(run_config)
        self.initial_weights = named_arrays(import_project_callable("initial", initial, folder)()) if initial else None
        self._folder = folder
        self._server_app_reference = app.get("components", {}).get("serverapp", "")
        self._server_start = _ServerStarted()
        self._failure: str | None = None
        """The name of the exception that the ServerApp raised, if any."""
        try:
            if self._server_app_reference:
                self._server_start = _run_until_started(
                    _import_reference(self._server_app_reference),
                    # The run id and node id are placeholders, and the node config and state are empty.
                    Context(1, 1, {}, RecordDict(), dict(self.run_config)),
                )
        except (Exception, SystemExit) as error:
            if not initial:
                raise
            traceback.print_exc()
            self._failure = type(error).__name__
        self._settings_strategy = find_settings_strategy(self._server_start.strategy)
        """The strategy that holds FedAvg's settings, which may be inside a wrapper."""
        if self.initial_weights is None:
            self.initial_weights = self._server_initial_weights()
        self.arrays_key: str = getattr(self._settings_strategy, "arrayrecord_key", "arrays")
        self.config_key: str = getattr(self._settings_strategy, "configrecord_key", "config")
        self.weight_key: str = getattr(self._settings_strategy, "weighted_by_key", "num-examples")

    def config(self, kind: str, round_number: int) -> dict[str, Any]:
        """Return what the ServerApp would send with a call to `train` or `evaluate` in that round."""
        function_name = "on_fit_config_fn" if kind == "train" else "on_evaluate_config_fn"
        if config_function := getattr(self._settings_strategy, function_name, None):
            config = dict(config_function(round_number))
        else:
            config = dict(self._server_start.arguments.get(f"{kind}_config") or {})
        if kind == "train":
            # FedProx also sends the weight of its proximal term.
            config |= proximal_config(self._settings_strategy)
        return config

    def describe(self, client: str, node_count: int) -> dict[str, Any]:
        """Return what the job must adopt, refuse or warn about, as the fields of a `flower_app.ServerAppInfo`.

        Among them, "custom" names the user's own aggregation code, "private" lists the privacy components, and
        "ignored" the settings that have no effect here. `client` is the ClientApp's module, and `node_count` is the
        number of nodes with data.
        """
        started = self._server_start
        files = self._server_files(client)
        if started.strategy is None:
            return {
                "custom": self._unreadable_server_text(files),
                # With no strategy to inspect, assume that each component named in the source is used.
                "private": find_privacy_parts_in_source(files, Path(self._folder), used=True),
            }
        description = describe_strategy(started.strategy, node_count)
        # Whether the server evaluates the model itself.
        description["evaluates"] |= started.arguments.get("evaluate_fn") is not None
        description["ignored"] += [
            title
            for title, driver in started.drivers.items()
            if not is_defined_by_flower(driver) and not describe_privacy_part(driver)
        ]
        server_objects = reachable_objects(started.strategy, *started.drivers.values())
        used_parts = list(filter(None, map(describe_privacy_part, server_objects)))
        used_keys = {part["key"] for part in used_parts}
        parts_in_source = find_privacy_parts_in_source(files, Path(self._folder), used=False)
        unused_parts = [part for part in parts_in_source if part["key"] not in used_keys]
        return description | {"private": used_parts + unused_parts}

    def _server_initial_weights(self) -> Arrays | None:
        if (arrays := self._server_start.arguments.get("initial_arrays")) is not None:
            return named_arrays(arrays)
        parameters = getattr(self._settings_strategy, "initial_parameters", None)
        return None if parameters is None else named_arrays(parameters_to_ndarrays(parameters))

    def _server_files(self, client: str) -> list[Path]:
        """Return the ServerApp's source files, or else any `start_server` scripts, which are read but never run."""
        if not self._folder:
            return []
        folder = Path(self._folder)
        if self._server_app_reference:
            return module_files(self._server_app_reference.partition(":")[0], folder)
        search_folders = {folder, folder.joinpath(*client.split(".")[:-1])}
        return sorted(
            file
            for search_folder in search_folders
            for file in search_folder.glob("server*.py")
            if b"flwr" in file.read_bytes()
        )

    def _unreadable_server_text(self, files: list[Path]) -> str | None:
        """Return a phrase that says why the strategy could not be read, or None if the project has no server."""
        if self._failure:
            return f"ServerApp, which raised {self._failure} on the node,"
        if self._server_app_reference:
            return "own loop in its ServerApp"
        return f"{files[0].name}, which no pyproject.toml names as `serverapp`," if files else None


def _run_until_started(server: Any, context: Any) -> _ServerStarted:
    """Run the ServerApp as far as it takes to build its strategy. Flower has no public way to do so."""
    # An app in the older API has no `@app.main` function. It holds its strategy, or a function that returns it.
    if getattr(server, "_main", None) is None:
        components = server._server_fn(context) if server._server_fn else None
        if components:
            driver, strategy = components.server, components.strategy
        else:
            driver, strategy = server._server, server._strategy
        if driver is None:
            return _ServerStarted(strategy or LegacyFedAvg())
        return _ServerStarted(driver.strategy, drivers={f"the server {type(driver).__name__}": driver})

    def get_attribute(strategy: Any, name: str) -> Any:
        """Intercept `start` on lookup, so that a subclass's override, which is server code, does not run either."""
        value = object.__getattribute__(strategy, name)
        return partial(_stop_at_start, strategy, value) if name == "start" else value

    def stop_at_workflow(workflow: Any, grid: Any, context: Any) -> None:
        raise _ServerStarted(
            context.strategy,
            drivers={"fit_workflow": workflow.fit_workflow, "evaluate_workflow": workflow.evaluate_workflow},
        )

    with (
        patch.object(Strategy, "__getattribute__", get_attribute),
        patch.object(DefaultWorkflow, "__call__", stop_at_workflow),
    ):
        try:
            server(_NoGrid(), context)
        except _ServerStarted as started:
            return started.with_traceback(None)
    return _ServerStarted()


def _stop_at_start(strategy: Any, start: Any, /, *values: Any, **keywords: Any) -> None:
    # A subclass may name the parameters otherwise, or pass them on as *args.
    names = list(inspect.signature(start).parameters)
    if "initial_arrays" not in names:
        names = list(inspect.signature(Strategy.start).parameters)[1:]
    arguments = dict(zip(names, values, strict=False)) | keywords
    if not isinstance(arguments.get("initial_arrays"), ArrayRecord):
        arguments["initial_arrays"] = next(
            (argument for argument in arguments.values() if isinstance(argument, ArrayRecord)), None
        )
    usable_arguments = {
        name: value for name, value in arguments.items() if not name.endswith("_config") or isinstance(value, Mapping)
    }
    raise _ServerStarted(strategy, usable_arguments)


class _NoGrid:
    """A stub for Flower's Grid, the link to the clients. A ServerApp that uses it has a custom loop, and is stopped."""

    def __getattr__(self, name: str) -> Any:
        raise _ServerStarted


def named_arrays(model: Any) -> Arrays:
    """Return the arrays of a torch module, an ArrayRecord, a dict or a list.

    Those of a list are named 0, 1, … as in Flower.
    """
    model = model.state_dict() if hasattr(model, "state_dict") else model
    pairs = model.items() if isinstance(model, Mapping) else enumerate(model)
    tensors = {str(name): tensor.detach().cpu() if hasattr(tensor, "detach") else tensor for name, tensor in pairs}
    return {name: np.array(tensor.numpy() if hasattr(tensor, "numpy") else tensor) for name, tensor in tensors.items()}


def _import_reference(reference: str) -> Any:
    module, _, name = reference.partition(":")
    return getattr(import_module(module), name)


def _flatten_config(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested tables by joining their keys with dots, as Flower does."""
    flat: dict[str, Any] = {}
    for key, value in table.items():
        if isinstance(value, Mapping):
            flat |= _flatten_config(value, f"{prefix}{key}.")
        else:
            flat[f"{prefix}{key}"] = value
    return flat
