"""Defines the method `marl`: multi-agent reinforcement learning by deep Q-learning.

The agents learn independently, by value decomposition (VDN, Sunehag et al. 2018) or with QMIX (Rashid et al. 2018).
Each agent runs on its own node, and its slot is its number in the team. With `share`, the agents' networks are averaged
after each round. With `meta` (meta-learning), the rounds are grouped into trials. Each trial learns one layout, a
placement of users in the environment `uav` (drones that serve them).

`mixer.py` describes the protocol, and the ops are in `ops/`.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from math import prod

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.core.method import LOSS, Method, PersonalisationKind, PrimaryMetric, Role
from fog_learning.core.round_log import RoundLog
from fog_learning.environments.settings import UavSettings
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import Evaluation, JobFile
from fog_learning.methods.marl.agent import AgentTask
from fog_learning.methods.marl.costs import OBSERVATION_VALUE_BYTES, mixer_flops, requirements, traffic
from fog_learning.methods.marl.messages import AGENT, MAX_BODY_BYTES, MESSAGES, MIXER, WORLD
from fog_learning.methods.marl.mixer import MixerTask
from fog_learning.methods.marl.op_table import ENVIRONMENT_STEP_FLOPS, OPS, SHARING_OPS
from fog_learning.methods.marl.plan import TeamPlan
from fog_learning.methods.marl.world import WorldTask
from fog_learning.models import Shape


def build(job: JobFile, plan: TeamPlan, peer: Peer) -> Machine:
    if peer.role == MIXER:
        flops = mixer_flops(job, plan)
        round_log = RoundLog(job.train.rounds, Evaluation(where="none"))
        return MixerTask(plan=plan, batch_size=job.train.batch_size, mixer_flops=flops, round_log=round_log)
    if peer.role == WORLD:
        return WorldTask(
            slot_count=plan.slots, step_flops=ENVIRONMENT_STEP_FLOPS * plan.parallel_episodes * plan.agents
        )
    initial_weights_name = plan.starts[peer.slot] if plan.starts else ""
    return AgentTask(
        slot=peer.slot,
        updates_per_round=plan.updates,
        parallel_episodes=plan.parallel_episodes,
        updates_via_mixer=plan.updates_via_mixer,
        shares_network=plan.share,
        trial_rounds=plan.trial_rounds,
        initial_weights_name=initial_weights_name,
    )


def check(job: JobFile, plan: TeamPlan) -> None:
    if plan.mix != "independent" and plan.reward != "own":
        raise ConfigError(f"method.reward: only mix: independent reads it, this is {plan.mix}; remove the key")
    if plan.mix != "qmix" and "mixer_width" in job.method:
        raise ConfigError(f"method.mixer_width: only mix: qmix reads it, this is {plan.mix}; remove the key")
    if plan.share and plan.slots == 1:
        raise ConfigError("method.share: there is one network, and none to average it with; remove the key")
    if plan.replay < job.train.batch_size:
        raise ConfigError(
            "method.replay: "
            f"{plan.replay} transitions never fill a batch of {job.train.batch_size} (train.batch_size); raise it"
        )
    _check_layouts(job, plan)
    _check_starts(plan)
    key, rounds = ("method.meta.rounds", plan.meta.rounds) if plan.meta else ("train.rounds", job.train.rounds)
    transitions_before_last = (rounds - 1) * plan.episodes * plan.environment.steps
    if transitions_before_last < job.train.batch_size:
        raise ConfigError(
            f"{key}: the rounds before the last play at most {transitions_before_last} transitions, too few for a "
            f"batch of {job.train.batch_size}, so that nothing would be learned; raise {key} or method.episodes"
        )
    if job.nodes.device == "cuda":
        raise ConfigError("nodes.device: the agents' networks compute on the CPU; use auto or cpu")
    if (spaces := plan.spaces()) is not None:
        state_value_count = spaces.state * plan.episodes * (spaces.steps + 1) if plan.mix == "qmix" else 0
        observation_value_count = prod(spaces.observation) * plan.parallel_episodes
        message_bytes = OBSERVATION_VALUE_BYTES * max(observation_value_count, state_value_count)
        if message_bytes > MAX_BODY_BYTES // 2:
            raise ConfigError(
                f"method.episodes: one message would have {message_bytes >> 20} MB, "
                f"at most {(MAX_BODY_BYTES // 2) >> 20} are possible; lower it"
            )


def _check_layouts(job: JobFile, plan: TeamPlan) -> None:
    key = "meta" if plan.meta else "layouts"
    if (plan.meta or plan.layouts > 1) and not isinstance(plan.environment, UavSettings):
        raise ConfigError(
            f"method.{key}: environment {plan.environment.title} has no layouts, only uav has; remove the key"
        )
    if plan.meta and plan.layouts == 1:
        raise ConfigError("method.meta: meta-learning needs several layouts; set their number in method.layouts")
    trial_count, leftover_rounds = divmod(job.train.rounds, plan.trial_rounds or 1)
    if leftover_rounds:
        raise ConfigError(
            f"train.rounds: the last {leftover_rounds} of {job.train.rounds} rounds would not finish a trial "
            f"of {plan.trial_rounds} (method.meta.rounds), and so would not change the initial weights; "
            f"set it to {(trial_count + 1) * plan.trial_rounds}"
        )
    if plan.layouts > trial_count:
        raise ConfigError(
            f"method.layouts: {job.train.rounds} rounds reach only {trial_count} of {plan.layouts} layouts; "
            "lower it, or raise train.rounds"
        )


def _check_starts(plan: TeamPlan) -> None:
    """Check `method.starts`, which names the initial weights of each agent."""
    if not plan.starts:
        return
    if plan.share or plan.slots == 1:
        raise ConfigError("method.starts: this job has one network; name its initial weights in model.weights")
    if len(plan.starts) != plan.slots:
        raise ConfigError(f"method.starts has {len(plan.starts)} names for {plan.slots} agents; give one for each")


def ineffective_keys(job: JobFile, plan: TeamPlan) -> Iterator[IneffectiveKeys]:
    if plan.mix != "independent":
        yield IneffectiveKeys("method", ("reward",), f"only mix: independent reads it, this is {plan.mix}")
    # The probability of a random action goes from `first` to `last` during the fraction `over` of the rounds.
    if plan.explore.first == plan.explore.last:
        yield IneffectiveKeys("method.explore", ("over",), "first and last are the same")
    if isinstance(plan.environment, UavSettings) and plan.environment.coverage != "snr":
        yield IneffectiveKeys(
            "method.environment",
            ("height", "path_loss"),
            f"only coverage: snr reads it, this is {plan.environment.coverage}",
        )


def model_shape(job: JobFile, plan: TeamPlan) -> tuple[Shape, int] | None:
    spaces = plan.spaces()
    return None if spaces is None else (spaces.observation, spaces.actions)


def slot_count(job: JobFile, plan: TeamPlan) -> int:
    """Return the number of networks: one for each agent, or with `mix: single` one that acts for all."""
    return plan.slots


def personalised_model_kind(plan: TeamPlan) -> PersonalisationKind:
    """Return "held" if each agent ends with a network of its own, or "none" if all share one."""
    return "none" if plan.share else "held"


def variant(job: JobFile) -> Method:
    return _cached_variant(job.method.get("mix") == "qmix", job.method.get("share") is True)


@cache
def _cached_variant(qmix: bool, share: bool) -> Method:
    """Return the method adapted to two settings: QMIX's mixer needs torch, and a shared network yields one model."""
    method = replace(
        METHOD,
        roles=tuple(replace(role, light=False) if qmix and role.name == MIXER else role for role in METHOD.roles),
    )
    return replace(method, ops=(*OPS, *SHARING_OPS), gives_model=True) if share else method


