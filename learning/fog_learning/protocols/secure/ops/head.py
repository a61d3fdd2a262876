"""The ops of the head: add masked updates as they come, and take the masks off their sum."""

from __future__ import annotations

from typing import Any

from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.protocols.secure.ops import shamir
from fog_learning.protocols.secure.ops.encoding import METRICS, VECTORS, Encoding, add_whole
from fog_learning.protocols.secure.ops.masks import GroupKeys
from fog_learning.strategies.fedavg import on_grid


def add_masked(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """sum += add, in place; sum None: a new one. argument: the Scale. OpError unless `add` has the form of a masked update of `like`."""
    total, add = inputs["sum"] or Encoding(inputs.get("like", {}), backend.untrained, inputs["argument"]).zeros(), inputs["add"]
    if {name: (each.dtype, each.shape) for name, each in add.items()} != {name: (each.dtype, each.shape) for name, each in total.items()}:
        raise OpError("its size does not fit the model")
    total = total.own()
    for name in VECTORS:
        total[name] += add[name]
    add_whole(total[METRICS], int.from_bytes(add[METRICS].tobytes()))
    return {"sum": total}, {}


def unmask(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: `like`, if given, + the mean change in `sum`. result: its Metrics. argument: (attempt, scale, groups)."""
    attempt, scale, groups = inputs["argument"]
    total = Arrays(inputs["sum"], frozen=True).own()
    for group in groups:
        keys, masks = GroupKeys(inputs["secrets"].job, attempt, str(numbers["model"]), group.keys), []
        for owner in group.sharing:
            secret = shamir.combine({holder: shares[owner] for holder, shares in group.revealed.items()})
            masks += [keys.own_mask(secret, -1)] if owner in group.counted else keys.pair_masks(owner, secret, group.counted)
        keys.apply(masks, total)
    encoding = Encoding(inputs.get("like", {}), backend.untrained, scale, float(numbers["bound"]))
    outputs: dict[str, Any] = {"result": encoding.metrics(total, sum(len(group.counted) for group in groups))}
    if "like" in inputs:
        outputs["weights"] = on_grid(encoding.mean(total, int(numbers["examples"])))
    return outputs, {}
