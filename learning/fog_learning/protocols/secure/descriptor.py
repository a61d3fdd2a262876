"""The messages and ops that secure aggregation adds to a method's descriptor."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_learning.core.method import Method
from fog_learning.core.op import Op, codec_flops
from fog_learning.protocols.secure.messages import MESSAGES

_OPS_PACKAGE: Final = "fog_learning.protocols.secure.ops"
OPS: Final = (
    Op(
        name="answer_head",
        function=f"{_OPS_PACKAGE}.member:answer_head",
        family="average",
        engine="plain",
        log=True,
        secrets=True,
        flops=lambda work, params: codec_flops(work, params) * float(params["masks"]),
    ),
    Op(name="add_masked", function=f"{_OPS_PACKAGE}.head:add_masked", family="average", engine="plain"),
    Op(
        name="unmask",
        function=f"{_OPS_PACKAGE}.head:unmask",
        family="average",
        engine="plain",
        secrets=True,
        flops=codec_flops,
    ),
)


def secure_variant(method: Method) -> Method:
    """Return the descriptor for jobs with `privacy.secure_aggregation`."""
    return replace(
        method, messages=(*method.messages, *MESSAGES), ops=(*method.ops, *OPS), traffic=None, summed="", secure=True
    )
