"""Maps the server side of an app for the federated learning framework Flower onto a foglearn job (ADR 80).

The job runs the app's client without Flower's server. It adopts the app's strategy if that is one of Flower's built-in
ones, is refused if it would lose the app's privacy protection, and warns about everything else that is ignored.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal

import msgspec
from msgspec import UNSET, Struct, field

from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import FlowerStrategy
from fog_learning.features.participation import nodes_per_round
from fog_learning.job.flower import (
    CLOSEST_RULE,
    explicit_aggregation_keys,
    format_call,
    format_job_keys,
    job_keys,
    validate_arguments,
)
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.validation.job_reader import job_from


class PrivacyComponent(Struct, frozen=True):
    """A strategy, workflow or mod (client middleware) that protects the clients only together with Flower's server."""

    name: str
    key: Literal["dp", "secure_aggregation"]
    """The key of the section `privacy` that takes its place."""
    clip: float = 1.0
    """The clipping norm, for differential privacy."""
    used: bool = True
    """False if the ServerApp's code mentions the component, but started a strategy without it."""


class ServerAppInfo(Struct, frozen=True):
    """What a node has found out about a Flower app's ServerApp, in the process that runs the user's code."""

    strategy: FlowerStrategy | None = None
    """The built-in strategy that the ServerApp runs, or from which its own one derives."""
    custom_strategy: str | None = field(default=None, name="custom")
    """The name of the custom code that makes the app's next model, or None if a built-in strategy does."""
    privacy_components: tuple[PrivacyComponent, ...] = field(default=(), name="private")
    ignored_settings: tuple[str, ...] = field(default=(), name="ignored")
    """Settings and methods of the strategy that are not used."""
    sample_fraction: float = field(default=1.0, name="sampled")
    """The fraction of the nodes that train in a round."""
    evaluates: bool = False
    """The server evaluates the model itself, by `evaluate_fn`."""

    @property
    def built_in_strategy(self) -> FlowerStrategy | None:
        return None if self.custom_strategy else self.strategy


def with_flower_strategy(job: JobFile, strategy: FlowerStrategy) -> JobFile | None:
    """Return the job with the settings added that run its ServerApp's strategy.

    Return None if it needs none, or if it already sets `strategy`, an `aggregation` rule or a server optimiser.

    Raises:
        ConfigError: The strategy is unknown, or does not go with the job. The text has the remedy, and calls the
            strategy "it".
    """
    keys = job_keys(strategy)  # also validates the strategy's arguments
    if strategy.name == "FedAvg" or explicit_aggregation_keys(job):
        return None
    spec = job_spec(job)
    # For a robust strategy, which compares individual updates, this is foglearn's most similar rule. Others have none.
    robust_rule = CLOSEST_RULE.get(strategy.name)
    if job.method["name"] == "gossip":
        raise ConfigError("gossip has no server; set `method: {name: fedavg}`")
    if robust_rule and job.privacy.per_node_dp:  # differential privacy that protects each node as a whole
        raise ConfigError("the noise of privacy.dp is sized for the mean of the updates")
    if robust_rule and job.privacy.secure and job.method["name"] == "fedavg":
        raise ConfigError("it compares single updates, which privacy.secure_aggregation hides")
    # The section `rounds` makes a job asynchronous.
    if robust_rule and (job.method["name"] != "fedavg" or job.rounds is not None):
        remedy = "set `method: {name: fedavg}`" if job.rounds is None else "remove the section `rounds`"
        raise ConfigError(
            f"it compares the updates of all nodes in one round; {remedy}, or set `aggregation: "
            f"{robust_rule}`, which comes closest"
        )
    if robust_rule and isinstance(spec["aggregation"], dict):
        # The rule `each` keeps every update for the strategy, instead of only their mean.
        keys["aggregation"] = spec["aggregation"] | {"rule": "each"}
    return job_from(spec | keys)


def read_server_app_info(job: JobFile, raw_info: object, nodes: int) -> ServerAppInfo:
    """Parse and check what a node has found in the app. `nodes` is the number of nodes with data.

    Raises:
        ConfigError: The job would lose the app's privacy, or could never change the model.
    """
    server = msgspec.convert(raw_info, ServerAppInfo)
    used_components = [component for component in server.privacy_components if component.used]
    lost_components = [component for component in used_components if not _job_replaces_component(job, component)]
    if lost_components:
        raise ConfigError(_lost_privacy_message(lost_components, {component.key for component in used_components}))
    strategy = server.built_in_strategy
    if strategy is not None and strategy.name.endswith("Bulyan") and not explicit_aggregation_keys(job):
        # Bulyan needs 4f + 3 updates to tolerate f malicious ones.
        min_nodes = 4 * int(strategy.arguments["num_malicious_nodes"]) + 3
        count = nodes_per_round(job, nodes)
        if count < min_nodes:
            raise ConfigError(
                f"the ServerApp's Bulyan needs {min_nodes} nodes in a round, and the job has {count}; "
                "use more, or `aggregation: median`"
            )
    return server


def _job_replaces_component(job: JobFile, component: PrivacyComponent) -> bool:
    return bool(job.privacy.dp if component.key == "dp" else job.privacy.secure)


