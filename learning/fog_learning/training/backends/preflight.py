"""The checks of a job on one node, before it starts."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from dataclasses import replace as replaced
from itertools import pairwise
from typing import Final

import torch
from msgspec import UNSET
from msgspec.structs import replace
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from fog_common.buffers import is_large
from fog_common.disclosure import Problem, framed, problem_of, public
from fog_common.errors import ConfigError, FogError
from fog_common.sealing.vocabulary import with_words, words_of
from fog_common.system.heap import release_spare
from fog_common.wire.control.preflight_findings import BlockReport, ClassSet
from fog_common.wire.data.inputs import MOST_COUNTED, ExampleSet
from fog_common.wire.tensors import layout
from fog_learning.core.model_card import shared_layout
from fog_learning.core.op import function_of
from fog_learning.core.registry import method_of, plan_of
from fog_learning.core.torch_weights import NAMES
from fog_learning.data import DataError, Dataset, NoData
from fog_learning.data.lazy import blocks
from fog_learning.data.splits.public import public_digest
from fog_learning.data.tables.columns import UNSCALED, too_many_words
from fog_learning.data.tables.label_warnings import likely_mistakes
from fog_learning.features.differential_privacy import MEASURED_SCALE
from fog_learning.job.sections import Data, GivenScale, JobFile
from fog_learning.job.views import unequal
from fog_learning.models import is_own
from fog_learning.models.custom_checks import takes_whole
from fog_learning.models.exits import exit_keys
from fog_learning.models.groups import model_sections
from fog_learning.models.module_cuts import facts, whole
from fog_learning.models.spec import ModelSpec
from fog_learning.training.backends.device import Device
from fog_learning.training.backends.frozen import NO_BASE, FrozenBase
from fog_learning.training.backends.model_outline import SAY_SHAPE, method_problems
from fog_learning.training.backends.row_sources import FileRows
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.validation.job_reader import shape_unsaid


def step_on_zeros(module: nn.Module, spec: ModelSpec, dtype: torch.dtype) -> None:
    """Rate a user's module on two examples of zeros, and find its gradients. ConfigError, whose text goes on after `model NAME`."""
    with torch.random.fork_rng(devices=[]):
        for training in (False, True):
            try:
                output = module.train(training)(torch.zeros(2, *spec.input_shape, dtype=dtype))
            except Exception as error:  # a user's module may raise any exception
                raise ConfigError(f"does not take examples of shape {tuple(spec.input_shape)}: {error}") from None
            if not isinstance(output, Tensor):
                raise ConfigError(f"gives a {type(output).__name__}; forward must return one tensor of shape (rows, {spec.classes})")
            if output.shape != (2, spec.classes) and (spec.classes > 1 or output.shape != (2,)):
                wanted = f"the data has {spec.classes} classes" if spec.classes > 1 else "a regression needs one number"
                raise ConfigError(f"gives {tuple(output.shape[1:])} per example, {wanted}")
        if not output.requires_grad:
            raise ConfigError("gives outputs without gradients; forward must not detach them, nor compute them under no_grad")
        try:
            torch.autograd.grad(output.sum(), [each for each in module.parameters() if each.requires_grad], allow_unused=True)
        except RuntimeError as error:
            raise ConfigError(f"has no gradients: {error}") from None
    module.eval()


def step_on_rows(backend: TensorBackend, slot: int) -> str | None:
    """Train on two rows of the slot as the job's method does, and rate a user's module on them. A sentence for a person if that fails."""
    small, spec = backend.with_batches(2), backend.models.spec
    x, _ = small.batches.at(slot, 0)
    own = backend.models.built().to(backend.device).eval() if spec.factory else None
    rows = backend.rows.train(slot).x
    if own is not None and takes_whole(own) and any(block.dtype.kind == "f" and (block % 1).any() for block in blocks(rows)):
        return public(f"model {spec.name} takes whole numbers only, such as token ids, but this node's data has other values")
    normalises = own is not None and any(isinstance(layer, _BatchNorm) for layer in own.modules())
    if own is not None and is_large(sum(each.nbytes for each in own.parameters())):
        own = None  # it is built again after the step, which needs the memory
    try:
        for op in method_of(backend.job).ops:
            if op.trial:
                function_of(op.trial)(small, slot)
        release_spare()
        if spec.factory and not backend.job.privacy.per_row:  # a module could keep what it sees outside the private step
            own = backend.models.built().to(backend.device).eval() if own is None else own
            with torch.no_grad():
                if not bool(torch.isfinite(own(x)).all()):
                    return public(f"model {spec.name} gives NaN or infinity when it is evaluated on rows of this node")
    except FogError as error:
        return framed(f"a training step on {len(x)} rows of this node fails: ", problem_of(error))
    except Exception as error:  # a user's module may raise any exception
        advice = (
            "BatchNorm cannot train on batches of one row: choose nodes with more rows and train.batch_size above 1, or use GroupNorm"
            if len(x) == 1 and normalises
            else ""
        )
        return framed(f"model {spec.name} fails in a training step on {len(x)} rows of this node: ", problem_of(error), advice and f"; {advice}")
    return None


