"""Server optimisers (FedOpt, Reddi et al. 2021), which treat Δ = mean - weights like a negative gradient.

`mean` is the average of a round's updates, and `weights` the model with which the round began. The job key
`server_optimizer` selects an optimiser.
"""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass, fields
from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Array, Arrays, to_float64
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.strategies import base
from fog_learning.strategies.base import Strategy, Update, Updates
from fog_learning.strategies.fedavg import require_same_shapes, split_into_blocks


class _FedOpt(Strategy):
    """Applies the optimiser to each trained tensor. Buffers, such as running statistics, take the mean."""

    def aggregate(self, weights: base.Arrays, updates: Updates, state: base.Arrays) -> base.Arrays:
        mean = updates.mean()
        new_weights = {}
        for name, old_array in weights.items():
            if name in updates.buffers:
                new_weights[name] = mean[name].copy()
            else:
                new_weights[name] = self._step(name, old_array, mean[name] - old_array, state)
        return new_weights

    @abstractmethod
    def _step(self, name: str, old_array: Array, delta: Array, state: base.Arrays) -> Array:
        """Return one tensor after its step, and update its moments `m/NAME` and `v/NAME` in place."""


@dataclass
class FedAvgM(_FedOpt):
    """Server momentum (Hsu et al. 2019): m = beta1 m + Δ, and w += lr m."""

    lr: float = 1.0
    beta1: float = 0.9

    def _step(self, name: str, old_array: Array, delta: Array, state: base.Arrays) -> Array:
        m = _get_or_init_moment(state, f"m/{name}", old_array, 0.0)
        m *= self.beta1
        m += delta
        return _add_scaled(old_array.copy(), self.lr, m)


@dataclass
class FedAdam(_FedOpt):
    """Adam on the server: m = beta1 m + (1 - beta1) Δ, v = beta2 v + (1 - beta2) Δ², and w += lr m / (√v + eps).

    As in the paper, there is no bias correction, and v starts at eps².
    """

    lr: float = 1.0
    beta1: float = 0.9
    beta2: float = 0.99
    eps: float = 1e-3

    def _step(self, name: str, old_array: Array, delta: Array, state: base.Arrays) -> Array:
        m = _get_or_init_moment(state, f"m/{name}", old_array, 0.0)
        v = _get_or_init_moment(state, f"v/{name}", old_array, self.eps**2)
        m *= self.beta1
        _add_scaled(m, 1 - self.beta1, delta)
        self._update_second_moment(v, np.square(delta))
        return np.asarray(old_array + self.lr * m / (np.sqrt(v) + self.eps), old_array.dtype)

    def _update_second_moment(self, v: Array, delta_squared: Array) -> None:
        v *= self.beta2
        _add_scaled(v, 1 - self.beta2, delta_squared)


class FedYogi(FedAdam):
    """Yogi on the server: as `FedAdam`, but v -= (1 - beta2) Δ² sign(v - Δ²)."""

    def _update_second_moment(self, v: Array, delta_squared: Array) -> None:
        v -= (1 - self.beta2) * delta_squared * np.sign(v - delta_squared)


OPTIMIZERS: Final[dict[str, type[FedAvgM | FedAdam]]] = {"momentum": FedAvgM, "adam": FedAdam, "yogi": FedYogi}


def server_opt(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Move the input `weights` towards `mean` by one step of the optimiser that the param `kind` names.

    The inputs `m` and `v` hold the optimiser's moments for each tensor. They are updated in place, and are absent
    before the first round. If a round leaves out layers of the model, only those in `mean` take a step, and the input
    `own` supplies the old values that `weights` lacks.
    """
    old_weights = {**inputs.get("own", {}), **inputs["weights"]}
    weights = Arrays({name: tensor for name, tensor in old_weights.items() if name in inputs["mean"]})
    if (optimizer_class := OPTIMIZERS.get(str(params["kind"]))) is None:
        raise OpError(f"there is no server optimiser {params['kind']!r}; known: {', '.join(OPTIMIZERS)}")
    require_same_shapes(weights, inputs["mean"])
    state = {}
    for moment in ("m", "v"):
        if inputs.get(moment) is not None:
            # The method `own()` copies the tensors if they are read-only.
            state.update({f"{moment}/{name}": tensor for name, tensor in inputs[moment].own().items()})
    optimizer = optimizer_class(**{field.name: float(params[field.name]) for field in fields(optimizer_class)})
    updates = Updates(mean=Update(inputs["mean"]), buffers=backend.untrained_tensors)
    outputs = {"weights": Arrays(optimizer.aggregate(weights, updates, state))}
    for key, tensor in state.items():
        moment, _, name = key.partition("/")
        outputs.setdefault(moment, Arrays())[name] = tensor
    return outputs, {}


def _get_or_init_moment(state: base.Arrays, key: str, template: Array, initial_value: float) -> Array:
    if key not in state:
        state[key] = np.full(template.shape, initial_value, template.dtype)
    return state[key]


def _add_scaled(total: Array, factor: float, tensor: Array) -> Array:
    """Add factor · tensor to the contiguous `total` in place, without rounding a float32 product first."""
    # Work on slices that fit in the CPU cache. The factor is rounded to the dtype of `total`, and the product is not.
    for sums, part in zip(split_into_blocks(total), split_into_blocks(tensor), strict=True):
        np.add(sums, to_float64(part) * float(total.dtype.type(factor)), out=sums)
    return total
