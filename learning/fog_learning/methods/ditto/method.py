"""Declares the learning method Ditto (Li et al. 2021, Algorithm 1): federated averaging, plus a personalised model on
each node.

Each node trains its personalised model with a pull towards the shared one. Only the trainers' two ops are replaced.
These have the inputs and outputs of the standard `train` and `evaluate_local`, and also `own`, which is the node's full
personalised model. A Learner is not supported.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from fog_common.runtime.machine import Machine, OpParams, Peer
from fog_learning.core.costs.demands import Requirements
from fog_learning.core.op import Arguments
from fog_learning.core.op_table import OPS
from fog_learning.core.round_settings import StarSettings
from fog_learning.features.train_options import ineffective_keys_of_one_step
from fog_learning.job.ineffective_keys import IneffectiveKeys, refuse_ineffective_keys
from fog_learning.job.sections import Count, JobFile, NonNegative
from fog_learning.models import ModelSpec
from fog_learning.protocols.buffered.descriptor import with_asynchronous_variant
from fog_learning.protocols.star import descriptor as star
from fog_learning.protocols.star import personalised
from fog_learning.protocols.star.requirements import requirements as star_requirements
from fog_learning.protocols.star.trainer import TrainerOps


class Plan(StarSettings, kw_only=True):
    """The keys of the job file's `method` section for Ditto."""

    pull: NonNegative = 0.1
    """How strongly a node's personalised model is pulled towards the shared one (lambda in the paper). Its loss
    includes `pull / 2` times their squared distance. With 0, each node learns alone, and with a large value all nodes
    end up with the shared model.
    """
    own_steps: Count | None = None
    """The number of optimiser steps on the personalised model in each round. If it is left out, it is `local_steps`."""

    @property
    def personalised_steps(self) -> int:
        """`own_steps`, or else the shared model's `local_steps` (with `auto`, those of the first round)."""
        return self.own_steps or self.initial_local_steps


def _total_steps(params: Arguments) -> float:
    return float(params["steps"]) + float(params["own_steps"])


TRAIN_OP: Final = replace(
    OPS["train"],
    name="train_both",
    function="fog_learning.methods.ditto.ops:train_both",
    trial="",  # no dry run before the job starts
    # A training step costs about three forward passes of a batch.
    flops=lambda workload, params: 3.0 * workload.batch * _total_steps(params),
    steps=_total_steps,
)
EVALUATE_OP: Final = replace(
    OPS["evaluate_local"], name="evaluate_own", function="fog_learning.methods.ditto.ops:evaluate_own"
)


def build(job: JobFile, plan: Plan, peer: Peer) -> Machine:
    """Return the protocol logic of the server or of a trainer, whichever `peer` is. Trainers keep `own` as state."""
    params: OpParams = {"pull": plan.pull, "own_steps": plan.personalised_steps}
    return star.build(job, plan, peer, TrainerOps(TRAIN_OP.name, EVALUATE_OP.name, params, keeps=True))


def check(job: JobFile, plan: Plan) -> None:
    refuse_ineffective_keys(plan, "method", ("layers",), "each node has a whole personalised model in this method")
    personalised.check(job, plan)


def ineffective_keys(job: JobFile, plan: Plan) -> Iterator[IneffectiveKeys]:
    """Yield the keys of the job file that would have no effect, so that the user can be warned."""
    yield from plan.idle_optimizer_keys()  # those that the chosen server optimiser does not read
    if plan.personalised_steps == 1:  # momentum has no effect only if both models take a single step per round
        yield from ineffective_keys_of_one_step(job, plan.initial_local_steps)


def requirements(job: JobFile, plan: Plan, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Requirements, ...]:
    """Estimate the resources that the job needs with `slots` nodes that hold data, counting both models."""
    return star_requirements(
        job, plan, spec, slots, test_examples, passes=1 + plan.personalised_steps / plan.initial_local_steps, keeps=True
    )


SYNCHRONOUS = replace(
    personalised.PERSONALISED_STAR,
    name="ditto",
    title="Ditto: personalised models, regularised towards a shared one",
    source="Li et al. 2021, Algorithm 1",
    plan=Plan,
    ops=(*personalised.PERSONALISED_STAR.ops, TRAIN_OP, EVALUATE_OP),
    build=build,
    check=check,
    idle=ineffective_keys,
    demands=requirements,
    own=lambda plan: "held",  # each trainer already has its personalised model when the job ends
    summed=TRAIN_OP.name,  # the op whose updates the server only needs the mean of
    refuses={
        "learner": (
            "adds a pull towards the shared model to each gradient of a second model, "
            "and a Learner does not show its gradients"
        )
    },
).with_inferred_support()
METHOD = with_asynchronous_variant(SYNCHRONOUS, TRAIN_OP, EVALUATE_OP)
