"""The built-in training loop, and `SupervisedLearner`, which offers it as a Learner.

The loop's `backend` holds the job's settings, the model and the rows. A job with `model:` reaches the loop through
fog_learning.training.ops, and a job with `learner:` through the class. Both call `train_round` and `_predict`, so their
results are bit-identical.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial
from itertools import repeat
from math import isfinite, prod
from typing import Any, ClassVar, Final, TypeVar

import torch
from msgspec import UNSET, structs
from torch import Tensor, nn

from fog_common.disclosure import Problem, join_problems, public
from fog_common.errors import ConfigError, OpError
from fog_common.runtime.machine import Metrics
from fog_common.system.heap import release_spare_buffer
from fog_learning.core import arrays
from fog_learning.core.evaluation.baselines import without_baselines
from fog_learning.core.evaluation.class_counts import MAX_CLASSES, confusion_matrix_or_class_totals, with_count_prefix
from fog_learning.core.evaluation.evaluation_sums import EXAMPLES, evaluation_metrics
from fog_learning.core.evaluation.report_counts import with_report_prefix
from fog_learning.core.registry import plan_of
from fog_learning.core.round_settings import StarSettings
from fog_learning.core.torch_weights import Weights, as_arrays, as_weights
from fog_learning.data.box_targets import count_by_class, label_map_shape
from fog_learning.data.known import find_known_dataset
from fog_learning.data.labels import IGNORED_LABEL
from fog_learning.features.batch_shares import min_batch_share
from fog_learning.features.train_options import check_class_weights
from fog_learning.job.sections import JobFile
from fog_learning.strategies.fedavg import round_to_grid
from fog_learning.strategies.update_checks import is_finite
from fog_learning.training.answer_counts import answer_counts
from fog_learning.training.backends.dense import DenseNetwork
from fog_learning.training.backends.row_sources import Examples, RowSource
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.baselines import class_shares, forecast_errors
from fog_learning.training.batch_size import evaluation_batch_size
from fog_learning.training.learner import Arrays, Context, Learner, Round
from fog_learning.training.losses import LossFn, cross_entropy, one_label_per_row
from fog_learning.training.metrics import class_counts, to_op_metrics
from fog_learning.training.optimizers import STEP_COUNT_KEY, optimizer_step
from fog_learning.training.throttling import pause_if_throttled
from fog_learning.validation.job_reader import job_from

Gradients = list[Tensor | None]
"""One gradient for each trainable parameter of a module, or None if the loss does not depend on that parameter."""
GradientFn = Callable[[Tensor, Tensor], tuple[Tensor, Gradients]]
"""Takes a batch (x, y), and returns its mean loss and the gradients at the module's current weights."""
_Reduced = TypeVar("_Reduced")
DRY_RUN_STEPS: Final = 10
"""The number of steps that a SupervisedLearner takes in the preflight."""
PLACEHOLDER_ROUNDS: Final = 10**9
"""The value of `train.rounds` while a SupervisedLearner's arguments are checked. Each Round carries the real one."""


