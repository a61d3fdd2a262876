"""The preflight: the checks of a job's torch model and data on one node, before the job starts.

A problem is a sentence for the user.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Final

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.nn.modules.batchnorm import _BatchNorm

from fog_common.buffers import is_large
from fog_common.disclosure import Problem, problem_of, public, wrap_problem
from fog_common.errors import ConfigError, FogError
from fog_common.system.heap import release_spare_buffer, returning_freed_memory
from fog_common.wire.control.preflight_findings import BlockReport
from fog_common.wire.tensors import layout
from fog_learning.core.model_card import shared_layout
from fog_learning.core.op import resolve_function
from fog_learning.core.registry import method_of
from fog_learning.core.torch_weights import DTYPE_NAMES
from fog_learning.data import Dataset, NoData
from fog_learning.data.lazy import iter_row_blocks
from fog_learning.job.pretrained import is_pretrained
from fog_learning.models.call_interception import as_if_compiling
from fog_learning.models.custom_checks import takes_integer_inputs
from fog_learning.models.forked_rng import forked_rng
from fog_learning.models.layers import Shape
from fog_learning.models.module_costs import measure_as_one_block
from fog_learning.models.module_cuts import CutTrial
from fog_learning.models.spec import ModelSpec
from fog_learning.training.backends.cut_checks import check_job_cuts, cut_warnings, describe_cut_blocks
from fog_learning.training.backends.data_checks import PreflightFindings, check_dataset, evaluates_centrally_here
from fog_learning.training.backends.device import Device
from fog_learning.training.backends.model_outline import SET_SHAPE_HINT, method_problems
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.validation.job_reader import missing_shape_reason

TRIAL_ACTIVATION_BYTES: Final = 32 << 20


def check_module_on_zeros(
    module: nn.Module, spec: ModelSpec, dtype: torch.dtype, label_maps: bool = False, backward: bool = True
) -> Shape:
    """Run a custom module forwards and backwards on two all-zero examples, and return the shape of one's output.

    Raises:
        ConfigError: The module fails. The text is written to follow the words `model NAME`.
    """
    with forked_rng():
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
            is_map = label_maps and output.ndim > 2 and spec.classes in (output.shape[1], output.shape[-1])
            if (
                output.shape != (2, spec.classes)
                and not is_flat_regression_output
                and not (is_map and len(output) == 2)
            ):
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
            if backward:
                torch.autograd.grad(output.sum(), trainable, allow_unused=True)
        except RuntimeError as error:
            raise ConfigError(f"has no gradients: {error}") from None
    module.eval()
    return tuple(output.shape[1:])


def dry_run_training_step(backend: TensorBackend, slot: int, holds_whole_model: bool = True) -> str | None:
    """Train on two of the slot's rows as the job's method would, and evaluate a custom module on them.

    Return the problem if that fails, and otherwise None.
    """
    small_batch_backend = backend.with_batch_size(2)
    spec = backend.models.spec
    x, _ = small_batch_backend.batches.batch_at(slot, 0)
    runs_whole_module = bool(spec.factory) and holds_whole_model
    custom_module = backend.models.build_module().to(backend.device).eval() if runs_whole_module else None
    if custom_module is None:
        takes_integers = bool(spec.factory) and backend.models.cut_module.takes_integers
    else:
        takes_integers = takes_integer_inputs(custom_module)
    rows = backend.rows.train(slot).x
    if takes_integers and any(block.dtype.kind == "f" and (block % 1).any() for block in iter_row_blocks(rows)):
        return public(
            f"model {spec.name} takes whole numbers only, such as token ids, but this node's data has other values"
        )
    has_batch_norm = bool(backend.models.statistics) or (
        custom_module is not None and any(isinstance(layer, _BatchNorm) for layer in custom_module.modules())
    )
    if custom_module is not None and is_large(sum(parameter.nbytes for parameter in custom_module.parameters())):
        custom_module = None  # it is built again after the step, which needs the memory
    try:
        for op in method_of(backend.job).ops:
            # `trial` names the function for an op's dry run, if any.
            if op.trial:
                resolve_function(op.trial)(small_batch_backend, slot)
        release_spare_buffer()  # frees memory that was kept for reuse
        # Skip the evaluation under DP-SGD, where a module could memorise rows that it sees outside a private step.
        if runs_whole_module and not backend.job.privacy.per_row_dp:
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


def run_preflight(
    backend: TensorBackend,
    device: Device,
    slots: Iterable[int],
    evaluates: bool | None,
    group_backends: Sequence[TensorBackend],
    runs_root: bool,
) -> PreflightFindings:
    """Check the model and then the data. The first problem ends the checks, since later ones build on earlier ones.

    Args:
        backend: Holds the job, and its model and data on this node.
        slots: The data slots of the local tasks.
        evaluates: Whether central evaluation runs here. With None, it does if there are no slots.
        group_backends: Copies of the backend for each other model in use here, if groups of nodes have their own.
        runs_root: Whether the job's root runs here. If the job cuts its model, only that node tries it whole.
    """
    findings = PreflightFindings()
    slots = set(slots)
    evaluates_here = evaluates_centrally_here(backend.job, slots, evaluates)
    needs_data = bool(slots) or evaluates_here
    holds_whole_model = not _method_cuts_model(backend) or (runs_root and not method_of(backend.job).rates_at_slots)
    model_checks: tuple[Callable[[], list[str]], ...] = (
        lambda: [] if device.problem is None else [device.problem],
        lambda: [problem] if (problem := missing_shape_reason(backend.job)) else [],
        lambda: _check_model(
            backend,
            findings,
            has_no_data_slots=not slots,
            needs_no_data=not needs_data,
            runs_root=runs_root,
        ),
        lambda: _check_weights(backend, findings, holds_whole_model),
        lambda: _check_model_for_dp(backend) if slots and backend.job.privacy.dp else [],
    )
    data_checks: tuple[Callable[[], list[str]], ...] = (
        lambda: (
            _check_data(backend, findings, slots, evaluates_here)
            if needs_data and method_of(backend.job).reads_data
            else []
        ),
        lambda: _check_training_step(backend, slots, holds_whole_model),
        lambda: _check_group_models(group_backends, slots),
    )
    for check in (*model_checks, *data_checks):
        reads_rows = check in data_checks
        try:
            with returning_freed_memory() if _method_cuts_model(backend) else nullcontext():
                problems = check()
            findings.problems += problems if reads_rows else map(public, problems)
        except FogError as error:
            findings.problems.append(problem_of(error, reads_rows=reads_rows))
        if findings.problems:
            break
    return findings


def _check_model(
    backend: TensorBackend,
    findings: PreflightFindings,
    has_no_data_slots: bool,
    needs_no_data: bool,
    runs_root: bool = True,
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
    if backend.models.is_cut_module:
        return _check_cut_module(backend, findings, runs_root)
    module = backend.models.build_module()
    findings.layout = _result_layout(
        backend, {name: (DTYPE_NAMES[tensor.dtype], tensor.shape) for name, tensor in module.state_dict().items()}
    )
    if problems := _module_problems(backend, module, findings) or _scale_problems(
        backend, takes_integer_inputs(module)
    ):
        return problems
    if has_no_data_slots:
        with suppress(Exception):  # whatever torch raises when it counts does not stop the job
            block = measure_as_one_block(module, spec.input_shape)
            findings.blocks = (
                BlockReport(block.name, block.input_shape, block.output_shape, block.parameters, block.flops),
            )
    return _check_method(backend, list(module.state_dict()))


def _module_problems(backend: TensorBackend, module: nn.Module, findings: PreflightFindings) -> list[str]:
    label_maps = method_of(backend.job).reads_data and not backend.job.models  # the data's check compares the shapes
    try:
        findings.output_shape = check_module_on_zeros(
            module, backend.models.spec, backend.dtype, label_maps, backward=not backend.models.is_cut_module
        )
    except ConfigError as error:
        return [f"model {backend.models.spec.name} {error}"]
    return []


def _scale_problems(backend: TensorBackend, takes_integers: bool) -> list[str]:
    if not takes_integers or not method_of(backend.job).reads_data or backend.job.data.scale == "none":
        return []
    return [
        (
            f"model {backend.models.spec.name} takes whole numbers only, such as token ids, and data.scale changes "
            "them; set `data: {scale: none}`"
        )
    ]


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


def _check_cut_module(backend: TensorBackend, findings: PreflightFindings, runs_root: bool) -> list[str]:
    """Check a custom module that the job cuts. The root's node also measures and tries it, without its real weights."""
    models, job = backend.models, backend.job
    is_trusted = is_pretrained(job.model)  # we know its outputs, and `fogctl plan` compares its gradients
    if runs_root and not is_trusted:
        with as_if_compiling(), saved_tensors_hooks(lambda _: None, lambda _: Tensor()):  # as its segments will run
            if problems := _module_problems(backend, models.build_stand_in(), findings):
                return problems
    cut_module = models.cut_module
    findings.output_shape = cut_module.outline.shape_before(len(cut_module.outline.blocks))
    if problems := _scale_problems(backend, cut_module.takes_integers) or _check_method(
        backend, list(cut_module.tensor_types)
    ):
        return problems
    if not runs_root:
        check_job_cuts(job, cut_module.outline, slots=backend.roster_size)
    else:
        module = models.build_stand_in()
        with suppress(Exception):  # whatever torch raises when it counts does not stop the job
            findings.blocks = describe_cut_blocks(module, cut_module.outline)
        check_job_cuts(
            job,
            cut_module.outline,
            CutTrial(module, cut_module.outline, 0 if is_trusted else TRIAL_ACTIVATION_BYTES),
            backend.roster_size,
        )
        findings.warnings = cut_warnings(job, cut_module.outline)
    if runs_root or not method_of(job).branches:  # the layout of a joint model takes all of its parts
        findings.layout = _result_layout(
            backend, {name: (DTYPE_NAMES[dtype], shape) for name, (dtype, shape) in cut_module.tensor_types.items()}
        )
    return []


