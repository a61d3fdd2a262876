"""One small step of training before a job starts: what would end the first round, and every one after it, is found here."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from fog_common.errors import ConfigError, FogError
from fog_learning.core.op import function_of
from fog_learning.core.registry import method_of
from fog_learning.models.custom_checks import takes_whole
from fog_learning.models.spec import ModelSpec
from fog_learning.training.backends.tensors import TensorBackend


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


def step_on_rows(backend: TensorBackend, slot: int) -> str:
    """Train on two rows of the slot as the job's method does, and rate a user's module on them. A sentence for a person if that fails."""
    small, spec = backend.with_batches(2), backend.models.spec
    x, _ = small.batches.at(slot, 0)
    own = backend.models.built().to(backend.device).eval() if spec.factory else None
    rows = backend.rows.train(slot).x
    if own is not None and takes_whole(own) and rows.is_floating_point() and bool(rows.frac().any()):
        return f"model {spec.name} takes whole numbers only, such as token ids, but this node's data has other values"
    try:
        for op in method_of(backend.job).ops:
            if op.trial:
                function_of(op.trial)(small, slot)
        if own is not None:
            with torch.no_grad():
                if not bool(torch.isfinite(own(x)).all()):
                    return f"model {spec.name} gives NaN or infinity when it is evaluated on rows of this node"
    except FogError as error:
        return f"a training step on {len(x)} rows of this node fails: {error}"
    except Exception as error:  # a user's module may raise any exception
        normalises = own is not None and any(isinstance(layer, _BatchNorm) for layer in own.modules())
        advice = (
            "BatchNorm cannot train on batches of one row: choose nodes with more rows and train.batch_size above 1, or use GroupNorm"
            if len(x) == 1 and normalises
            else ""
        )
        return f"model {spec.name} fails in a training step on {len(x)} rows of this node: {error}{advice and '; ' + advice}"
    return ""