class SupervisedLearner(Learner):
    """The built-in loop, on the built-in models and data formats.

    Subclass it to replace `loss` or `metrics` and keep the rest.

    Args:
        context: Where the Learner runs.
        model: The same as the section `model` of a job file.
        data: The same as the section `data`.
        train: The same as the section `train`, without `rounds`, which the job sets.
        loss: The same as the key `loss`.
        evaluation: `where`, `holdout` and `batch_size`, as in the section `evaluation`. With `where: federated` each
            node holds rows out.
        local_steps: The same as `method.local_steps`, the number of optimiser steps in a round.
        prox_mu: The same as `method.prox_mu`, the weight of the proximal term of FedProx (Li et al. 2020).

    Raises:
        ConfigError: An argument is wrong, or the node's data does not fit the model.
    """

    allow_models: ClassVar[Sequence[str]] = ()
    """The modules that `model.import` may name.

    Only a subclass can allow one, so the arguments of a job never choose code.
    """

    def __init__(
        self,
        context: Context,
        model: Mapping[str, Any],
        data: Mapping[str, Any] | None = None,
        train: Mapping[str, Any] | None = None,
        loss: str = "cross_entropy",
        evaluation: Mapping[str, Any] | None = None,
        local_steps: int | None = None,
        prox_mu: float = 0.0,
    ) -> None:
        super().__init__(context)
        method = {"name": "fedavg", "prox_mu": prox_mu} | ({} if local_steps is None else {"local_steps": local_steps})
        sections = {
            "method": method,
            "model": model,
            "data": data or {},
            "train": train or {},
            "loss": loss,
            "evaluation": evaluation or {},
        }
        job = _job_from_arguments(sections, context.seed, self.allow_models)
        if context.central and job.uses_all_local_rows:  # this instance needs a test part, whatever the others do
            job = structs.replace(job, evaluation=structs.replace(job.evaluation, where="central"))
        _, method_settings = plan_of(job)
        assert isinstance(method_settings, StarSettings)
        self._plan = method_settings
        self._unchecked_backend = TorchBackend(
            job,
            {} if context.central else {"": context.slot},  # the slot of each task; a Learner is one unnamed task
            context.slots,
            context.datasets,
            weights=context.weight_files,
            allow_models=self.allow_models,
            device=context.device,
            threads=torch.get_num_threads(),
            env={"FOGLEARN_DATA": context.data_folder} if context.data_folder else {},
            evaluates=context.central,
        )

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Compute the mean training loss of a batch.

        It is the job's `loss`, with `train.class_weights` and `train.label_smoothing`.

        Args:
            outputs: The model's outputs, (rows, classes).
            targets: The class of each row, or the scaled targets of a regression.
        """
        return self._criterion(outputs, targets)

    def metrics(self, outputs: Tensor, targets: Tensor) -> dict[str, float]:
        """Compute the metrics of an evaluation: means over the rows, or `Count`s, which are summed over the nodes.

        The mean `loss` is added unless it is among them.

        For classes these are `accuracy` and the counts behind `macro_f1` and each class's recall. For a regression they
        are `mse`, and in a central evaluation also `rmse` and `r2`.

        Args:
            outputs: The model's outputs for all held-out rows, on the CPU.
            targets: The class of each row. For a regression both are in the unit of the data.
        """
        scores = self._backend.loss.compute_metrics(outputs, targets)
        if not self._backend.job.regression:
            return {**scores, **(_confusion_counts(outputs, targets) if outputs.shape[1] <= MAX_CLASSES else {})}
        derived = without_baselines(evaluation_metrics(scores))
        return {"mse": derived["rmse"] ** 2, **(derived if self.context.central else {})}

    def num_examples(self) -> int:
        return len(self._backend.rows.train(self.context.slot))

    def initial_weights(self) -> Arrays:
        return {name: array.copy() for name, array in self._unchecked_backend.initial_arrays().items()}

    def train(self, weights: Arrays, round: Round) -> tuple[Arrays, dict[str, float]]:
        backend = self._backend.with_batch_share(round.batch_share)
        slot = self.context.slot
        steps = steps_of_round(backend, slot, round.number, self._plan.initial_local_steps)
        if round.trial:  # the preflight's dry run
            round.fraction = len(steps[:DRY_RUN_STEPS]) / len(steps)  # how much of a full round is run
            steps = steps[:DRY_RUN_STEPS]
        custom_loss = None if type(self).loss is SupervisedLearner.loss else self.loss
        trained, loss = train_round(
            backend,
            slot,
            [_as_torch_weights(weights)],
            steps,
            rounds=round.total,
            prox_mu=self._plan.prox_mu,
            criterion=custom_loss,
        )
        result = round_to_grid(as_arrays(trained))  # on a fixed grid, the server's sum does not depend on the order
        check_finite(backend, result, len(steps))
        return dict(result), {"loss": loss}

    def evaluate(self, weights: Arrays) -> tuple[int, dict[str, float]]:
        backend = self._backend
        if not self.context.central and backend.job.evaluation.where != "federated":
            raise ConfigError(
                "learner.arguments: this node holds no rows out; add `evaluation: {where: "
                "federated}` to the arguments, too"
            )
        rows = backend.rows.test() if self.context.central else backend.rows.held_out(self.context.slot)
        if not len(rows):
            return 0, {}
        loss, outputs, targets = _predict(backend, rows, [_as_torch_weights(weights)])
        return len(rows), {"loss": loss, **self.metrics(outputs, targets)}

    def buffers(self) -> Collection[str]:
        return sorted(self._unchecked_backend.untrained_tensors & self._unchecked_backend.initial_arrays().keys())

    def min_batch_share(self) -> float:
        return min_batch_share(self._unchecked_backend.job)

    def base_digest(self) -> str:
        self._unchecked_backend.initial_arrays()  # reads the file of `model.weights`
        return self._unchecked_backend.weights  # the digest of that file

    def module(self, weights: Arrays) -> nn.Module:
        """Return the model with these weights. It takes rows as they are stored, and scales them as this node does."""
        models = self._backend.models
        module = models.build_module().eval()
        models.load(module, _as_torch_weights(weights))
        return _ScaledModel(module, self._reference_rows)

    def example_input(self) -> Tensor:
        return self._reference_rows.unscaled_inputs(slice(2)).to(self._backend.dtype)

    @cached_property
    def _backend(self) -> TorchBackend:
        """The backend, once its preflight has read the node's rows."""
        if problems := self._unchecked_backend.preflight():
            raise ConfigError(join_problems(problems))
        if (examples := self._unchecked_backend.examples) and examples.label_shape:
            raise ConfigError(public("a label for each token or pixel needs a job with `model:`, or a TorchLearner"))
        return self._unchecked_backend

    @cached_property
    def _criterion(self) -> LossFn:
        return make_criterion(self._backend, self._backend.rows.train(self.context.slot).y)

    @property
    def _reference_rows(self) -> Examples:
        return self._backend.rows.test() if self.context.central else self._backend.rows.train(self.context.slot)


