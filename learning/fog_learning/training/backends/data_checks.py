"""The checks of a node's data before a job starts, and the summary that the node reports. Needs no torch.

A problem is a sentence for the user.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.disclosure import Problem, problem_of, public, wrap_problem
from fog_common.sealing.vocabulary import vocabulary_of, with_vocabulary
from fog_common.wire.control.preflight_findings import BlockReport, ClassSet
from fog_common.wire.data.inputs import MAX_COUNTED_CLASSES, ExampleSummary
from fog_common.wire.text import format_list
from fog_learning.core.registry import method_of
from fog_learning.data import DataError, Dataset
from fog_learning.data.array_files.sklearn_sets import ORIGIN as BUILT_IN_ORIGIN
from fog_learning.data.box_targets import are_boxes, count_by_class, label_classes, label_map_shape
from fog_learning.data.splits.public import public_digest
from fog_learning.data.tables.columns import UNSCALED_KINDS, vocabulary_size_problem
from fog_learning.features.differential_privacy import MEASURED_SCALE_REASON
from fog_learning.job.label_hints import MSE_HINT, measurement_hint
from fog_learning.job.sections import Data, FixedScale, JobFile
from fog_learning.job.views import describe_shape_mismatch
from fog_learning.models import is_custom_model
from fog_learning.models.exits import parse_exit_keys
from fog_learning.models.groups import model_sections
from fog_learning.models.layers import Shape
from fog_learning.models.spec import ModelSpec
from fog_learning.training.backends.file_rows import FileRows
from fog_learning.training.backends.frozen import NO_FROZEN_BASE, FrozenBase


def column_problems(job: JobFile, dataset: Dataset, examples: ExampleSummary) -> list[str]:
    """Return the conflicts between the job's settings and a table that has more than plain numbers.

    `dataset.columns` is empty unless the table has missing values, or columns such as words, booleans or times.
    """
    if not dataset.columns:
        return []
    method = method_of(job)
    models = model_sections(job).values()
    unscaled_column = next((column for column in dataset.columns if column.kind in UNSCALED_KINDS), None)
    has_unscaled = unscaled_column is not None
    # The job's settings that need plain numeric columns, each with whether the job uses it.
    conflicts = {
        f"method {method.name}": method.branches,
        # Each slot sees other features of the same examples.
        "data.views": bool(job.data.views),
        # Unlabelled examples that all nodes have, for distillation.
        "data.public": job.data.public is not UNSET,
        # Extra output heads, for early exit.
        "model.exits": bool(parse_exit_keys(job.model).exits),
        "data.scale: per_node": has_unscaled and job.data.scale == "per_node",
        "model.weights": has_unscaled and not job.retrain and any(model.get("weights") for model in models),
        "a module of your own": has_unscaled and any(map(is_custom_model, models)),
    }
    if key := next((key for key, is_conflict in conflicts.items() if is_conflict), ""):
        offending_column = unscaled_column or next(
            (column for column in dataset.columns if column.kind != "number"), None
        )
        if offending_column is None:
            return [
                public(
                    f"{key} does not work with data.missing: {job.data.missing}; set data.missing: drop; "
                    "see `fogctl docs tables`"
                )
            ]
        remedy = "leave it out with data.ignore, or write it as numbers; see `fogctl docs tables`"
        return [
            public(
                f"{key} does not work with column {offending_column.name} of data set {dataset.name}, "
                f"which holds {offending_column.kind}s; {remedy}"
            )
        ]
    if reason := vocabulary_size_problem(dataset.features, vocabulary_of(examples)):
        return [f"data set {dataset.name}: {reason}"]
    return []


MAX_REPORTED_NAMES: Final = 20
"""The maximum number of class or column names in a report."""


@dataclass(slots=True)
class PreflightFindings:
    """What the preflight has found out, for the worker to report to the coordinator."""

    problems: list[str] = field(default_factory=list)
    """The reasons why the job cannot run here. The list is empty if it can."""
    classes: ClassSet | None = None
    """The meaning of the labels in this node's data, or None if the node needs no data."""
    examples: ExampleSummary | None = None
    """The shape and statistics of the data, as far as the coordinator may know them."""
    layout: str = ""
    """A digest of the names, dtypes and shapes of the tensors in the job's result."""
    blocks: tuple[BlockReport, ...] = ()
    """The sizes of a custom module's blocks. The nodes that only train do not measure them."""
    output_shape: Shape = ()
    """The shape of a custom module's output for one example."""
    warnings: list[str] = field(default_factory=list)
    """What the user should know about the model, although the job can run."""
    frozen_base: FrozenBase = NO_FROZEN_BASE
    """The tensors that training does not change. Every node has them, so they need not be sent."""
    notes: dict[int, tuple[str, ...]] = field(default_factory=dict)
    """The notes on the files of each slot, or of slot -1 if this node only evaluates. A built-in data set has no entry.

    They may quote values, so the worker decides what of them leaves the node.
    """


