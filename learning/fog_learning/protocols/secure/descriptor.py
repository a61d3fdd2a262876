"""Adds secure aggregation to a learning method's descriptor, the `Method` record of its messages and ops.

With `answer_head`, a trainer answers the requests of the head, the server that learns the sum. With `add_masked` and
`unmask`, the head sums the masked updates and removes the masks.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_learning.core.method import Method
from fog_learning.core.op import codec_flops
from fog_learning.core.op_table import plain_op
from fog_learning.protocols.secure.messages import MESSAGES

OPS: Final = (
    plain_op(
        "protocols.secure.ops.member:answer_head",
        "average",
        log=True,
        secrets=True,
        # The param `masks` is 1 for the answer that masks the update, and 0 for the others, which cost next to nothing.
        # Masking is estimated to cost as much as compressing the model whose size `work` gives.
        flops=lambda work, params: codec_flops(work, params) * float(params["masks"]),
    ),
    plain_op("protocols.secure.ops.head:add_masked", "average"),
    plain_op("protocols.secure.ops.head:unmask", "average", secrets=True, flops=codec_flops),
)


def secure_variant(method: Method) -> Method:
    """Return the descriptor for jobs with `privacy.secure_aggregation`.

    The method's `traffic` formula does not hold for masked updates, and a simulated radio cell cannot add them up over
    the air (`summed`), so both are cleared.
    """
    return replace(
        method, messages=(*method.messages, *MESSAGES), ops=(*method.ops, *OPS), traffic=None, summed="", secure=True
    )