def column_problems(job: JobFile, dataset: Dataset, examples: ExampleSet) -> list[str]:
    """Sentences for a person about keys of the job that cannot work with `Dataset.columns`."""
    if not dataset.columns:
        return []
    method, models = method_of(job), model_sections(job).values()
    wide = next((column for column in dataset.columns if column.kind in UNSCALED), None)
    unfit = {
        f"method {method.name}": method.branches,
        "data.views": bool(job.data.views),
        "data.public": job.data.public is not UNSET,
        "model.exits": bool(exit_keys(job.model).exits),
        "data.scale: per_node": wide is not None and job.data.scale == "per_node",
        "model.weights": wide is not None and not job.retrain and any(model.get("weights") for model in models),
        "a module of your own": wide is not None and any(map(is_own, models)),
    }
    if key := next((key for key, wrong in unfit.items() if wrong), ""):
        other = wide or next((column for column in dataset.columns if column.kind != "number"), None)
        if other is None:
            return [public(f"{key} does not work with data.missing: {job.data.missing}; set data.missing: drop; see `fogctl docs columns`")]
        remedy = "leave it out with data.ignore, or write it as numbers; see `fogctl docs columns`"
        return [public(f"{key} does not work with column {other.name} of data set {dataset.name}, which holds {other.kind}s; {remedy}")]
    return [f"data set {dataset.name}: {why}"] if (why := too_many_words(dataset.features, words_of(examples))) else []


SHOWN: Final = 20
"""Names of classes that are reported."""
MOST_NOTES: Final = 5
LONGEST_NOTE: Final = 300
"""Characters."""


@dataclass(slots=True)
class Findings:
    problems: list[str] = field(default_factory=list)
    """Each a sentence for a person; [] if the job runs here."""
    classes: ClassSet | None = None
    """Meaning of the labels of this node's data; None where no data is needed."""
    examples: ExampleSet | None = None
    """Form and numbers of this data, as far as the coordinator may know them."""
    layout: str = ""
    """Digest of names, types and shapes of the tensors that the job's result has."""
    blocks: tuple[BlockReport, ...] = ()
    """Of a user's own module, if no task here owns data (one node needs to look)."""
    base: FrozenBase = NO_BASE


def inspect(backend: TensorBackend, device: Device, slots: Iterable[int], evaluates: bool | None, others: Sequence[TensorBackend] = ()) -> Findings:
    """slots: of the tasks here that own data. evaluates: the central evaluation happens here (None: if no task here owns data).
    others: the same backend with further models that tasks here have.

    The first check that finds a problem is the last one, since later checks build on it.
    """
    found, slots = Findings(), set(slots)
    of_model: tuple[Callable[[], list[str]], ...] = (
        lambda: [] if device.problem is None else [device.problem],
        lambda: [lack] if (lack := shape_unsaid(backend.job)) else [],
        lambda: _model(backend, found, alone=not slots, idle=not (slots or _rates(backend, slots, evaluates))),
        lambda: _weights(backend, found),
        lambda: _private_model(backend) if slots and backend.job.privacy.dp else [],
    )
    on_rows: tuple[Callable[[], list[str]], ...] = (
        lambda: _data(backend, found, slots, evaluates) if method_of(backend.job).reads_data else [],
        lambda: _step(backend, slots),
        lambda: [problem for other in others for problem in _model(other, Findings(), alone=False, idle=False) or _step(other, slots)],
    )
    for check in (*of_model, *on_rows):
        reads_rows = check in on_rows
        try:
            found.problems += check() if reads_rows else map(public, check())
        except FogError as error:
            found.problems.append(problem_of(error, reads_rows=reads_rows))
        if found.problems:
            break
    return found


