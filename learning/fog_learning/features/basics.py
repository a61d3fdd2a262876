"""The checks of a job file's method, model, data, nodes and evaluation that apply whatever optional features it has.

They raise ConfigError, with a text that begins with the key at fault.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Any, Final, get_args

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.core.method import Section
from fog_learning.core.registry import METHODS, method_of, plan_of
from fog_learning.features.feature import DEFAULT_JOB, Feature
from fog_learning.job.detector import is_detector
from fog_learning.job.ineffective_keys import IneffectiveKeys, refuse_ineffective_keys
from fog_learning.job.objectives import OBJECTIVES, Prices
from fog_learning.job.registry_model import registered_model
from fog_learning.job.sections import Evaluation, FixedScale, JobFile, Partition
from fog_learning.models import check_model, is_custom_model, resolve_model
from fog_learning.models.groups import model_sections

MAX_KEPT_MODELS: Final = 10
"""The most models of earlier rounds that a job may keep. The root holds them in memory until it sends the result."""
DATASET_ONLY_KEYS: Final = ("loss", "privacy")
"""The keys of the job file that only methods with a data set read."""

# These features have no rules of their own. They exist so that a method can refuse them by name.
CUSTOM_MODULE: Final = Feature(
    "model", "Custom module", when=lambda job: is_custom_model(job.model), name="custom_module"
)
REGRESSION: Final = Feature("loss", "Regression", when=lambda job: job.regression, name="regression")
FEDERATED_EVALUATION: Final = Feature(
    "evaluation.where",
    "Federated evaluation",
    when=lambda job: job.evaluation.where == "federated",
    name="federated_evaluation",
)


def has_known_method(job: JobFile) -> bool:
    return job.method.get("name") in list(METHODS)  # a list, because the name may be of any type


def is_neither_fedavg_nor_fog(job: JobFile) -> bool:
    return method_of(job).name not in ("fedavg", "fog")


def refuse_in_other_sections(job: JobFile, is_model: Callable[[Any], bool], names: str) -> None:
    """Refuse these models as the model of a group of nodes (`models`) or of one source of data (`data.views`)."""
    view_models = [view.model for view in job.data.resolved_views.values()]
    if any(map(is_model, (*model_sections(job).values(), *view_models))):
        key = "models" if job.models else "data.views"
        raise ConfigError(f"{key}: only the job's own section `model` can name {names}")


def check_sections(job: JobFile) -> None:
    """Check that the job names a method and a model, and that the keys of `placement`, `data` and `nodes` agree."""
    if not job.model and job.learner is UNSET:
        raise ConfigError(
            "key 'model' is missing; name a model (`fogctl architectures` lists them), "
            "or bring your own training code with `learner`"
        )
    for section in ("method", "model") if job.model else ("method",):
        settings = getattr(job, section)
        if "name" not in settings and not (section == "model" and settings.keys() & {"import", "module", "registry"}):
            raise ConfigError(f"{section}: key 'name' is missing; `fogctl {section}s` lists what there is")
    if job.model.get("classes") == 1 and not job.regression and not is_detector(job.model):
        raise ConfigError("model.classes: expected at least 2, got 1; a regression needs `loss: mse`")
    if (
        job.placement is not None
        and not OBJECTIVES[job.placement.objective].uses_weights
        and job.placement.weights != Prices()  # the default weights
    ):
        weighted_objectives = " or ".join(name for name, objective in OBJECTIVES.items() if objective.uses_weights)
        raise ConfigError(
            f"placement.weights: objective {job.placement.objective} does not use weights; set objective: "
            f"{weighted_objectives}, or remove the weights"
        )
    if job.data.scale == "per_node" and not job.data.local:
        raise ConfigError(
            "data.scale: per_node needs nodes that own their data (data.local: true); "
            "the parts of one data set have one scale"
        )
    if job.data.scale == "per_node" and job.data.missing == "mean":
        raise ConfigError(
            "data.missing: the mean over all nodes does not go with data.scale: per_node; "
            "give a number, or set data.missing: drop"
        )
    if isinstance(job.data.scale, FixedScale) and not (job.data.scale.shift and job.data.scale.divide):
        raise ConfigError("data.scale: shift and divide each need one number, or one per channel or column")
    if job.data.local and job.data.partition != Partition():
        raise ConfigError(
            "data.partition: nodes that own their data (data.local: true) have nothing to partition; remove the section"
        )
    names, count = job.nodes.select.names, job.nodes.count
    if names and count is not None and count > len(names):
        raise ConfigError(f"nodes.count: {count} nodes wanted, but nodes.select.names lists {len(names)}")
    if names and job.nodes.select.labels:
        raise ConfigError("nodes.select.labels: the nodes are named already; select them either by name or by label")
    if len(set(names)) != len(names):
        raise ConfigError("nodes.select.names: a node is listed twice")


def unread_keys(job: JobFile) -> Iterator[IneffectiveKeys]:
    """Yield the keys that other settings leave without effect. They are refused unless they have their default."""
    partition = job.data.partition
    stragglers = job.stragglers
    evaluation = job.evaluation
    if not job.data.local:
        yield IneffectiveKeys("data", ("min_rows",), "all nodes have all rows of this data set (data.local: false)")
    if job.data.columns == "as_written":
        yield IneffectiveKeys(
            "data", ("features", "ignore", "id"), "data.columns: as_written makes every column but the label a feature"
        )
    if {*job.data.features} & {*job.data.ignore}:
        yield IneffectiveKeys("data", ("ignore",), "data.features names all columns that are used")
    for kind, key in (("dirichlet", "alpha"), ("shards", "shards_per_node"), ("labels", "labels_per_node")):
        if partition.kind != kind:
            yield IneffectiveKeys("data.partition", (key,), f"only kind: {kind} reads it, this is {partition.kind}")
    if job.train.optimizer == "adam":
        yield IneffectiveKeys("train", ("momentum",), "adam has built-in momentum; only optimizer: sgd reads it")
    if evaluation.where != "federated":
        yield IneffectiveKeys(
            "evaluation",
            ("holdout",),
            f"only where: federated reads it, this is {evaluation.where}",
            "set where: federated",
        )
    if evaluation.where != "central":
        yield IneffectiveKeys("evaluation", ("by",), f"only where: central reads it, this is {evaluation.where}")
    # `job.rounds` is the section for asynchronous rounds, and is None if they are synchronous.
    if evaluation.by == "root" and (evaluation.where != "federated" or job.rounds is None):
        yield IneffectiveKeys(
            "evaluation", ("wait_s",), "only by: data_node reads it, and where: federated in asynchronous rounds"
        )
    if evaluation.where == "none":
        yield IneffectiveKeys(
            "evaluation", ("every", "keep_best", "keep_every"), "nothing is evaluated with where: none"
        )
    if stragglers.late == "drop":
        yield IneffectiveKeys(
            "stragglers", ("staleness", "late_rounds"), "late updates are dropped; only late: accept reads it"
        )
    if stragglers.quorum >= 1.0:
        yield IneffectiveKeys("stragglers", ("mad_factor", "grace_s"), "the adaptive deadline needs a quorum below 1")


def check_unread_keys(job: JobFile) -> None:
    for ineffective in unread_keys(job):
        refuse_ineffective_keys(
            attrgetter(ineffective.section)(job), ineffective.section, ineffective.keys, ineffective.why
        )
    if job.data.partition.kind == "labels" and job.data.partition.labels_per_node is UNSET:
        raise ConfigError("data.partition: kind: labels needs labels_per_node, the number of labels of each node")
    if job.evaluation.by != "root" and job.data.local:
        raise ConfigError(
            "evaluation.by: with data.local a node would evaluate on its own data only; "
            "set `evaluation: {where: federated}`"
        )


def check_limits(job: JobFile) -> None:
    _check_keep_every(job.evaluation, job.train.rounds)
    slots = job.stated_data_node_count  # 0 if the job takes all matching nodes
    limit = job.data.train_limit
    # With `data.views`, each node sees its own view of all examples, so they are not divided.
    if not (job.data.local or job.data.views) and limit is not None and slots > limit:
        raise ConfigError(
            f"data.train_limit: {limit} examples cannot be divided over {slots} nodes; raise it or lower nodes.count"
        )


def _check_keep_every(evaluation: Evaluation, rounds: int) -> None:
    keep_every = evaluation.keep_every
    if keep_every is None:
        return
    if keep_every % evaluation.every:
        raise ConfigError(
            "evaluation.keep_every: only evaluated rounds are kept: "
            f"expected a multiple of evaluation.every ({evaluation.every}), got {keep_every}"
        )
    if (rounds - 1) // keep_every > MAX_KEPT_MODELS:
        # The smallest value that keeps at most MAX_KEPT_MODELS models.
        min_keep_every = (rounds - 1) // (MAX_KEPT_MODELS + 1) + 1
        min_keep_every += -min_keep_every % evaluation.every  # round up to a multiple
        raise ConfigError(
            f"evaluation.keep_every: {keep_every} keeps {(rounds - 1) // keep_every} models of {rounds} rounds, "
            f"but the limit is {MAX_KEPT_MODELS}; set it to {min_keep_every} or more"
        )


def check_named_model(job: JobFile) -> None:
    if job.learner is UNSET and registered_model(job) is None:
        check_model(job.model)


def check_plan(job: JobFile) -> None:
    """Check the section `method` by parsing it into the method's settings type."""
    plan_of(job)


