"""The preflight: the checks of a job's torch model and data on one node, before the job starts.

A node holds slots (numbered parts of the training data), or only aggregates and evaluates. The model is built in, or is
a user's custom module (`spec.factory` is then set). The job's method is its learning algorithm, such as `fedavg`.

A problem is a sentence for the user. `public(...)` marks one that reveals nothing about the node's rows (examples), and
so may leave the node.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

import torch
from msgspec import UNSET
from msgspec.structs import replace
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from fog_common.buffers import is_large
from fog_common.disclosure import Problem, problem_of, public, wrap_problem
from fog_common.errors import ConfigError, FogError
from fog_common.sealing.vocabulary import vocabulary_of, with_vocabulary
from fog_common.system.heap import release_spare_buffer
from fog_common.wire.control.preflight_findings import BlockReport, ClassSet
from fog_common.wire.data.inputs import MAX_COUNTED_CLASSES, ExampleSummary
from fog_common.wire.tensors import layout
from fog_learning.core.model_card import shared_layout
from fog_learning.core.op import resolve_function
from fog_learning.core.registry import method_of, plan_of
from fog_learning.core.torch_weights import DTYPE_NAMES
from fog_learning.data import DataError, Dataset, NoData
from fog_learning.data.array_files.sklearn_sets import ORIGIN as BUILT_IN_ORIGIN
from fog_learning.data.lazy import iter_row_blocks
from fog_learning.data.splits.public import public_digest
from fog_learning.data.tables.columns import UNSCALED_KINDS, vocabulary_size_problem
from fog_learning.data.tables.label_warnings import likely_label_mistakes
from fog_learning.features.differential_privacy import MEASURED_SCALE_REASON
from fog_learning.job.sections import Data, FixedScale, JobFile
from fog_learning.job.views import describe_shape_mismatch
from fog_learning.models import is_custom_model
from fog_learning.models.custom_checks import takes_integer_inputs
from fog_learning.models.exits import parse_exit_keys
from fog_learning.models.groups import model_sections
from fog_learning.models.module_cuts import measure_as_one_block, measure_blocks
from fog_learning.models.spec import ModelSpec
from fog_learning.training.backends.device import Device
from fog_learning.training.backends.frozen import NO_FROZEN_BASE, FrozenBase
from fog_learning.training.backends.model_outline import SET_SHAPE_HINT, method_problems
from fog_learning.training.backends.row_sources import FileRows
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.validation.job_reader import missing_shape_reason


def check_module_on_zeros(module: nn.Module, spec: ModelSpec, dtype: torch.dtype) -> None:
    """Run a custom module forwards and backwards on two all-zero examples.

    Raises:
        ConfigError: The module fails. The text is written to follow the words `model NAME`.
    """
    with torch.random.fork_rng(devices=[]):
        for training in (False, True):
            try:
                output = module.train(training)(torch.zeros(2, *spec.input_shape, dtype=dtype))
            except Exception as error:  # a user's module may raise any exception
                raise ConfigError(f"does not take examples of shape {tuple(spec.input_shape)}: {error}") from None
            if not isinstance(output, Tensor):
                raise ConfigError(
                    f"gives a {type(output).__name__}; forward must return one tensor of shape (rows, {spec.classes})"
                )
            is_flat_regression_output = spec.classes <= 1 and output.shape == (2,)
            if output.shape != (2, spec.classes) and not is_flat_regression_output:
                expectation = (
                    f"the data has {spec.classes} classes" if spec.classes > 1 else "a regression needs one number"
                )
                raise ConfigError(f"gives {tuple(output.shape[1:])} per example, {expectation}")
        if not output.requires_grad:
            raise ConfigError(
                "gives outputs without gradients; forward must not detach them, nor compute them under no_grad"
            )
        try:
            trainable = [parameter for parameter in module.parameters() if parameter.requires_grad]
            torch.autograd.grad(output.sum(), trainable, allow_unused=True)
        except RuntimeError as error:
            raise ConfigError(f"has no gradients: {error}") from None
    module.eval()


def dry_run_training_step(backend: TensorBackend, slot: int) -> str | None:
    """Train on two of the slot's rows as the job's method would, and evaluate a custom module on them.

    Return the problem if that fails, and otherwise None.
    """
    small_batch_backend = backend.with_batch_size(2)
    spec = backend.models.spec
    x, _ = small_batch_backend.batches.batch_at(slot, 0)
    custom_module = backend.models.build_module().to(backend.device).eval() if spec.factory else None
    rows = backend.rows.train(slot).x
    if (
        custom_module is not None
        and takes_integer_inputs(custom_module)
        and any(block.dtype.kind == "f" and (block % 1).any() for block in iter_row_blocks(rows))
    ):
        return public(
            f"model {spec.name} takes whole numbers only, such as token ids, but this node's data has other values"
        )
    has_batch_norm = custom_module is not None and any(
        isinstance(layer, _BatchNorm) for layer in custom_module.modules()
    )
    if custom_module is not None and is_large(sum(parameter.nbytes for parameter in custom_module.parameters())):
        custom_module = None  # it is built again after the step, which needs the memory
    try:
        for op in method_of(backend.job).ops:
            # An op is a named tensor computation of the method. `trial` names the function for its dry run, if any.
            if op.trial:
                resolve_function(op.trial)(small_batch_backend, slot)
        release_spare_buffer()  # frees memory that was kept for reuse
        # Skip the evaluation under DP-SGD, where a module could memorise rows that it sees outside a private step.
        if spec.factory and not backend.job.privacy.per_row_dp:
            if custom_module is None:
                custom_module = backend.models.build_module().to(backend.device).eval()
            with torch.no_grad():
                if not bool(torch.isfinite(custom_module(x)).all()):
                    return public(f"model {spec.name} gives NaN or infinity when it is evaluated on rows of this node")
    except FogError as error:
        return wrap_problem(f"a training step on {len(x)} rows of this node fails: ", problem_of(error))
    except Exception as error:  # a user's module may raise any exception
        advice = ""
        if len(x) == 1 and has_batch_norm:
            advice = (
                "; BatchNorm cannot train on batches of one row: "
                "choose nodes with more rows and train.batch_size above 1, or use GroupNorm"
            )
        return wrap_problem(
            f"model {spec.name} fails in a training step on {len(x)} rows of this node: ", problem_of(error), advice
        )
    return None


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
                    "see `fogctl docs columns`"
                )
            ]
        remedy = "leave it out with data.ignore, or write it as numbers; see `fogctl docs columns`"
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
    """The sizes of a custom module's blocks (top-level layers). Only nodes without data slots measure them."""
    frozen_base: FrozenBase = NO_FROZEN_BASE
    """The tensors that training does not change. Every node has them, so they need not be sent."""
    notes: dict[int, tuple[str, ...]] = field(default_factory=dict)
    """The notes on the files of each slot, or of slot -1 if this node only evaluates. A built-in data set has no entry.

    They may quote values, so the worker decides what of them leaves the node.
    """


