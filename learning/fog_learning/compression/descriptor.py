"""Parts of the descriptor of a method that compresses: the ops and the estimated bytes. `features/compression.py` has the checks.

| op               | inputs                                           | numbers in                          | outputs                   | numbers out         |
|------------------|--------------------------------------------------|-------------------------------------|---------------------------|---------------------|
| first_reference  | first?                                           | layers                              | reference                 | digest, bytes       |
| code_change      | weights, reference, known?                       | scheme, seed, remember              | coded?, reference, known? | digest, bytes, left |
| follow_changes   | reference?, known?, page0 …, change0 …           | digest, remember, layers            | reference, known?         | digest              |
| bind_changes     | change0 …                                        |                                     | page                      |                     |
| code_update      | weights, reference, known?, rest?, back0 …       | scheme, seed, feedback, sign0 …     | coded, rest?              | mark, bytes, left   |
| accumulate_coded | sum?, add, like, known?                          | n, allowed, vote                    | sum                       | n                   |
| apply_sum        | weights, sum                                     | step, seed                          | weights                   | n                   |
| expand_update    | add, like, known?                                | allowed                             | weights                   |                     |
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
"""Models that compression adds to a task's memory: references, the residual, the changes that are kept, the codec's work."""


def is_first_model_seeded(job: JobFile) -> bool:
    """Whether any node can draw the same first weights from the seed. A user's code may give others elsewhere, or not be there at all."""
    return job.learner is UNSET and not is_custom_model(job.model)


def codec_seed(job_seed: int, slot: int, round_number: int) -> int:
    """For a codec: another for each sender and round. slot: -1 for the root."""
    return ((job_seed * 1_000_003 + round_number) * 10_007 + slot + 1) % (1 << 53)


def link_bytes(job: JobFile, spec: ModelSpec, updates: int, layers: Sequence[str] = ()) -> tuple[float, float] | None:
    """(up, down) of one node in a round of so many updates; None if the job names no codecs. layers: blocks that travel; empty: all.

    A union counts the positions that each sender chooses as independent, which overstates it.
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
