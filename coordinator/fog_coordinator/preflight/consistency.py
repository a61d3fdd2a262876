"""Checks that all workers of a job agree on the facts that they must share, and records those facts. Does no I/O.

The coordinator does this with the workers' reports before training begins, and again for each worker that joins late.
The facts are the meaning of columns and labels, the input scaling, the public data (`data.public`) and the initial
weights. A layout is a digest of the names, shapes and types of a model's arrays. `job.spec` is the job file as plain
values. A job with a Learner is checked in `learners.py` instead.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping

import msgspec
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.control.preflight_findings import ClassSet
from fog_common.wire.data.inputs import ExampleSummary, Inputs
from fog_common.wire.text import format_list
from fog_common.wire.types import MAX_ITEMS
from fog_coordinator.preflight.broken_nodes import broken_node_problem, reference_summaries
from fog_coordinator.preflight.frozen_base import base_mismatch
from fog_coordinator.preflight.learners import agree_on_learner, late_learner_problem, learners_mismatch
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import READY, workers_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.problem_texts import group_by_value
from fog_learning.core.evaluation.box_histograms import check_class_count
from fog_learning.data.merged_classes import box_classes_problem, merged_class_names, spelling_problem
from fog_learning.data.scaling import derive_model_inputs
from fog_learning.data.tables.columns import column_kinds
from fog_learning.job.detector import is_detector
from fog_learning.job.model_traits import traits_of
from fog_learning.job.pretrained import is_numpy_model
from fog_learning.job.sections import Data
from fog_learning.job.sums import is_from_sums


def consistency_problem(job: Job, node_table: NodeTable) -> str | None:
    """Return why the job's ready workers cannot train together, or None if they can."""
    if "learner" in job.spec:
        return learners_mismatch(job, node_table)
    return (
        _examples_mismatch(job, node_table)
        or _classes_mismatch(job, node_table)
        or _public_data_mismatch(job, node_table)
        or _weights_mismatch(job, node_table)
        or _broken_nodes(job, node_table)
    )


def _comparable_summaries(job: Job, node_table: NodeTable) -> dict[str, ExampleSummary]:
    data = _data_section(job)
    # With a scale for each node or a baseline for each machine, no node's values reach the others.
    if not data.local or data.scale != "shared" or traits_of(job.model_section.get("name")).learns_machines:
        return {}
    return example_sets(job, node_table).get("", {})


def _is_vouched_for(node: Node | None, data: Data) -> bool:
    return node is not None and node.labels.get(data.name) == "sound"


def _broken_nodes(job: Job, node_table: NodeTable) -> str | None:
    data, summaries = _data_section(job), _comparable_summaries(job, node_table)
    sound = {name for name in summaries if _is_vouched_for(node_table.get(name), data)}
    return broken_node_problem(summaries, data, sound)


def _broken_late_node(job: Job, node: Node, examples: ExampleSummary) -> str | None:
    if not job.reference_examples or examples.data or _is_vouched_for(node, data := _data_section(job)):
        return None
    others = job.reference_examples.keys() - {node.node}
    return broken_node_problem({**job.reference_examples, node.node: examples}, data, sound=others)


def fix_shared_facts(job: Job, node_table: NodeTable) -> None:
    """Record in the job the shared facts that are still unset. They then bind all workers, including late joiners."""
    if "learner" in job.spec:
        agree_on_learner(job, node_table)
        return
    if (node := node_table.get(job.root_node)) is not None:
        profile = node.profile
        versions = {"foglearn": profile.version, "python": profile.python, **profile.libraries}
        job.versions = dict(list(versions.items())[:MAX_ITEMS])
    workers = workers_of(job, node_table)
    for worker in workers.values():
        job.classes = job.classes or worker.classes
        job.initial_weights_digest = job.initial_weights_digest or worker.weights_digest
    job.layout = job.layout or _majority_layout(
        {name: worker.layout for name, worker in workers.items()}, job.root_node
    )
    job.reference_examples = job.reference_examples or reference_summaries(_comparable_summaries(job, node_table))
    if job.inputs is None and (summaries_by_dataset := example_sets(job, node_table)):
        # The key "" is the main data set. `columns` is set only if some column is not plain numbers. The inputs then
        # come from vocabulary.py, which encodes the categorical values of all nodes.
        needs_vocabulary = any(summary.columns for summary in summaries_by_dataset.get("", {}).values())
        if not needs_vocabulary:
            job.inputs = raw_inputs(job, summaries_by_dataset)