def check_model_source(job: JobFile) -> None:
    """Check that `model.registry` is set exactly if the method works on a trained model from the model registry."""
    method = method_of(job)
    needs_trained_model = method.serves or method.registered
    if needs_trained_model == ("registry" in job.model):
        return
    if not needs_trained_model:
        raise ConfigError(
            f"model.registry: method {method.name} trains a new model; "
            "set `model: {name: …}`, see `fogctl architectures`"
        )
    raise ConfigError(
        f"model: method {method.name} takes a trained model; set `model: {{registry: NAME}}`, see `fogctl model list`"
    )


def check_unread_sections(job: JobFile) -> None:
    """Raise ConfigError if a section that the method does not read differs from its default."""
    method = method_of(job)
    optional_sections = list(get_args(Section))
    if not method.reads_data:
        optional_sections.extend(DATASET_ONLY_KEYS)
    if method.serves:
        optional_sections.append("seed")
    for section in optional_sections:
        if section not in method.sections and getattr(job, section) != getattr(DEFAULT_JOB, section):
            raise ConfigError(f"{section}: method {method.name} does not read this section; remove it")
    if job.models is not None and not method.models_differ:
        raise ConfigError(f"models: method {method.name} needs the same model on all nodes; remove the section")
    if method.serves and job.nodes.device == "cuda":
        raise ConfigError(f"nodes.device: method {method.name} computes on the CPU; remove the key")
    # A role that `rates` evaluates in place of the root.
    if job.evaluation.by != "root" and not any(role.rates for role in method.roles):
        raise ConfigError(f"evaluation.by: method {method.name} evaluates only at its root; remove the key")
    # These keys make training rows arrive over time, or common to all nodes. `method.rows` lists the supported ones.
    for key in ("arrive", "shared", "public"):
        if getattr(job.data, key) and key not in method.rows:
            raise ConfigError(f"data.{key}: method {method.name} does not read this key; remove it")