def _model(backend: TensorBackend, found: Findings, alone: bool, idle: bool) -> list[str]:
    """alone: no task here owns data; idle: none needs any."""
    try:
        spec = backend.models.spec
    except NoData as error:
        if not idle:
            raise
        raise NoData(framed("", problem_of(error), f"; {SAY_SHAPE}")) from None
    if not spec.factory:
        shapes = spec.parameter_shapes()
        found.layout = _layout(backend, {name: (NAMES[backend.dtype], shape) for name, shape in shapes.items()})
        return _method(backend, list(shapes))
    module = backend.models.built()
    found.layout = _layout(backend, {name: (NAMES[tensor.dtype], tensor.shape) for name, tensor in module.state_dict().items()})
    try:
        step_on_zeros(module, spec, backend.dtype)
    except ConfigError as error:
        return [f"model {spec.name} {error}"]
    if takes_whole(module) and method_of(backend.job).reads_data and backend.job.data.scale != "none":
        return [f"model {spec.name} takes whole numbers only, such as token ids, and data.scale changes them; set `data: {{scale: none}}`"]
    problems = _method(backend, list(module.state_dict()))
    if not problems:
        _cut(backend)
    if alone:
        found.blocks = described(module, spec.input_shape, cuts=_cuts(backend))
    return problems


def _private_model(backend: TensorBackend) -> list[str]:
    from fog_learning.training.dp.sgd import refuse_batch_norm, require_opacus

    if backend.job.privacy.per_row:
        require_opacus()
    refuse_batch_norm(backend.models.training())
    return []


def _layout(backend: TensorBackend, tensors: Mapping[str, tuple[str, Iterable[int]]]) -> str:
    """tensors: name -> (type, shape) of the whole model, of which the job's result may have some blocks only, or other tensors."""
    if result := next((op.result for op in method_of(backend.job).ops if op.result), ""):
        usual = NAMES[backend.dtype]
        others = {f".{name}": kind for name, (kind, _) in tensors.items() if kind != usual}  # buffers, whose copies have their names after a prefix
        shapes = function_of(result)(backend)
        return layout((name, next((kind for end, kind in others.items() if f".{name}".endswith(end)), usual), shapes[name]) for name in shapes)
    return shared_layout(backend.job, tensors)


# -- what a method needs of the model ----------------------------------------------------------


def _cuts(backend: TensorBackend) -> bool:
    return method_of(backend.job).segments is not None


def _cut(backend: TensorBackend) -> None:
    """Build the segments of a user's own module that the method cuts: ConfigError if the module cannot be cut there."""
    method, plan = plan_of(backend.job)
    if method.segments is None:
        return
    names = backend.models.block_names
    bounds = (0, *method.segments.cut(plan, names), len(names))
    for first, last in pairwise(bounds):
        if first < last:
            backend.models.module(first, None if last == len(names) else last)


def _method(backend: TensorBackend, tensors: list[str]) -> list[str]:
    return method_problems(backend.job, backend.models.spec.name, tensors, backend.models.block_names if _cuts(backend) else ())


# -- weights and data --------------------------------------------------------------------------


def _weights(backend: TensorBackend, found: Findings) -> list[str]:
    if backend.job.model.get("weights"):
        backend.models.first_weights()
    found.base = backend.models.base
    backend.models.release_first()
    if found.base.omittable:  # so the model is not cut, and reported as one block
        found.blocks = tuple(replace(block, frozen=backend.models.count_parameters(found.base.omittable)) for block in found.blocks)
    return []


def _rates(backend: TensorBackend, slots: set[int], evaluates: bool | None) -> bool:
    """Whether the job's central evaluation happens here."""
    if method_of(backend.job).rates_at_slots:
        return backend.job.evaluation.where == "central" and bool(slots)
    return backend.job.evaluation.where == "central" and (not slots and backend.job.evaluation.by == "root" if evaluates is None else evaluates)


