"""Ops of a server that relates the nodes' linear models (MOCHA, Smith et al. 2017, section 3 and appendix B). Imports no torch.

The penalty of the models W, one row a node, is  coupling tr(Ω (W Wᵀ + SMOOTHING I)) + ridge |W|²  with tr Ω⁻¹ = 1. The server keeps each node's
newest sum of duals as a row of V, and the models follow from these:  W = M V,  M = (2 coupling Ω + 2 ridge I)⁻¹.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_common.wire.control.pair_matrix import pack_pair_matrix
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Array, Arrays, to_float64
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.strategies.update_checks import require_matching_tensors

SMOOTHING: Final = 1e-3
"""Keeps Ω finite when the models span fewer dimensions than there are nodes."""
MAX_FEATURE_VALUE: Final = 1e4
"""Most that one row may add to an entry of a sum, in the mean of a node's rows."""


def first_relation(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """sums, relation: of `slots` unrelated nodes without duals. weights: the call of a node that is not among them yet."""
    *_, weight, _ = backend.initial_arrays().values()
    zeros, slots = np.zeros((len(weight), weight.shape[1] + 1), weight.dtype), int(params["slots"])
    blank_call = _call_arrays(zeros, zeros, 0.5 / (float(params["coupling"]) + float(params["ridge"])))
    sums = Arrays({"sums": np.zeros((slots, *zeros.shape), zeros.dtype)})
    return {"weights": blank_call, "sums": sums, "relation": _relation_arrays(np.eye(slots) / slots)}, {}


def vet_sum(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """OpError unless `update` has a sum as in the call `template`, which `n` rows can have made."""
    _require_valid_sum(inputs["add"], inputs["like"], float(params["n"]))
    return {}, {}


def take_sums(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """sums: with addSLOT of nSLOT rows in place of the old sums, for the slots in `argument`; those that `vet_sum` refuses are left out.

    relation: with relate = 1 that of the new models. result: its correlations (fog_common.wire.control.pair_matrix). slots: rows of both, which may be more
    than before. clip: longer sums are shortened to this; 0: to the median of all lengths; absent: none. OpError without a sum that fits.
    """
    template, slots = inputs["like"], int(params["slots"])
    valid_slots = [
        slot for slot in inputs["argument"] if _is_valid_sum(inputs[f"add{slot}"], template, float(params[f"n{slot}"]))
    ]
    if not valid_slots:
        raise OpError("no update to take; the method should have kept the round open")
    old_sums, covariance = inputs["sums"]["sums"], inputs["relation"]["covariance"]
    sums = np.concatenate([old_sums, np.zeros((slots - len(old_sums), *old_sums.shape[1:]), old_sums.dtype)])
    if slots > len(old_sums):
        covariance = (
            np.pad(covariance * len(old_sums) / slots, (0, slots - len(old_sums)))
            + np.diag(np.arange(slots) >= len(old_sums)) / slots
        )
    sums[valid_slots] = [inputs[f"add{slot}"]["sum"] for slot in valid_slots]
    if "clip" in params:
        norms = np.linalg.norm(_flatten_to_rows(sums), axis=1)
        max_norm = float(params["clip"]) or np.median(norms[norms > 0] if norms.any() else norms)
        for slot in valid_slots:
            sums[slot] *= max_norm / norms[slot] if norms[slot] > max_norm else 1.0
    if int(params["relate"]):
        models = _mixing_matrix(covariance, params) @ _flatten_to_rows(sums)
        eigenvalues, eigenvectors = np.linalg.eigh(models @ models.T)
        roots = np.sqrt(np.maximum(eigenvalues, 0.0) + SMOOTHING)
        covariance = (eigenvectors * (roots / roots.sum())) @ eigenvectors.T
    deviations = np.sqrt(covariance.diagonal())
    pair_correlations = pack_pair_matrix((covariance / np.outer(deviations, deviations)).tolist())
    return {"sums": Arrays({"sums": sums}), "relation": _relation_arrays(covariance), "result": pair_correlations}, {}


def own_calls(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """SLOT: the call of each slot, with its model, its sum and its reach Σ_s |M_ts|.

    diag(reach) - M has no negative eigenvalue, so that the nodes' gains add up, whichever of them answer.
    """
    sums, mixing = inputs["sums"]["sums"], _mixing_matrix(inputs["relation"]["covariance"], params)
    models, proximal_weights = (
        (mixing @ _flatten_to_rows(sums)).reshape(sums.shape).astype(sums.dtype),
        np.abs(mixing).sum(1),
    )
    return {
        str(slot): _call_arrays(*parts) for slot, parts in enumerate(zip(models, sums, proximal_weights, strict=True))
    }, {}


def called_model(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """own: the whole model of the call `weights`."""
    return {"own": with_last_layer(backend.initial_arrays(), inputs["weights"]["model"])}, {}


def with_last_layer(initial_weights: Arrays, model: Array) -> Arrays:
    """The first weights with another last layer. model (outputs, features + 1): its weights, and its bias."""
    *_, weight, bias = initial_weights
    return Arrays({**initial_weights, weight: model[:, :-1].copy(), bias: model[:, -1].copy()}, frozen=True)


def _call_arrays(model: Array, dual_sum: Array, proximal_weight: float) -> Arrays:
    return Arrays({"model": model, "sum": dual_sum, "reach": np.array(proximal_weight)}, frozen=True)


def _relation_arrays(covariance: Array) -> Arrays:
    return Arrays({"omega": np.linalg.inv(covariance), "covariance": covariance})


def _mixing_matrix(covariance: Array, params: Arguments) -> Array:
    """M, without inverting the covariance."""
    scaled = float(params["coupling"]) * np.eye(len(covariance)) + float(params["ridge"]) * covariance
    return np.linalg.solve(2.0 * scaled, covariance)


def _flatten_to_rows(sums: Array) -> Array:
    return to_float64(sums.reshape(len(sums), -1))


def _require_valid_sum(update: Arrays, call: Arrays, row_count: float) -> None:
    require_matching_tensors(update, call.only({"sum"}))
    if (largest := float(np.abs(update["sum"]).max())) > MAX_FEATURE_VALUE * row_count:
        raise OpError(f"its sum holds {largest:.3g}, too much for {row_count:g} rows of scaled inputs")


def _is_valid_sum(update: Arrays, call: Arrays, row_count: float) -> bool:
    try:
        _require_valid_sum(update, call, row_count)
    except OpError:
        return False
    return True
