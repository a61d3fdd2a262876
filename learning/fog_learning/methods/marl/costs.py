"""Estimates the FLOPs, traffic and memory of multi-agent Q-learning, to place a job on nodes and for its reports.

The `plan` is the method's settings, in which `share` averages the agents' networks after each round and `meta` turns on
meta-learning. `slots` is the number of nodes that run an agent.

A cycle, a sequence of phases, is one optimiser update.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Final

from fog_common.runtime.machine import RoundRecord
from fog_learning.core.costs.demands import (
    BENCHMARK_MODEL_BLOCKS,
    ELEMENTWISE_FLOPS_PER_PARAMETER,
    Phase,
    Requirements,
    role_memory_bytes,
    value_bytes,
)
from fog_learning.core.costs.traffic import TrafficEstimate
from fog_learning.job.sections import JobFile
from fog_learning.methods.marl.messages import AGENT, MIXER, WORLD
from fog_learning.methods.marl.op_table import ENVIRONMENT_STEP_FLOPS, UPDATE_PASSES
from fog_learning.methods.marl.plan import TeamPlan
from fog_learning.models import ModelSpec

OBSERVATION_VALUE_BYTES: Final = 4
"""The size of one value that the environment returns."""
EPISODE_END_BYTES: Final = 9
"""The size of an episode's length and of the flag that says how it ended."""
TRANSITION_BYTES: Final = 16
"""The size of a transition in a replay buffer, without its observations."""
AGENT_MODEL_COPIES: Final = 9
"""The network, its target and Adam's two moments, both live and in the last checkpoint, plus the gradients."""


def state_values(job: JobFile, plan: TeamPlan) -> int:
    """Return the number of values in the environment's global state.

    If that is unknown until a node opens the environment, count the values in all agents' observations instead.
    """
    if spaces := plan.spaces():
        return spaces.state
    return plan.agents * int(prod(job.model["input_shape"]))


def mixer_flops(job: JobFile, plan: TeamPlan) -> int:
    """Return the FLOPs of one transition's forward pass through the hypernetworks of QMIX."""
    # The state feeds one layer with `agents` x `mixer_width` outputs and three with `mixer_width` outputs. Each weight
    # costs 2 FLOPs.
    return 2 * state_values(job, plan) * plan.mixer_width * (plan.agents + 3)


def update_bytes(job: JobFile, plan: TeamPlan) -> tuple[int, int]:
    """Return the bytes that one agent sends to the mixer in an update, and those that it receives."""
    batch_bytes = job.train.batch_size * value_bytes(job) if plan.updates_via_mixer else 0
    up_bytes = 2 * batch_bytes if plan.mix == "qmix" else batch_bytes
    return up_bytes, batch_bytes


def _step_bytes(spec: ModelSpec) -> tuple[int, int]:
    """Return the bytes of one agent's observation and of its action, in one step of one episode."""
    action_bytes = 1 if spec.classes <= 256 else 2
    return OBSERVATION_VALUE_BYTES * prod(spec.input_shape), action_bytes


