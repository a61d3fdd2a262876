"""Validates the job file's section `data.views`, in which several sources see different features of the same examples,
as in vertical federated learning.

In a method with `branches`, each source runs its own branch of one joint model, so views may differ in shape. With
`data.local`, each node reads its own files.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.core.registry import method_of
from fog_learning.data.known import known_shape
from fog_learning.features.feature import ERROR_AT_CONFLICTING_KEY, Feature, conflict_unless_default
from fog_learning.job.ineffective_keys import refuse_ineffective_keys
from fog_learning.job.sections import FixedScale, JobFile, Nodes, NodeSelector
from fog_learning.job.views import describe_shape_mismatch
from fog_learning.models.groups import check_model_section


def with_slot_per_view(job: JobFile) -> JobFile:
    """Return the job with one node for each view, using the nodes that the views name. An explicit count is kept."""
    nodes = job.nodes
    view_count = len(job.data.views)
    source_nodes = [view.node for view in job.data.resolved_views.values() if view.node]
    if source_nodes and job.data.local:
        if len(set(source_nodes)) < view_count:
            raise ConfigError("data.views: name a different node for each source, or no nodes at all")
        if nodes.count is not None or nodes.select not in (Nodes().select, NodeSelector(names=source_nodes)):
            raise ConfigError("nodes: data.views names the nodes of the sources; remove the section")
        return replace(job, nodes=replace(nodes, select=NodeSelector(names=source_nodes)))
    if nodes.count is not None or view_count in (0, len(nodes.select.names)):
        return job
    return replace(job, nodes=replace(nodes, count=view_count))


def _check_sources(job: JobFile) -> None:
    """Check the keys with which a source names its own node, data set or model."""
    data = job.data
    views = data.resolved_views
    method = method_of(job)
    if data.local and not method.branches:
        raise ConfigError(
            "data.views: nodes that own their data (data.local: "
            f"true) see it as it is with method {method.name}; remove the section"
        )
    for name, view in views.items():
        key_path = f"data.views.{name}"
        if not data.local and (view.node or view.data):
            key = "node" if view.node else "data"
            raise ConfigError(f"{key_path}.{key}: this key needs nodes that have their own data; set data.local: true")
        if view.data == data.name:
            raise ConfigError(
                f"{key_path}.data: all sources see {data.name} unless they name another data set; remove the key"
            )
        if view.model and method.models_differ:  # each node may train a separate model of its own architecture
            raise ConfigError(
                f"{key_path}.model: this key is for the sources of one joint model; "
                "give a node a whole model in the section `models`"
            )
        if view.model and not method.branches:
            raise ConfigError(f"{key_path}.model: method {method.name} trains one model for all nodes; remove the key")
        forbidden_keys = [key for key in ("weights", "import", "module", "classes", "exits") if key in view.model]
        if forbidden_keys:
            raise ConfigError(
                f"{key_path}.model.{forbidden_keys[0]}: a source runs the first blocks of a built-in model, "
                "starting from random weights; remove the key"
            )
        if view.model:
            check_model_section(key_path, view.model)
        if view.data is not None and known_shape(view.data) is None and "input_shape" not in view.model:
            raise ConfigError(
                f"{key_path}.model: each node has its own {view.data}, "
                "so the model's shape cannot be read from the data; set its input_shape"
            )
    if not any(view.uses_job_defaults for view in views.values()):
        raise ConfigError(
            f"data.views: no source sees {data.name} with the job's model, whose last blocks all sources share; "
            "leave `data` and `model` out of one view"
        )
    if any(view.data for view in views.values()) and isinstance(data.scale, FixedScale):
        raise ConfigError(
            "data.scale: fixed numbers fit only one data set, but the sources see several; use shared, per_node or none"
        )


def _check_views(job: JobFile) -> None:
    data = job.data
    slots = job.stated_data_node_count
    method = method_of(job)
    if slots != len(data.views):
        raise ConfigError(
            f"nodes.count: {slots} nodes wanted, but data.views has {len(data.views)} views, "
            "one for each; remove the key"
        )
    if not data.local:
        refuse_ineffective_keys(
            job.evaluation,
            "evaluation",
            ("holdout",),
            "with data.views the nodes evaluate the model on the data set's test part",
        )
    dataset_shape = known_shape(data.name)
    for slot, (name, view) in enumerate(data.resolved_views.items()):
        if len(set(view.channels)) < len(view.channels):
            raise ConfigError(f"data.views.{name}.channels: one is listed twice")
        dataset_name = data.for_slot(slot).name
        if (shape := known_shape(dataset_name)) is not None and (mismatch := view.mismatch_reason(shape[0])):
            raise ConfigError(f"data.views.{name}: {dataset_name} has no view with {mismatch}")
    if method.branches:
        return
    example_shape = dataset_shape[0] if dataset_shape else None
    if shape_mismatch := describe_shape_mismatch(data.resolved_views, example_shape):
        raise ConfigError(
            f"data.views: method {method.name} trains one model for all nodes, "
            f"so their examples need one shape ({shape_mismatch})"
        )


FEATURE: Final = Feature(
    "data.views",
    "Views",
    error_template=ERROR_AT_CONFLICTING_KEY,
    rules=(
        _check_sources,
        conflict_unless_default("data.partition", "with data.views every node has all examples; remove the section"),
        _check_views,
    ),
)
"""The rules for a job that sets `data.views`, and their heading in the generated reference."""
