"""The server's side of secure aggregation (Bonawitz et al. 2017), which adds up masked updates and removes the masks.

The server is called the head, and the nodes that send updates are its members, each identified by a slot number.
"""

from __future__ import annotations

from typing import Any

from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.protocols.secure.ops import shamir
from fog_learning.protocols.secure.ops.encoding import METRICS, VECTORS, FixedPointEncoding, add_to_big_int
from fog_learning.protocols.secure.ops.masks import GroupKeys
from fog_learning.strategies.fedavg import round_to_grid


def add_masked(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Add the masked update `add` to `sum` in place, or to a new sum if `sum` is None.

    The input `like` is the weights from which the round began, and `argument` is the EncodingScale, which fixes the
    integer encoding of the updates.

    Raises:
        OpError: The update does not have the shapes and dtypes of an encoded update of these weights.
    """
    template = inputs.get("like", {})
    total = inputs["sum"] or FixedPointEncoding(template, backend.untrained_tensors, inputs["argument"]).zeros()
    masked_update = inputs["add"]
    layout = {name: (array.dtype, array.shape) for name, array in masked_update.items()}
    expected_layout = {name: (array.dtype, array.shape) for name, array in total.items()}
    if layout != expected_layout:
        raise OpError("its size does not fit the model")
    total = total.own()  # copies the arrays if they are read-only
    # An encoded update has integer arrays for the model (VECTORS), and its metrics packed into one big integer.
    for name in VECTORS:
        total[name] += masked_update[name]
    add_to_big_int(total[METRICS], int.from_bytes(masked_update[METRICS].tobytes(), "big"))
    return {"sum": total}, {}


def unmask(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Remove the masks from `sum`, and decode it.

    The input `argument` holds the id of this attempt at a sum, the EncodingScale, and the MaskingGroups. A group lists
    the members that have masked with each other (`sharing_slots`), those whose update is in the sum (`counted_slots`),
    and the Shamir shares that they have revealed. The output `result` holds the summed metrics. If the round's weights
    are given as `like`, the output `weights` is those weights plus the mean change, rounded to multiples of 2^-32 like
    any other mean.

    The param `bound` is the magnitude at which members clipped the change of a weight, and `examples` is the number of
    training examples behind the sum.
    """
    attempt, scale, groups = inputs["argument"]
    total = Arrays(inputs["sum"], frozen=True).own()  # a writable copy
    for group in groups:
        # The masks are derived from the job, the attempt, the digest of the weights, and the members' public keys.
        keys = GroupKeys(inputs["secrets"].job, attempt, str(params["model"]), group.keys)
        masks = []
        # For a member in the sum, the secret is its seed, which removes its self mask. For one that dropped out, it is
        # its mask key, which cancels the pairwise masks that the others added for it.
        for owner in group.sharing_slots:
            secret = shamir.combine({holder: shares[owner] for holder, shares in group.revealed_shares.items()})
            if owner in group.counted_slots:
                masks.append(keys.self_mask(secret, sign=-1))
            else:
                masks += keys.pairwise_masks(owner, secret, group.counted_slots)
        keys.apply_masks(masks, total)
    encoding = FixedPointEncoding(inputs.get("like", {}), backend.untrained_tensors, scale, float(params["bound"]))
    member_count = sum(len(group.counted_slots) for group in groups)
    outputs: dict[str, Any] = {"result": encoding.decode_metrics(total, member_count)}
    if "like" in inputs:
        outputs["weights"] = round_to_grid(encoding.decode_mean(total, int(params["examples"])))
    return outputs, {}
