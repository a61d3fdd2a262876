"""Finds what would keep a valid job from starting on any set of nodes, from its file and without building its model.

These checks are for a job that is about to be submitted. A job that is already stored must stay readable, so the reader
of job files makes none of them.
"""

from __future__ import annotations

from math import prod
from typing import Final

from msgspec import UNSET, Struct

from fog_common.buffers import MAX_BLOB_BYTES
from fog_common.config import unknown_name_message
from fog_common.errors import ConfigError
from fog_learning.core.costs.demands import value_bytes
from fog_learning.core.method import Method, ModelFacts
from fog_learning.core.registry import plan_of
from fog_learning.data.known import DATASETS, known_shape
from fog_learning.job.blocks import shared_blocks
from fog_learning.job.objectives import DEFAULT_OBJECTIVE
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import FixedScale, JobFile
from fog_learning.models import ModelSpec, is_custom_model, placeholder_spec, resolve_model
from fog_learning.models.groups import job_for_group

MAX_MODEL_BYTES: Final = MAX_BLOB_BYTES
"""A model must fit into one transfer between nodes."""


def check_startable(job: JobFile) -> None:
    """Raise a ConfigError, which begins with the key at fault, if the coordinator or the nodes would refuse the job."""
    method, plan = plan_of(job)
    check_placement(job, method)
    # `topology.layers` groups the nodes into clusters. `stated_data_node_count` is 0 if the job takes all that match.
    if job.specified_topology.layers and job.stated_data_node_count == 1:
        raise ConfigError(
            "topology.layers: a cluster needs 2 members, and the job has 1 node; use more nodes, or remove the key"
        )
    # The job file does not describe the model if it comes from the user's training code or the model registry.
    if job.learner is not UNSET or "registry" in job.model:
        return
    if method.reads_data:
        _check_data(job)
    if is_pretrained(job.model):  # its architecture is not known yet
        return
    spec = _resolve_model_spec(job, method)
    if method.branches:  # each node has its own first layers of the model
        _check_sources(job, method)
    if is_custom_model(job.model):
        return
    effective_spec = spec or placeholder_spec(job.model)
    weighted_blocks = tuple(dict.fromkeys(name.partition(".")[0] for name in effective_spec.parameter_shapes()))
    if method.segments is None:
        problems = method.preflight(ModelFacts(effective_spec.name, weighted_blocks), plan)
        if problems:
            raise ConfigError(problems[0])
    if spec is not None and method.gives_model:  # some methods have a result that is not a model
        _check_size(job, method, plan, spec)


def check_placement(job: JobFile, method: Method) -> None:
    """Raise ConfigError if the section `placement` asks for a choice that cannot be made."""
    if job.placement is None:
        return
    # The tasks of a role (such as server or trainer) can be placed freely unless they are bound to a slot's node.
    movable_roles = [role.name for role in method.roles if role.bound != "slot"]
    if unknown_roles := sorted(set(job.placement.roles) - set(movable_roles)):
        raise ConfigError(
            f"placement.roles.{unknown_roles[0]}: {unknown_name_message(unknown_roles[0], movable_roles, 'role')}"
        )
    if (
        job.placement.objective != DEFAULT_OBJECTIVE
        and method.demands is None  # its resource requirements are unknown
        and not method.serves
        and job.topology != "auto"
    ):
        raise ConfigError(
            f"placement.objective: the costs of method {method.name} are not known; "
            "only tier, site, names and labels choose its nodes"
        )


def _check_sources(job: JobFile, method: Method) -> None:
    """In vertical federated learning, each node (a source) needs its own features (a view) of the same examples."""
    if not (job.data.views or job.data.local) and job.stated_data_node_count > 1:
        raise ConfigError(
            f"data: the sources of method {method.name} need the same examples, "
            "and a partition gives each others; set data.views"
        )


