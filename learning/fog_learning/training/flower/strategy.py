"""Inspects the strategy that an app for the federated learning framework Flower has built, in Flower's old or new API.

foglearn runs such an app without Flower's server. It therefore needs to know which of its own strategies is equivalent,
and which settings it would ignore. This runs in the child process of the user's code.
"""

from __future__ import annotations

from collections.abc import Iterator
from inspect import isclass, isfunction, ismethod, ismodule
from itertools import islice
from typing import Any, Final

from flwr.server.strategy import Strategy as LegacyStrategy
from flwr.serverapp.strategy import Strategy

from fog_learning.training.flower.privacy import describe_privacy_part, is_defined_by_flower

_ADAPTIVE_ARGUMENTS: Final = ("eta", "beta_1", "beta_2", "tau")
_ARGUMENTS_BY_STRATEGY: Final = {
    "FedAvg": (),
    "FedProx": ("proximal_mu",),
    "FedAvgM": ("server_learning_rate", "server_momentum"),
    "FedAdam": _ADAPTIVE_ARGUMENTS,
    "FedYogi": _ADAPTIVE_ARGUMENTS,
    "FedAdagrad": ("eta", "tau"),
    "FedMedian": (),
    "FedTrimmedAvg": ("beta",),
    "Krum": ("num_malicious_nodes",),
    "MultiKrum": ("num_malicious_nodes", "num_nodes_to_select"),
    "Bulyan": ("num_malicious_nodes",),
}
"""For each Flower class, the attributes that its counterpart in `fog_learning.strategies.flower` takes."""
_FEDAVG_EQUIVALENTS: Final = ("FedOpt", "FaultTolerantFedAvg")
_AGGREGATING_METHODS: Final = ("aggregate_train", "aggregate_fit", "_compute_deltat_and_mt", "_check_and_log_replies")
_OTHER_METHODS: Final = (
    "start",
    "initialize_parameters",
    "configure_train",
    "configure_fit",
    "num_fit_clients",
    "configure_evaluate",
    "aggregate_evaluate",
    "evaluate",
)
_METRIC_FUNCTIONS: Final = (
    "train_metrics_aggr_fn",
    "evaluate_metrics_aggr_fn",
    "fit_metrics_aggregation_fn",
    "evaluate_metrics_aggregation_fn",
)
_WEIGHTED_MEAN_FUNCTIONS: Final = ("aggregate_metricrecords", "weighted_average")
"""Flower's default function for metrics, and that of its quickstarts. foglearn computes the same weighted mean."""
MAX_DEPTH: Final = 8
MAX_ITEMS: Final = 64
"""The maximum number of items or attributes of one object that are searched for strategies."""


def reachable_objects(*roots: object) -> list[Any]:
    """Return these objects and everything reachable from them, breadth first.

    This finds the strategies and workflows (such as Flower's secure aggregation) inside wrappers of any kind.
    """
    found: dict[int, Any] = {}
    level = list(roots)
    for _ in range(MAX_DEPTH):
        unseen = {id(item): item for item in level if id(item) not in found}
        found |= unseen
        level = [child for item in unseen.values() for child in islice(_children(item), MAX_ITEMS)]
    return list(found.values())


def _children(holder: Any) -> Iterator[object]:
    if isinstance(holder, dict):
        yield from holder.values()
    elif isinstance(holder, list | tuple):
        yield from holder
    elif ismethod(holder):
        yield holder.__self__
    elif not (ismodule(holder) or isclass(holder) or isfunction(holder)):
        package = type(holder).__module__.partition(".")[0]
        if package in ("logging", "torch"):  # loggers and models lead to many objects, but not to a strategy
            return
        yield from getattr(holder, "__dict__", {}).values()


def find_settings_strategy(strategy: Any) -> Any:
    """Return the strategy that has FedAvg's settings: this one, or the one that it wraps."""
    for candidate in reachable_objects(strategy):
        if isinstance(candidate, Strategy | LegacyStrategy) and "fraction_evaluate" in vars(candidate):
            return candidate
    return strategy