def _job_from_arguments(sections: Mapping[str, Any], seed: int, allow_models: Sequence[str]) -> JobFile:
    """Build the `model:` job that a SupervisedLearner's arguments describe. Raises ConfigError for a wrong argument."""
    train = sections["train"]
    if isinstance(train, Mapping):
        if "rounds" in train:
            raise ConfigError(
                "learner.arguments: train.rounds: the job's own section `train` sets the rounds; remove the key"
            )
        train = {**train, "rounds": PLACEHOLDER_ROUNDS}
    job = job_from({**sections, "train": train, "name": "supervised", "seed": seed}, "learner.arguments")
    code_key = next((key for key in ("module", "import") if key in job.model), "")
    if code_key == "module" or (code_key == "import" and not allow_models):
        raise ConfigError(
            f"learner.arguments: model.{code_key}: arguments cannot name code; "
            "set model.import, and list it in `allow_models` of a subclass"
        )
    if key := next((key for key in sections["evaluation"] if key not in ("where", "holdout", "batch_size")), ""):
        raise ConfigError(
            f"learner.arguments: evaluation.{key}: only the job itself reads this key; move it out of the arguments"
        )
    if job.finds_anomalies:
        raise ConfigError(
            "learner.arguments: loss: a Learner's result holds no threshold; `loss: "
            "reconstruction` needs a job with `model:`"
        )
    catalogue_entry = find_known_dataset(job.data.name)
    has_known_scale = catalogue_entry and catalogue_entry.scale
    needs_pooled_statistics = job.regression or (job.data.scale == "shared" and not has_known_scale)
    if job.data.local and needs_pooled_statistics:
        if job.regression:
            remedy = "a regression on the nodes' own rows needs a job with `model:`"
        else:
            remedy = "set data.scale: per_node, none, or numbers"
        raise ConfigError(
            "learner.arguments: data.local: Learners do not pool the mean and standard deviation of their data; "
            + remedy
        )
    return job


def _as_torch_weights(weights: Arrays) -> Weights:
    return as_weights(arrays.Arrays(weights, frozen=True))  # `frozen` marks their memory as read-only