def _lost_privacy_message(lost_components: list[PrivacyComponent], required_keys: set[str]) -> str:
    prefix = (
        f"privacy: the Flower app uses {' and '.join(component.name for component in lost_components[:3])}, "
        "whose protection would be lost without Flower's server"
    )
    if len(required_keys) > 1:
        return (
            f"{prefix}. A job cannot have both central differential privacy and secure aggregation; "
            "remove one from the app, and give the job the other"
        )
    if lost_components[0].key == "secure_aggregation":
        return f"{prefix}; give the job `privacy: {{secure_aggregation: true}}`, which needs 3 nodes or more"
    return (
        f"{prefix}; give the job `privacy: {{dp: {{unit: node, epsilon: 8, clip: "
        f"{lost_components[0].clip:g}}}}}` with the epsilon that you want, and `evaluation.where` central or none"
    )


def server_warnings(job: JobFile, server: ServerAppInfo, has_started: bool) -> Iterator[str]:
    """Yield warnings about the parts of the app that do not run. If the job `has_started`, its keys are fixed."""
    if text := _strategy_warning(job, server, has_started):
        yield text
    dp_components = (component for component in server.privacy_components if component.used and component.key == "dp")
    if dp_component := next(dp_components, None):
        yield (
            f"privacy.dp takes the place of the Flower app's {dp_component.name}, "
            "whose clipping norm and noise multiplier are ignored"
        )
    unused_names = [
        component.name
        for component in server.privacy_components
        if not component.used and not _job_replaces_component(job, component)
    ]
    if unused_names:
        yield (
            f"the ServerApp's code names {' and '.join(unused_names[:3])}, which does not run here; "
            "for that protection, give the job the section `privacy`"
        )
    ignored = list(server.ignored_settings)
    # The job's sections `participation` and `rounds` (asynchronous training) each decide which nodes are in a round.
    if server.sample_fraction < 1 and job.participation is None and job.rounds is None:
        remedy = ""
        if job.method["name"] != "gossip":
            remedy = f" (set `participation: {{fraction: {server.sample_fraction:.3g}}}`)"
        ignored.insert(0, f"the sampling by fraction_train or fraction_fit{remedy}")
    # Flower's quickstart has an evaluate_fn, which the job's evaluation replaces, so that alone is worth no warning.
    if server.evaluates and (ignored or job.evaluation.where == "none"):
        ignored.append("evaluate_fn (the section `evaluation` runs the client's evaluate)")
    if ignored:
        yield f"these parts of the Flower ServerApp are ignored: {', '.join(ignored)}"


def _strategy_warning(job: JobFile, server: ServerAppInfo, has_started: bool) -> str | None:
    explicit_keys = explicit_aggregation_keys(job)  # a text such as "aggregation: median", or None
    strategy = server.strategy
    if server.custom_strategy:
        prefix = f"the Flower app's {server.custom_strategy} is ignored"
        if explicit_keys:
            return f"{prefix}; the job's `{explicit_keys}` runs in its place"
        prefix += ", and the updates are averaged as by FedAvg"
        if (
            strategy is not None
            and strategy.name not in ("FedAvg", "FedProx")
            and _strategy_error(job, strategy) is None
        ):
            return f"{prefix}; for plain {strategy.name}, give the job {format_job_keys(strategy)}"
        return f"{prefix}; to keep it, write it as a foglearn.Strategy and name that in the job's section `strategy`"
    if strategy is None:
        return None
    title = format_call(strategy.name, strategy.arguments)
    if explicit_keys:
        if _job_matches_strategy(job, strategy):
            return None
        return f"the job's `{explicit_keys}` runs in place of the ServerApp's {title}; remove it to get that"
    if strategy.name in ("FedAvg", "FedProx"):  # every method averages
        return None
    if problem := _strategy_error(job, strategy):
        return f"the ServerApp's {title} is ignored, and the updates are averaged: {problem}"
    if has_started:
        return (
            f"the ServerApp's {title} is ignored, and the updates are averaged, because the job has begun without "
            f"it; submit the job again, or with {format_job_keys(strategy)}"
        )
    return None


def _strategy_error(job: JobFile, strategy: FlowerStrategy) -> str | None:
    try:
        with_flower_strategy(job, strategy)
    except ConfigError as error:
        return str(error)
    return None


def _job_matches_strategy(job: JobFile, strategy: FlowerStrategy) -> bool:
    """Whether the job's own keys say the same as the ServerApp."""
    try:
        arguments = validate_arguments(strategy)
    except ConfigError:
        return False
    if job.strategy is not UNSET:
        return job.strategy.factory == job_keys(strategy)["strategy"]["import"] and job.strategy.arguments == arguments
    optimizer = job.method.get("server_optimizer", "none")
    explicit_keys = explicit_aggregation_keys(job)
    if strategy.name == "FedAvgM" and explicit_keys == "method.server_optimizer: momentum":
        return bool(
            job.method.get("server_lr", 1.0) == arguments["server_learning_rate"]
            and job.method.get("beta1", 0.9) == arguments["server_momentum"]
        )
    rule_by_strategy = {"FedAvg": "mean", "FedProx": "mean", "FedMedian": "median"}
    return optimizer == "none" and job.averaging.rule == rule_by_strategy.get(strategy.name)