def raw_inputs(job: Job, sets: Mapping[str, Mapping[str, ExampleSummary]]) -> Inputs:
    """Derive the shape, names and scaling of the model's inputs, before categorical columns are encoded.

    `sets` is the result of `example_sets`. The inputs of any data sets besides the main one go into `others`.

    Raises:
        ConfigError: `derive_model_inputs` fails, or no node reports the job's `data.name`.
    """
    data = _data_section(job)
    if "" not in sets:
        raise ConfigError(f"no node with data set {data.name} takes part")
    inputs_by_dataset = {
        name: derive_model_inputs(data, summary_by_node.values(), must_share=is_from_sums(job.model_section))
        for name, summary_by_node in sets.items()
    }
    inputs = replace(inputs_by_dataset.pop(""), others=inputs_by_dataset)
    if is_detector(job.model_section):
        check_class_count(len(_all_class_names(sets)))
    return replace(inputs, classes=_all_class_names(sets)) if _merges_classes(job) else inputs


def _merges_classes(job: Job) -> bool:
    """Whether the job's classes are those that any node names. Each node then numbers its labels by them."""
    return is_numpy_model(job.model_section) and _data_section(job).local and "retrain" not in job.spec


def _all_class_names(sets: Mapping[str, Mapping[str, ExampleSummary]]) -> tuple[str, ...]:
    return merged_class_names([summary.classes for summary in sets.get("", {}).values()])


def _majority_layout(reported_layouts: Mapping[str, str], root: str) -> str:
    """Return the layout that most nodes report. `root`, the node that will deliver the result, breaks a tie.

    Results are checked against it, so a single node must not be able to make a good result look wrong, or its own look
    right.
    """
    count = Counter(layout for layout in reported_layouts.values() if layout)
    return max(sorted(count), key=lambda layout: (count[layout], layout == reported_layouts.get(root)), default="")


def record_node_scales(job: Job, node_table: NodeTable, nodes: Iterable[str]) -> None:
    """Record each node's own input statistics (`data.scale: per_node`) for the job's result."""
    if job.inputs is not None and not job.inputs.shift:  # an empty shift means that there is no common scaling
        node_summaries = (
            pair
            for summary_by_node in example_sets(job, node_table, nodes).values()
            for pair in summary_by_node.items()
        )
        job.node_moments |= {name: summary.moments for name, summary in node_summaries if summary.moments is not None}


def late_worker_problem(job: Job, node: Node, worker: WorkerState) -> str | None:
    """Return why a worker that joined late cannot take part, or None. A node may come back with different files."""
    if worker.phase != READY:  # it has not read its files yet
        return None
    if "learner" in job.spec:
        return late_learner_problem(job, worker)
    worker_classes, job_classes = worker.classes, job.classes
    if worker_classes is not None and job_classes is not None:
        if _merges_classes(job) and worker_classes.digest and job_classes.digest:
            if worker.examples and job.inputs and (unknown := set(worker.examples.classes) - set(job.inputs.classes)):
                return f"it has classes that the job began without ({format_list(sorted(unknown))}); submit it again"
        elif worker_classes.digest != job_classes.digest:
            return (
                f"its labels mean {_describe_classes(worker_classes)}, but those of the job mean "
                f"{_describe_classes(job_classes)}; give it the same classes under the same names and restart its agent"
            )
        if worker_classes.output_count != job_classes.output_count:
            return (
                f"its data has {worker_classes.output_count} classes, "
                f"but the job's model has {job_classes.output_count}; set model.classes in the job file"
            )
        if worker_classes.public_data_digest != job_classes.public_data_digest:
            return (
                "its samples of data.public differ from those with which the job began; "
                "copy their files from another node and restart its agent"
            )
    if (
        worker.examples is not None
        and job.inputs is not None
        and (
            reason := _late_examples_problem(worker.examples, job.inputs)
            or _broken_late_node(job, node, worker.examples)
        )
    ):
        return reason
    if job.initial_weights_digest and worker.weights_digest != job.initial_weights_digest:
        name = job.model_section.get("weights", "")
        return (
            f"its file of model.weights {name} is {worker.weights_digest or 'none'}, "
            f"but the job began with {job.initial_weights_digest}; copy it from another node and restart its agent"
        )
    return base_mismatch(job, worker)  # compares the weights that stay frozen during training