class _ScaledModel(nn.Module):
    """Wraps a model so that it scales raw inputs, and converts a regression's outputs back to the unit of the data."""

    def __init__(self, model: nn.Module, rows: Examples) -> None:
        super().__init__()
        self.model = model
        # Keep the scale, but none of the rows.
        self._rows = replace(rows, x=rows.unscaled_inputs(slice(0)).clone(), y=rows.y[:0].clone())

    def forward(self, x: Tensor) -> Tensor:
        # `shift` and `divide` are the offset and the divisor with which the training inputs were normalised.
        rows = self._rows
        outputs: Tensor = self.model(((x.to(rows.shift.dtype) - rows.shift) / rows.divide).to(rows.dtype))
        if rows.target_scale is None:
            return outputs
        target_shift, target_divide = rows.target_scale
        return (outputs * target_divide + target_shift).to(rows.dtype)


# -- training ----------------------------------------------------------------------------------


def steps_of_round(
    backend: TensorBackend, slot: int, round_number: int, local_steps: int, source: RowSource | None = None
) -> range:
    """Return the slot's step numbers in a round, counted from 0 over the whole job.

    `source` replaces the node's rows when other nodes share theirs with it.
    """
    train, count = backend.job.train, local_steps
    if train.local_epochs is not UNSET:
        count = train.steps_for(len((source or backend.rows).train(slot)), local_steps)
    return range((round_number - 1) * count, round_number * count)


def learning_rates(
    backend: TensorBackend, steps: range, lr: float | None = None, rounds: int | None = None
) -> list[float]:
    """Return the learning rate of each step of a round. `lr` and `rounds` override the job's values."""
    train = backend.job.train
    lr = train.lr if lr is None else lr
    schedule = train.lr_schedule
    if schedule is None:
        return [lr] * len(steps)
    return [schedule.lr_at(lr, step, len(steps), rounds or train.rounds) for step in steps]


def train_round(
    backend: TensorBackend,
    slot: int,
    weights: Sequence[Mapping[str, Tensor] | None],
    steps: range,
    *,
    lr: float | None = None,
    rounds: int | None = None,
    prox_mu: float = 0.0,
    correction: Mapping[str, Tensor] | None = None,
    source: RowSource | None = None,
    criterion: LossFn | None = None,
    gradient_fn: GradientFn | None = None,
    on_loaded: Callable[[], None] | None = None,
    packed: bool = False,
    samples_own_batches: bool = False,
    on_first_loss: Callable[[float], None] | None = None,
) -> tuple[Weights, float]:
    """Train on the slot's batches for these steps with a fresh optimiser.

    Args:
        weights: The starting weights. Later mappings override earlier ones, as in `Models.load`.
        steps: The step numbers, counted over the whole job.
        lr: Overrides `train.lr`.
        rounds: Overrides `train.rounds` in the learning rate schedule.
        prox_mu: The weight of FedProx's proximal term.
        correction: Added to every gradient, by parameter name.
        source: Replaces the node's rows when other nodes share theirs with it.
        criterion: Replaces the job's loss.
        gradient_fn: Replaces the whole gradient computation.
        on_loaded: Called as soon as `weights` is no longer needed.
        packed: Whether to store the trained weights directly in the bytes that will be sent, which saves a copy.
        samples_own_batches: True if `gradient_fn` draws the batches itself, as DP-SGD does.
        on_first_loss: Called with the loss of the first batch.

    Returns:
        The trained weights and the mean loss.

    Raises:
        OpError: The weights do not fit the model, or training has diverged.
    """
    module = backend.models.training_module()
    backend.models.load(module, *weights)
    if on_loaded is not None:
        on_loaded()
    # The fast path computes the gradients of a plain MLP without autograd.
    dense = None if gradient_fn or criterion else _dense_fast_path(backend, module)
    if dense is None or not dense.uses_recycled_buffers:
        # A large buffer may have been kept for the fast path to reuse for its gradients. This training cannot use it.
        release_spare_buffer()
    if criterion is None and not backend.job.train.has_default_loss:
        criterion = make_criterion(backend, (source or backend.rows).train(slot).y)
    skips_autograd = criterion is None and not samples_own_batches and _dense_fast_path(backend, module) is not None
    with torch.inference_mode(skips_autograd):
        batches: Iterable[tuple[Tensor, Tensor]]
        if samples_own_batches:
            batches = repeat((torch.empty(0), torch.empty(0)), len(steps))
        else:
            batches = seeded_batches(backend, slot, steps, source)
        loss = run_optimizer_steps(
            backend,
            module,
            batches,
            learning_rates(backend, steps, lr, rounds),
            prox_mu=prox_mu,
            correction=correction,
            gradient_fn=gradient_fn or make_gradient_fn(backend, module, criterion=criterion),
            on_first_loss=on_first_loss,
        )
    return backend.models.weights_of(module, packed), loss