def proximal_config(settings: Any) -> dict[str, float]:
    """Return what FedProx (Li et al. 2020) adds to the training config: mu, the weight of its proximal term.

    `settings` is the strategy that `find_settings_strategy` returns.
    """
    if not any(base.__name__ == "FedProx" and is_defined_by_flower(base) for base in type(settings).__mro__):
        return {}
    key = "proximal_mu" if isinstance(settings, LegacyStrategy) else "proximal-mu"
    return {key: settings.proximal_mu}


def describe_strategy(strategy: Any, node_count: int) -> dict[str, Any]:
    """Return the strategy's fields of `fog_learning.validation.flower_app.ServerAppInfo`.

    "strategy" is foglearn's equivalent, "custom" names the user's own aggregation code, and "ignored" lists what has no
    effect here. "sampled" is the fraction of the `node_count` nodes that train in a round, and "evaluates" says whether
    the server evaluates the model itself.
    """
    ignored: list[str] = []
    # Remove Flower's wrappers for differential privacy, since the job's section `privacy` replaces them.
    while describe_privacy_part(strategy):
        ignored += _overridden_methods(strategy, _AGGREGATING_METHODS + _OTHER_METHODS)
        strategy = strategy.strategy
    built_in = _built_in_equivalent(strategy)
    settings_strategy = find_settings_strategy(strategy)
    custom = None
    if built_in is None:
        custom = f"strategy {type(strategy).__name__}"
    else:
        if methods := _overridden_methods(strategy, _AGGREGATING_METHODS):
            custom = f"aggregation in {methods[0]}"
        ignored += _overridden_methods(strategy, _OTHER_METHODS)
    functions = {name: getattr(settings_strategy, name, None) for name in _METRIC_FUNCTIONS}
    ignored += [
        name
        for name, function in functions.items()
        if function and getattr(function, "__name__", "") not in _WEIGHTED_MEAN_FUNCTIONS
    ]
    if not getattr(settings_strategy, "accept_failures", True):
        ignored.append("accept_failures")
    return {
        "strategy": built_in,
        "custom": custom,
        "ignored": ignored,
        "sampled": _sampled_fraction(settings_strategy, node_count),
        "evaluates": getattr(settings_strategy, "evaluate_fn", None) is not None,
    }


def _built_in_equivalent(strategy: Any) -> dict[str, Any] | None:
    """Return the name and arguments of the strategy's nearest Flower base class, or None if foglearn lacks it."""
    name = next((base.__name__ for base in type(strategy).__mro__ if is_defined_by_flower(base)), "")
    values = dict(getattr(strategy, "__dict__", {}))
    # FedAvgM's `server_opt` is false if it has no momentum and a server learning rate of 1.
    if name in _FEDAVG_EQUIVALENTS or (name == "FedAvgM" and not values.get("server_opt")):
        name = "FedAvg"
    if "num_malicious_clients" in values:  # the older API
        values |= {
            "num_malicious_nodes": values["num_malicious_clients"],
            "num_nodes_to_select": values.get("num_clients_to_keep"),
        }
        name = "MultiKrum" if values["num_nodes_to_select"] else name
    if name not in _ARGUMENTS_BY_STRATEGY or not values.keys() >= set(_ARGUMENTS_BY_STRATEGY[name]):
        return None
    arguments = {key: float(values[key]) for key in _ARGUMENTS_BY_STRATEGY[name]}
    if name == "Bulyan":
        selection_rule = values.get("selection_rule") or values.get("first_aggregation_rule")
        if not is_defined_by_flower(selection_rule):
            return None
        if isinstance(strategy, LegacyStrategy):  # that version ranks the remaining updates again after each choice
            name = "IterativeBulyan"
    return {"name": name, "arguments": arguments}


def _overridden_methods(strategy: Any, methods: tuple[str, ...]) -> list[str]:
    """Return, as `Class.method`, the methods that the user has overridden in a class or on the instance."""
    return [
        f"{type(strategy).__name__}.{name}"
        for name in methods
        if hasattr(strategy, name) and not is_defined_by_flower(getattr(strategy, name))
    ]


def _sampled_fraction(settings: Any, node_count: int) -> float:
    fraction = getattr(settings, "fraction_train", getattr(settings, "fraction_fit", 1.0))
    minimum = getattr(settings, "min_train_nodes", getattr(settings, "min_fit_clients", 1))
    sampled_nodes = max(int(fraction * node_count), minimum, 1)
    return float(min(1.0, sampled_nodes / node_count))
