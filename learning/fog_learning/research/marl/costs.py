"""FLOPs, bytes and memory of a team by formula. Bytes are those of the values, without headers; a step is an update."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Final

from fog_common.runtime.machine import RoundRecord
from fog_learning.core.costs.demands import STANDARD_BLOCKS, UPDATE_FLOPS, Demands, Phase, role_bytes, value_bytes
from fog_learning.core.costs.traffic import Count
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.research.marl.messages import AGENT, MIXER, WORLD
from fog_learning.research.marl.op_table import LEARN, STEP_FLOPS
from fog_learning.research.marl.plan import TeamPlan

SEEN_BYTES: Final = 4
"""Of a value that the environment gives."""
END_BYTES: Final = 9
"""Of an episode's length and the kind of its end."""
ROW_BYTES: Final = 16
"""Of a transition in a replay, without its observations."""
COPIES: Final = 9
"""Network, target network and Adam's two moments, at work and in the last Save, and the gradients."""


def state_values(job: JobFile, plan: TeamPlan) -> int:
    """Of the global state; all observations if only the world's node knows it."""
    return spaces.state if (spaces := plan.spaces()) else plan.agents * int(prod(job.model["input_shape"]))


def mixer_flops(job: JobFile, plan: TeamPlan) -> int:
    """Of one row's forward pass through the hypernetworks of QMIX."""
    return 2 * state_values(job, plan) * plan.mixer_width * (plan.agents + 3)


def update_bytes(job: JobFile, plan: TeamPlan) -> tuple[int, int]:
    """(up, down) between one agent and the mixer in an update."""
    values = job.train.batch_size * value_bytes(job) if plan.coupled else 0
    return 2 * values if plan.mix == "qmix" else values, values


def _step_bytes(spec: ModelSpec) -> tuple[int, int]:
    """(observation, action) of one agent in one copy."""
    return SEEN_BYTES * prod(spec.input_shape), 1 if spec.classes <= 256 else 2


def demands(job: JobFile, plan: TeamPlan, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Demands, ...]:
    """The only way to run the job, if all episodes are as long as they may be."""
    batch, steps, qmix, weights = job.train.batch_size, plan.environment.steps, plan.mix == "qmix", spec.parameters * value_bytes(job)
    (up, down), (seen, action) = update_bytes(job, plan), _step_bytes(spec)
    flops, overhead = LEARN * spec.flops * batch + UPDATE_FLOPS * spec.parameters, (len(spec.facts()) + 1) / STANDARD_BLOCKS
    cycle: tuple[Phase, ...] = (Phase(AGENT, flops, 0, steps=overhead),)
    if plan.coupled:
        mixing = Phase(MIXER, batch * (LEARN * mixer_flops(job, plan) if qmix else slots), to=AGENT, bytes=down, steps=float(qmix))
        cycle = (Phase(AGENT, flops, to=MIXER, bytes=up, steps=overhead), mixing)
    each_round = (
        Phase(MIXER, 0.0, 0, to=AGENT, cast=True, often=2),
        Phase(AGENT, 0.0, to=MIXER, bytes=plan.share * weights / 2, often=2),
        *([Phase(MIXER, UPDATE_FLOPS * spec.parameters * slots, 2, to=AGENT, bytes=weights, cast=True)] if plan.share else []),
        Phase(WORLD, STEP_FLOPS * plan.copies * plan.agents, to=AGENT, bytes=plan.copies * seen, often=steps),
        Phase(AGENT, plan.copies * spec.flops, to=WORLD, bytes=plan.copies * action, often=steps),
        Phase(AGENT, 0.0, to=MIXER, saves=1),
        Phase(MIXER, 0.0, 0, saves=1),
    )
    states = SEEN_BYTES * state_values(job, plan)
    memory = {
        AGENT: role_bytes(job, spec, COPIES + bool(plan.meta), trains=True) + plan.replay * (2 * seen + ROW_BYTES),
        MIXER: role_bytes(job, spec, plan.share * (slots + 3), light=not qmix) + qmix * plan.replay * (2 * states + ROW_BYTES),
        WORLD: role_bytes(job, spec, 0, light=True) + steps * plan.copies * (slots * seen + states),
    }
    return (Demands(title="", cycle=cycle, cycles=plan.updates, round=each_round, memory=memory),)


def traffic(job: JobFile, plan: TeamPlan, spec: ModelSpec, records: Sequence[RoundRecord], stored: int | None) -> Count | None:
    """None before the first update, and if the length of the episodes is not known here.

    For comparison, in place of the updates' values: each agent sends its gradient and gets weights back; or it sends its transitions to one learner,
    either those of each batch, or each one once, and gets weights back once a round.
    """
    spaces, updates = plan.spaces(), sum(record.updates for record in records)
    if spaces is None or spaces.ends_early or not updates:
        return None
    (seen, action), weights = _step_bytes(spec), spec.parameters * value_bytes(job)
    slots, steps, learning = plan.slots, spaces.steps, sum(record.updates > 0 for record in records)
    ends = SEEN_BYTES * steps + END_BYTES
    states = plan.episodes * (SEEN_BYTES * spaces.state * (steps + 1) + ends) if plan.mix == "qmix" else 0
    episodes = len(records) * (slots * (steps * plan.copies * (seen + action) + plan.episodes * (seen + ends)) + states)
    values = updates * slots * sum(update_bytes(job, plan)) + plan.share * weights * (slots * learning + len(records))
    transition, returned = slots * (seen + action + SEEN_BYTES), slots * weights * learning
    compared = {
        "for learning": values,
        "for the episodes": episodes,
        "if gradients were sent": 2 * updates * slots * weights,
        "if each batch were sent": updates * job.train.batch_size * (transition + slots * seen) + returned,
        "if experience were sent once": sum(record.examples for record in records) * transition + returned,
    }
    return Count(updates, values + episodes, None, "update", {title: float(count) for title, count in compared.items()})