def evaluates_centrally_here(job: JobFile, slots: set[int], evaluates: bool | None) -> bool:
    """Whether the job's evaluation on the test set happens on this node.

    If `evaluates` is None, a node without slots is taken to run the root.
    """
    if job.evaluation.where != "central":
        return False
    if method_of(job).rates_at_slots:  # there is no common model, so each slot evaluates its own
        return bool(slots)
    if evaluates is not None:
        return evaluates
    return not slots and job.evaluation.by == "root"


def check_dataset(
    job: JobFile,
    spec: ModelSpec,
    findings: PreflightFindings,
    rows: FileRows[Any],
    slots: set[int],
    evaluates_here: bool,
    *,
    name: str = "",
    branch_shape: Callable[[int], Shape] | None = None,
    check_fixed_scale: Callable[[Dataset, int], tuple[list[str], list[str]]] | None = None,
) -> list[str]:
    """Check one data set against the job and its model, load the rows that stay, and summarise them in `findings`.

    Args:
        slots: The local slots that use this data set.
        name: It is empty for the job's main data set.
        branch_shape: Returns a slot's input shape, if the method gives each slot its own first layers.
        check_fixed_scale: Returns the notes and the problems about a slot's rows if the job does not measure its scale.
    """
    try:
        dataset = rows.dataset()
    except DataError as error:
        if slots or not job.data.local:
            raise
        hint = "set `evaluation: {where: federated}` to leave that to the nodes with data"
        if job.privacy.dp:
            where = "federated" if job.privacy.per_row_dp and job.loss == "cross_entropy" else "none"
            hint = f"give it rows that need no protection, or set `evaluation: {{where: {where}}}`"
        raise DataError(
            wrap_problem("", problem_of(error), f"; this node needs it only to evaluate the model; {hint}")
        ) from None
    if job.privacy.dp and (leak_problem := _dp_leak_problem(job, dataset)):
        return [public(leak_problem)]
    if dataset.columns and (column_errors := column_problems(job, dataset, rows.examples())):
        return column_errors
    problems = counter_problems(job, dataset.counters)
    # With `data.views`, each slot sees other features of the same examples. Their shapes may differ only in a method
    # with `branches`, which gives each slot its own first layers.
    if branch_shape is None and (shapes := describe_shape_mismatch(job.data.resolved_views, dataset.input_shape)):
        problems.append(f"data.views: the nodes train one model, so their examples need one shape ({shapes})")
    slot = min(slots, default=job.data.default_view_slot)
    expected_shape = spec.input_shape if branch_shape is None else branch_shape(slot)
    shape, _ = rows.shape(slot)
    # `job.retrain` is set if the job continues from an earlier version of the model.
    if shape != expected_shape and not (job.retrain and dataset.columns):
        columns = ""
        if dataset.features:
            column_names = ", ".join(dataset.features[:MAX_REPORTED_NAMES])
            columns = f" (columns {column_names}; data.features and data.ignore choose)"
        problems.append(
            public(
                f"data set {dataset.name} has examples of shape {shape}{columns}, the model expects {expected_shape}"
            )
        )
    max_label = int(max(label_classes(y).max(initial=0) for y in (dataset.train_y, dataset.test_y)))
    if job.regression and dataset.classes != spec.classes:
        targets = dataset.classes  # in a regression, the number of target columns
        problems.append(
            public(
                f"data set {dataset.name} has {targets} numbers to learn per row, the model gives {spec.classes}; "
                f"set model.classes: {targets}"
            )
        )
    if not job.regression and max_label >= spec.classes:
        problems.append(_too_few_outputs_problem(job, dataset, max_label, spec.classes))
    if shape_problem := _output_shape_problem(spec, findings.output_shape, dataset):
        problems.append(public(f"model {spec.name} gives {findings.output_shape} per example, {shape_problem}"))
    if job.finds_objects and not job.data.local and not len(label_classes(dataset.train_y)):
        problems.append(public(f"data set {dataset.name} has no box in its training part; label its objects"))
    # With "data_node", the central evaluation runs on one of the nodes that train, so any of them may need test rows.
    if (evaluates_here or job.evaluation.by == "data_node") and not len(dataset.test_y):
        no_test_part = public(
            f"data set {dataset.name} has no test part on this node, which evaluates; set evaluation.where: federated"
        )
        # The hint depends on the labels, so a private job does not send it.
        with_hint = no_test_part + ("" if job.regression or job.finds_objects else measurement_hint(dataset.classes))
        problems.append(Problem(with_hint, no_test_part.public, with_hint))
    if isinstance(job.data.scale, FixedScale):
        width = dataset.input_shape[0]
        scale_lengths = {len(job.data.scale.shift), len(job.data.scale.divide)}
        if not scale_lengths <= {1, width}:
            problems.append(
                public(
                    "data.scale: shift and divide need one number, "
                    f"or one for each of the {width} channels or columns of data set {dataset.name}"
                )
            )
    notes = dataset.notes
    if not problems:
        examples = _redact_examples(rows.examples(), job.data, owns_data=bool(slots))
        rows.retain_rows(slots, test=evaluates_here)
        examples = replace(
            examples,
            rows={slot: len(rows.train(slot)) for slot in sorted(slots)},
            data=name,
            class_counts=_class_counts(job, rows, slots),
        )
        if findings.examples is None:
            findings.examples = examples
        else:
            findings.examples = replace(findings.examples, other_datasets=(*findings.examples.other_datasets, examples))
        has_fixed_scale = job.data.scale == "none" or isinstance(job.data.scale, FixedScale)
        if check_fixed_scale and has_fixed_scale and slots and not job.retrain:
            precision_notes, problems = check_fixed_scale(dataset, slot)
            notes = (*precision_notes, *notes)
    if notes or dataset.origin != str(BUILT_IN_ORIGIN):
        findings.notes |= dict.fromkeys(slots or {-1}, notes)
    findings.classes = class_set(dataset, spec.classes)
    if job.privacy.dp:
        findings.classes = replace(findings.classes, label_count=len(dataset.class_names) or spec.classes)
        if findings.examples is not None:
            findings.examples = replace(findings.examples, moments=None, class_counts={})
    return problems


