"""Ditto (Li et al. 2021, Algorithm 1): federated averaging, beside which each node trains a model of its own that is pulled to the shared one.

The protocol is that of `fog_learning.protocols.star`. The ops take and give as `train` and `evaluate_local` do; `own` is the node's whole model.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from fog_common.compat.deprecation import keep_old_names
from fog_common.runtime.machine import Machine, Peer
from fog_learning.core.costs.demands import Demands
from fog_learning.core.op import Arguments
from fog_learning.core.op_table import OPS
from fog_learning.core.round_settings import StarSettings
from fog_learning.features.train_options import idle_in_one_step
from fog_learning.job.ineffective_keys import Idle, refuse_idle
from fog_learning.job.sections import Count, JobFile, NotNegative
from fog_learning.models import ModelSpec
from fog_learning.protocols.buffered.descriptor import with_asynchronous
from fog_learning.protocols.star import descriptor as star
from fog_learning.protocols.star import personalised
from fog_learning.protocols.star.demands import demands as star_demands
from fog_learning.protocols.star.trainer import TrainerOps


class Plan(StarSettings, frozen=True, forbid_unknown_fields=True, kw_only=True):
    pull: NotNegative = 0.1
    """How strongly a node's personalised model is pulled towards the shared one (lambda in the paper). Its loss includes `pull / 2` times their
    squared distance. With 0, each node learns alone, and with a large value all nodes end up with the shared model."""
    own_steps: Count | None = None
    """The number of optimiser steps on the personalised model in each round. If it is left out, it is `local_steps`."""

    @property
    def steps_of_own(self) -> int:
        return self.own_steps or self.nominal_steps


def _steps(numbers: Arguments) -> float:
    return float(numbers["steps"]) + float(numbers["own_steps"])


TRAIN: Final = replace(
    OPS["train"],
    name="train_both",
    function="fog_learning.methods.ditto.ops:train_both",
    trial="",
    flops=lambda work, numbers: 3.0 * work.batch * _steps(numbers),
    steps=_steps,
)
EVALUATE: Final = replace(OPS["evaluate_local"], name="evaluate_own", function="fog_learning.methods.ditto.ops:evaluate_own")


def build(job: JobFile, plan: Plan, peer: Peer) -> Machine:
    return star.build(job, plan, peer, TrainerOps(TRAIN.name, EVALUATE.name, {"pull": plan.pull, "own_steps": plan.steps_of_own}, keeps=True))


def check(job: JobFile, plan: Plan) -> None:
    refuse_idle(plan, "method", ("layers",), "each node has a whole personalised model in this method")
    personalised.check(job, plan)


def idle(job: JobFile, plan: Plan) -> Iterator[Idle]:
    yield from plan.idle_optimizer_keys()
    if plan.steps_of_own == 1:  # otherwise the personalised model has a use for the momentum
        yield from idle_in_one_step(job, plan.nominal_steps)


def demands(job: JobFile, plan: Plan, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Demands, ...]:
    return star_demands(job, plan, spec, slots, test_examples, passes=1 + plan.steps_of_own / plan.nominal_steps, keeps=True)


SYNCHRONOUS = replace(
    personalised.PERSONAL,
    name="ditto",
    title="Ditto: personalised models, regularised towards a shared one",
    source="Li et al. 2021, Algorithm 1",
    plan=Plan,
    ops=(*personalised.PERSONAL.ops, TRAIN, EVALUATE),
    build=build,
    check=check,
    idle=idle,
    demands=demands,
    own=lambda plan: "held",
    summed=TRAIN.name,
    refuses={"learner": "adds a pull towards the shared model to each gradient of a second model, and a Learner does not show its gradients"},
).with_inferred_support()
METHOD = with_asynchronous(SYNCHRONOUS, TRAIN, EVALUATE)


keep_old_names(__name__)
