"""Declares the learning method federated averaging (McMahan et al. 2017): its roles, its messages, and its ops.

There are three variants. Synchronous rounds use `fog_learning.protocols.star`, in which all trainers talk to one
server, and nodes may share some training examples with each other (`fog_learning.protocols.offload.sharing`). A job
with the section `rounds` is asynchronous and uses `fog_learning.protocols.buffered`. A job with secure aggregation uses
`fog_learning.protocols.secure`.
"""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.runtime.machine import Machine, Peer
from fog_learning.compression import descriptor as compression
from fog_learning.core.method import EVALUATION_METRICS, LOSS, Method, Role
from fog_learning.core.round_settings import StarSettings
from fog_learning.features.compression import check_compression
from fog_learning.job.sections import JobFile
from fog_learning.protocols.buffered.descriptor import with_asynchronous_variant
from fog_learning.protocols.evaluator import descriptor as evaluator
from fog_learning.protocols.offload.sharing import descriptor as sharing
from fog_learning.protocols.offload.sharing.keeper import RowKeeper
from fog_learning.protocols.rounds import first_weights
from fog_learning.protocols.secure.descriptor import secure_variant
from fog_learning.protocols.star import descriptor as star
from fog_learning.protocols.star.requirements import requirements
from fog_learning.protocols.star.traffic import traffic
from fog_learning.protocols.star.trainer import Trainer


def build(job: JobFile, plan: StarSettings, peer: Peer) -> Machine:
    """Return the state machine of the task `peer`."""
    if peer.role == sharing.ROLE.name:
        return RowKeeper()
    machine = star.build(job, plan, peer)
    if isinstance(machine, Trainer):
        machine.sharer = sharing.build_sharer(job, peer.slot)
    return machine


def check(job: JobFile, plan: StarSettings) -> None:
    check_compression(job)
    star.check(job, plan)
    sharing.check_sharing(job)


SYNCHRONOUS = Method(
    name="fedavg",
    title="Federated averaging (FedSGD, FedProx, FedOpt)",
    source="McMahan et al. 2017, Algorithm 1",
    plan=StarSettings,
    roles=(
        star.SERVER,
        Role("trainer", Trainer, bound="slot", talks_to=("server", sharing.ROLE.name)),
        sharing.ROLE,
        evaluator.role("server"),
    ),
    # With `first_weights`, the server gets the initial weights from a trainer.
    messages=(*star.MESSAGES, *star.COMPRESSION_MESSAGES, *sharing.MESSAGES, *first_weights.MESSAGES),
    ops=(*star.OPS, *compression.OPS, *sharing.OPS),
    root="server",
    build=build,
    sections=star.SECTIONS,
    rows=("shared",),  # it supports `data.shared`
    headline=(EVALUATION_METRICS, LOSS),
    check=check,
    idle=star.idle,
    preflight=star.preflight,
    shared=star.shared_layers,
    own=star.personalised_model_kind,  # whether each node ends with a personalised model
    # Personalised models stay on their nodes, because `method.layers` promises that only the named layers leave them.
    own_to="nodes",
    demands=requirements,
    traffic=traffic,
    summed="train",  # the server needs only the mean of this op's outputs, so a simulated radio may add them up
).with_inferred_support()
SECURE = secure_variant(SYNCHRONOUS)
UNMASKED = with_asynchronous_variant(SYNCHRONOUS)  # without secure aggregation, which masks the updates
METHOD = replace(UNMASKED, variant=lambda job: SECURE if job.privacy.secure else UNMASKED.variant(job))
