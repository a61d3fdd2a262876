"""The ops of compression; fog_learning.compression.descriptor has their table.

A decoded update lies on the grid of `strategies.fedavg`, so that sums do not depend on the order. The sender's residual takes that rounding too.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from itertools import count, takewhile
from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_learning.compression.vectors import VectorForm, digest_of, has_changed
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Array, Arrays, narrowed
from fog_learning.core.backend import OpResult
from fog_learning.core.init_op import init
from fog_learning.core.op import Arguments
from fog_learning.job.compression_scheme import Scheme
from fog_learning.strategies.fedavg import COUNT, accumulate, on_grid
from fog_learning.strategies.update_checks import is_finite

REST: Final = "rest"
"""The only tensor of a residual."""
UNION: Final = Scheme("union")


def first_reference(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """reference: as the weights of `init`."""
    outputs, measured = init(backend, task, inputs, numbers)
    return {"reference": outputs["weights"]}, {**measured, "digest": float(digest_of(outputs["weights"]))}


def code_change(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """coded: C(weights − reference); reference: the next one, as `follow_changes` makes it; left: the norm of its distance from `weights`.

    The scheme `none` has no `coded`: the weights are the next reference.
    """
    weights, scheme = inputs["weights"], Scheme.parse(str(numbers["scheme"]))
    if scheme.codec == "none":
        return {"reference": weights}, {"digest": float(digest_of(weights)), "bytes": float(weights.size_bytes), "left": 0.0}
    form = VectorForm(inputs["reference"], backend.untrained)
    target, start = form.vector(weights), form.vector(form.like)
    coded = form.pack(target - start, scheme, int(numbers["seed"]), _known(form, inputs.get("known")), weights)
    outputs = _followed(form, start, inputs.get("known"), [coded], numbers)
    measured = {"digest": float(digest_of(*outputs.values())), "bytes": float(coded.size_bytes), "left": _norm(target - start)}
    return {"coded": coded, **outputs}, measured


def follow_changes(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """reference: with change0, change1 … added. remember = 1: known is the last change. OpError unless the result has the digest.

    page0, page1 …: changes that come before these. Without a reference they begin at the first weights.
    """
    if "reference" not in inputs:
        inputs["reference"] = init(backend, task, {}, numbers)[0]["weights"]
    form = VectorForm(inputs["reference"], backend.untrained)
    changes = [*(change for page in _numbered(inputs, "page") for change in _unbound(page)), *_numbered(inputs, "change")]
    outputs: dict[str, Arrays] = {name: inputs[name] for name in ("reference", "known") if name in inputs}
    if changes:
        outputs = _followed(form, form.vector(form.like), inputs.get("known"), changes, numbers)
    if digest_of(*outputs.values()) != int(numbers["digest"]):
        raise OpError("the model here differs from that of its sender")
    return outputs, {"digest": float(numbers["digest"])}


def bind_changes(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """page: change0, change1 … as one value."""
    page = {f"{index}/{name}": tensor for index, change in enumerate(_numbered(inputs, "change")) for name, tensor in change.items()}
    return {"page": Arrays(page, frozen=True)}, {}


def _unbound(page: Arrays) -> list[Arrays]:
    changes: dict[int, Arrays] = {}
    for key, tensor in page.items():
        index, _, name = key.partition("/")
        changes.setdefault(int(index), Arrays(frozen=True))[name] = tensor
    return [changes[index] for index in sorted(changes)]


def _followed(form: VectorForm, vector: Array, known: Arrays | None, changes: list[Arrays], numbers: Arguments) -> dict[str, Arrays]:
    """The outputs reference and known; the changes are added to `vector` in place."""
    last, buffers = _known(form, known), Arrays()
    for coded in changes:
        last, changed = form.unpack(coded, None, last)
        vector += last
        buffers.update(changed)
    remembered = {"known": form.pack(last, UNION)} if last is not None and int(numbers["remember"]) else {}
    return {"reference": form.model(vector, buffers), **remembered}


def code_update(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """coded: C(weights − reference + scale · rest + Σ sign{i} · back{i}); rest: what the code leaves out; left: its norm.

    back{i}: an earlier coded update, made with known{i}. feedback = 0: there is no rest. mark: as in Stamp, from the code and `base`.
    """
    form = VectorForm(inputs["reference"], backend.untrained)
    known, total = _known(form, inputs.get("known")), np.subtract(form.vector(inputs["weights"]), form.vector(form.like), dtype=np.float64)
    if "rest" in inputs:
        total += np.multiply(inputs["rest"][REST], float(numbers.get("scale", 1)), dtype=np.float64)
    for index, back in enumerate(_numbered(inputs, "back")):
        total += float(numbers[f"sign{index}"]) * decoded(form, back, _known(form, inputs.get(f"known{index}")))[0]
    coded = form.pack(total.astype(form.dtype), Scheme.parse(str(numbers["scheme"])), int(numbers["seed"]), known, inputs["weights"])
    measured = {"mark": float((digest_of(coded) ^ int(numbers["base"])) % 2**32), "bytes": float(coded.size_bytes), "left": 0.0}
    if not int(numbers["feedback"]):
        return {"coded": coded}, measured
    total -= decoded(form, coded, known)[0]
    return {"coded": coded, "rest": Arrays({REST: total.astype(form.dtype)})}, {**measured, "left": _norm(total)}


def decoded(form: VectorForm, coded: Mapping[str, Array], known: Array | None = None, allowed: str = "") -> tuple[Array, Arrays]:
    """(vector, buffers) of an update, as the root counts it. allowed: schemes with commas; '': any. OpError as of VectorForm.unpack."""
    vector, buffers = form.unpack(coded, _schemes(allowed) if allowed else None, known)
    on_grid(Arrays({REST: vector}))
    return vector, buffers


def accumulate_coded(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """As `accumulate`, in place, for a coded update: the sum holds n times the changes of trained tensors, and n times the buffers.

    vote = 1: the signs of the changes, and each update counts once. OpError for an update that is refused; the sum is unchanged then.
    """
    form, vote = VectorForm(inputs["like"], backend.untrained), int(numbers.get("vote", 0))
    vector, buffers = decoded(form, inputs["add"], _known(form, inputs.get("known")), str(numbers["allowed"]))
    change = form.model(np.sign(vector) if vote else vector, buffers)
    return accumulate(backend, task, {"sum": inputs.get("sum"), "add": change}, {"n": 1 if vote else numbers["n"]})


def apply_sum(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: the given ones + the mean change in `sum`, with the mean buffers. OpError without an update, or if the result is not finite.

    step: each weight moves by so much with the majority (signSGD, Bernstein et al. 2018); a coin from `seed` decides a tie.
    """
    total, form = inputs.get("sum"), VectorForm(inputs["weights"], backend.untrained)
    if total is None or not (n := float(total[COUNT])):
        raise OpError("no update to average; the method should have kept the round open")
    change = np.concatenate([np.empty(0), *(total[name].reshape(-1) for name in form.names)]) / n
    if step := float(numbers.get("step", 0)):
        coins = np.random.default_rng(int(numbers["seed"])).integers(0, 2, len(change)) - 0.5
        change = step * np.sign(np.where(change == 0, coins, change))
    vector = (change + form.vector(form.like)).astype(form.dtype)
    if not is_finite(vector):
        raise OpError("the mean of the updates is not finite")
    return {"weights": form.model(vector, {name: _mean(total[name], n, form.like[name]) for name in form.buffers})}, {"n": n}


def expand_update(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: `like` + the coded update `add`, for a rule that compares whole models. OpError for an update that is refused."""
    form = VectorForm(inputs["like"], backend.untrained)
    vector, buffers = decoded(form, inputs["add"], _known(form, inputs.get("known")), str(numbers["allowed"]))
    return {"weights": form.model(vector + form.vector(form.like), buffers)}, {}


def _mean(total: Array, n: float, before: Array) -> Array:
    """Of a buffer; one that no update has changed stays the same bit for bit, so that it need not travel."""
    mean = narrowed(total / n, before.dtype)
    return mean if has_changed(mean, before) else before


def _known(form: VectorForm, known: Arrays | None) -> Array | None:
    return None if known is None else form.unpack(known)[0]


def _numbered(inputs: Mapping[str, Any], name: str) -> list[Arrays]:
    return [inputs[key] for key in takewhile(inputs.__contains__, (f"{name}{index}" for index in count()))]


def _norm(vector: Array) -> float:
    return min(float(np.linalg.norm(vector)), 2.0**53)


@lru_cache(maxsize=8)
def _schemes(allowed: str) -> tuple[Scheme, ...]:
    return tuple(map(Scheme.parse, allowed.split(",")))
