"""Ops of a server that relates the nodes' linear models (MOCHA, Smith et al. 2017, section 3 and appendix B). Imports no torch.

The penalty of the models W, one row a node, is  coupling tr(Ω (W Wᵀ + SMOOTHING I)) + ridge |W|²  with tr Ω⁻¹ = 1. The server keeps each node's
newest sum of duals as a row of V, and the models follow from these:  W = M V,  M = (2 coupling Ω + 2 ridge I)⁻¹.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_common.wire.control.pair_matrix import packed_pairs
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Array, Arrays, widened
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.strategies.update_checks import require_fit

SMOOTHING: Final = 1e-3
"""Keeps Ω finite when the models span fewer dimensions than there are nodes."""
LARGEST_FEATURE: Final = 1e4
"""Most that one row may add to an entry of a sum, in the mean of a node's rows."""


def first_relation(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """sums, relation: of `slots` unrelated nodes without duals. weights: the call of a node that is not among them yet."""
    *_, weight, _ = backend.first_arrays().values()
    zeros, slots = np.zeros((len(weight), weight.shape[1] + 1), weight.dtype), int(numbers["slots"])
    blank = _call(zeros, zeros, 0.5 / (float(numbers["coupling"]) + float(numbers["ridge"])))
    sums = Arrays({"sums": np.zeros((slots, *zeros.shape), zeros.dtype)})
    return {"weights": blank, "sums": sums, "relation": _relation(np.eye(slots) / slots)}, {}


def vet_sum(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """OpError unless `add` has a sum as in the call `like`, which `n` rows can have made."""
    _require_sum(inputs["add"], inputs["like"], float(numbers["n"]))
    return {}, {}


def take_sums(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """sums: with addSLOT of nSLOT rows in place of the old sums, for the slots in `argument`; those that `vet_sum` refuses are left out.

    relation: with relate = 1 that of the new models. result: its correlations (fog_common.wire.control.pair_matrix). slots: rows of both, which may be more
    than before. clip: longer sums are shortened to this; 0: to the median of all lengths; absent: none. OpError without a sum that fits.
    """
    like, slots = inputs["like"], int(numbers["slots"])
    fitting = [slot for slot in inputs["argument"] if _fits(inputs[f"add{slot}"], like, float(numbers[f"n{slot}"]))]
    if not fitting:
        raise OpError("no update to take; the method should have kept the round open")
    old, covariance = inputs["sums"]["sums"], inputs["relation"]["covariance"]
    sums = np.concatenate([old, np.zeros((slots - len(old), *old.shape[1:]), old.dtype)])
    if slots > len(old):
        covariance = np.pad(covariance * len(old) / slots, (0, slots - len(old))) + np.diag(np.arange(slots) >= len(old)) / slots
    sums[fitting] = [inputs[f"add{slot}"]["sum"] for slot in fitting]
    if "clip" in numbers:
        lengths = np.linalg.norm(_rows(sums), axis=1)
        longest = float(numbers["clip"]) or np.median(lengths[lengths > 0] if lengths.any() else lengths)
        for slot in fitting:
            sums[slot] *= longest / lengths[slot] if lengths[slot] > longest else 1.0
    if int(numbers["relate"]):
        models = _mixing(covariance, numbers) @ _rows(sums)
        values, vectors = np.linalg.eigh(models @ models.T)
        roots = np.sqrt(np.maximum(values, 0.0) + SMOOTHING)
        covariance = (vectors * (roots / roots.sum())) @ vectors.T
    deviations = np.sqrt(covariance.diagonal())
    pairs = packed_pairs((covariance / np.outer(deviations, deviations)).tolist())
    return {"sums": Arrays({"sums": sums}), "relation": _relation(covariance), "result": pairs}, {}


def own_calls(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """SLOT: the call of each slot, with its model, its sum and its reach Σ_s |M_ts|.

    diag(reach) - M has no negative eigenvalue, so that the nodes' gains add up, whichever of them answer.
    """
    sums, mixing = inputs["sums"]["sums"], _mixing(inputs["relation"]["covariance"], numbers)
    models, reaches = (mixing @ _rows(sums)).reshape(sums.shape).astype(sums.dtype), np.abs(mixing).sum(1)
    return {str(slot): _call(*parts) for slot, parts in enumerate(zip(models, sums, reaches, strict=True))}, {}


def called_model(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """own: the whole model of the call `weights`."""
    return {"own": with_last_layer(backend.first_arrays(), inputs["weights"]["model"])}, {}


def with_last_layer(first: Arrays, model: Array) -> Arrays:
    """The first weights with another last layer. model (outputs, features + 1): its weights, and its bias."""
    *_, weight, bias = first
    return Arrays({**first, weight: model[:, :-1].copy(), bias: model[:, -1].copy()}, frozen=True)


def _call(model: Array, total: Array, reach: float) -> Arrays:
    return Arrays({"model": model, "sum": total, "reach": np.array(reach)}, frozen=True)


def _relation(covariance: Array) -> Arrays:
    return Arrays({"omega": np.linalg.inv(covariance), "covariance": covariance})


def _mixing(covariance: Array, numbers: Arguments) -> Array:
    """M, without inverting the covariance."""
    scaled = float(numbers["coupling"]) * np.eye(len(covariance)) + float(numbers["ridge"]) * covariance
    return np.linalg.solve(2.0 * scaled, covariance)


def _rows(sums: Array) -> Array:
    return widened(sums.reshape(len(sums), -1))


def _require_sum(add: Arrays, call: Arrays, rows: float) -> None:
    require_fit(add, call.only({"sum"}))
    if (largest := float(np.abs(add["sum"]).max())) > LARGEST_FEATURE * rows:
        raise OpError(f"its sum holds {largest:.3g}, too much for {rows:g} rows of scaled inputs")


def _fits(add: Arrays, call: Arrays, rows: float) -> bool:
    try:
        _require_sum(add, call, rows)
    except OpError:
        return False
    return True
