"""Translates the built-in strategies of Flower, the federated learning framework, into keys of a job file and back.

A job can run a user's Flower app (`learner.flower`). The strategy of that app is then added to the job as its section
`strategy`, with `aggregation: each` if it must see every single update. `fog_learning.strategies.flower` implements the
strategies. A spec is the content of a job file as a dict.
"""

from __future__ import annotations

from collections.abc import Mapping
from decimal import Decimal
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Meta

from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import FlowerStrategy
from fog_common.wire.types import RatioBelowOne
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.sections import JobFile

STRATEGY_MODULE: Final = "fog_learning.strategies.flower"
_Rate = Annotated[float, Meta(ge=0, le=1e12)]
_Count = Annotated[int, Meta(ge=0, le=1_000_000)]
_ADAPTIVE_PARAMETERS: Final = {
    "eta": _Rate,
    "beta_1": RatioBelowOne,
    "beta_2": RatioBelowOne,
    "tau": Annotated[float, Meta(gt=0, le=1e12)],
}
STRATEGY_PARAMETERS: Final[dict[str, dict[str, Any]]] = {
    "FedAvg": {},
    "FedProx": {"proximal_mu": _Rate},
    "FedAvgM": {"server_learning_rate": _Rate, "server_momentum": _Rate},
    "FedAdam": _ADAPTIVE_PARAMETERS,
    "FedYogi": _ADAPTIVE_PARAMETERS,
    "FedAdagrad": {key: _ADAPTIVE_PARAMETERS[key] for key in ("eta", "tau")},
    "FedMedian": {},
    "FedTrimmedAvg": {"beta": Annotated[float, Meta(ge=0, lt=0.5)]},
    "Krum": {"num_malicious_nodes": _Count},
    "MultiKrum": {"num_malicious_nodes": _Count, "num_nodes_to_select": Annotated[int, Meta(ge=1, le=1_000_000)]},
    "Bulyan": {"num_malicious_nodes": _Count},
    "IterativeBulyan": {"num_malicious_nodes": _Count},
}
"""The types of each strategy's arguments."""
CLOSEST_RULE: Final = {
    "FedMedian": "median",
    "FedTrimmedAvg": "trimmed_mean",
    "Krum": "krum",
    "MultiKrum": "multi_krum",
    "Bulyan": "multi_krum",
    "IterativeBulyan": "multi_krum",
}
"""For each strategy that compares all updates of a round, the value of `aggregation` that comes closest."""


def validate_arguments(strategy: FlowerStrategy) -> dict[str, float]:
    """Return the arguments in their types.

    Raises:
        ConfigError: There is no such strategy, or it does not take these arguments.
    """
    types = STRATEGY_PARAMETERS.get(strategy.name)
    if types is None or types.keys() != strategy.arguments.keys():
        raise ConfigError(
            f"this version of foglearn does not know Flower's strategy {strategy.name!r} with these arguments"
        )
    arguments = {}
    for key, argument_type in types.items():
        try:
            arguments[key] = msgspec.convert(strategy.arguments[key], argument_type, strict=False)
        except msgspec.ValidationError as error:
            raise ConfigError(
                f"Flower's {strategy.name} has {key}={strategy.arguments[key]:g}: {str(error).lower()}"
            ) from None
    return arguments


def job_keys(strategy: FlowerStrategy) -> dict[str, Any]:
    """Return the keys of a job file that run this strategy. It raises the errors of `validate_arguments`."""
    section = {"import": f"{STRATEGY_MODULE}:{strategy.name}", "arguments": validate_arguments(strategy)}
    return {"strategy": section} | ({"aggregation": "each"} if strategy.name in CLOSEST_RULE else {})


def format_job_keys(strategy: FlowerStrategy) -> str:
    """Return `job_keys` for a person to copy."""
    # Going through Decimal writes a float without an exponent and without rounding: 1e-09 becomes 0.000000001.
    arguments = ", ".join(f"{key}: {Decimal(repr(value)):f}" for key, value in validate_arguments(strategy).items())
    section = f'`strategy: {{import: "{STRATEGY_MODULE}:{strategy.name}", arguments: {{{arguments}}}}}`'
    return f"{section} and `aggregation: each`" if strategy.name in CLOSEST_RULE else section


def is_built_in(reference: str) -> bool:
    """Whether `strategy.import` names one of these strategies, which are part of foglearn and may run on any node."""
    module, _, name = reference.partition(":")
    return module == STRATEGY_MODULE and name in STRATEGY_PARAMETERS


def without_added_strategy(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return a job's spec without the keys that `job_keys` may have added."""
    if "learner" not in spec or not spec["learner"].get("flower"):
        return dict(spec)
    has_added_strategy = is_built_in(spec.get("strategy", {}).get("import", ""))
    if not has_added_strategy:
        return dict(spec)
    original_spec = {key: value for key, value in spec.items() if key != "strategy"}
    aggregation = original_spec.get("aggregation")
    if isinstance(aggregation, dict):
        return original_spec | {"aggregation": aggregation | {"rule": "mean"}}
    return original_spec | {"aggregation": "mean"}


def format_call(name: str, arguments: Mapping[str, Any]) -> str:
    """Return a strategy as one would write it in Python, such as `FedProx(proximal_mu=0.1)`."""
    argument_list = ", ".join(
        f"{key}={value:g}" if isinstance(value, float) else f"{key}={value!r}"
        for key, value in sorted(arguments.items())
    )
    return f"{name}({argument_list})" if argument_list else name


def explicit_aggregation_keys(job: JobFile) -> str | None:
    """Return the keys by which a job chooses how updates become a model, as in `aggregation: median`; None if it leaves
    that open.
    """
    if job.strategy is not UNSET:
        return f"strategy: {job.strategy.title}"
    rule = job.aggregation.rule if isinstance(job.aggregation, Aggregation) else job.aggregation
    keys = [f"aggregation: {rule}"] if rule != "mean" else []
    if "server_optimizer" in job.method:
        keys.append(f"method.server_optimizer: {job.method['server_optimizer']}")
    return " and ".join(keys) or None


def describe_strategy(job: JobFile) -> str:
    """Return the strategy with which a Flower app's job runs, for its log and its result."""
    # `factory` holds the key `strategy.import`, as "module:name".
    if job.strategy is not UNSET and is_built_in(job.strategy.factory):
        return format_call(job.strategy.factory.partition(":")[2], job.strategy.arguments)
    return explicit_aggregation_keys(job) or ("gossip" if job.method["name"] == "gossip" else "FedAvg")
