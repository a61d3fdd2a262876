"""The learning methods that this process may load, and the lookup of the one that a job's section `method` names.

The methods in `methods/` (one folder each) are always allowed. Others come with installed packages, as an entry point
of the group `foglearn.methods` whose name is the method's and whose object is its descriptor. The configuration of the
process must then allow the name (`methods: [NAME, ...]` of agent, coordinator and the command-line tool fogctl). A job
only names a method; it never brings the method's code along.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Final

from msgspec import Struct

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.runtime.personalised_models import CollectionPolicy
from fog_common.telemetry.metrics import METRICS
from fog_common.wire.api.json_form import RESERVED_METRIC_NAMES
from fog_learning.core.method import Method
from fog_learning.job.sections import JobFile, PersonalisedModelsSection

BUILT_IN_METHODS: Final = {
    file.parent.name: f"fog_learning.methods.{file.parent.name}.method:METHOD"
    for file in (Path(__file__).parents[1] / "methods").glob("*/method.py")
}
"""The import path of each built-in method's descriptor, by the method's name."""
ENTRY_POINT_GROUP: Final = "foglearn.methods"
JOB_GAUGES: Final = {"", *(metric.name for metric in METRICS if metric.labels == ("job",))}
"""The telemetry gauges that a method may name for its primary metrics, which `Method.headline` lists.

The empty name means that only the general gauge `fog_job_headline` exports the metric.
"""


class MethodRegistry(Mapping[str, Method]):
    """The descriptors of the methods that this process may load, by name. Each is imported on first use."""

    def __init__(self, built_in_names: Iterable[str]) -> None:
        self._targets = {name: BUILT_IN_METHODS[name] for name in sorted(built_in_names)}
        self._loaded: dict[str, Method] = {}

    def allow(self, names: Iterable[str]) -> None:
        """Allow methods of installed packages. A name that is already allowed keeps its descriptor.

        Raises:
            ConfigError: No package offers one of the names, or several do.
        """
        new_names = [name for name in names if name not in self._targets]
        if not new_names:
            return
        from importlib.metadata import entry_points

        installed_entry_points = entry_points(group=ENTRY_POINT_GROUP)
        for name in new_names:
            targets = {entry_point.value for entry_point in installed_entry_points if entry_point.name == name}
            if len(targets) != 1:
                if targets:
                    problem = f"is offered by several packages ({', '.join(sorted(targets))})"
                else:
                    problem = "is offered by no installed package"
                raise ConfigError(f"methods: {name!r} {problem} (entry points of the group {ENTRY_POINT_GROUP})")
            self._targets[name] = targets.pop()

    @contextmanager
    def allow_temporarily(self, names: Iterable[str]) -> Iterator[None]:
        """Allow these methods within a `with` block. Everything that was allowed inside it is revoked at its end."""
        previous_targets = dict(self._targets)
        try:
            self.allow(names)
            yield
        finally:
            self._targets = previous_targets
            self._loaded = {name: method for name, method in self._loaded.items() if name in previous_targets}

    def refusal_message(self, name: str) -> str:
        """Return one line that explains why this name is not allowed, and what to do about it."""
        hint = "`methods:` in the configuration of agents, coordinator and fogctl allows those of installed packages"
        return f"{name!r}: {config.unknown_name_message(name, list(self), 'method')}; {hint}"

    def __getitem__(self, name: str) -> Method:
        if name not in self._loaded:
            module, _, attribute = self._targets[name].partition(":")
            method = getattr(import_module(module), attribute, None)
            if not isinstance(method, Method) or method.name != name:
                raise ConfigError(f"methods: {self._targets[name]} is not a descriptor of a method {name!r}")
            if unknown_gauges := sorted({primary_metric.metric for primary_metric in method.headline} - JOB_GAUGES):
                raise ConfigError(
                    f"methods: {name!r} names the metric {unknown_gauges[0]!r} in its headline, "
                    "which is not a metric of jobs; leave it out"
                )
            primary_metric_names = {primary_metric.name for primary_metric in method.headline}
            if reserved_names := sorted(primary_metric_names & RESERVED_METRIC_NAMES):
                raise ConfigError(
                    f"methods: {name!r} calls a headline number {reserved_names[0]!r}, "
                    "which means something else in a status; rename it"
                )
            self._loaded[name] = method
        return self._loaded[name]

    def load_all(self) -> None:
        """Import the descriptors of all methods that are allowed now."""
        for name in self._targets:
            self[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._targets)

    def __len__(self) -> int:
        return len(self._targets)


METHODS: Final = MethodRegistry(BUILT_IN_METHODS)


def method_of(job: JobFile) -> Method:
    """Return the descriptor of the job's method. Raise ConfigError if it is unknown.

    A job's settings, such as asynchronous rounds, may select a variant of the descriptor.
    """
    name = job.method.get("name")
    if not isinstance(name, str):
        raise ConfigError(
            f"method.name: expected one of {', '.join(METHODS)}, got {'nothing' if name is None else repr(name)}"
        )
    if name not in METHODS:
        raise ConfigError(f"method.name: {METHODS.refusal_message(name)}")
    return METHODS[name].variant(job) or METHODS[name]


def plan_of(job: JobFile) -> tuple[Method, Struct]:
    """Return the job's method and its plan, which is the parsed `method` section.

    The plan is not checked against the rest of the job. A ConfigError names the key at fault.
    """
    method = method_of(job)
    settings = {key: value for key, value in job.method.items() if key != "name"}
    return method, config.convert(settings, method.plan, key="method")


def personalised_model_policy(job: JobFile) -> CollectionPolicy | None:
    """Return how the job collects the personalised models of its nodes, or None if it does not."""
    method, plan = plan_of(job)
    # In the names of job keys and descriptor fields, "own" means personalised.
    section = job.own_models or PersonalisedModelsSection()
    kind = method.own(plan)
    destination = section.to or method.own_to
    if kind == "none" or destination == "nowhere":
        return None
    # The models are with the role (such as "trainer") that runs once for each slot, a node's part of the data.
    role = method.role_names("slot")[0]
    return CollectionPolicy(
        role=role,
        derived_from_shared=kind == "derived",  # a node computes its model from the job's result
        overlays_shared=method.gives_model,  # the result is a model, and supplies the tensors that a node's model lacks
        stays_on_node=destination == "nodes",
        wait_s=section.wait_s,
        max_total_bytes=section.most_mb * 1_000_000,
    )