def run_method_check(job: JobFile) -> None:
    method, plan = plan_of(job)
    method.check(job, plan)


def with_model_shape(job: JobFile) -> JobFile:
    """Return the job with the model's input shape and outputs filled in, if its method reads no data set."""
    method, plan = plan_of(job)
    if method.reads_data or "registry" in job.model:
        return job
    shape = method.shape(job, plan)
    if shape is None and not {"input_shape", "classes"} <= set(job.model):
        raise ConfigError(
            f"model: method {method.name} cannot work out the sizes of this job's model; "
            "set model.input_shape and model.classes"
        )
    sizes = {} if shape is None else {"input_shape": list(shape[0]), "classes": shape[1]}
    for key, required_value in sizes.items():
        configured_value = job.model.get(key, required_value)
        if isinstance(configured_value, tuple):
            configured_value = list(configured_value)
        if configured_value != required_value:
            raise ConfigError(
                f"model.{key}: {configured_value}, but the section `method` needs {required_value}; remove the key"
            )
    model = job.model | sizes
    try:
        resolve_model(model, None, None)
    except ConfigError as error:
        raise ConfigError(f"model: {error}") from None
    return replace(job, model=model)


def with_node_count(job: JobFile) -> JobFile:
    """Return the job with `nodes.count` filled in, if its method needs an exact number of nodes."""
    method, plan = plan_of(job)
    slots = method.slots(job, plan)
    nodes = job.nodes
    if slots is None or job.stated_data_node_count == slots:
        return job
    if nodes.count is not None:
        raise ConfigError(
            f"nodes.count: {nodes.count} nodes wanted, but the section `method` needs {slots}; remove the key"
        )
    if 0 < len(nodes.select.names) < slots:
        raise ConfigError(
            f"nodes.select.names: {len(nodes.select.names)} nodes are listed, "
            f"but the section `method` needs {slots}; name more"
        )
    return replace(job, nodes=replace(nodes, count=slots))
