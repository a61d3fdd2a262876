"""Per-FedAvg (Fallah et al. 2020, Algorithm 1 and section 5): nodes average a model that is good after one step on a node's own rows.

The protocol is that of `fog_learning.protocols.star`. A node's model is made of the shared one by that step, so a trainer keeps nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Literal

from msgspec.structs import replace

from fog_common.runtime.machine import Machine, OpNumbers, Peer
from fog_learning.core.costs.demands import Demands
from fog_learning.core.op import counted_steps
from fog_learning.core.op_table import OPS, rows
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.ineffective_keys import Idle, refuse_idle
from fog_learning.job.sections import JobFile, Positive
from fog_learning.models import ModelSpec
from fog_learning.protocols.buffered.descriptor import with_asynchronous
from fog_learning.protocols.star import descriptor as star
from fog_learning.protocols.star import personalised
from fog_learning.protocols.star.demands import demands as star_demands
from fog_learning.protocols.star.trainer import TrainerOps

GRADIENTS: Final = {"first_order": 2, "hessian_free": 4}
"""Of one step, by form."""


class Plan(StarSettings, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """`train.lr` is the paper's beta."""

    adapt_lr: Positive = 0.05
    """The learning rate of the one step with which a node adapts the model (alpha in the paper). The paper's beta is `train.lr`."""
    form: Literal["first_order", "hessian_free"] = "first_order"
    """How the meta-gradient is approximated. `first_order` ignores the Hessian. `hessian_free` estimates the Hessian-vector product from the
    difference of two gradients."""
    delta: Positive = 0.1
    """For `hessian_free`, the two gradients are taken at the weights plus and minus `delta` times the gradient. With ReLUs, a small value makes their
    difference erratic."""


TRAIN: Final = replace(
    OPS["train"],
    name="train_meta",
    function="fog_learning.methods.per_fedavg.ops:train_meta",
    trial="",
    flops=lambda work, numbers: 3.0 * work.batch * counted_steps(numbers) * GRADIENTS[str(numbers["form"])],
)


def build(job: JobFile, plan: Plan, peer: Peer) -> Machine:
    numbers: OpNumbers = {"adapt_steps": 1, "adapt_lr": plan.adapt_lr, "form": plan.form, "delta": plan.delta}
    return star.build(job, plan, peer, TrainerOps(TRAIN.name, "evaluate_adapted", numbers, derive="adapt"))


def check(job: JobFile, plan: Plan) -> None:
    refuse_idle(plan, "method", ("layers",), "a node adapts the whole model in this method")
    if plan.form == "first_order":
        refuse_idle(plan, "method", ("delta",), "only form: hessian_free reads it")
    personalised.check(job, plan)


def idle(job: JobFile, plan: Plan) -> Iterator[Idle]:
    yield from star.idle(job, plan)
    if plan.form == "first_order":
        yield Idle("method", ("delta",), "only form: hessian_free reads it")


def demands(job: JobFile, plan: Plan, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Demands, ...]:
    return star_demands(job, plan, spec, slots, test_examples, passes=GRADIENTS[plan.form])


SYNCHRONOUS = replace(
    personalised.PERSONAL,
    name="per_fedavg",
    title="Per-FedAvg: a shared model that each node adapts in one step",
    source="Fallah et al. 2020, Algorithm 1",
    plan=Plan,
    ops=(*personalised.PERSONAL.ops, TRAIN, *rows("adapt")),
    build=build,
    check=check,
    idle=idle,
    demands=demands,
    own=lambda plan: "derived",
    summed=TRAIN.name,
    refuses={"learner": "takes each gradient at weights that another gradient has moved, and a Learner does not show its gradients"},
).with_inferred_support()
METHOD = with_asynchronous(SYNCHRONOUS, TRAIN, *rows("adapt"))
