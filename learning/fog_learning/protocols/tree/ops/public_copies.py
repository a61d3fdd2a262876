"""Mixing by public copies; fog_learning.protocols.tree.share_channel has the rule and the table of these ops.

Buffers are not coded. Those that a node's training has changed travel whole, and take a whole step on each link whose two ends have sent them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_learning.compression.vectors import VectorForm, has_changed
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Array, Arrays, narrowed, widened
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.job.compression_scheme import Scheme
from fog_learning.protocols.tree.ops.consensus import stepped

PULL: Final = "pull"
"""The only tensor of the value s_i."""


def public_pair(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """value: as of `pair` with n = 1; sent: its first change."""
    weights, before = inputs["weights"], inputs["before"]
    form = VectorForm(before, backend.untrained)
    value = Arrays({name: np.asarray(tensor) for name, tensor in stepped(backend, weights, before, float(numbers["gain"])).items()})
    public = form.vector(inputs["public"]) if "public" in inputs else np.zeros_like(form.vector(before))
    changed = [name for name in form.buffers if has_changed(weights[name], before[name])]
    return {"value": value, **_published(form, value, public, changed, str(numbers["scheme"]), int(numbers["seed"]))}, {}


def public_mix(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """One turn, in place. bad = i + 1: from{i} is not a finite change of this model by `scheme`, and nothing has changed."""
    form, allowed = VectorForm(inputs["public"], backend.untrained), [Scheme.parse(str(numbers["scheme"]))]
    own, own_buffers = form.unpack(inputs["sent"])
    pull = inputs["pull"][PULL].astype(np.float64) if "pull" in inputs else np.zeros(len(own))
    added = {name: np.zeros(tensor.shape) for name, tensor in own_buffers.items()}
    for index in range(sum(name.startswith("from") for name in inputs)):
        try:
            change, buffers = form.unpack(inputs[f"from{index}"], allowed)
        except OpError:
            return {name: inputs[name] for name in ("value", "sent")}, {"bad": index + 1.0}
        weight = float(numbers[f"w{index}"])
        pull += weight * np.subtract(change, own, dtype=np.float64)
        for name in added.keys() & buffers.keys():  # a mask may hold infinity, which differs from itself by NaN
            added[name] += weight * np.where(buffers[name] == own_buffers[name], 0.0, widened(buffers[name]) - widened(own_buffers[name]))
    value = inputs["value"].own()
    moved = VectorForm({name: value[name] for name in form.names}, ()).model(float(numbers["step"]) * pull, {})
    for name, tensor in {**moved, **added}.items():
        value[name] += tensor
    outputs = {"value": value, "sent": inputs["sent"], "public": inputs["public"], "pull": Arrays({PULL: pull.astype(form.dtype)})}
    if scheme := str(numbers["next"]):
        outputs |= _published(form, value, form.vector(form.like), added, scheme, int(numbers["seed"]))
    return outputs, {}


def _published(form: VectorForm, value: Arrays, public: Array, buffers: Iterable[str], scheme: str, seed: int) -> dict[str, Arrays]:
    """The outputs sent and public. OpError if the value is not finite."""
    code = form.pack(form.vector(value) - public, Scheme.parse(scheme), seed)
    sent = Arrays({**{name: narrowed(value[name], form.like[name].dtype) for name in buffers}, **code})
    return {"sent": sent, "public": form.model(public + form.unpack(code)[0], {})}