def run_preflight(
    backend: TensorBackend,
    device: Device,
    slots: Iterable[int],
    evaluates: bool | None,
    group_backends: Sequence[TensorBackend] = (),
) -> PreflightFindings:
    """Check the model and then the data. The first problem ends the checks, since later ones build on earlier ones.

    Args:
        backend: Holds the job, and its model and data on this node.
        device: The job's device on this node.
        slots: The data slots of the local tasks.
        evaluates: Whether central evaluation runs here. With None, it does if there are no slots.
        group_backends: Copies of the backend for each other model in use here, if groups of nodes have their own.
    """
    findings = PreflightFindings()
    slots = set(slots)
    model_checks: tuple[Callable[[], list[str]], ...] = (
        lambda: [] if device.problem is None else [device.problem],
        lambda: [problem] if (problem := missing_shape_reason(backend.job)) else [],
        lambda: _check_model(
            backend,
            findings,
            has_no_data_slots=not slots,
            needs_no_data=not (slots or _evaluates_centrally_here(backend, slots, evaluates)),
        ),
        lambda: _check_weights(backend, findings),
        lambda: _check_model_for_dp(backend) if slots and backend.job.privacy.dp else [],
    )
    data_checks: tuple[Callable[[], list[str]], ...] = (
        lambda: _check_data(backend, findings, slots, evaluates) if method_of(backend.job).reads_data else [],
        lambda: _check_training_step(backend, slots),
        lambda: _check_group_models(group_backends, slots),
    )
    for check in (*model_checks, *data_checks):
        reads_rows = check in data_checks
        try:
            problems = check()
            findings.problems += problems if reads_rows else map(public, problems)
        except FogError as error:
            findings.problems.append(problem_of(error, reads_rows=reads_rows))
        if findings.problems:
            break
    return findings


