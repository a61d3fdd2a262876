"""Parts of the descriptor of a method that compresses: the ops, the estimated bytes, and the checks of the section `compression`.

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
from typing import TYPE_CHECKING, Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.compat.deprecation import old_names
from fog_common.errors import ConfigError
from fog_learning.core.costs.codec_sizes import LOCAL_SHARE, payload_bytes
from fog_learning.core.costs.demands import value_bytes
from fog_learning.core.op_table import rows
from fog_learning.job.blocks import shared_blocks
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.ineffective_keys import refuse_idle
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec, is_own

OPS: Final = rows("first_reference", "code_change", "follow_changes", "bind_changes", "code_update", "accumulate_coded", "apply_sum", "expand_update")
CODING_COPIES: Final = 8
"""Models that compression adds to a task's memory: references, the residual, the changes that are kept, the codec's work."""


def is_drawn(job: JobFile) -> bool:
    """Whether any node can draw the same first weights from the seed. A user's code may give others elsewhere, or not be there at all."""
    return job.learner is UNSET and not is_own(job.model)


def seed_of(job_seed: int, slot: int, number: int) -> int:
    """For a codec: another for each sender and round. slot: -1 for the root."""
    return ((job_seed * 1_000_003 + number) * 10_007 + slot + 1) % (1 << 53)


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
        own = up.amount * (LOCAL_SHARE if up.codec == "tcs" else 1.0)
        down = Scheme("union", 1 - (1 - up.amount + own) * (1 - own) ** max(1, updates))
    return float(payload_bytes(up, shapes, value_bytes(job))), float(payload_bytes(down, shapes, value_bytes(job)))


def checked_auto(job: JobFile) -> JobFile:
    """The job with the first rung in place of `auto`, for the checks of any other codec. ConfigError names the key at fault."""
    section = job.compression
    if section is None or "auto" not in (section.up, section.down):
        return job
    if section.up != "auto":
        raise ConfigError("compression.down: auto follows the choice for the updates; set up: auto, or name a codec")
    if section.down in ("union", "sign"):
        raise ConfigError(f"compression.down: {section.down} fits only one kind of update, and up: auto chooses several; remove the key")
    if not section.feedback:
        raise ConfigError("compression.feedback: up: auto chooses codecs that need error feedback; remove the key")
    if section.down_scheme is None and job.evaluation.where == "federated":
        raise ConfigError("evaluation.where: with up: auto nodes hold different models; use central, or name a codec for compression.down")
    return replace(job, compression=replace(section, up="none", down=None if section.down == "auto" else section.down))


def check_compression(job: JobFile) -> None:
    """ConfigError for keys that do not work together, in any method whose root averages coded updates."""
    section = job.compression
    if section is None:
        return
    up, down, rule = section.up_scheme, section.down_scheme, job.averaging.rule
    if up is None or down is None:
        raise ConfigError(
            f"compression.{'up' if up is None else 'down'}: this method cannot choose a codec for each link; name a codec, e.g. {{ternary: 0.01}}"
        )
    if not up.dense and rule not in ("mean", "each", "clipped"):
        raise ConfigError(
            f"compression.up: {rule} compares updates value by value, which {up.codec} does not preserve; use none, float16 or quantize"
        )
    if up.stochastic and up.amount < 4 and section.feedback:
        raise ConfigError("compression.up: stochastic rounding below 4 bits makes the residual grow; set rounding: nearest, or feedback: false")
    if down.stochastic and down.amount < 4:
        raise ConfigError("compression.down: stochastic rounding below 4 bits makes the model's error grow; set down: {quantize: BITS}")
    if up.codec == "tcs" and job.stragglers.late == "accept":
        raise ConfigError("stragglers.late: an update by tcs can be read only in its own round; set late: drop, or up: {ternary: FRACTION}")
    if up.codec == "tcs" and down.codec == "none":
        raise ConfigError("compression.down: tcs takes its positions from the last compressed change; set down: union")
    if down.codec == "union" and (up.codec not in ("topk", "ternary", "tcs")):
        raise ConfigError(f"compression.down: union needs sparse updates (topk, ternary, tcs), these are {up.codec}; name another codec")
    _check_sign(job, up, down)


def _check_sign(job: JobFile, up: Scheme, down: Scheme) -> None:
    assert job.compression is not None
    if up.codec != "sign":
        refuse_idle(job.compression, "compression", ("step",), f"only up: sign reads it, this is {up.codec}")
        if down.codec == "sign":
            raise ConfigError("compression.down: sign is the result of a vote and needs up: sign; for one bit per value, use {quantize: 1}")
    elif down.codec != "sign":
        raise ConfigError(f"compression.down: the result of a vote has one bit per value, this is {down.codec}; remove the key")
    elif job.averaging.rule != "mean":
        raise ConfigError(f"aggregation: up: sign has its own rule, the majority, in place of {job.averaging.rule}; remove the key")
    elif job.stragglers.late == "accept":
        raise ConfigError("stragglers.late: up: sign counts the votes of one round; set late: drop")


if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
