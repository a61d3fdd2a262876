"""The ops and traffic estimates that a method's descriptor needs in order to support compression.

A descriptor declares a method's roles, messages and ops. `features/compression.py` checks the job's keys, and `ops.py`
implements these ops. A question mark marks an optional value.

- `first_reference` takes first? and the param layers. It gives reference and the metrics digest and bytes.
- `code_change` takes weights, reference, known? and the params scheme, seed and remember. It gives coded?, reference,
  known? and the metrics digest, bytes and left.
- `follow_changes` takes reference?, known?, page0 …, change0 … and the params digest, remember and layers. It gives
  reference, known? and the metric digest.
- `bind_changes` takes change0 … and gives page.
- `code_update` takes weights, reference, known?, rest?, back0 … and the params scheme, seed, feedback and sign0 …. It
  gives coded, rest? and the metrics mark, bytes and left.
- `accumulate_coded` takes sum?, add, like, known? and the params n, allowed and vote. It gives sum and the metric n.
- `apply_sum` takes weights, sum and the params step and seed. It gives weights and the metric n.
- `expand_update` takes add, like, known? and the param allowed. It gives weights.

`reference` is the model that sender and receivers share, `known` its last change, and `page` a bundle of changes.
`rest` is the error-feedback residual, `left` its norm, and `back0` an earlier update that returns to it. `mark` is an
update's fingerprint, and `like` the model that the update `add` must match.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import UNSET

from fog_common.compat.deprecation import keep_old_names
from fog_learning.core.costs.codec_sizes import TCS_LOCAL_SHARE, payload_bytes
from fog_learning.core.costs.demands import value_bytes
from fog_learning.core.op_table import ops_named
from fog_learning.job.blocks import shared_blocks
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec, is_custom_model

OPS: Final = ops_named(
    "first_reference",
    "code_change",
    "follow_changes",
    "bind_changes",
    "code_update",
    "accumulate_coded",
    "apply_sum",
    "expand_update",
)
COMPRESSION_MODEL_COPIES: Final = 8
"""The memory that compression adds to a task, in models: references, residual, kept changes and the codec's work."""


def is_first_model_seeded(job: JobFile) -> bool:
    """Whether every node can draw the same first weights from the seed.

    A user's code may give other weights on another node, or not be installed there at all.
    """
    return job.learner is UNSET and not is_custom_model(job.model)


def codec_seed(job_seed: int, slot: int, round_number: int) -> int:
    """Return a seed for a codec that differs for each sender and round. The root passes -1 as its slot."""
    return ((job_seed * 1_000_003 + round_number) * 10_007 + slot + 1) % (1 << 53)


def link_bytes(job: JobFile, spec: ModelSpec, updates: int, layers: Sequence[str] = ()) -> tuple[float, float] | None:
    """Estimate the (up, down) bytes of one node in a round, or return None if the job names no codecs.

    The estimate for the `union` codec is too high, because it treats the senders' positions as independent.

    Args:
        updates: The number of updates in the round.
        layers: The blocks of the model that are sent. If it is empty, all of them are.
    """
    up, down = (None, None) if job.compression is None else (job.compression.up_scheme, job.compression.down_scheme)
    if up is None or down is None:
        return None
    shared = shared_blocks(layers, tensors := spec.parameter_shapes())
    shapes = [shape for name, shape in tensors.items() if name.split(".")[0] in shared]
    if down.codec == "union":
        sender_chosen_share = up.amount * (TCS_LOCAL_SHARE if up.codec == "tcs" else 1.0)
        down = Scheme("union", 1 - (1 - up.amount + sender_chosen_share) * (1 - sender_chosen_share) ** max(1, updates))
    return float(payload_bytes(up, shapes, value_bytes(job))), float(payload_bytes(down, shapes, value_bytes(job)))


keep_old_names(__name__)