def _data(backend: TensorBackend, found: Findings, slots: set[int], evaluates: bool | None) -> list[str]:
    rates, problems = _rates(backend, slots, evaluates), list[str]()
    for name, (rows, own) in backend.rows.seen(slots).items() if slots or rates else ():
        problems += _data_set(backend, found, name, rows, own, rates)
    return problems


def _data_set(backend: TensorBackend, found: Findings, name: str, rows: FileRows, slots: set[int], rates: bool) -> list[str]:
    """name: as ExampleSet.data. slots: of the sources here that see it."""
    job = backend.job
    try:
        dataset = rows.dataset()
    except DataError as error:
        if slots or not job.data.local:
            raise
        hint = "this node needs it only to evaluate the model; set `evaluation: {where: federated}` to leave that to the nodes with data"
        if job.privacy.dp:
            where = "federated" if job.privacy.per_row and job.loss == "cross_entropy" else "none"
            hint = f"this node needs it only to evaluate the model; give it rows that need no protection, or set `evaluation: {{where: {where}}}`"
        raise DataError(framed("", problem_of(error), f"; {hint}")) from None
    if job.privacy.dp and (telling := _telling(job, dataset)):
        return [public(telling)]
    if dataset.columns and (unfit := column_problems(job, dataset, rows.examples())):
        return unfit
    spec, problems = backend.models.spec, []
    if not method_of(job).branches and (shapes := unequal(job.data.seen, dataset.input_shape)):
        problems.append(f"data.views: the nodes train one model, so their examples need one shape ({shapes})")
    slot = min(slots, default=job.data.plain)
    wanted = backend.models.branch(slot, 1).input_shape if method_of(job).branches else spec.input_shape
    if (shape := rows.shape(slot)[0]) != wanted and not (job.retrain and dataset.columns):
        columns = f" (columns {', '.join(dataset.features[:SHOWN])}; data.features and data.ignore choose)" if dataset.features else ""
        problems.append(public(f"data set {dataset.name} has examples of shape {shape}{columns}, the model expects {wanted}"))
    top = int(max(dataset.train_y.max(initial=0), dataset.test_y.max(initial=0)))
    if job.regression and dataset.classes != spec.classes:
        targets = dataset.classes  # the columns that are learned
        problems.append(
            public(f"data set {dataset.name} has {targets} numbers to learn per row, the model gives {spec.classes}; set model.classes: {targets}")
        )
    if not job.regression and top >= spec.classes:
        problems.append(_too_few_outputs(job, dataset, top, spec.classes))
    if (rates or job.evaluation.by == "data_node") and not len(dataset.test_y):
        problems.append(public(f"data set {dataset.name} has no test part on this node, which evaluates; set evaluation.where: federated"))
    if isinstance(job.data.scale, GivenScale) and {len(job.data.scale.shift), len(job.data.scale.divide)} - {1, dataset.input_shape[0]}:
        width = dataset.input_shape[0]
        problems.append(
            public(f"data.scale: shift and divide need one number, or one for each of the {width} channels or columns of data set {dataset.name}")
        )
    if not problems:
        examples = _told(rows.examples(), job.data, owns=bool(slots))
        rows.keep(slots, test=rates)
        examples = replace(examples, rows={slot: len(rows.train(slot)) for slot in sorted(slots)}, data=name, counts=_class_counts(job, rows, slots))
        found.examples = examples if found.examples is None else replace(found.examples, others=(*found.examples.others, examples))
        if slots and not job.retrain and (job.data.scale == "none" or isinstance(job.data.scale, GivenScale)):
            same, beyond = _rounded(backend, dataset, slot)
            dataset, problems = replaced(dataset, notes=(*dataset.notes, *same)), beyond
    found.classes = class_set(dataset, spec.classes)
    if job.privacy.dp:
        found.classes = replace(found.classes, labels=len(dataset.class_names) or spec.classes, notes=())
        found.examples = found.examples and replace(found.examples, moments=None, counts={})
    return problems