def _late_examples_problem(examples: ExampleSummary, inputs: Inputs) -> str | None:
    """Return how a late worker's examples differ from the job's `inputs`, or None if they match."""
    job_inputs = inputs.for_dataset(examples.data)
    if job_inputs is None:
        return f"its data set {examples.data} is not one that the job uses; restart its agent"
    if examples.windows and job_inputs.windows and not examples.windows.is_compatible_with(job_inputs.windows):
        return (
            f"its windows have {examples.windows}, but those of the job {job_inputs.windows}; "
            "give it rows at the same rate and restart its agent, or submit the job with data.windows.period"
        )
    if (examples.shape, examples.features) == (job_inputs.raw_shape, job_inputs.features):
        kinds = zip(job_inputs.features, column_kinds(examples), column_kinds(job_inputs), strict=False)
        mismatches = (
            f"its column {name} holds {on_worker}s, but that of the job holds {in_job}s"
            for name, on_worker, in_job in kinds
            if on_worker != in_job
        )
        return next((f"{text}; correct its files and restart its agent" for text in mismatches), None)
    on_worker = _describe_shape(examples, job_inputs)
    in_job = _describe_shape(job_inputs, examples)
    return (
        f"its examples have {on_worker}, but those of the job have {in_job}; "
        "give it the same columns and restart its agent"
    )


def _examples_mismatch(job: Job, node_table: NodeTable) -> str | None:
    """Return a problem unless each data set's examples have one form on all nodes, and a common scaling exists."""
    summaries_by_dataset = example_sets(job, node_table)
    for name, summary_by_node in summaries_by_dataset.items():
        if reason := _shape_mismatch(name or _data_section(job).name, summary_by_node):
            return reason
    try:
        if summaries_by_dataset and "retrain" not in job.spec:
            raw_inputs(job, summaries_by_dataset)
    except ConfigError as error:
        return str(error)
    return None


def _shape_mismatch(data: str, examples: Mapping[str, ExampleSummary]) -> str | None:
    """Return how the nodes' examples of data set `data` differ in form, or None.

    This compares their shape and columns, the kinds of the columns, the windows into which a time series is cut, the
    decoding of images or texts, and the data set's fixed scaling (`shift`).
    """
    shape_groups = group_by_value({name: (summary.shape, summary.features) for name, summary in examples.items()})
    if len(shape_groups) > 1:
        representatives = [examples[nodes[0]] for nodes in shape_groups]
        groups = _describe_groups(shape_groups, lambda node: _describe_shape(examples[node], *representatives))
        if any(summary.image for summary in representatives):
            return f"the nodes' images differ: {groups}; set model.input_shape, to which all are then resized"
        return (
            f"the nodes' examples differ: {groups}; give every node the same columns, "
            "or choose common ones with data.features"
        )
    kinds = {
        name: dict(zip(summary.features, column_kinds(summary), strict=False)) for name, summary in examples.items()
    }
    has_columns = any(summary.columns for summary in examples.values())
    # By now all nodes have the same columns, so those of the first will do.
    columns = examples[shape_groups[0][0]].features if has_columns else ()
    for column in columns:
        if groups := _differences({name: f"{node_kinds.get(column)}s" for name, node_kinds in kinds.items()}):
            return (
                f"column {column} is not of one kind on all nodes: {groups}; "
                "name its kind in data.kinds, or leave it out with data.ignore"
            )
    node_windows = sorted(
        ((name, summary.windows) for name, summary in examples.items() if summary.windows),
        key=lambda pair: pair[1].period,
    )
    for node, windows in reversed(node_windows):
        fastest_node, fastest_windows = node_windows[0]
        if not windows.is_compatible_with(fastest_windows):
            return (
                f"the nodes' windows differ: {fastest_node} has {fastest_windows}; {node} has {windows}; "
                "set data.windows.period to resample the rows to one rate, and write their times in one unit"
            )
    if groups := _differences({name: f"{each.image.bits or 16} bits" for name, each in examples.items() if each.image}):
        return f"the nodes' 16-bit images seem to differ in depth: {groups}; set data.image.bits to that of the camera"
    decoding_by_node = {
        name: (summary.image, summary.text) for name, summary in examples.items() if summary.image or summary.text
    }
    decoding_groups = group_by_value(decoding_by_node)
    if len(decoding_groups) > 1:
        groups = _describe_groups(decoding_groups, lambda node: examples[node].image or examples[node].text)
        return (
            f"the nodes read their images or texts in different ways: {groups}; "
            "name the column of a text in data.features"
        )
    # A well-known data set has a fixed scaling where it is stored as bytes, so `shift` shows how a node stores it.
    shift_groups = group_by_value({name: summary.shift for name, summary in examples.items()})
    if len(shift_groups) > 1:
        groups = _describe_groups(shift_groups, lambda node: "bytes" if examples[node].shift else "other values")
        return f"data set {data} is usually stored as bytes (0 to 255): {groups}; give every node the same files"
    return None


