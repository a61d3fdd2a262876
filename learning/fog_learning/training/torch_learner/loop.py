"""The built-in training loop of a TorchLearner, for a user who gives a loss in place of a training function.

A round is one epoch, either plain or with differentially private SGD (DP-SGD).

This file is also imported by the user's own Python interpreter, which may lack foglearn's dependencies.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from functools import partial
from importlib import import_module
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import DataLoader, RandomSampler, SequentialSampler, default_collate

from fog_common.disclosure import public
from fog_common.errors import ConfigError
from fog_learning.training.torch_learner.checks import optimised_parameters, required_arguments

Loss = Callable[[Any, Any], Any]


def train_epoch(
    model: nn.Module, loader: Any, loss: Loss, optimizer: Any, scheduler: Any, mechanism: Sequence[Any] | None
) -> float | None:
    """Train for one epoch, and return the mean loss.

    `mechanism` has the parameters of DP-SGD (the fields of a DpSgdMechanism), if it is used. The loss is then private,
    so None is returned.
    """
    losses = []
    if mechanism is None:
        takes_closure = bool(required_arguments(optimizer.step))  # as L-BFGS does
        for batch in loader:
            backward = partial(_backward, model, loss, optimizer, batch)
            if takes_closure:
                value = optimizer.step(backward)
            else:
                value = backward()
                optimizer.step()
            losses.append(value.item())
    else:
        _run_dp_sgd_steps(model, loader, loss, optimizer, mechanism)
    mean = sum(losses) / len(losses) if losses else None
    if isinstance(scheduler, ReduceLROnPlateau):
        scheduler.step(math.inf if mean is None else mean)
    elif scheduler is not None:
        scheduler.step()
    return mean


def _backward(model: nn.Module, loss: Loss, optimizer: Any, batch: Any) -> Tensor:
    optimizer.zero_grad()
    value: Tensor = loss(*forward(model, batch))
    value.backward()
    return value


def poisson_schedule(model: nn.Module, loader: Any, optimizer: Any) -> tuple[float, int]:
    """Return the DP-SGD sampling rate and the number of steps that correspond to one epoch.

    Raises:
        ConfigError: DP-SGD cannot train this model on this loader.
    """
    from fog_learning.training.dp.row_norms import supports_ghost_clipping
    from fog_learning.training.dp.sgd import refuse_batch_norm, require_opacus

    require_opacus()
    refuse_batch_norm(model)
    if supports_ghost_clipping(model):
        # Opacus's ghost clipping will compute the gradient norms. Import it now, so that it is not timed as a step.
        import_module("opacus")
    model_parameter_ids = {id(parameter) for parameter in model.parameters()}
    for parameter in optimised_parameters(optimizer):
        if parameter.requires_grad and id(parameter) not in model_parameter_ids:
            raise ConfigError(
                f"privacy.dp: the optimiser holds a parameter of shape {tuple(parameter.shape)} outside the model, "
                "which would get neither clipping nor noise; "
                "make it an attribute of the model, or take it out of the optimiser"
            )
    if not reads_each_row_once(loader):
        raise ConfigError(
            "privacy.dp: the node draws the batches itself, "
            "so train_loader must be a DataLoader with batch_size and without a sampler; choose rows with Subset"
        )
    sampling_rate = min(1.0, loader.batch_size / len(loader.dataset))
    return sampling_rate, max(1, len(loader))


def reads_each_row_once(loader: Any) -> bool:
    """Return whether DP-SGD may draw rows straight from the loader's data set, in place of the loader's batches."""
    is_plain_loader = (
        isinstance(loader, DataLoader)
        and loader.batch_size
        and type(loader.sampler) in (RandomSampler, SequentialSampler)
    )
    return bool(is_plain_loader) and len(loader.sampler) == len(loader.dataset)


def _run_dp_sgd_steps(model: nn.Module, loader: Any, loss: Any, optimizer: Any, mechanism: Sequence[Any]) -> None:
    from fog_learning.array_type import Array
    from fog_learning.privacy.noise import DpSgdMechanism
    from fog_learning.training.dp.sgd import noisy_gradients

    if type(loss).__module__ == nn.CrossEntropyLoss.__module__:  # the mean over one row would cancel its class weight
        loss = copy(loss)
        loss.reduction = "none"
    # A batch is separable if one forward pass gives each row's own loss. That is not certain if the user wrote the
    # loss, which may add a penalty on the weights, or the collate function, which may pad, sort or mix the rows.
    is_torch_loss = getattr(loss, "__module__", "") in (nn.CrossEntropyLoss.__module__, nn.functional.__name__)
    separable = is_torch_loss and loader.collate_fn is default_collate
    loaded_rows: dict[int, Any] = {}

    def row_losses(rows: Array) -> Tensor:
        loaded_rows.update({row: loader.dataset[row] for row in rows.tolist() if row not in loaded_rows})
        outputs, targets = forward(model, loader.collate_fn([loaded_rows[row] for row in rows.tolist()]))
        # Other losses are called row by row, because they may broadcast one row's target over the batch.
        if len(rows) == 1 or type(loss) in (nn.CrossEntropyLoss, nn.NLLLoss):
            return loss(outputs, targets).reshape(len(rows), -1).mean(1)
        return torch.stack([loss(*pair).mean() for pair in zip(outputs.split(1), targets.split(1), strict=True)])

    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    for gradients in noisy_gradients(
        model, row_losses, len(loader.dataset), DpSgdMechanism(*mechanism), separable=separable, loss=loss
    ):
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient
        optimizer.step()
        model.zero_grad()
        loaded_rows.clear()


def forward(model: nn.Module, batch: Any) -> tuple[Any, Tensor]:
    """Run the model on a batch of (inputs, targets), and return the outputs and the targets on its device."""
    if not isinstance(batch, tuple | list) or len(batch) != 2:
        raise TypeError(
            public(
                "with loss=, each batch must be a pair (inputs, targets); "
                "change the loader's collate_fn, or pass train=FUNCTION"
            )
        )
    inputs, targets = batch
    device = next(model.parameters()).device
    if not (hasattr(inputs, "to") or isinstance(inputs, Mapping)) or not hasattr(targets, "to"):
        raise TypeError(
            public(
                "with loss=, the inputs must be a tensor or a dict of tensors, and the targets a tensor; "
                "otherwise pass train=FUNCTION"
            )
        )
    if isinstance(inputs, Mapping):
        outputs = model(**{name: tensor.to(device) for name, tensor in inputs.items()})
    else:
        outputs = model(inputs.to(device))
    return outputs, targets.to(device)
