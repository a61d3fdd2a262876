"""The ops of compression.

`descriptor.py` lists the inputs and outputs of each.

In the formulas, C is the codec, and the param `scheme` names it.

A decoded update is rounded to the fixed-point grid of `strategies.fedavg`, so that sums do not depend on the order of
arrival. That rounding error goes into the sender's error-feedback residual too.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from itertools import count, takewhile
from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_learning.compression.vectors import VectorLayout, digest_of, has_changed
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Array, Arrays, cast_to
from fog_learning.core.backend import OpResult
from fog_learning.core.init_op import init
from fog_learning.core.op import Arguments
from fog_learning.job.compression_scheme import Scheme
from fog_learning.strategies.fedavg import EXAMPLE_COUNT_KEY, accumulate, round_to_grid
from fog_learning.strategies.update_checks import is_finite

RESIDUAL_KEY: Final = "rest"
"""The name of the only tensor in an error-feedback residual."""
UNION: Final = Scheme("union")
"""The lossless sparse codec. It keeps every non-zero value, so a sum of sparse vectors keeps the union of their
positions.
"""


def first_reference(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Make the initial weights as the op `init` does, and return them as `reference` with their digest."""
    outputs, metrics = init(backend, task, inputs, params)
    return {"reference": outputs["weights"]}, {**metrics, "digest": float(digest_of(outputs["weights"]))}