def _check_model(
    backend: TensorBackend, findings: PreflightFindings, has_no_data_slots: bool, needs_no_data: bool
) -> list[str]:
    """Check that the model can be built and suits the method, and record its layout in `findings`."""
    try:
        spec = backend.models.spec
    except NoData as error:
        if not needs_no_data:
            raise
        raise NoData(wrap_problem("", problem_of(error), f"; {SET_SHAPE_HINT}")) from None
    if not spec.factory:
        shapes = spec.parameter_shapes()
        findings.layout = _result_layout(
            backend, {name: (DTYPE_NAMES[backend.dtype], shape) for name, shape in shapes.items()}
        )
        return _check_method(backend, list(shapes))
    module = backend.models.build_module()
    findings.layout = _result_layout(
        backend, {name: (DTYPE_NAMES[tensor.dtype], tensor.shape) for name, tensor in module.state_dict().items()}
    )
    try:
        check_module_on_zeros(module, spec, backend.dtype)
    except ConfigError as error:
        return [f"model {spec.name} {error}"]
    if takes_integer_inputs(module) and method_of(backend.job).reads_data and backend.job.data.scale != "none":
        return [
            (
                f"model {spec.name} takes whole numbers only, such as token ids, and data.scale changes them; "
                "set `data: {scale: none}`"
            )
        ]
    problems = _check_method(backend, list(module.state_dict()))
    if not problems:
        _build_segments(backend)
    if has_no_data_slots:
        findings.blocks = describe_blocks(module, spec.input_shape, is_cut=_method_cuts_model(backend))
    return problems


def _check_group_models(group_backends: Sequence[TensorBackend], slots: set[int]) -> list[str]:
    problems: list[str] = []
    for backend in group_backends:
        model_problems = _check_model(backend, PreflightFindings(), has_no_data_slots=False, needs_no_data=False)
        problems += model_problems or _check_training_step(backend, slots)
    return problems


def _check_model_for_dp(backend: TensorBackend) -> list[str]:
    from fog_learning.training.dp.sgd import refuse_batch_norm, require_opacus

    if backend.job.privacy.per_row_dp:
        require_opacus()
    refuse_batch_norm(backend.models.training_module())
    return []


def _result_layout(backend: TensorBackend, tensors: Mapping[str, tuple[str, Iterable[int]]]) -> str:
    """Return the layout digest of the job's result.

    `tensors` maps the full model's tensor names to (dtype, shape). The result may hold only some of them, or different
    tensors altogether.
    """
    if result_function := next((op.result for op in method_of(backend.job).ops if op.result), ""):
        default_dtype = DTYPE_NAMES[backend.dtype]
        # Only buffers have other dtypes. In the result, a buffer's name may have a prefix, so match it as a suffix.
        other_dtypes = {
            f".{name}": dtype_name for name, (dtype_name, _) in tensors.items() if dtype_name != default_dtype
        }

        def dtype_of(name: str) -> str:
            matches = (dtype_name for suffix, dtype_name in other_dtypes.items() if f".{name}".endswith(suffix))
            return next(matches, default_dtype)

        shapes = resolve_function(result_function)(backend)
        return layout((name, dtype_of(name), shapes[name]) for name in shapes)
    return shared_layout(backend.job, tensors)


# -- what a method needs of the model ----------------------------------------------------------


def _method_cuts_model(backend: TensorBackend) -> bool:
    return method_of(backend.job).segments is not None


def _build_segments(backend: TensorBackend) -> None:
    """Build the segments into which split learning cuts a custom module. Raises ConfigError if it cannot be cut."""
    method, plan = plan_of(backend.job)
    if method.segments is None:
        return
    names = backend.models.block_names
    bounds = (0, *method.segments.cut(plan, names), len(names))
    for first, last in pairwise(bounds):
        if first < last:
            backend.models.module(first, None if last == len(names) else last)


def _check_method(backend: TensorBackend, tensor_names: list[str]) -> list[str]:
    return method_problems(
        backend.job,
        backend.models.spec.name,
        tensor_names,
        backend.models.block_names if _method_cuts_model(backend) else (),
    )


# -- weights and data --------------------------------------------------------------------------


def _check_weights(backend: TensorBackend, findings: PreflightFindings) -> list[str]:
    if backend.job.model.get("weights"):
        backend.models.initial_weights()
    findings.frozen_base = backend.models.frozen_base
    backend.models.release_initial_weights()
    # A model with a frozen base is never split, so it is reported as a single block.
    if findings.frozen_base.omittable_names:
        findings.blocks = tuple(
            replace(block, frozen_parameters=backend.models.count_parameters(findings.frozen_base.omittable_names))
            for block in findings.blocks
        )
    return []