def check_finite(backend: TensorBackend, weights: Mapping[str, arrays.Array], steps: int) -> None:
    """Raise OpError if a trainable tensor holds NaN or infinity. `steps` is only used in the error's text."""
    trainable_names = backend.models.tensors(backend.models.module()).trainable
    non_finite_name = next((name for name in trainable_names if not is_finite(weights[name])), None)
    if non_finite_name:
        raise OpError(
            public(
                f"training diverged: {non_finite_name} is not finite after {steps} steps; "
                f"lower train.lr ({backend.job.train.lr:g})"
            )
        )


def seeded_batches(
    backend: TensorBackend, slot: int, steps: range, source: RowSource | None = None, stream_name: str = ""
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the slot's batches for these steps, and seed the module's random numbers before each.

    `source` replaces the node's rows. Each `stream_name` has its own row order and random numbers.
    """
    values_per_row = prod(backend.models.spec.input_shape)
    batches = backend.batches.iter_batches(slot, steps, values_per_row, source, stream_name)
    for step, batch in zip(steps, batches, strict=True):
        pause_if_throttled()  # the node may be allowed to train for only a fraction of the time
        backend.models.seed_module_rng(stream_name or "module", slot, step)
        yield batch


def make_criterion(backend: TensorBackend, labels: Tensor | None) -> LossFn:
    """Return the job's loss function, with its class weights and label smoothing.

    `labels` are those of all training rows. Only balanced class weights need them.
    """
    train = backend.job.train
    classes = backend.models.spec.classes
    if train.class_weights is UNSET:
        if train.label_smoothing:
            return partial(cross_entropy, label_smoothing=train.label_smoothing)
        return backend.loss.mean
    if train.class_weights == "balanced":
        assert labels is not None
        counts = torch.from_numpy(count_by_class(labels.numpy(), classes)).double()
        weight = torch.where(counts > 0, counts.sum() / (counts.count_nonzero() * counts), 0.0)
    else:
        check_class_weights(train.class_weights, classes)
        weight = torch.tensor(train.class_weights, dtype=torch.float64)
    return partial(
        cross_entropy, weight=weight.to(backend.device, backend.dtype), label_smoothing=train.label_smoothing or 0.0
    )


def _dense_fast_path(backend: TensorBackend, module: nn.Module) -> DenseNetwork | None:
    """Return the module's autograd-free form, or None unless it is an MLP and the loss is plain cross entropy."""
    if backend.loss.mean is cross_entropy and backend.job.train.has_default_loss:
        return backend.models.tensors(module).dense
    return None


def make_gradient_fn(
    backend: TensorBackend, module: nn.Module, labels: Tensor | None = None, criterion: LossFn | None = None
) -> GradientFn:
    """Return a function that computes the job's training loss and its gradients.

    `criterion` replaces the job's loss. Without it, `labels` is passed to `make_criterion`.
    """
    if criterion is None and (dense := _dense_fast_path(backend, module)) is not None:
        return dense.gradients
    parameters = list(backend.models.tensors(module).trainable.values())
    is_custom_module = bool(backend.models.spec.factory)  # `factory` names the user's code that builds it
    batch_loss = replace(backend.loss, mean=criterion or make_criterion(backend, labels)).batch_loss
    if backend.job.train.precision == "bfloat16":
        batch_loss = torch.autocast(backend.device.type, torch.bfloat16)(batch_loss)

    def compute_gradients(x: Tensor, y: Tensor) -> tuple[Tensor, Gradients]:
        loss = batch_loss(module, x, y)
        return loss, list(torch.autograd.grad(loss, parameters, allow_unused=is_custom_module))

    return compute_gradients


def run_optimizer_steps(
    backend: TensorBackend,
    module: nn.Module,
    batches: Iterable[tuple[Tensor, Tensor]],
    lr: float | list[float],
    optimizer_state: Weights | None = None,
    prox_mu: float = 0.0,
    correction: Mapping[str, Tensor] | None = None,
    prox_center: Mapping[str, Tensor] | None = None,
    gradient_fn: GradientFn | None = None,
    on_first_loss: Callable[[float], None] | None = None,
) -> float:
    """Train `module` in place, with one optimiser step for each batch.

    Args:
        batches: Pairs of inputs and targets.
        lr: One learning rate for all steps, or a list with one for each.
        optimizer_state: The state to continue from, which is updated in place. None starts a fresh optimiser.
        prox_mu: Adds prox_mu/2 |w - prox_center|² to the loss.
        correction: Added to every gradient, by parameter name.
        prox_center: The centre of the proximal term, by default the module's current weights.
        gradient_fn: Computes the loss and gradients, by default those of the job's loss.
        on_first_loss: Called with the loss of the first batch.

    Returns:
        The mean loss of the batches, or 0 if there are none.

    Raises:
        OpError: The mean loss is not finite.
    """
    named_parameters = backend.models.tensors(module).trainable.items()
    gradient_fn = gradient_fn or make_gradient_fn(backend, module)
    parameters = [parameter for _, parameter in named_parameters]
    center_tensors = [
        prox_center[name].to(backend.device) if prox_center else parameter.detach().clone()
        for name, parameter in named_parameters
        if prox_mu
    ]
    state = Weights() if optimizer_state is None else optimizer_state
    previous_steps = 0 if optimizer_state is None else int(optimizer_state[STEP_COUNT_KEY])
    step_count = 0
    total_loss: Tensor | float = 0.0
    for (x, y), step_lr in zip(batches, lr if isinstance(lr, list) else repeat(lr), strict=False):
        step_count += 1
        loss, gradients = gradient_fn(x, y)
        if on_first_loss is not None and step_count == 1:
            on_first_loss(loss.item())
        if prox_mu:
            with torch.no_grad():
                gradients = [
                    None if g is None else g.add_(p - center, alpha=prox_mu)
                    for g, p, center in zip(gradients, parameters, center_tensors, strict=True)
                ]
        if correction is not None:
            with torch.no_grad():
                corrections = [correction[name].to(backend.device) for name, _ in named_parameters]
                gradients = [c if g is None else g.add_(c) for g, c in zip(gradients, corrections, strict=True)]
        optimizer_step(named_parameters, gradients, state, backend.job.train, step_lr, previous_steps + step_count)
        del gradients  # free them before the next step allocates new ones
        total_loss += loss.item() if loss.is_cpu else loss.detach().double()  # reading a number waits for a GPU
    if optimizer_state is not None:
        optimizer_state[STEP_COUNT_KEY] += step_count
    mean = float(total_loss) / max(1, step_count)
    if not isfinite(mean):
        remedy = f"lower train.lr ({backend.job.train.lr:g})"
        text = f"training diverged: the mean loss of {step_count} steps is {mean}; {remedy}"
        # The three texts are the full one, the public one, and the one that a job whose data is not private may send
        # unencrypted. The public one leaves out the loss, which depends on the data.
        raise OpError(Problem(text, f"training diverged; {remedy}", text))
    return mean


# -- evaluation --------------------------------------------------------------------------------


def evaluate_rows(
    backend: TensorBackend, rows: Examples, *weights: Mapping[str, Tensor] | None, with_answers: bool = False
) -> Metrics:
    """Evaluate the model on these rows, and return a partial result that `evaluation_sums` can combine with others.

    Later mappings in `weights` override earlier ones, as in `Models.load`. `with_answers` adds a classifier's counts for
    the model's report.
    """
    if not len(rows):
        return {EXAMPLES: 0.0}
    if label_map_shape(rows.stored()[1]):
        sums: Counter[str] = Counter()
        for batch_sums in _map_batches(backend, rows, weights, lambda output, _, y: label_map_sums(backend, output, y)):
            sums.update(batch_sums)
        return label_map_metrics(backend, rows, sums, with_answers)
    loss, outputs, targets = _predict(backend, rows, weights)
    metrics = compute_metrics(backend, outputs, targets)
    if with_answers:
        metrics |= answer_counts(targets, _predicted_classes(outputs, targets), outputs.shape[1])
    if backend.job.regression:
        metrics |= forecast_errors(backend.job, backend.rows.main.job_inputs, *rows.stored())
    return {**metrics, "loss": loss, EXAMPLES: float(len(rows))}


def label_map_sums(backend: TensorBackend, outputs: Tensor, y: Tensor) -> Metrics:
    """Reduce a batch with a label for each token or pixel to sums, because all outputs would not fit into memory."""
    scores, labels = one_label_per_row(outputs, y)
    counting = labels != IGNORED_LABEL
    loss = float(backend.loss.total(scores, labels))
    labels, predicted = labels[counting], _predicted_classes(scores, labels)[counting]
    answers = class_counts(labels, predicted) if scores.shape[1] <= MAX_CLASSES else {}
    return {"loss": loss, "accuracy": int((labels == predicted).sum()), EXAMPLES: len(labels), **answers}


def label_map_metrics(
    backend: TensorBackend, rows: Examples, sums: Mapping[str, float], with_answers: bool = False
) -> Metrics:
    """Turn the total `label_map_sums` of these rows into a partial result, whose examples are the labels that count."""
    if not (count := float(sums[EXAMPLES])):
        return {EXAMPLES: 0.0}
    metrics = {"accuracy": sums["accuracy"] / count, "loss": sums["loss"] / count, EXAMPLES: count}
    answers = confusion_matrix_or_class_totals({name: float(value) for name, value in sums.items() if "/" in name})
    if backend.job.evaluation.metrics is not UNSET:
        return metrics | with_count_prefix(answers)
    metrics |= class_shares(backend.job, rows.y.numpy(), backend.models.spec.classes)
    return metrics | with_report_prefix(answers if with_answers else {})


def compute_metrics(backend: TensorBackend, outputs: Tensor, targets: Tensor) -> Metrics:
    """Return the metrics of the job's loss, plus a classifier's confusion matrix or the shares of its classes."""
    counts = {}
    if backend.job.evaluation.metrics is not UNSET:
        counts = to_op_metrics(_confusion_counts(outputs, targets), training=False)
    elif backend.job.loss == "cross_entropy":
        counts = class_shares(backend.job, targets.cpu().numpy(), outputs.shape[1])
    return {**backend.loss.compute_metrics(outputs, targets), **counts}


def _confusion_counts(outputs: Tensor, targets: Tensor) -> dict[str, float]:
    return class_counts(targets, _predicted_classes(outputs, targets))


def _predicted_classes(outputs: Tensor, targets: Tensor) -> Tensor:
    # A row with NaN always counts as wrong.
    return torch.where(outputs.isnan().any(1), (targets + 1) % outputs.shape[1], outputs.argmax(1))


def _predict(
    backend: TensorBackend, rows: Examples, weights: Sequence[Mapping[str, Tensor] | None]
) -> tuple[float, Tensor, Tensor]:
    """Run the model on at least one row, and return the mean loss, the outputs and the targets.

    The loss uses neither class weights nor smoothing. Outputs and targets are in host memory, in the unit of the data.
    """
    loss = 0.0
    outputs = []
    for total, output in _map_batches(backend, rows, weights, backend.loss.evaluate_batch):
        loss += total
        outputs.append(output.cpu())
    return loss / len(rows), *rows.in_original_unit(torch.cat(outputs))


def _map_batches(
    backend: TensorBackend,
    rows: Examples,
    weights: Sequence[Mapping[str, Tensor] | None],
    reduce: Callable[[Tensor, Tensor, Tensor], _Reduced],
) -> Iterator[_Reduced]:
    """Yield `reduce(outputs, x, y)` for each batch of the rows."""
    batch_size = evaluation_batch_size(backend)
    module = backend.models.module().eval()
    backend.models.load(module, *weights)
    for start in range(0, len(rows), batch_size):
        x, y = rows.take(slice(start, start + batch_size))
        with torch.no_grad():
            reduced = reduce(module(x), x, y)
        yield reduced
