"""Per-FedAvg (personalised federated averaging; Fallah et al. 2020, Algorithm 1 and section 5).

This is federated meta-learning: nodes average a model that becomes good after one gradient step on a node's local data.
That step derives a node's personalised model from the shared one, so a trainer stores no model. The protocol is the
*star*, one server with its trainers (`fog_learning.protocols.star`).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Literal

from msgspec.structs import replace

from fog_common.runtime.machine import Machine, OpParams, Peer
from fog_learning.core.costs.demands import Requirements
from fog_learning.core.op import steps_from_params
from fog_learning.core.op_table import OPS, ops_named
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.ineffective_keys import IneffectiveKeys, refuse_ineffective_keys
from fog_learning.job.sections import JobFile, Positive
from fog_learning.models import ModelSpec
from fog_learning.protocols.buffered.descriptor import with_asynchronous_variant
from fog_learning.protocols.star import descriptor as star
from fog_learning.protocols.star import personalised
from fog_learning.protocols.star.requirements import requirements as star_requirements
from fog_learning.protocols.star.trainer import TrainerOps

GRADIENTS_PER_STEP: Final = {"first_order": 2, "hessian_free": 4}
"""The number of gradients that one training step computes, for each value of `form`."""


class Plan(StarSettings, kw_only=True):
    """The settings of Per-FedAvg. The outer learning rate (beta in the paper) is the job's `train.lr`."""

    adapt_lr: Positive = 0.05
    """The learning rate of the one step with which a node adapts the model (alpha in the paper). The paper's beta is
    `train.lr`.
    """
    form: Literal["first_order", "hessian_free"] = "first_order"
    """How the meta-gradient is approximated. `first_order` ignores the Hessian. `hessian_free` estimates the
    Hessian-vector product from the difference of two gradients.
    """
    delta: Positive = 0.1
    """For `hessian_free`, the two gradients are taken at the weights plus and minus `delta` times the gradient. With
    ReLUs, a small value makes their difference erratic.
    """


TRAIN_OP: Final = replace(
    OPS["train"],
    name="train_meta",
    function="fog_learning.methods.per_fedavg.ops:train_meta",
    trial="",  # no dry run before the job starts
    # A forward and a backward pass together cost about three forward passes.
    flops=lambda workload, params: (
        3.0 * workload.batch * steps_from_params(params) * GRADIENTS_PER_STEP[str(params["form"])]
    ),
)


def build(job: JobFile, plan: Plan, peer: Peer) -> Machine:
    """Return the protocol's state machine for the server or trainer `peer`.

    A trainer gets the ops with which it trains, evaluates, and derives its personalised model.
    """
    params: OpParams = {"adapt_steps": 1, "adapt_lr": plan.adapt_lr, "form": plan.form, "delta": plan.delta}
    return star.build(job, plan, peer, TrainerOps(TRAIN_OP.name, "evaluate_adapted", params, derive="adapt"))


def check(job: JobFile, plan: Plan) -> None:
    # `layers` would average only some layers, and leave the others to each node.
    refuse_ineffective_keys(plan, "method", ("layers",), "a node adapts the whole model in this method")
    if plan.form == "first_order":
        refuse_ineffective_keys(plan, "method", ("delta",), "only form: hessian_free reads it")
    personalised.check(job, plan)


def ineffective_keys(job: JobFile, plan: Plan) -> Iterator[IneffectiveKeys]:
    """Yield the keys of the job file that have no effect in this job, which the star calls `idle`."""
    yield from star.idle(job, plan)
    if plan.form == "first_order":
        yield IneffectiveKeys("method", ("delta",), "only form: hessian_free reads it")


def requirements(job: JobFile, plan: Plan, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Requirements, ...]:
    """Return the resources that the job needs, where `slots` is the number of nodes with data."""
    return star_requirements(job, plan, spec, slots, test_examples, passes=GRADIENTS_PER_STEP[plan.form])


SYNCHRONOUS = replace(
    personalised.PERSONALISED_STAR,
    name="per_fedavg",
    title="Per-FedAvg: a shared model that each node adapts in one step",
    source="Fallah et al. 2020, Algorithm 1",
    plan=Plan,
    ops=(*personalised.PERSONALISED_STAR.ops, TRAIN_OP, *ops_named("adapt")),
    build=build,
    check=check,
    idle=ineffective_keys,
    demands=requirements,
    own=lambda plan: "derived",  # the personalised models are derived from the shared one
    summed=TRAIN_OP.name,  # the server needs only the weighted mean of this op's outputs
    refuses={
        "learner": (
            "takes each gradient at weights that another gradient has moved, and a Learner does not show its gradients"
        )
    },
).with_inferred_support()
METHOD = with_asynchronous_variant(SYNCHRONOUS, TRAIN_OP, *ops_named("adapt"))
