"""The ratings of a job with `adaptation`, as numbers of its last round. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import UNSET, UnsetType

from fog_common.runtime.machine import Command, Numbers, OpNumbers, Ref, Run, Tag
from fog_learning.core.evaluation_sums import credible, federated_numbers
from fog_learning.core.source_contributions import MOST
from fog_learning.job.sections import Adaptation

ADAPTED: Final = "adapted/"
"""`adapted/STEPS` in a node's rating, `adapted/STEPS/SLOT` in a round: the most important metric on the slot's held-out rows after so many steps."""


def adapted_name(steps: int, slot: int | None = None) -> str:
    return f"{ADAPTED}{steps}" if slot is None else f"{ADAPTED}{steps}/{slot}"


def adapting(section: Adaptation | UnsetType, inputs: dict[str, Ref], tag: Tag, numbers: OpNumbers) -> list[Command]:
    """Return a trainer's ops, one for each number of steps. That number ends the op's tag."""
    if section is UNSET:
        return []
    numbers = numbers if section.lr is None else {**numbers, "adapt_lr": section.lr}
    return [Run("evaluate_adapted", inputs, (*tag, steps), {**numbers, "adapt_steps": steps}) for steps in section.steps]


def adapted_numbers(section: Adaptation, ratings: Mapping[int, Numbers]) -> Numbers:
    """The rating of the slots that have trained, and ADAPTED of the first slots, at most MOST numbers. ratings: slot -> its node's, by slot."""
    plain = {slot: {name: value for name, value in rating.items() if not name.startswith(ADAPTED)} for slot, rating in ratings.items()}
    adapted = {
        adapted_name(steps, slot): ratings[slot][adapted_name(steps)]
        for slot in list(ratings)[: MOST // len(section.steps)]
        for steps in section.steps
        if credible(ratings[slot].get(adapted_name(steps)), 0.0)
    }
    return federated_numbers({slot: part for slot, part in plain.items() if slot >= section.held_out}) | adapted
