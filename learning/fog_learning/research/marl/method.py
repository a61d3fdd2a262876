"""Multi-agent deep Q-learning: independent learners, value decomposition (VDN) and QMIX, each agent on a node of its own.

The protocol is in `mixer`, the ops are in fog_learning.research.marl.ops.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from math import prod

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.core.method import LOSS, Headline, Method, OwnKind, Role
from fog_learning.core.round_log import Ledger
from fog_learning.job.ineffective_keys import Idle
from fog_learning.job.sections import Evaluation, JobFile
from fog_learning.models import Shape
from fog_learning.research.environments.settings import UavSettings
from fog_learning.research.marl.agent import AgentTask
from fog_learning.research.marl.costs import demands, mixer_flops, traffic
from fog_learning.research.marl.messages import AGENT, MESSAGES, MIXER, MOST_BYTES, WORLD
from fog_learning.research.marl.mixer import MixerTask
from fog_learning.research.marl.op_table import OPS, SHARING_OPS, STEP_FLOPS
from fog_learning.research.marl.plan import TeamPlan
from fog_learning.research.marl.world import WorldTask


def build(job: JobFile, plan: TeamPlan, peer: Peer) -> Machine:
    if peer.role == MIXER:
        flops, ledger = mixer_flops(job, plan), Ledger(job.train.rounds, Evaluation(where="none"))
        return MixerTask(plan=plan, batch_size=job.train.batch_size, mixer_flops=flops, ledger=ledger)
    if peer.role == WORLD:
        return WorldTask(slots=plan.slots, step_flops=STEP_FLOPS * plan.copies * plan.agents)
    name = plan.starts[peer.slot] if plan.starts else ""
    return AgentTask(
        slot=peer.slot,
        updates=plan.updates,
        copies=plan.copies,
        coupled=plan.coupled,
        share=plan.share,
        trial_rounds=plan.trial_rounds,
        start_name=name,
    )


def check(job: JobFile, plan: TeamPlan) -> None:
    if plan.mix != "independent" and plan.reward != "own":
        raise ConfigError(f"method.reward: only mix: independent reads it, this is {plan.mix}; remove the key")
    if plan.mix != "qmix" and "mixer_width" in job.method:
        raise ConfigError(f"method.mixer_width: only mix: qmix reads it, this is {plan.mix}; remove the key")
    if plan.share and plan.slots == 1:
        raise ConfigError("method.share: there is one network, and none to average it with; remove the key")
    if plan.replay < job.train.batch_size:
        raise ConfigError(f"method.replay: {plan.replay} transitions never fill a batch of {job.train.batch_size} (train.batch_size); raise it")
    _check_layouts(job, plan)
    _check_starts(plan)
    key, rounds = ("method.meta.rounds", plan.meta.rounds) if plan.meta else ("train.rounds", job.train.rounds)
    before_last = (rounds - 1) * plan.episodes * plan.environment.steps
    if before_last < job.train.batch_size:
        raise ConfigError(
            f"{key}: the rounds before the last play at most {before_last} transitions, too few for a batch of {job.train.batch_size}, "
            "so that nothing would be learned; raise train.rounds or method.episodes"
        )
    if job.nodes.device == "cuda":
        raise ConfigError("nodes.device: the agents' networks compute on the CPU; use auto or cpu")
    if (spaces := plan.spaces()) is not None:
        states = spaces.state * plan.episodes * (spaces.steps + 1) if plan.mix == "qmix" else 0
        if (size := 4 * max(prod(spaces.observation) * plan.copies, states)) > MOST_BYTES // 2:
            raise ConfigError(f"method.episodes: one message would have {size >> 20} MB, at most {MOST_BYTES >> 21} are possible; lower it")


def _check_layouts(job: JobFile, plan: TeamPlan) -> None:
    key = "meta" if plan.meta else "layouts"
    if (plan.meta or plan.layouts > 1) and not isinstance(plan.environment, UavSettings):
        raise ConfigError(f"method.{key}: environment {plan.environment.title} has no layouts, only uav has; remove the key")
    if plan.meta and plan.layouts == 1:
        raise ConfigError("method.meta: meta-learning needs several layouts; set their number in method.layouts")
    turns, rest = divmod(job.train.rounds, plan.trial_rounds or 1)
    if rest:
        raise ConfigError(
            f"train.rounds: the last {rest} of {job.train.rounds} rounds would not finish a trial of {plan.trial_rounds} (method.meta.rounds), "
            f"and so would not change the initial weights; set it to {(turns + 1) * plan.trial_rounds}"
        )
    if plan.layouts > turns:
        raise ConfigError(f"method.layouts: {job.train.rounds} rounds reach only {turns} of {plan.layouts} layouts; lower it, or raise train.rounds")


def _check_starts(plan: TeamPlan) -> None:
    if not plan.starts:
        return
    if plan.share or plan.slots == 1:
        raise ConfigError("method.starts: this job has one network; name its initial weights in model.weights")
    if len(plan.starts) != plan.slots:
        raise ConfigError(f"method.starts has {len(plan.starts)} names for {plan.slots} agents; give one for each")


def idle(job: JobFile, plan: TeamPlan) -> Iterator[Idle]:
    if plan.mix != "independent":
        yield Idle("method", ("reward",), f"only mix: independent reads it, this is {plan.mix}")
    if plan.explore.first == plan.explore.last:
        yield Idle("method.explore", ("over",), "first and last are the same")
    if isinstance(plan.environment, UavSettings) and plan.environment.coverage != "snr":
        yield Idle("method.environment", ("height", "path_loss"), f"only coverage: snr reads it, this is {plan.environment.coverage}")


def shape(job: JobFile, plan: TeamPlan) -> tuple[Shape, int] | None:
    return None if (spaces := plan.spaces()) is None else (spaces.observation, spaces.actions)


def slots(job: JobFile, plan: TeamPlan) -> int:
    return plan.slots


def own(plan: TeamPlan) -> OwnKind:
    return "none" if plan.share else "held"


def variant(job: JobFile) -> Method:
    return _variant(job.method.get("mix") == "qmix", job.method.get("share") is True)


@cache
def _variant(qmix: bool, share: bool) -> Method:
    """The mixer of qmix needs torch, and agents that share their network give one model."""
    method = replace(METHOD, roles=tuple(replace(role, light=False) if qmix and role.name == MIXER else role for role in METHOD.roles))
    return replace(method, ops=(*OPS, *SHARING_OPS), gives_model=True) if share else method


METHOD = Method(
    name="marl",
    title="Multi-agent reinforcement learning: independent learners, VDN, QMIX",
    source="Sunehag et al. 2018; Rashid et al. 2018; Chen et al. 2021, Distributed Learning in Wireless Networks",
    plan=TeamPlan,
    roles=(
        Role(MIXER, MixerTask, bound="free", talks_to=(AGENT, WORLD), casts_to=(AGENT,), stateful=True, insight=True, light=True),
        Role(WORLD, WorldTask, bound="free", talks_to=(AGENT, MIXER), insight=True, light=True, trial="try_world"),
        Role(AGENT, AgentTask, bound="slot", talks_to=(MIXER, WORLD), stateful=True, heritable=True),
    ),
    messages=MESSAGES,
    ops=OPS,
    root=MIXER,
    build=build,
    sections=("train",),
    shape=shape,
    slots=slots,
    headline=(
        Headline("return", "return of the team", metric="fog_job_return"),
        Headline("served", "served fraction of the requests", most=1.0, metric="fog_job_served_ratio"),
        LOSS,
    ),
    check=check,
    idle=idle,
    demands=demands,
    traffic=traffic,
    gives_model=False,
    own=own,
    lockstep=True,
    variant=variant,
)
