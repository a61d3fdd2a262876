"""How a job names one of Flower's built-in strategies (ADR 80). `fog_learning.strategies.flower` has their arithmetic. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from decimal import Decimal
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Meta

from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import FlowerStrategy
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.sections import JobFile

MODULE: Final = "fog_learning.strategies.flower"
_Rate = Annotated[float, Meta(ge=0, le=1e12)]
_Decay = Annotated[float, Meta(ge=0, lt=1)]
_Count = Annotated[int, Meta(ge=0, le=1_000_000)]
_ADAPTIVE: Final = {"eta": _Rate, "beta_1": _Decay, "beta_2": _Decay, "tau": Annotated[float, Meta(gt=0, le=1e12)]}
PARAMETERS: Final[dict[str, dict[str, Any]]] = {
    "FedAvg": {},
    "FedProx": {"proximal_mu": _Rate},
    "FedAvgM": {"server_learning_rate": _Rate, "server_momentum": _Rate},
    "FedAdam": _ADAPTIVE,
    "FedYogi": _ADAPTIVE,
    "FedAdagrad": {key: _ADAPTIVE[key] for key in ("eta", "tau")},
    "FedMedian": {},
    "FedTrimmedAvg": {"beta": Annotated[float, Meta(ge=0, lt=0.5)]},
    "Krum": {"num_malicious_nodes": _Count},
    "MultiKrum": {"num_malicious_nodes": _Count, "num_nodes_to_select": Annotated[int, Meta(ge=1, le=1_000_000)]},
    "Bulyan": {"num_malicious_nodes": _Count},
    "IterativeBulyan": {"num_malicious_nodes": _Count},
}
"""Strategy -> the types of its arguments."""
CLOSEST_RULE: Final = {
    "FedMedian": "median",
    "FedTrimmedAvg": "trimmed_mean",
    "Krum": "krum",
    "MultiKrum": "multi_krum",
    "Bulyan": "multi_krum",
    "IterativeBulyan": "multi_krum",
}
"""The strategies that compare all updates of a round -> the value of `aggregation` that comes closest."""


def checked_arguments(strategy: FlowerStrategy) -> dict[str, float]:
    """Return the arguments in their types.

    Raises:
        ConfigError: There is no such strategy, or it does not take these arguments.
    """
    types = PARAMETERS.get(strategy.name)
    if types is None or types.keys() != strategy.arguments.keys():
        raise ConfigError(f"this version of foglearn does not know Flower's strategy {strategy.name!r} with these arguments")
    arguments = {}
    for key, kind in types.items():
        try:
            arguments[key] = msgspec.convert(strategy.arguments[key], kind, strict=False)
        except msgspec.ValidationError as error:
            raise ConfigError(f"Flower's {strategy.name} has {key}={strategy.arguments[key]:g}: {str(error).lower()}") from None
    return arguments


def job_keys(strategy: FlowerStrategy) -> dict[str, Any]:
    """Return the keys of a job file that run this strategy. ConfigError as of `checked_arguments`."""
    section = {"import": f"{MODULE}:{strategy.name}", "arguments": checked_arguments(strategy)}
    return {"strategy": section} | ({"aggregation": "each"} if strategy.name in CLOSEST_RULE else {})


def job_lines(strategy: FlowerStrategy) -> str:
    """Return `job_keys` for a person to copy."""
    arguments = ", ".join(f"{key}: {Decimal(repr(value)):f}" for key, value in checked_arguments(strategy).items())
    section = f'`strategy: {{import: "{MODULE}:{strategy.name}", arguments: {{{arguments}}}}}`'
    return f"{section} and `aggregation: each`" if strategy.name in CLOSEST_RULE else section


def is_built_in(reference: str) -> bool:
    """Whether `strategy.import` names one of these strategies. They are part of foglearn, so every node may run them."""
    module, _, name = reference.partition(":")
    return module == MODULE and name in PARAMETERS


def as_submitted(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return a job's spec without the keys that `job_keys` may have added."""
    if "learner" not in spec or not spec["learner"].get("flower"):
        return dict(spec)
    added = is_built_in(spec.get("strategy", {}).get("import", ""))
    rest = {key: value for key, value in spec.items() if key != "strategy" or not added}
    if added and isinstance(rule := rest.get("aggregation"), dict):
        return rest | {"aggregation": rule | {"rule": "mean"}}
    return rest | {"aggregation": "mean"} if added else rest


def call_text(name: str, arguments: Mapping[str, Any]) -> str:
    """Return a strategy as one would write it in Python, such as `FedProx(proximal_mu=0.1)`."""
    listed = ", ".join(f"{key}={value:g}" if isinstance(value, float) else f"{key}={value!r}" for key, value in sorted(arguments.items()))
    return f"{name}({listed})" if listed else name


def own_choice(job: JobFile) -> str | None:
    """Return the keys by which a job chooses how updates become a model, as in `aggregation: median`; None if it leaves that open."""
    if job.strategy is not UNSET:
        return f"strategy: {job.strategy.title}"
    rule = job.aggregation.rule if isinstance(job.aggregation, Aggregation) else job.aggregation
    keys = [f"aggregation: {rule}"] if rule != "mean" else []
    if "server_optimizer" in job.method:
        keys.append(f"method.server_optimizer: {job.method['server_optimizer']}")
    return " and ".join(keys) or None


def strategy_text(job: JobFile) -> str:
    """Return the strategy with which a Flower app's job runs, for its log and its result."""
    if job.strategy is not UNSET and is_built_in(job.strategy.factory):
        return call_text(job.strategy.factory.partition(":")[2], job.strategy.arguments)
    return own_choice(job) or ("gossip" if job.method["name"] == "gossip" else "FedAvg")