def _check_method(backend: TensorBackend, tensor_names: list[str]) -> list[str]:
    return method_problems(
        backend.job,
        backend.models.spec.name,
        tensor_names,
        backend.models.block_names if _method_cuts_model(backend) else (),
    )


# -- weights and data --------------------------------------------------------------------------


def _check_weights(backend: TensorBackend, findings: PreflightFindings, holds_whole_model: bool) -> list[str]:
    models = backend.models
    if not holds_whole_model:
        models.initial_tensors(())  # this finds the file's digest
    elif backend.job.model.get("weights"):
        models.initial_weights()
    findings.frozen_base = models.frozen_base
    models.release_initial_weights()
    # A model with a frozen base is never split, so it is reported as a single block.
    if names := findings.frozen_base.omittable_names:
        findings.blocks = tuple(
            replace(block, frozen_parameters=models.count_parameters(names)) for block in findings.blocks
        )
    return []


def _check_data(
    backend: TensorBackend, findings: PreflightFindings, slots: set[int], evaluates_here: bool
) -> list[str]:
    def branch_shape(slot: int) -> Shape:
        return backend.models.branch_spec(slot, 1).input_shape  # the first block alone is enough to give it

    problems: list[str] = []
    for name, (rows, dataset_slots) in backend.rows.slots_by_dataset(slots).items():
        problems += check_dataset(
            backend.job,
            backend.models.spec,
            findings,
            rows,
            dataset_slots,
            evaluates_here,
            name=name,
            branch_shape=branch_shape if method_of(backend.job).branches else None,
            check_fixed_scale=partial(_precision_problems, backend),
        )
    return problems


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


def _check_training_step(backend: TensorBackend, slots: set[int], holds_whole_model: bool = True) -> list[str]:
    """Try a training step. With several slots, as in a simulation, use the one with the fewest rows."""
    if not (slots and method_of(backend.job).reads_data):
        return []
    problem = dry_run_training_step(
        backend, min(slots, key=lambda slot: len(backend.rows.train(slot))), holds_whole_model
    )
    return [problem] if problem else []
