"""The tensor ops of compressed average consensus (CHOCO-Gossip, Koloskova, Stich and Jaggi 2019).

Each node has a model `value`, and a *public copy* `public`, which is the sum of all changes that it has sent. In each
iteration it sends `sent`, the difference between the two, compressed by a `scheme` (a codec with its parameter). It
accumulates in `pull` how the neighbours' public copies differ from its own, and moves `value` in that direction.
`share_channel.py` has the formulas.

Buffers, which are the untrained tensors, are not compressed. Those that a node's training has changed are sent in full,
and are mixed with a step size of 1 on each link whose two ends have both sent them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_learning.compression.vectors import VectorLayout, has_changed
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Array, Arrays, cast_to, to_float64
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.job.compression_scheme import Scheme
from fog_learning.protocols.consensus.ops.consensus import apply_gain

DISAGREEMENT_KEY: Final = "pull"
"""The name of the only tensor in `pull`, which holds a node's weighted disagreement with its neighbours."""


def public_pair(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Start a consensus: make `value`, and encode its difference from the public copy as `sent`.

    `value` is before + gain·(weights - before), from the models before and after local training, so the param
    `gain` scales the change. Without the input `public`, the public copy starts at zero.
    """
    weights = inputs["weights"]
    before = inputs["before"]
    layout = VectorLayout(before, backend.untrained_tensors)
    scaled_weights = apply_gain(backend, weights, before, float(params["gain"]))
    value = Arrays({name: np.asarray(tensor) for name, tensor in scaled_weights.items()})
    public = layout.flatten(inputs["public"]) if "public" in inputs else np.zeros_like(layout.flatten(before))
    changed_buffers = [name for name in layout.buffer_names if has_changed(weights[name], before[name])]
    encoded = _encode_public_change(layout, value, public, changed_buffers, str(params["scheme"]), int(params["seed"]))
    return {"value": value, **encoded}, {}


def public_mix(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Do one iteration in place.

    from{i} is what neighbour i sent, and w{i} its mixing weight. `step` is the step size. `next` is the scheme of the
    following iteration, and is empty after the last.

    If from{i} is not a finite change of this model encoded by `scheme`, nothing changes, and the metric `bad` is i + 1.
    """
    layout = VectorLayout(inputs["public"], backend.untrained_tensors)
    allowed_schemes = [Scheme.parse(str(params["scheme"]))]
    own_change, own_buffers = layout.unpack(inputs["sent"])
    if "pull" in inputs:
        disagreement = inputs["pull"][DISAGREEMENT_KEY].astype(np.float64)
    else:
        disagreement = np.zeros(len(own_change))
    buffer_steps = {name: np.zeros(tensor.shape) for name, tensor in own_buffers.items()}
    neighbour_count = sum(1 for name in inputs if name.startswith("from"))
    for index in range(neighbour_count):
        try:
            change, buffers = layout.unpack(inputs[f"from{index}"], allowed_schemes)
        except OpError:
            return {name: inputs[name] for name in ("value", "sent")}, {"bad": index + 1.0}
        weight = float(params[f"w{index}"])
        disagreement += weight * np.subtract(change, own_change, dtype=np.float64)
        for name in buffer_steps.keys() & buffers.keys():
            # Equal values count as no difference, because a buffer may hold infinity, and inf - inf is NaN.
            buffer_steps[name] += weight * np.where(
                buffers[name] == own_buffers[name], 0.0, to_float64(buffers[name]) - to_float64(own_buffers[name])
            )
    value = inputs["value"].own()  # the method `own` returns writable arrays, copying them if necessary
    trained_layout = VectorLayout({name: value[name] for name in layout.trained_names}, ())
    weight_steps = trained_layout.unflatten(float(params["step"]) * disagreement, {})
    for name, tensor in {**weight_steps, **buffer_steps}.items():
        value[name] += tensor
    outputs = {
        "value": value,
        "sent": inputs["sent"],
        "public": inputs["public"],
        "pull": Arrays({DISAGREEMENT_KEY: disagreement.astype(layout.dtype)}),
    }
    if scheme := str(params["next"]):
        # `layout.template` is the model from which the layout was built, here the public copy.
        outputs |= _encode_public_change(
            layout, value, layout.flatten(layout.template), buffer_steps, scheme, int(params["seed"])
        )
    return outputs, {}


def _encode_public_change(
    layout: VectorLayout, value: Arrays, public: Array, buffers: Iterable[str], scheme: str, seed: int
) -> dict[str, Arrays]:
    """Return the outputs `sent` and `public` for a new value. Raise OpError if the value is not finite."""
    encoded_change = layout.pack(layout.flatten(value) - public, Scheme.parse(scheme), seed)
    sent = Arrays({**{name: cast_to(value[name], layout.template[name].dtype) for name in buffers}, **encoded_change})
    # The public copy moves by the decoded change, exactly as the neighbours see it.
    return {"sent": sent, "public": layout.unflatten(public + layout.unpack(encoded_change)[0], {})}
