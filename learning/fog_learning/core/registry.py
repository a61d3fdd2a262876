"""The learning methods that this process may load, and the method and plan that a job's section `method` names.

The methods in `methods/` and `research/` (one folder each) are always allowed. Others come with installed packages: an entry point of the group
`foglearn.methods`, whose name is the method's and whose object is its descriptor, and the method's name in the configuration of the
process (`methods: [NAME, ...]` of agent, coordinator and fogctl). A job only names a method; it never brings code along.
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
from fog_common.runtime.personalised_models import OwnTerms
from fog_common.telemetry.metrics import METRICS
from fog_common.wire.api.json_form import TAKEN
from fog_learning.core.method import Method
from fog_learning.job.sections import JobFile, OwnModels

SHIPPED: Final = {
    file.parent.name: f"fog_learning.{folder}.{file.parent.name}.method:METHOD"
    for folder in ("methods", "research")
    for file in (Path(__file__).parents[1] / folder).glob("*/method.py")
}
"""The name of each method of this package -> its descriptor."""
GROUP: Final = "foglearn.methods"
OF_JOBS: Final = {"", *(metric.name for metric in METRICS if metric.labels == ("job",))}
"""Metrics that a headline number may have; '' = `fog_job_headline` alone."""


class Methods(Mapping[str, Method]):
    """Name -> descriptor, for the methods that the process may load. A descriptor is imported when it is asked for."""

    def __init__(self, shipped: Iterable[str]) -> None:
        self._targets = {name: SHIPPED[name] for name in sorted(shipped)}
        self._loaded: dict[str, Method] = {}

    def allow(self, names: Iterable[str]) -> None:
        """Allow methods of installed packages; an allowed name keeps its descriptor. ConfigError unless exactly one package offers a name."""
        wanted = [name for name in names if name not in self._targets]
        if not wanted:
            return
        from importlib.metadata import entry_points

        offered = entry_points(group=GROUP)
        for name in wanted:
            targets = {point.value for point in offered if point.name == name}
            if len(targets) != 1:
                lack = f"is offered by several packages ({', '.join(sorted(targets))})" if targets else "is offered by no installed package"
                raise ConfigError(f"methods: {name!r} {lack} (entry points of the group {GROUP})")
            self._targets[name] = targets.pop()

    @contextmanager
    def allowed(self, names: Iterable[str]) -> Iterator[None]:
        """As `allow`, until the block ends: then the process may load the same methods as before, whatever was allowed inside."""
        before = dict(self._targets)
        try:
            self.allow(names)
            yield
        finally:
            self._targets = before
            self._loaded = {name: method for name, method in self._loaded.items() if name in before}

    def refusal(self, name: str) -> str:
        """Why a name that is not allowed is refused, and what to do: one line."""
        configure = "`methods:` in the configuration of agents, coordinator and fogctl allows those of installed packages"
        return f"{name!r}: {config.suggest(name, list(self), 'method')}; {configure}"

    def __getitem__(self, name: str) -> Method:
        if name not in self._loaded:
            module, _, attribute = self._targets[name].partition(":")
            method = getattr(import_module(module), attribute, None)
            if not isinstance(method, Method) or method.name != name:
                raise ConfigError(f"methods: {self._targets[name]} is not a descriptor of a method {name!r}")
            if unknown := sorted({figure.metric for figure in method.headline} - OF_JOBS):
                raise ConfigError(f"methods: {name!r} names the metric {unknown[0]!r} in its headline, which is not a metric of jobs; leave it out")
            if taken := sorted({figure.name for figure in method.headline} & TAKEN):
                raise ConfigError(f"methods: {name!r} calls a headline number {taken[0]!r}, which means something else in a status; rename it")
            self._loaded[name] = method
        return self._loaded[name]

    def load(self) -> None:
        """Import the descriptors of all methods that are allowed now."""
        for name in self._targets:
            self[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._targets)

    def __len__(self) -> int:
        return len(self._targets)


METHODS: Final = Methods(SHIPPED)


def method_of(job: JobFile) -> Method:
    """The descriptor of the job's method, in its variant for this job. ConfigError names the found value and the allowed ones."""
    name = job.method.get("name")
    if not isinstance(name, str):
        raise ConfigError(f"method.name: expected one of {', '.join(METHODS)}, got {'nothing' if name is None else repr(name)}")
    if name not in METHODS:
        raise ConfigError(f"method.name: {METHODS.refusal(name)}")
    return METHODS[name].variant(job) or METHODS[name]


def plan_of(job: JobFile) -> tuple[Method, Struct]:
    """The job's method and its plan, without a check against the rest of the job. ConfigError names the key at fault."""
    method = method_of(job)
    return method, config.convert({key: value for key, value in job.method.items() if key != "name"}, method.plan, key="method")


def own_terms(job: JobFile) -> OwnTerms | None:
    """How the job collects the own models of its nodes; None if it does not."""
    (method, plan), section = plan_of(job), job.own_models or OwnModels()
    kind, to = method.own(plan), section.to or method.own_to
    if kind == "none" or to == "nowhere":
        return None
    role = next(role.name for role in method.roles if role.bound == "slot")
    return OwnTerms(role, kind == "derived", method.gives_model, to == "nodes", section.wait_s, section.most_mb * 1_000_000)