def _evaluates_centrally_here(backend: TensorBackend, slots: set[int], evaluates: bool | None) -> bool:
    """Whether the job's evaluation on the test set happens on this node.

    If `evaluates` is None, a node without slots is taken to run the root, the task that closes rounds.
    """
    if method_of(backend.job).rates_at_slots:  # there is no common model, so each slot evaluates its own
        return backend.job.evaluation.where == "central" and bool(slots)
    if backend.job.evaluation.where != "central":
        return False
    if evaluates is not None:
        return evaluates
    return not slots and backend.job.evaluation.by == "root"


def _check_data(
    backend: TensorBackend, findings: PreflightFindings, slots: set[int], evaluates: bool | None
) -> list[str]:
    evaluates_here = _evaluates_centrally_here(backend, slots, evaluates)
    if not slots and not evaluates_here:
        return []
    problems: list[str] = []
    for name, (rows, dataset_slots) in backend.rows.slots_by_dataset(slots).items():
        problems += _check_dataset(backend, findings, name, rows, dataset_slots, evaluates_here)
    return problems


def _check_dataset(
    backend: TensorBackend,
    findings: PreflightFindings,
    name: str,
    rows: FileRows,
    slots: set[int],
    evaluates_here: bool,
) -> list[str]:
    """Check one data set against the job and its model, load the rows that stay, and summarise them in `findings`.

    `name` is empty for the job's main data set. `slots` are the local slots that use this data set.
    """
    job = backend.job
    try:
        dataset = rows.dataset()
    except DataError as error:
        if slots or not job.data.local:
            raise
        hint = (
            "this node needs it only to evaluate the model; set `evaluation: {where: "
            "federated}` to leave that to the nodes with data"
        )
        if job.privacy.dp:
            where = "federated" if job.privacy.per_row_dp and job.loss == "cross_entropy" else "none"
            hint = (
                "this node needs it only to evaluate the model; "
                f"give it rows that need no protection, or set `evaluation: {{where: {where}}}`"
            )
        raise DataError(wrap_problem("", problem_of(error), f"; {hint}")) from None
    if job.privacy.dp and (leak_problem := _dp_leak_problem(job, dataset)):
        return [public(leak_problem)]
    if dataset.columns and (column_errors := column_problems(job, dataset, rows.examples())):
        return column_errors
    spec = backend.models.spec
    problems: list[str] = []
    # With `data.views`, each slot sees other features of the same examples. Their shapes may differ only in a method
    # with `branches`, which gives each slot its own first layers.
    has_branches = method_of(job).branches
    if not has_branches and (shapes := describe_shape_mismatch(job.data.resolved_views, dataset.input_shape)):
        problems.append(f"data.views: the nodes train one model, so their examples need one shape ({shapes})")
    slot = min(slots, default=job.data.default_view_slot)
    # A branch of the model's first block alone is enough to give the slot's input shape.
    expected_shape = backend.models.branch_spec(slot, 1).input_shape if has_branches else spec.input_shape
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
    max_label = int(max(dataset.train_y.max(initial=0), dataset.test_y.max(initial=0)))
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
    # With "data_node", the central evaluation runs on one of the nodes that train, so any of them may need test rows.
    if (evaluates_here or job.evaluation.by == "data_node") and not len(dataset.test_y):
        problems.append(
            public(
                f"data set {dataset.name} has no test part on this node, which evaluates; "
                "set evaluation.where: federated"
            )
        )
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
        if slots and not job.retrain and (job.data.scale == "none" or isinstance(job.data.scale, FixedScale)):
            precision_notes, overflow_problems = _precision_problems(backend, dataset, slot)
            notes = (*precision_notes, *notes)
            problems = overflow_problems
    if notes or dataset.origin != str(BUILT_IN_ORIGIN):
        findings.notes |= dict.fromkeys(slots or {-1}, notes)
    findings.classes = class_set(dataset, spec.classes)
    if job.privacy.dp:
        findings.classes = replace(findings.classes, label_count=len(dataset.class_names) or spec.classes)
        if findings.examples is not None:
            findings.examples = replace(findings.examples, moments=None, class_counts={})
    return problems