def _classes_mismatch(job: Job, node_table: NodeTable) -> str | None:
    """Return a problem unless labels mean the same on all nodes.

    Each node numbers its class names itself, so all need the same names, unless the job merges them.
    """
    classes = {name: worker.classes for name, worker in workers_of(job, node_table).items() if worker.classes}
    output_count_groups = group_by_value({name: class_set.output_count for name, class_set in classes.items()})
    meaning_groups = group_by_value({name: class_set.digest for name, class_set in classes.items()})
    if _merges_classes(job) and all(class_set.digest for class_set in classes.values()):
        sets = example_sets(job, node_table)
        names_by_node = {node: summary.classes for node, summary in sets.get("", {}).items()}
        check_names = box_classes_problem if is_detector(job.model_section) else spelling_problem
        if problem := check_names(names_by_node):
            return problem
        names = _all_class_names(sets)
        if any(class_set.output_count < len(names) for class_set in classes.values()):
            return (
                f"the nodes have {len(names)} classes between them ({format_list(names, 8)}); "
                f"set model.classes: {len(names)}, or correct the names that should be the same"
            )
    elif len(meaning_groups) > 1:
        groups = _describe_groups(meaning_groups, lambda node: _describe_classes(classes[node]))
        return (
            f"the nodes' labels do not mean the same: {groups}; "
            "give every node all classes under the same names, or number them from 0"
        )
    if len(output_count_groups) > 1:
        groups = "; ".join(
            f"{classes[nodes[0]].output_count} on {format_list(nodes, 4)}" for nodes in output_count_groups
        )
        return (
            f"the nodes' data has different numbers of classes: {groups}; set model.classes: "
            f"{max(class_set.output_count for class_set in classes.values())} or more"
        )
    return None


def _public_data_mismatch(job: Job, node_table: NodeTable) -> str | None:
    """Return a problem unless all data nodes have the same public rows."""
    digests = {
        name: worker.classes.public_data_digest or "none"
        for name, worker in workers_of(job, node_table).items()
        if worker.classes
    }
    if not (groups := _differences(digests)):
        return None
    return f"the samples of data.public are not the same on all nodes: {groups}; copy the files of one node to all"


def _weights_mismatch(job: Job, node_table: NodeTable) -> str | None:
    """Return a problem unless all nodes have the same initial weights."""
    digests = {name: worker.weights_digest or "none" for name, worker in workers_of(job, node_table).items()}
    if not (groups := _differences(digests)):
        return None
    name = job.model_section.get("weights", "")
    return f"model.weights {name} is not the same file on all nodes: {groups}; copy one of them to all"


def _describe_groups(groups: Iterable[list[str]], describe: Callable[[str], object]) -> str:
    """Say what the nodes of each group have, which is what `describe` says of its first node."""
    return "; ".join(
        f"{format_list(nodes, 4)} {'has' if len(nodes) == 1 else 'have'} {describe(nodes[0])}" for nodes in groups
    )


def _differences(texts: Mapping[str, str]) -> str:
    """Say which nodes have which of these things, or return '' if all have the same."""
    groups = group_by_value(texts)
    return _describe_groups(groups, texts.get) if len(groups) > 1 else ""


def _describe_shape(examples: ExampleSummary | Inputs, *others: ExampleSummary | Inputs) -> str:
    """Describe how `examples` differs from `others`.

    The text is like 'columns c, d besides the common ones' or 'shape (1, 28, 28)'.
    """
    if not examples.features:
        return f"shape {examples.shape}"
    common = set(examples.features).intersection(*(other.features for other in others))
    extra_columns = [name for name in examples.features if name not in common]
    if not extra_columns:
        return "only the common columns"
    return f"columns {format_list(extra_columns, 8)}" + (" besides the common ones" if common else "")


def _data_section(job: Job) -> Data:
    return msgspec.convert(job.spec.get("data", {}), Data)


def example_sets(
    job: Job, node_table: NodeTable, nodes: Iterable[str] | None = None
) -> dict[str, dict[str, ExampleSummary]]:
    """Return each node's summary of its examples (their shape, columns and statistics), by data set and node.

    The data set of the job's `data.name` comes first, and its key is the empty string. The others are those named in
    `data.views`, where each view is the features of one source.
    """
    by_dataset: dict[str, dict[str, ExampleSummary]] = {
        data: {} for data in ("", *(view.data for view in _data_section(job).resolved_views.values() if view.data))
    }
    for node, worker in workers_of(job, node_table, nodes).items():
        if worker.examples is None:
            continue
        for summary in (worker.examples, *worker.examples.other_datasets):
            if summary.data in by_dataset:
                by_dataset[summary.data][node] = summary
    return {data: summary_by_node for data, summary_by_node in by_dataset.items() if summary_by_node}


def _describe_classes(classes: ClassSet) -> str:
    if not classes.digest:
        return f"the numbers 0 to {classes.label_count - 1}"
    names = ", ".join(classes.names)
    unlisted_count = classes.label_count - len(classes.names)
    return f"{names} and {unlisted_count} more" if unlisted_count > 0 else names