def _check_data(job: JobFile) -> None:
    data = job.data
    partition = job.data.partition
    # 0 means that the number is unknown.
    train_rows = 0 if data.local or data.name not in DATASETS else DATASETS[data.name].train_examples
    if data.public is not UNSET and data.public.name is None and 0 < train_rows <= data.public.rows:
        raise ConfigError(
            f"data.public.rows: {data.name} has {train_rows} training examples, "
            f"so {data.public.rows} leave none for the nodes; lower it"
        )
    available_examples = min(filter(None, (train_rows, data.train_limit)), default=0)
    if partition.kind == "shards" and available_examples > 0:
        shards = job.stated_data_node_count * partition.shards_per_node
        if available_examples < shards:
            raise ConfigError(
                "data.partition.shards_per_node: "
                f"{available_examples} training examples cannot be cut into {shards} shards; lower it"
            )
    if job.regression and partition.kind in ("dirichlet", "labels"):
        raise ConfigError(
            f"data.partition.kind: {partition.kind} needs classes, but this job is a regression; use iid or shards"
        )
    # If the nodes see different features (views) of the examples, the model is sized for the default one.
    dataset_shape = known_shape(data.name, job.regression, data.view(data.default_view_slot))
    if dataset_shape is None:
        return
    shape, classes = dataset_shape
    if not (classes or job.finds_anomalies):
        raise ConfigError(f"loss: {data.name} has numeric targets, not classes; set `loss: mse`")
    configured_shape = job.model.get("input_shape")
    configured_classes = job.model.get("classes")
    if configured_shape is not None and tuple(configured_shape) != shape:
        raise ConfigError(
            f"model.input_shape: {list(configured_shape)}, but examples of {data.name} have shape {list(shape)}; "
            "remove the key"
        )
    if configured_classes is not None and configured_classes < classes:
        raise ConfigError(
            f"model.classes: {configured_classes} outputs, but {data.name} has {classes} classes; "
            f"set it to {classes} or more, or remove the key"
        )
    if partition.labels_per_node is not UNSET and partition.labels_per_node > classes:
        raise ConfigError(
            f"data.partition.labels_per_node: {partition.labels_per_node}, "
            f"but {data.name} has {classes} classes; lower it"
        )
    if (
        partition.labels_per_node is not UNSET
        and train_rows
        and data.train_limit is None
        and 0 < job.stated_data_node_count * partition.labels_per_node < classes
    ):
        raise ConfigError(
            "data.partition.labels_per_node: "
            f"{job.stated_data_node_count} nodes would not have all {classes} classes of {data.name}; raise it"
        )
    if (
        isinstance(data.scale, FixedScale)
        and not data.views
        and not {len(data.scale.shift), len(data.scale.divide)} <= {1, shape[0]}
    ):
        raise ConfigError(
            "data.scale: shift and divide need one number, "
            f"or one for each of the {shape[0]} channels or columns of {data.name}"
        )


def _resolve_model_spec(job: JobFile, method: Method) -> ModelSpec | None:
    """Return the job's model, or None if only the nodes know the shape of its data.

    Raise ConfigError if that model, or the model of a group of nodes, does not fit the shape.
    """
    dataset_shape = None
    if method.reads_data:
        dataset_shape = known_shape(job.data.name, job.regression, job.data.view(job.data.default_view_slot))
    if dataset_shape is None and not job.states_model_shape:  # nor does the job file state the shape
        return None
    specs = []
    for group in ("", *(job.models or ())):  # "" stands for the job's main model
        try:
            specs.append(resolve_model(job_for_group(job, group).model, *(dataset_shape or (None, 1))))
        except ConfigError as error:
            key = f"models.{group}.model" if group else "model"
            raise ConfigError(f"{key}: {error}") from None
    return specs[0]


def _check_size(job: JobFile, method: Method, plan: Struct, spec: ModelSpec) -> None:
    """Refuse a model that is too large for one transfer.

    The job's result, which has the blocks that the nodes share, is sent whole even with compression or split learning.
    """
    shapes = spec.parameter_shapes() if method.segments is None else method.segments.shapes(job, plan, spec)
    shared_block_names = shared_blocks(method.shared(plan), shapes)
    parameter_count = sum(prod(shape) for name, shape in shapes.items() if name.partition(".")[0] in shared_block_names)
    size = parameter_count * value_bytes(job)
    if size > MAX_MODEL_BYTES:
        raise ConfigError(
            f"model: its {parameter_count} parameters take {size / 2**30:.2f} GiB in {job.train.dtype}, "
            f"but nodes can send a model of at most {MAX_MODEL_BYTES >> 30} GiB; choose a smaller one"
        )
