"""The ops and traffic estimates that a learning method declares in its descriptor (`Method`) to support compression.

An op takes tensors and scalar params, and gives tensors and scalar metrics. `ops.py` implements those below, in which a
question mark marks an optional value.

- `first_reference` makes the initial model. It takes first? (initial weights that the caller supplies) and the param
  layers. It gives reference and the metrics digest and bytes.
- `code_change` compresses the server's change of the model. It takes weights, reference, known? and the params scheme,
  seed and remember. It gives coded?, reference, known? and the metrics digest, bytes and left.
- `follow_changes` applies such changes. It takes reference?, known?, page0 …, change0 … and the params digest, remember
  and layers. It gives reference, known? and the metric digest.
- `bind_changes` bundles changes. It takes change0 … and gives the bundle, page.
- `code_update` compresses a client's update. It takes weights, reference, known?, rest?, back0 …, known0? … and the
  params scheme, seed, feedback, base, scale? and sign0 …. It gives coded, rest? and the metrics mark, bytes and left.
- `accumulate_coded` adds an update to a sum. It takes sum?, add, like, known? and the params n, allowed and vote. It
  gives sum and the metric n.
- `apply_sum` adds the mean of that sum to the model. It takes weights, sum and the params step and seed. It gives
  weights and the metric n.
- `expand_update` turns an update into a full model. It takes add, like, known? and the param allowed. It gives weights.

`reference` is the approximate model that sender and receivers share, and `base` its digest. `known` is its last change,
which the tcs codec (time-correlated sparsification) needs, and which is output if `remember` is 1. A `scheme` is a
codec with its parameter, `allowed` lists the accepted ones, and `coded` is the compressed value.

`rest` is the error-feedback residual, which is output if `feedback` is 1, and `scale` is a factor for it. `left` is the
norm of what the codec left out, and `bytes` the size of the output. `back0` is an earlier update that is added to the
residual or subtracted from it, as `sign0` says. `mark` is an update's fingerprint, `n` its number of examples, and
`like` the model that the update `add` must match. With `vote`, signs are counted, and the majority moves each weight by
`step`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import UNSET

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
"""The memory that compression adds, in copies of the model: references, residual, kept changes and temporaries."""


def is_first_model_seeded(job: JobFile) -> bool:
    """Whether every node can draw the same first weights from the seed.

    A user's code (a `learner` or a custom model) may give other weights on another node, or not be installed there.
    """
    return job.learner is UNSET and not is_custom_model(job.model)


def codec_seed(job_seed: int, slot: int, round_number: int) -> int:
    """Return a seed for a codec that differs for each sender and round.

    A client passes its slot, and the server passes -1.
    """
    # The two primes spread the inputs apart. Below 2**53, the seed stays exact as a float.
    return ((job_seed * 1_000_003 + round_number) * 10_007 + slot + 1) % (1 << 53)


def link_bytes(job: JobFile, spec: ModelSpec, updates: int, layers: Sequence[str] = ()) -> tuple[float, float] | None:
    """Estimate the (up, down) bytes of one node in a round, or return None if the job names no codecs.

    The `union` codec sends down every value that any sparse update changed. Its estimate is too high, because it treats
    the senders' positions as independent.

    Args:
        updates: The number of updates in the round.
        layers: The blocks of the model that are sent. If it is empty, all of them are.
    """
    if job.compression is None:
        return None
    up, down = job.compression.up_scheme, job.compression.down_scheme
    if up is None or down is None:
        return None
    tensors = spec.parameter_shapes()
    shared = shared_blocks(layers, tensors)
    shapes = [shape for name, shape in tensors.items() if name.split(".")[0] in shared]
    if down.codec == "union":
        # `amount` is the fraction of the values that an update has. With tcs, a sender chooses only some of them.
        sender_chosen_share = up.amount * (TCS_LOCAL_SHARE if up.codec == "tcs" else 1.0)
        # A value stays unchanged if it is outside the positions that all senders share, and no sender chooses it.
        unchanged_share = (1 - up.amount + sender_chosen_share) * (1 - sender_chosen_share) ** max(1, updates)
        down = Scheme("union", 1 - unchanged_share)
    return float(payload_bytes(up, shapes, value_bytes(job))), float(payload_bytes(down, shapes, value_bytes(job)))