def _too_few_outputs(job: JobFile, dataset: Dataset, max_label: int, outputs: int) -> Problem:
    """The agent announces the number of a data set's own classes in any case. The maximum of a column that the job chooses is a value."""
    text = f"data set {dataset.name} has labels up to {max_label}, the model has {outputs} outputs; set model.classes: {max_label + 1} or more"
    where = f" in column {job.data.label}" if job.data.label and dataset.features else ""
    return Problem(
        "; ".join((text, *likely_mistakes(dataset))),
        f"data set {dataset.name} has a label{where} that is too large for the model's {outputs} outputs; check data.label, or raise model.classes",
        None if job.data.label else text,
    )


def _telling(job: JobFile, dataset: Dataset) -> str | None:
    """Return what the job would have to be told about private rows; None if nothing."""
    if column := next((each.name for each in dataset.columns if each.kind == "word"), ""):
        return f"privacy.dp: the vocabulary of column {column} would get no noise; leave it out with data.ignore, or write it as numbers"
    return f"data.scale: under privacy.dp {MEASURED_SCALE}" if job.data.scale == "shared" and dataset.scale is None else None


def _rounded(backend: TensorBackend, dataset: Dataset, slot: int) -> tuple[list[str], list[str]]:
    """(a sentence about columns whose differences the job's own scale loses, one about those that it carries beyond the job's dtype)"""
    names = backend.job.data.view(slot).of(dataset.features or tuple(map(str, range(dataset.input_shape[0]))))
    dtype = str(backend.dtype).removeprefix("torch.")
    same, beyond = (", ".join(names[at] for at in columns[:5]) for columns in backend.rows.train(slot).rounded())
    hint = "set data.scale: shared, or numbers that fit"
    fault = f"column {beyond} is beyond {dtype} after data.scale; {hint}"
    return (
        [f"{dataset.origin}: {dtype} has one value for all rows of column {same} after data.scale; {hint}"] if same else [],
        [Problem(f"{dataset.origin}: {fault}", f"data set {dataset.name}: {fault}", f"{dataset.origin}: {fault}")] if beyond else [],
    )


def _step(backend: TensorBackend, slots: set[int]) -> list[str]:
    """Of several slots, in a simulated fleet, that with the fewest rows."""
    if not (slots and method_of(backend.job).reads_data):
        return []
    problem = step_on_rows(backend, min(slots, key=lambda slot: len(backend.rows.train(slot))))
    return [problem] if problem else []


def _told(examples: ExampleSet, data: Data, owns: bool) -> ExampleSet:
    """The examples without moments that say much of single rows, and without moments and words of rows on which nobody trains."""
    moments = examples.moments
    if data.local and not owns:
        examples = with_words(examples, None)
    if data.local and moments is not None and (not owns or moments.rows < data.min_rows):
        return replace(examples, moments=None)
    return examples


def _class_counts(job: JobFile, rows: FileRows, slots: set[int]) -> dict[int, tuple[int, ...]]:
    """As ExampleSet.counts; without a node's own rows if they are so few that the counts say much of single ones."""
    if job.regression or job.finds_anomalies or rows.shape(job.data.plain)[1] > MOST_COUNTED:
        return {}
    least = job.data.min_rows if job.data.local else 1
    return {slot: tuple(rows.train(slot).y.bincount().tolist()) for slot in sorted(slots) if len(rows.train(slot)) >= least}


def class_set(dataset: Dataset, outputs: int) -> ClassSet:
    """Meaning of the labels, for the coordinator to compare, and what a person should know of the data."""
    digest = hashlib.sha256("\n".join(dataset.class_names).encode()).hexdigest()[:16] if dataset.named else ""
    notes = tuple(note[:LONGEST_NOTE] for note in dataset.notes[:MOST_NOTES])
    public_rows = UNSET if dataset.public_x is None else public_digest(dataset.public_x)
    return ClassSet(outputs, dataset.classes, digest, dataset.class_names[:SHOWN], notes, public_rows)


def described(module: nn.Module, input_shape: tuple[int, ...], cuts: bool) -> tuple[BlockReport, ...]:
    """The blocks of a user's module, or (cuts: False) all of it as one. () if torch cannot tell: the job runs all the same."""
    try:
        blocks = facts(module, input_shape)[0] if cuts else (whole(module, input_shape),)
    except Exception:  # whatever torch raises when it counts
        return ()
    return tuple(BlockReport(block.name, block.input_shape, block.output_shape, block.parameters, block.flops) for block in blocks)
