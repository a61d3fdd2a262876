"""The learning methods that this process may load, and the strict reading of a job's `method` section.

The methods in `methods/` and `research/` (one folder each) are always allowed. Others come with installed packages: an entry point of the group
`foglearn.methods`, whose name is the method's and whose object is its descriptor, and the method's name in the configuration of the
process (`methods: [NAME, ...]` of agent, coordinator and fogctl). A job only names a method; it never brings code along.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Final, get_args

from msgspec import Struct

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.runtime.personalised_models import OwnTerms
from fog_common.telemetry.metrics import METRICS
from fog_common.wire.api.json_form import TAKEN
from fog_learning.core.job_checks.adaptive import check_adaptive
from fog_learning.core.job_checks.anomalies import check_anomalies
from fog_learning.core.job_checks.train_options import check_train_options
from fog_learning.core.method import Method, Section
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
OF_DATA: Final = ("loss", "privacy")
"""Keys of the job file that hold for all methods with a data set."""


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
    """The job's method and its plan, without a check against the rest of the job. ConfigError as of resolve_method."""
    method = method_of(job)
    return method, config.convert({key: value for key, value in job.method.items() if key != "name"}, method.plan, key="method")


def resolve_method(job: JobFile) -> tuple[Method, Struct]:
    """The job's method and its checked plan. ConfigError names the key, the found value and the allowed ones."""
    method, plan = plan_of(job)
    _check_model_source(job, method)
    check_anomalies(job, method, plan)
    _refuse_unread(job, method)
    _check_exits(job, method, plan)
    if job.own_models is not None and method.own(plan) == "none":
        raise ConfigError(f"own_models: the nodes of this job have no personalised models (method {method.name}); remove the section")
    check_train_options(job, method.ops)
    check_adaptive(job, method)
    method.check(job, plan)
    _check_grants(job, method)
    return method, plan


def own_terms(job: JobFile) -> OwnTerms | None:
    """How the job collects the own models of its nodes; None if it does not."""
    (method, plan), section = plan_of(job), job.own_models or OwnModels()
    kind, to = method.own(plan), section.to or method.own_to
    if kind == "none" or to == "nowhere":
        return None
    role = next(role.name for role in method.roles if role.bound == "slot")
    return OwnTerms(role, kind == "derived", method.gives_model, to == "nodes", section.wait_s, section.most_mb * 1_000_000)


def rounds_of(job: JobFile) -> int:
    """Number of rounds of the job. ConfigError as of resolve_method."""
    method, plan = resolve_method(job)
    return 0 if method.serves else method.rounds(job, plan)


def _check_model_source(job: JobFile, method: Method) -> None:
    if (method.serves or method.registered) == ("registry" in job.model):
        return
    if "registry" in job.model:
        raise ConfigError(f"model.registry: method {method.name} trains a new model; set `model: {{name: …}}`, see `fogctl models`")
    raise ConfigError(f"model: method {method.name} takes a trained model; set `model: {{registry: NAME}}`, see `fogctl model list`")


def _check_exits(job: JobFile, method: Method, plan: Struct) -> None:
    if not job.model.get("exits"):
        return
    if not method.side_heads:
        raise ConfigError(f"model.exits: method {method.name} trains no side heads; remove the key, or choose one that does not cut the model")
    if method.shared(plan):
        raise ConfigError(
            "model.exits: each node keeps some blocks to itself in this job, so no model could be served; share all blocks, or remove the key"
        )
    if job.regression:
        raise ConfigError("model.exits: early exit needs class probabilities, but `loss: mse` is for regression; remove the key")


def _check_grants(job: JobFile, method: Method) -> None:
    if job.participation is None or not job.participation.grants:
        return
    if not method.asks_link:
        raise ConfigError(f"participation.grants: method {method.name} does not ask its link; remove the key")
    if job.compression is not None and job.compression.up_scheme is None:
        raise ConfigError(
            "compression.up: a link that grants each round must know an update's size in advance, which auto does not allow; name a codec"
        )


def _refuse_unread(job: JobFile, method: Method) -> None:
    """ConfigError if a section that the method does not read differs from its default, because it would have no effect."""
    for section in (*get_args(Section), *(() if method.reads_data else OF_DATA), *(("seed",) if method.serves else ())):
        if section not in method.sections and getattr(job, section) != getattr(_PLAIN, section):
            raise ConfigError(f"{section}: method {method.name} does not read this section; remove it")
    if job.models is not None and not method.models_differ:
        raise ConfigError(f"models: method {method.name} needs the same model on all nodes; remove the section")
    if method.serves and job.nodes.device == "cuda":
        raise ConfigError(f"nodes.device: method {method.name} computes on the CPU; remove the key")
    if job.evaluation.by != "root" and not any(role.rates for role in method.roles):
        raise ConfigError(f"evaluation.by: method {method.name} evaluates only at its root; remove the key")
    for key in ("arrive", "shared", "public"):
        if getattr(job.data, key) and key not in method.rows:
            raise ConfigError(f"data.{key}: method {method.name} does not read this key; remove it")


_PLAIN: Final = JobFile(name="plain", method={}, model={})