def _too_few_outputs_problem(job: JobFile, dataset: Dataset, max_label: int, outputs: int) -> Problem:
    """Describe a label that is too large for the model.

    A Problem has three texts: the full one, the `public` one, and the `unsealed` one, which may be sent without
    end-to-end encryption. The last may name the largest label, since the node announces its data sets' class counts
    anyway. If the job chooses the label column, however, its maximum is a value from the data, and must stay hidden.
    """
    text = (
        f"data set {dataset.name} has labels up to {max_label}, the model has {outputs} outputs; set model.classes: "
        f"{max_label + 1} or more"
    )
    where = f" in column {job.data.label}" if job.data.label and dataset.features else ""
    return Problem(
        "; ".join((text, *likely_label_mistakes(dataset))),
        f"data set {dataset.name} has a label{where} that is too large for the model's {outputs} outputs; "
        "check data.label, or raise model.classes",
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


def _precision_problems(backend: TensorBackend, dataset: Dataset, slot: int) -> tuple[list[str], list[str]]:
    """Check the job's fixed scaling against its dtype, and return a list of notes and a list of problems.

    A column whose values all become equal gives a note. A column that overflows gives a problem.
    """
    names = backend.job.data.view(slot).select_channels(
        dataset.features or tuple(map(str, range(dataset.input_shape[0])))
    )
    dtype = str(backend.dtype).removeprefix("torch.")
    collapsed_columns, overflowing_columns = (
        ", ".join(names[index] for index in columns[:5])
        for columns in backend.rows.train(slot).precision_loss_columns()
    )
    hint = "set data.scale: shared, or numbers that fit"
    notes: list[str] = []
    problems: list[str] = []
    if collapsed_columns:
        notes.append(
            f"{dataset.origin}: {dtype} has one value for all rows of column {collapsed_columns} "
            f"after data.scale; {hint}"
        )
    if overflowing_columns:
        overflow_text = f"column {overflowing_columns} is beyond {dtype} after data.scale; {hint}"
        full_text = f"{dataset.origin}: {overflow_text}"
        # The `unsealed` text may be sent without end-to-end encryption. Unlike the public one, it may name a file.
        problems.append(Problem(full_text, public=f"data set {dataset.name}: {overflow_text}", unsealed=full_text))
    return notes, problems


def _check_training_step(backend: TensorBackend, slots: set[int]) -> list[str]:
    """Try a training step. With several slots, as in a simulation, use the one with the fewest rows."""
    if not (slots and method_of(backend.job).reads_data):
        return []
    problem = dry_run_training_step(backend, min(slots, key=lambda slot: len(backend.rows.train(slot))))
    return [problem] if problem else []


def _redact_examples(examples: ExampleSummary, data: Data, owns_data: bool) -> ExampleSummary:
    """Remove the statistics of a node's own files (`data.local`) that the coordinator should not see.

    The moments (means and variances) are removed if there are so few rows that they reveal individual ones. Moments and
    vocabularies are removed if no task trains on these rows, which is when `owns_data` is False.
    """
    moments = examples.moments
    if data.local and not owns_data:
        examples = with_vocabulary(examples, None)
    if data.local and moments is not None and (not owns_data or moments.rows < data.min_rows):
        return replace(examples, moments=None)
    return examples


def _class_counts(job: JobFile, rows: FileRows, slots: set[int]) -> dict[int, tuple[int, ...]]:
    """Count each slot's rows by class. Local data with fewer than `data.min_rows` rows is left out for privacy."""
    if job.regression or job.finds_anomalies:
        return {}
    _, class_count = rows.shape(job.data.default_view_slot)
    if class_count > MAX_COUNTED_CLASSES:
        return {}
    min_rows = job.data.min_rows if job.data.local else 1
    return {
        slot: tuple(rows.train(slot).y.bincount().tolist())
        for slot in sorted(slots)
        if len(rows.train(slot)) >= min_rows
    }


def class_set(dataset: Dataset, outputs: int) -> ClassSet:
    """Describe the data set's labels for the coordinator to compare across nodes."""
    digest = hashlib.sha256("\n".join(dataset.class_names).encode()).hexdigest()[:16] if dataset.has_class_names else ""
    public_rows = UNSET if dataset.public_x is None else public_digest(dataset.public_x)
    names = dataset.class_names[:MAX_REPORTED_NAMES]
    return ClassSet(outputs, dataset.classes, digest, names, public_data_digest=public_rows)


def describe_blocks(module: nn.Module, input_shape: tuple[int, ...], is_cut: bool) -> tuple[BlockReport, ...]:
    """Measure a custom module block by block, or as a single block if `is_cut` is False.

    The result is empty if torch cannot measure it, which does not stop the job.
    """
    try:
        blocks = measure_blocks(module, input_shape)[0] if is_cut else (measure_as_one_block(module, input_shape),)
    except Exception:  # whatever torch raises when it counts
        return ()
    return tuple(
        BlockReport(block.name, block.input_shape, block.output_shape, block.parameters, block.flops)
        for block in blocks
    )