def _output_shape_problem(spec: ModelSpec, given: Shape, dataset: Dataset) -> str | None:
    """Return the end of a sentence unless the output has one axis of classes, before or after those of the labels."""
    places = label_map_shape(dataset.train_y)
    first, last = (spec.classes, *places), (*places, spec.classes)
    if not places:
        return f"but data set {dataset.name} has one label per row, which needs {first}" if len(given) > 1 else None
    if given not in (first, last):
        return f"but data set {dataset.name} has labels of shape {places} per row, which need {last} or {first}"
    return f"so either end could hold the classes; set model.classes: {spec.classes + 1}" if first == last else None


def counter_problems(job: JobFile, counters: tuple[str, ...]) -> list[str]:
    """Refuse counters that the job has not asked for. They would put every later row outside what the model has seen."""
    if not counters or job.data.features or job.data.columns or job.retrain or job.privacy.dp:
        return []
    names = format_list(counters)
    text = f"{names} only counts rows, time or a total; list it in data.ignore, or in data.features to learn from it"
    return [Problem(text, unsealed=text)]


def _too_few_outputs_problem(job: JobFile, dataset: Dataset, max_label: int, outputs: int) -> Problem:
    """Describe a label that is too large for the model.

    A Problem has three texts: the full one, the `public` one, and the `unsealed` one, which may be sent without
    end-to-end encryption. The last may name the largest label, since the node announces its data sets' class counts
    anyway. If the job chooses the label column, however, its maximum is a value from the data, and must stay hidden.
    """
    if job.finds_objects:
        advice = f"but the model has {outputs}; set model.classes to the number of classes on all nodes"
        text = f"data set {dataset.name} needs {max_label + 1} classes, {advice}"
        return Problem(text, f"data set {dataset.name} needs more classes, {advice}", text)
    hint = "" if dataset.has_class_names else measurement_hint(max_label + 1)
    text = (
        f"data set {dataset.name} has labels up to {max_label}, the model has {outputs} outputs; set model.classes: "
        f"{max_label + 1} or more{hint}"
    )
    full_text = text
    if dataset.has_class_names:
        found = f"data set {dataset.name} has {dataset.classes} classes"
        advice = f"but the job says {outputs}; remove model.classes, or set it to {dataset.classes}"
        text = f"{found}, {advice}"
        full_text = f"{found} ({format_list(dataset.class_names, 3)}), {advice}"
    where = f" in column {job.data.label}" if job.data.label and dataset.features else ""
    return Problem(
        full_text,
        f"data set {dataset.name} has a label{where} that is too large for the model's {outputs} outputs; "
        f"check data.label, or raise model.classes; {MSE_HINT}",
        None if job.data.label else text,
    )


