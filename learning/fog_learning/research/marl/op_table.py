"""The rows of the ops in fog_learning.research.marl.ops."""

from __future__ import annotations

from typing import Final

from fog_learning.core.op import Arguments, Op, Work, counted_steps, one_step
from fog_learning.core.op_table import rows

_AT: Final = "fog_learning.research.marl.ops"
ESTIMATE: Final = 2.0
LEARN: Final = 4.0
"""Forward passes of a batch that an estimate and a whole update are worth: the network, its target network, and two for the way back."""
STEP_FLOPS: Final = 1000.0
"""Assumed for one agent's step in one copy of an environment."""


def _told(work: Work, numbers: Arguments) -> float:
    """FLOPs that only the plan knows."""
    return float(numbers.get("cost", 0.0))


OPS: Final = (
    *rows("init"),
    Op(name="own_start", function=f"{_AT}.q_network:own_start", family="train"),
    Op(name="move_start", function=f"{_AT}.reptile:move_start", family="average", engine="plain"),
    Op(name="try_world", function=f"{_AT}.playing:try_world", family="other", engine="plain", flops=_told),
    Op(name="begin_episodes", function=f"{_AT}.playing:begin_episodes", family="other", engine="plain", flops=_told),
    Op(name="step_episodes", function=f"{_AT}.playing:step_episodes", family="other", engine="plain", flops=_told),
    Op(name="recall", function=f"{_AT}.replay:recall", family="other", engine="plain", flops=_told, log=True),
    Op(name="remember", function=f"{_AT}.replay:remember", family="other", engine="plain", flops=_told, log=True),
    Op(name="act", function=f"{_AT}.q_network:act", family="evaluate", flops=lambda work, numbers: work.forward * float(numbers["copies"])),
    Op(name="estimate", function=f"{_AT}.q_network:estimate", family="train", flops=lambda work, numbers: ESTIMATE * work.batch),
    Op(name="learn", function=f"{_AT}.q_network:learn", family="train", flops=lambda work, numbers: LEARN * work.batch, steps=one_step),
    Op(
        name="learn_alone",
        function=f"{_AT}.q_network:learn_alone",
        family="train",
        flops=lambda work, numbers: LEARN * work.batch * counted_steps(numbers),
        steps=counted_steps,
    ),
    Op(
        name="add_errors", function=f"{_AT}.td_error:add_errors", family="average", engine="plain", flops=lambda work, _: work.batch_size * work.slots
    ),
    Op(name="mix", function=f"{_AT}.mixing:mix", family="train", flops=lambda work, numbers: LEARN * work.batch_size * _told(work, numbers)),
)
SHARING_OPS: Final = rows("accumulate_all", "mean")