METHOD = Method(
    name="marl",
    title="Multi-agent reinforcement learning: independent learners, VDN, QMIX",
    source="Sunehag et al. 2018; Rashid et al. 2018; Chen et al. 2021, Distributed Learning in Wireless Networks",
    plan=TeamPlan,
    roles=(
        Role(
            MIXER,
            MixerTask,
            bound="free",
            talks_to=(AGENT, WORLD),
            casts_to=(AGENT,),
            stateful=True,
            insight=True,
            light=True,
        ),
        Role(WORLD, WorldTask, bound="free", talks_to=(AGENT, MIXER), insight=True, light=True, trial="try_world"),
        Role(AGENT, AgentTask, bound="slot", talks_to=(MIXER, WORLD), stateful=True, heritable=True),
    ),
    messages=MESSAGES,
    ops=OPS,
    root=MIXER,
    build=build,
    sections=("train",),
    shape=model_shape,
    slots=slot_count,
    # The primary metrics, which users follow. `most` is an upper bound, and `metric` a Prometheus gauge's name.
    headline=(
        PrimaryMetric("return", "return of the team", metric="fog_job_return"),
        PrimaryMetric("served", "served fraction of the requests", most=1.0, metric="fog_job_served_ratio"),
        LOSS,
    ),
    check=check,
    idle=ineffective_keys,
    demands=requirements,
    traffic=traffic,
    gives_model=False,  # the result is not one common model
    own=personalised_model_kind,  # whether the nodes end with models of their own
    lockstep=True,
    variant=variant,
)