def _dp_leak_problem(job: JobFile, dataset: Dataset) -> str | None:
    """Return the problem if the job needs statistics of private rows that would get no noise, and otherwise None."""
    if word_column := next((column.name for column in dataset.columns if column.kind == "word"), ""):
        return (
            f"privacy.dp: the vocabulary of column {word_column} would get no noise; "
            "leave it out with data.ignore, or write it as numbers"
        )
    # A shared scale is measured on all nodes' rows, unless the data set comes with one.
    if job.data.scale == "shared" and dataset.scale is None:
        return f"data.scale: under privacy.dp {MEASURED_SCALE_REASON}"
    return None


def _redact_examples(examples: ExampleSummary, data: Data, owns_data: bool) -> ExampleSummary:
    """Remove the statistics of a node's own files (`data.local`) that the coordinator should not see.

    The moments (means and variances) are removed if there are so few rows that they reveal individual ones. Moments and
    vocabularies are removed if no task trains on these rows, which is when `owns_data` is False.
    """
    if data.local and not owns_data:
        return replace(with_vocabulary(examples, None), moments=None)
    if data.local and examples.moments is not None and examples.moments.rows < data.min_rows:
        return replace(examples, moments=None)
    return examples


def _class_counts(job: JobFile, rows: FileRows[Any], slots: set[int]) -> dict[int, tuple[int, ...]]:
    """Count each slot's labels by class. Local data with under `data.min_rows` rows is left out for privacy."""
    if job.regression or job.finds_anomalies:
        return {}
    _, class_count = rows.shape(job.data.default_view_slot)
    if class_count > MAX_COUNTED_CLASSES:
        return {}
    is_in_the_sums = job.fits_from_sums and not job.privacy.secure
    min_rows = job.data.min_rows if job.data.local and not is_in_the_sums else 1
    return {
        slot: tuple(count_by_class(rows.train(slot).stored()[1]).tolist())
        for slot in sorted(slots)
        if len(rows.train(slot)) >= min_rows
    }


def class_set(dataset: Dataset, outputs: int) -> ClassSet:
    """Describe the data set's labels for the coordinator to compare across nodes."""
    has_names = dataset.has_class_names or are_boxes(dataset.train_y)  # photos without any box name no class
    digest = hashlib.sha256("\n".join(dataset.class_names).encode()).hexdigest()[:16] if has_names else ""
    public_rows = UNSET if dataset.public_x is None else public_digest(dataset.public_x)
    names = dataset.class_names[:MAX_REPORTED_NAMES]
    return ClassSet(outputs, dataset.classes, digest, names, public_data_digest=public_rows)