def requirements(
    job: JobFile, plan: TeamPlan, spec: ModelSpec, slots: int, test_examples: int
) -> tuple[Requirements, ...]:
    """Return the requirements of the only option for running the job, assuming that no episode ends early."""
    batch_size = job.train.batch_size
    episode_steps = plan.environment.steps
    is_qmix = plan.mix == "qmix"
    weight_bytes = spec.parameters * value_bytes(job)
    up_bytes, down_bytes = update_bytes(job, plan)
    observation_bytes, action_bytes = _step_bytes(spec)
    # An update costs as much as UPDATE_PASSES forward passes, plus the optimiser's step.
    flops = UPDATE_PASSES * spec.flops * batch_size + ELEMENTWISE_FLOPS_PER_PARAMETER * spec.parameters
    # A phase's `steps` is its fixed overhead, in training steps of the model that nodes are benchmarked with. It grows
    # with the number of blocks (groups of layers), and `spec.facts()` has one item for each block.
    overhead_steps = (len(spec.facts()) + 1) / BENCHMARK_MODEL_BLOCKS
    cycle: tuple[Phase, ...] = (Phase(AGENT, flops, ops=0, steps=overhead_steps),)
    if plan.updates_via_mixer:
        mixer_phase = Phase(
            MIXER,
            batch_size * (UPDATE_PASSES * mixer_flops(job, plan) if is_qmix else slots),
            to=AGENT,
            bytes=down_bytes,
            steps=1.0 if is_qmix else 0.0,
        )
        cycle = (Phase(AGENT, flops, to=MIXER, bytes=up_bytes, steps=overhead_steps), mixer_phase)
    shared_weight_bytes = weight_bytes if plan.share else 0
    averaging_phases = []
    if plan.share:
        averaging_flops = ELEMENTWISE_FLOPS_PER_PARAMETER * spec.parameters * slots
        averaging_phases.append(Phase(MIXER, averaging_flops, ops=2, to=AGENT, bytes=weight_bytes, cast=True))
    # In a phase, `ops` counts the computations, and `often` its repetitions. `cast` marks a broadcast, and
    # `saves` counts the checkpoints for which it waits. The first two phases are the two exchanges of each round
    # between the mixer and the agents. Shared weights travel in only one of them, so each is charged half.
    round_phases = (
        Phase(MIXER, 0.0, ops=0, to=AGENT, cast=True, often=2),
        Phase(AGENT, 0.0, to=MIXER, bytes=shared_weight_bytes / 2, often=2),
        *averaging_phases,
        Phase(
            WORLD,
            ENVIRONMENT_STEP_FLOPS * plan.parallel_episodes * plan.agents,
            to=AGENT,
            bytes=plan.parallel_episodes * observation_bytes,
            often=episode_steps,
        ),
        Phase(
            AGENT,
            plan.parallel_episodes * spec.flops,
            to=WORLD,
            bytes=plan.parallel_episodes * action_bytes,
            often=episode_steps,
        ),
        Phase(AGENT, 0.0, to=MIXER, saves=1),
        Phase(MIXER, 0.0, ops=0, saves=1),
    )
    state_bytes = OBSERVATION_VALUE_BYTES * state_values(job, plan)
    agent_copies = AGENT_MODEL_COPIES + 1 if plan.meta else AGENT_MODEL_COPIES
    agent_replay_bytes = plan.replay * (2 * observation_bytes + TRANSITION_BYTES)
    mixer_copies = slots + 3 if plan.share else 0  # one network from each agent, plus a fixed allowance
    mixer_replay_bytes = plan.replay * (2 * state_bytes + TRANSITION_BYTES) if is_qmix else 0
    world_episode_bytes = episode_steps * plan.parallel_episodes * (slots * observation_bytes + state_bytes)
    memory = {
        AGENT: role_memory_bytes(job, spec, agent_copies, trains=True) + agent_replay_bytes,
        MIXER: role_memory_bytes(job, spec, mixer_copies, torch_free=not is_qmix) + mixer_replay_bytes,
        WORLD: role_memory_bytes(job, spec, 0, torch_free=True) + world_episode_bytes,
    }
    return (Requirements(title="", cycle=cycle, cycles=plan.updates, round=round_phases, memory=memory),)


def traffic(
    job: JobFile, plan: TeamPlan, spec: ModelSpec, records: Sequence[RoundRecord], stored_value_bytes: int | None
) -> TrafficEstimate | None:
    """Estimate the traffic of the recorded rounds.

    For comparison, it also estimates three other ways to learn. Each agent could send its gradient and get weights
    back. Or it could send its transitions to one learner, either for every batch or only once each, and get weights
    back once a round.

    Return None before the first update, or if episode lengths are unknown.
    """
    spaces = plan.spaces()  # the sizes of the environment's observations, actions, state and episodes
    updates = sum(record.updates for record in records)
    if spaces is None or spaces.ends_early or not updates:
        return None
    observation_bytes, action_bytes = _step_bytes(spec)
    weight_bytes = spec.parameters * value_bytes(job)
    slots = plan.slots
    steps = spaces.steps
    learning_rounds = sum(record.updates > 0 for record in records)
    # `plan.episodes` counts a round's exploring episodes. `plan.parallel_episodes` also counts those that evaluate.
    reward_and_end_bytes = OBSERVATION_VALUE_BYTES * steps + EPISODE_END_BYTES
    state_bytes = 0
    if plan.mix == "qmix":
        state_bytes = plan.episodes * (OBSERVATION_VALUE_BYTES * spaces.state * (steps + 1) + reward_and_end_bytes)
    agent_play_bytes = steps * plan.parallel_episodes * (observation_bytes + action_bytes)
    agent_report_bytes = plan.episodes * (observation_bytes + reward_and_end_bytes)
    episode_bytes = len(records) * (slots * (agent_play_bytes + agent_report_bytes) + state_bytes)
    learning_bytes = updates * slots * sum(update_bytes(job, plan))
    if plan.share:
        learning_bytes += weight_bytes * (slots * learning_rounds + len(records))
    transition_bytes = slots * (observation_bytes + action_bytes + OBSERVATION_VALUE_BYTES)
    returned_weight_bytes = slots * weight_bytes * learning_rounds
    all_batches_bytes = updates * job.train.batch_size * (transition_bytes + slots * observation_bytes)
    experience_bytes = sum(record.examples for record in records) * transition_bytes
    comparison_bytes = {
        "for learning": learning_bytes,
        "for the episodes": episode_bytes,
        "if gradients were sent": 2 * updates * slots * weight_bytes,
        "if each batch were sent": all_batches_bytes + returned_weight_bytes,
        "if experience were sent once": experience_bytes + returned_weight_bytes,
    }
    return TrafficEstimate(
        updates,
        learning_bytes + episode_bytes,
        None,  # there is no formula from a paper to compare with
        "update",
        {title: float(count) for title, count in comparison_bytes.items()},
    )