def code_change(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Compress the change of the model: `coded` = C(weights − reference).

    The output `reference` is the next reference model, exactly as `follow_changes` makes it at a receiver. The metric
    `left` is its distance from `weights`. With the scheme `none` there is no `coded`, and the weights themselves are
    the next reference.
    """
    weights, scheme = inputs["weights"], Scheme.parse(str(params["scheme"]))
    if scheme.codec == "none":
        metrics = {"digest": float(digest_of(weights)), "bytes": float(weights.size_bytes), "left": 0.0}
        return {"reference": weights}, metrics
    # A layout maps a model's trained tensors to one flat vector. Its `template` is the model that it was made from.
    layout = VectorLayout(inputs["reference"], backend.untrained_tensors)
    target, start = layout.flatten(weights), layout.flatten(layout.template)
    coded = layout.pack(
        target - start, scheme, int(params["seed"]), _decode_last_change(layout, inputs.get("known")), weights
    )
    outputs = _apply_changes(layout, start, inputs.get("known"), [coded], params)
    # `start` was changed in place, and is now the next reference.
    metrics = {
        "digest": float(digest_of(*outputs.values())),
        "bytes": float(coded.size_bytes),
        "left": _norm(target - start),
    }
    return {"coded": coded, **outputs}, metrics


def follow_changes(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Add to `reference` the changes in page0, page1 … (see `bind_changes`), and then change0, change1 ….

    Without a `reference`, start from the initial weights. If `remember` is 1, also output the last change as `known`.
    Raise OpError unless the result has the expected digest.
    """
    if "reference" not in inputs:
        inputs["reference"] = init(backend, task, {}, params)[0]["weights"]
    layout = VectorLayout(inputs["reference"], backend.untrained_tensors)
    changes = [
        *(change for page in _numbered_inputs(inputs, "page") for change in _unpack_page(page)),
        *_numbered_inputs(inputs, "change"),
    ]
    outputs: dict[str, Arrays] = {name: inputs[name] for name in ("reference", "known") if name in inputs}
    if changes:
        outputs = _apply_changes(layout, layout.flatten(layout.template), inputs.get("known"), changes, params)
    if digest_of(*outputs.values()) != int(params["digest"]):
        raise OpError("the model here differs from that of its sender")
    return outputs, {"digest": float(params["digest"])}


def bind_changes(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Pack change0, change1 … into one value, which is called a page.

    The page shares the memory of the changes, so it is `frozen`: whoever wants to write to it must copy it first.
    """
    page = {
        f"{index}/{name}": tensor
        for index, change in enumerate(_numbered_inputs(inputs, "change"))
        for name, tensor in change.items()
    }
    return {"page": Arrays(page, frozen=True)}, {}


def _unpack_page(page: Arrays) -> list[Arrays]:
    changes: dict[int, Arrays] = {}
    for key, tensor in page.items():
        index, _, name = key.partition("/")
        changes.setdefault(int(index), Arrays(frozen=True))[name] = tensor
    return [changes[index] for index in sorted(changes)]


def _apply_changes(
    layout: VectorLayout, vector: Array, last_change: Arrays | None, changes: list[Arrays], params: Arguments
) -> dict[str, Arrays]:
    """Add the changes to `vector` in place, and return the outputs `reference` and `known`."""
    latest_vector = _decode_last_change(layout, last_change)
    buffers = Arrays()
    for coded in changes:
        latest_vector, changed_buffers = layout.unpack(coded, None, latest_vector)
        vector += latest_vector
        buffers.update(changed_buffers)
    extra_outputs = {}
    if latest_vector is not None and int(params["remember"]):
        extra_outputs["known"] = layout.pack(latest_vector, UNION)
    return {"reference": layout.unflatten(vector, buffers), **extra_outputs}


def code_update(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Compress an update: `coded` = C(weights − reference + scale · rest + Σ sign{i} · back{i}).

    `rest` is the error-feedback residual, and the param `scale` (by default 1) corrects it if it stems from an update
    with a different number of examples. `back{i}` is an earlier compressed update, made with `known{i}`. It is added if
    the server did not count it, and subtracted again if the server counted it after all.

    The output `rest` is what the codec left out, and the metric `left` is its norm. There is no such output if
    `feedback` is 0. The metric `mark` is the update's fingerprint, which is computed from `coded` and from `base`, the
    digest of the model that was trained from.
    """
    layout = VectorLayout(inputs["reference"], backend.untrained_tensors)
    last_change = _decode_last_change(layout, inputs.get("known"))
    total = np.subtract(layout.flatten(inputs["weights"]), layout.flatten(layout.template), dtype=np.float64)
    if "rest" in inputs:
        total += np.multiply(inputs["rest"][RESIDUAL_KEY], float(params.get("scale", 1)), dtype=np.float64)
    for index, returned_update in enumerate(_numbered_inputs(inputs, "back")):
        sign = float(params[f"sign{index}"])
        known = inputs.get(f"known{index}")
        total += sign * decode_update(layout, returned_update, _decode_last_change(layout, known))[0]
    coded = layout.pack(
        total.astype(layout.dtype),
        Scheme.parse(str(params["scheme"])),
        int(params["seed"]),
        last_change,
        inputs["weights"],
    )
    metrics = {
        "mark": float((digest_of(coded) ^ int(params["base"])) % 2**32),
        "bytes": float(coded.size_bytes),
        "left": 0.0,
    }
    if not int(params["feedback"]):
        return {"coded": coded}, metrics
    total -= decode_update(layout, coded, last_change)[0]
    residual = Arrays({RESIDUAL_KEY: total.astype(layout.dtype)})
    return {"coded": coded, "rest": residual}, {**metrics, "left": _norm(total)}


def decode_update(
    layout: VectorLayout, coded: Mapping[str, Array], last_change: Array | None = None, allowed: str = ""
) -> tuple[Array, Arrays]:
    """Return the vector and the buffers of an update, exactly as the server counts it.

    `allowed` lists the accepted schemes with commas, and accepts any if it is empty. Raise OpError as
    `VectorLayout.unpack` does.
    """
    vector, buffers = layout.unpack(coded, _parse_schemes(allowed) if allowed else None, last_change)
    round_to_grid(Arrays({RESIDUAL_KEY: vector}))
    return vector, buffers


def accumulate_coded(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Decode an update and add it to `sum` in place, as `accumulate` does.

    The sum grows by n times the change of each trained tensor, and n times each buffer. If `vote` is 1, only the signs
    of the changes are added, and each update counts once. A refused update raises OpError and leaves the sum as it was.
    """
    layout = VectorLayout(inputs["like"], backend.untrained_tensors)
    vote = int(params.get("vote", 0))
    vector, buffers = decode_update(
        layout, inputs["add"], _decode_last_change(layout, inputs.get("known")), str(params["allowed"])
    )
    change = layout.unflatten(np.sign(vector) if vote else vector, buffers)
    return accumulate(backend, task, {"sum": inputs.get("sum"), "add": change}, {"n": 1 if vote else params["n"]})


def apply_sum(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Add the mean change in `sum` to `weights`, and take the mean of the buffers.

    With `step`, each weight moves by that amount in the direction of the majority (signSGD, Bernstein et al. 2018), and
    a coin drawn from `seed` breaks ties. Raise OpError if there is no update or the result is not finite.
    """
    total = inputs.get("sum")
    layout = VectorLayout(inputs["weights"], backend.untrained_tensors)
    n = 0.0 if total is None else float(total[EXAMPLE_COUNT_KEY])
    if total is None or not n:
        raise OpError("no update to average; the method should have kept the round open")
    change = np.concatenate([np.empty(0), *(total[name].reshape(-1) for name in layout.trained_names)]) / n
    if step := float(params.get("step", 0)):
        tie_breakers = np.random.default_rng(int(params["seed"])).integers(0, 2, len(change)) - 0.5
        change = step * np.sign(np.where(change == 0, tie_breakers, change))
    vector = (change + layout.flatten(layout.template)).astype(layout.dtype)
    if not is_finite(vector):
        raise OpError("the mean of the updates is not finite")
    buffers = {name: _buffer_mean(total[name], n, layout.template[name]) for name in layout.buffer_names}
    return {"weights": layout.unflatten(vector, buffers)}, {"n": n}


def expand_update(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Add the compressed update `add` to the model `like`, for an aggregation rule that compares full models.

    Raise OpError if the update is refused.
    """
    layout = VectorLayout(inputs["like"], backend.untrained_tensors)
    vector, buffers = decode_update(
        layout, inputs["add"], _decode_last_change(layout, inputs.get("known")), str(params["allowed"])
    )
    return {"weights": layout.unflatten(vector + layout.flatten(layout.template), buffers)}, {}


def _buffer_mean(total: Array, n: float, previous: Array) -> Array:
    """Return the mean of a buffer. An unchanged buffer stays the same bit for bit, so it need not be sent."""
    mean = cast_to(total / n, previous.dtype)
    return mean if has_changed(mean, previous) else previous


def _decode_last_change(layout: VectorLayout, last_change: Arrays | None) -> Array | None:
    return None if last_change is None else layout.unpack(last_change)[0]


def _numbered_inputs(inputs: Mapping[str, Any], name: str) -> list[Arrays]:
    """Return the inputs NAME0, NAME1 … up to the first that is missing."""
    return [inputs[key] for key in takewhile(inputs.__contains__, (f"{name}{index}" for index in count()))]


def _norm(vector: Array) -> float:
    """Return the L2 norm, capped at 2**53, the largest value that a message may report for it."""
    return min(float(np.linalg.norm(vector)), 2.0**53)


@lru_cache(maxsize=8)
def _parse_schemes(allowed: str) -> tuple[Scheme, ...]:
    return tuple(map(Scheme.parse, allowed.split(",")))
