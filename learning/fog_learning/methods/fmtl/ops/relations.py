"""The server's computations in federated multi-task learning (MOCHA, Smith et al. 2017, section 3 and appendix B).

The matrix W has each node's linear model as a row, and the matrix Ω (the relation) couples them through the penalty

    coupling tr(Ω (W Wᵀ + SMOOTHING I)) + ridge |W|²,  with tr Ω⁻¹ = 1.

Ω⁻¹ is the covariance between the nodes' models. The server keeps each node's newest sum of duals as a row of V,
and the models follow from these:

    W = M V,  where M = (2 coupling Ω + 2 ridge I)⁻¹.

A call is what the server sends one node to open a round: its model, its sum, and the weight of its proximal term
(`reach`).

This module does not import torch.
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
"""The most that a node's examples may add to one element of its sum, on average for each example."""


def first_relation(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return the `sums` and `relation` of `slots` unrelated nodes whose duals are zero.

    The output `weights` is the call for a node that is not among them yet.
    """
    *_, last_layer_weight, _last_layer_bias = backend.initial_arrays().values()
    # A model is the last layer, with its bias as an extra column.
    zeros = np.zeros((len(last_layer_weight), last_layer_weight.shape[1] + 1), last_layer_weight.dtype)
    slot_count = int(params["slots"])
    # This reach is the value of M for a node on its own, where Ω = 1.
    blank_call = _call_arrays(zeros, zeros, 0.5 / (float(params["coupling"]) + float(params["ridge"])))
    sums = Arrays({"sums": np.zeros((slot_count, *zeros.shape), zeros.dtype)})
    return {"weights": blank_call, "sums": sums, "relation": _relation_arrays(np.eye(slot_count) / slot_count)}, {}


def vet_sum(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Raise OpError unless the update `add` has a sum shaped as in the call `like`, plausible for `n` examples."""
    _require_valid_sum(inputs["add"], inputs["like"], float(params["n"]))
    return {}, {}


def take_sums(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Replace the nodes' old sums with their new ones, and update the relation if `relate` is 1.

    The input `argument` lists the slots that answered. Each has a sum `add{slot}` over `n{slot}` examples, which is
    left out if `vet_sum` would refuse it. `slots` is the number of nodes, and may have grown. If `clip` is present,
    longer sums are shortened to that norm, or to the median norm if it is 0.

    The outputs are `sums`, `relation` and, as `result`, the relation's correlations, packed by
    `fog_common.wire.control.pair_matrix`. Raise OpError if no sum is valid.
    """
    template = inputs["like"]
    slot_count = int(params["slots"])
    valid_slots = [
        slot for slot in inputs["argument"] if _is_valid_sum(inputs[f"add{slot}"], template, float(params[f"n{slot}"]))
    ]
    if not valid_slots:
        raise OpError("no update to take; the method should have kept the round open")
    old_sums = inputs["sums"]["sums"]
    covariance = inputs["relation"]["covariance"]
    sums = np.concatenate([old_sums, np.zeros((slot_count - len(old_sums), *old_sums.shape[1:]), old_sums.dtype)])
    if slot_count > len(old_sums):
        # New nodes start unrelated to all others, and the trace of the covariance stays 1.
        old_part = np.pad(covariance * len(old_sums) / slot_count, (0, slot_count - len(old_sums)))
        is_new_slot = np.arange(slot_count) >= len(old_sums)
        covariance = old_part + np.diag(is_new_slot) / slot_count
    sums[valid_slots] = [inputs[f"add{slot}"]["sum"] for slot in valid_slots]
    if "clip" in params:
        norms = np.linalg.norm(_flatten_to_rows(sums), axis=1)
        max_norm = float(params["clip"]) or np.median(norms[norms > 0] if norms.any() else norms)
        for slot in valid_slots:
            sums[slot] *= max_norm / norms[slot] if norms[slot] > max_norm else 1.0
    if int(params["relate"]):
        models = _mixing_matrix(covariance, params) @ _flatten_to_rows(sums)
        eigenvalues, eigenvectors = np.linalg.eigh(models @ models.T)
        square_roots = np.sqrt(np.maximum(eigenvalues, 0.0) + SMOOTHING)
        covariance = (eigenvectors * (square_roots / square_roots.sum())) @ eigenvectors.T
    deviations = np.sqrt(covariance.diagonal())
    pair_correlations = pack_pair_matrix((covariance / np.outer(deviations, deviations)).tolist())
    return {"sums": Arrays({"sums": sums}), "relation": _relation_arrays(covariance), "result": pair_correlations}, {}


def own_calls(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return each slot's personalised call, named by the slot's number.

    The reach of slot t is Σ_s |M_ts|. Then diag(reach) - M has no negative eigenvalue, so the dual objective rises by
    at least the sum of the nodes' local improvements, whichever of them answer.
    """
    sums = inputs["sums"]["sums"]
    mixing = _mixing_matrix(inputs["relation"]["covariance"], params)
    models = (mixing @ _flatten_to_rows(sums)).reshape(sums.shape).astype(sums.dtype)
    proximal_weights = np.abs(mixing).sum(1)
    calls = {
        str(slot): _call_arrays(model, dual_sum, proximal_weight)
        for slot, (model, dual_sum, proximal_weight) in enumerate(zip(models, sums, proximal_weights, strict=True))
    }
    return calls, {}


def called_model(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return as `own` the node's full model, whose last layer is that of the call `weights`."""
    return {"own": with_last_layer(backend.initial_arrays(), inputs["weights"]["model"])}, {}


def with_last_layer(initial_weights: Arrays, model: Array) -> Arrays:
    """Return the initial weights with `model` (outputs, features + 1) as the last layer's weights and bias."""
    *_, weight_name, bias_name = initial_weights
    return Arrays({**initial_weights, weight_name: model[:, :-1].copy(), bias_name: model[:, -1].copy()}, frozen=True)


def _call_arrays(model: Array, dual_sum: Array, proximal_weight: float) -> Arrays:
    return Arrays({"model": model, "sum": dual_sum, "reach": np.array(proximal_weight)}, frozen=True)


def _relation_arrays(covariance: Array) -> Arrays:
    return Arrays({"omega": np.linalg.inv(covariance), "covariance": covariance})


def _mixing_matrix(covariance: Array, params: Arguments) -> Array:
    """Return M, without inverting the covariance Ω⁻¹."""
    scaled = float(params["coupling"]) * np.eye(len(covariance)) + float(params["ridge"]) * covariance
    return np.linalg.solve(2.0 * scaled, covariance)


def _flatten_to_rows(sums: Array) -> Array:
    return to_float64(sums.reshape(len(sums), -1))


def _require_valid_sum(update: Arrays, call: Arrays, row_count: float) -> None:
    require_matching_tensors(update, call.only({"sum"}))
    largest = float(np.abs(update["sum"]).max())
    if largest > MAX_FEATURE_VALUE * row_count:
        raise OpError(f"its sum holds {largest:.3g}, too much for {row_count:g} rows of scaled inputs")


def _is_valid_sum(update: Arrays, call: Arrays, row_count: float) -> bool:
    try:
        _require_valid_sum(update, call, row_count)
    except OpError:
        return False
    return True
