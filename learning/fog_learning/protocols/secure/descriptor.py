"""What secure aggregation adds to the descriptor of a method."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_learning.core.method import Method
from fog_learning.core.op import Op, coding
from fog_learning.protocols.secure.messages import MESSAGES

_OPS: Final = "fog_learning.protocols.secure.ops"
OPS: Final = (
    Op(
        name="answer_head",
        function=f"{_OPS}.member:answer_head",
        family="average",
        engine="plain",
        log=True,
        secrets=True,
        flops=lambda work, numbers: coding(work, numbers) * float(numbers["masks"]),
    ),
    Op(name="add_masked", function=f"{_OPS}.head:add_masked", family="average", engine="plain"),
    Op(name="unmask", function=f"{_OPS}.head:unmask", family="average", engine="plain", secrets=True, flops=coding),
)


def secure_variant(method: Method) -> Method:
    """Return the descriptor for jobs with `privacy.secure_aggregation`."""
    return replace(method, messages=(*method.messages, *MESSAGES), ops=(*method.ops, *OPS), traffic=None, summed="", secure=True)
