"""Give a federated averaging method an asynchronous variant (FedBuff, Nguyen et al. 2022).

A method's descriptor (`Method`) lists its roles, their messages and their ops. This module derives the asynchronous
descriptor from that of a star method, which has one server and synchronous rounds.

An asynchronous round closes as soon as any nodes have sent `rounds.buffer` updates. The server *calls* each trainer for
one *local round* at a time, by sending its newest model. The trainer answers with the change that its training made. A
round takes the first updates in the buffer, and adds server_lr · Σ n (1 + s)^-½ change / Σ n to the model. Here n is an
update's number of examples, and s is the number of rounds that have closed since its *base*, the model that it began
from. The trainers of these updates are called again only after the round's checkpoint, so a round never holds two
updates from one slot.

An update is identified by its slot and local round. It counts if that local round is open and its base is one that the
server sent for it. Its arrival ends the local round, whether it is counted or refused. If either side restarts, the
server repeats the call.

With `participation`, only a limited number of trainers are called at a time, and a vacancy goes to an idle one
(`sampling.py`). Federated evaluation has separate calls, for which no round waits (`evaluation.py`). A server optimiser
or a custom strategy treats the result of `advance` as the round's mean, and computes the next model from it
(`strategies/commands.py`).

| op         | inputs               | params                                       | outputs         | metrics       |
|------------|----------------------|----------------------------------------------|-----------------|---------------|
| difference | trained, base        |                                              | change          |               |
| advance    | weights, add0, add1… | rule, byzantine, clip, updates, n0, factor0… | weights, add0?… | bytes, median |

In the table, `?` marks what is optional. `advance` applies the changes add0, add1… to the weights. Change i has the
params n{i}, its number of examples, and factor{i}, which is server_lr · (1 + s)^-½. `rule`, `byzantine` and `clip`
configure the aggregation. The single models are output as add0… only for a custom strategy.

The other ops are those of `../star/descriptor.py`, and `train` gets the local round as its round. A trainer runs the
same `TrainerOps` as in the method's synchronous form, so a personalised state develops on its node from one local round
to the next. With compression, `code_update` replaces `difference`, and `expand_update` replaces `vet`, the op that
validates an update (`fog_learning.compression.channel`).
"""

from __future__ import annotations

from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.runtime.machine import Machine, Peer
from fog_learning.compression import descriptor as compression
from fog_learning.core.method import Method, Role, round_log_of
from fog_learning.core.op import Op
from fog_learning.core.op_table import ops_named
from fog_learning.core.round_settings import OptimizerSettings, StarSettings
from fog_learning.features.asynchrony import check_asynchronous_star
from fog_learning.job.sections import JobFile
from fog_learning.protocols.buffered import costs
from fog_learning.protocols.buffered.channel import CompressedBufferServerChannel, CompressedBufferTrainerChannel
from fog_learning.protocols.buffered.evaluation import ServerEvaluations, TrainerEvaluations
from fog_learning.protocols.buffered.messages import (
    SERVER,
    CodedLocalRoundCall,
    EvaluationAnswer,
    EvaluationCall,
    FullModelRequest,
    LocalRoundCall,
    LocalRoundFailed,
    LocalRoundUpdate,
)
from fog_learning.protocols.buffered.sampling import ConcurrencySampler
from fog_learning.protocols.buffered.server import BufferServer
from fog_learning.protocols.buffered.trainer import BufferTrainer
from fog_learning.protocols.evaluator import descriptor as evaluator
from fog_learning.protocols.evaluator.descriptor import Evaluator
from fog_learning.protocols.evaluator.remote import EVALUATOR, RemoteEvaluation
from fog_learning.protocols.rounds import first_weights
from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.rounds.strikes import StrikeCounter
from fog_learning.protocols.star.trainer import FEDAVG_OPS, MAX_UNDO_ROUNDS, Trainer
from fog_learning.strategies.commands import ServerStrategy


def with_asynchronous_variant(method: Method, *ops: Op) -> Method:
    """Return a star method's descriptor, extended to run asynchronously for jobs with the section `rounds`.

    `ops` are the ops that the method needs beyond those of the star.
    """
    variant = asynchronous_variant(method, *ops_named("evaluate_adapted"), *ops)
    return replace(method, variant=lambda job: None if job.rounds is None else variant)


def asynchronous_variant(method: Method, *ops: Op) -> Method:
    """Return the descriptor that a star method uses for jobs with the section `rounds`."""
    return replace(
        method,
        source="Nguyen et al. 2022, Algorithm 1",
        roles=(
            Role(SERVER, BufferServer, bound="free", light=True, stateful=True, talks_to=("trainer", EVALUATOR)),
            Role("trainer", BufferTrainer, bound="slot", talks_to=(SERVER,)),
            evaluator.role(SERVER),
        ),
        messages=(
            LocalRoundCall,
            LocalRoundUpdate,
            LocalRoundFailed,
            CodedLocalRoundCall,
            FullModelRequest,
            *evaluator.MESSAGES,
            *first_weights.MESSAGES,
            EvaluationCall,
            EvaluationAnswer,
        ),
        ops=(
            *ops_named(
                "init", "train", "evaluate", "evaluate_local", "difference", "vet", "advance", "server_opt", "aggregate"
            ),
            *compression.OPS,
            *ops,
        ),
        summed="",  # the server needs each update by itself, so a simulated radio cell cannot sum them in transit
        build=partial(build, method),
        check=partial(check, method),
        demands=partial(costs.requirements, method),
        traffic=costs.traffic,
    )


def build(synchronous: Method, job: JobFile, plan: StarSettings, peer: Peer) -> Machine:
    """Build the state machine for `peer`, one instance of a role.

    A trainer takes its ops from the `synchronous` method's trainer. If only some layers are averaged, their names are
    added to the ops' params (`numbers`).
    """
    if peer.role == EVALUATOR:
        return Evaluator()
    layers = ",".join(plan.layers)
    if peer.role == SERVER:
        return replace(build_server(job, plan, peer), layers=layers or UNSET)
    star_trainer = synchronous.build(job, plan, peer)
    assert isinstance(star_trainer, Trainer)
    base_ops = star_trainer.ops or FEDAVG_OPS
    ops = replace(base_ops, numbers={"layers": layers, **base_ops.numbers}) if layers else star_trainer.ops
    return BufferTrainer(
        peer.slot,
        plan.initial_local_steps,
        plan.prox_mu,
        compressed=CompressedBufferTrainerChannel.from_job(job, peer.slot),
        state=LearnerState(MAX_UNDO_ROUNDS) if star_trainer.keeps_local_state else LearnerState.from_job(job),
        evaluations=TrainerEvaluations.from_job(job, peer.slot, ops),
        ops=ops,
    )


def build_server(job: JobFile, plan: OptimizerSettings, peer: Peer) -> BufferServer:
    """Build the server.

    Its `StrikeCounter` excludes a node after too many refused updates. `compressed` encodes and decodes what it
    exchanges with the trainers. `first_weights` asks a trainer for the initial model if the server cannot build it.
    """
    assert job.rounds is not None
    return BufferServer(
        job.rounds,
        round_log_of(job),
        job.averaging,
        StrikeCounter(job.averaging.strikes),
        job.stragglers.deadline_s,
        RemoteEvaluation.from_job(job, peer),
        compressed=CompressedBufferServerChannel.from_job(job),
        # A user's own training code may report no loss, and differential privacy hides it. UNSET stands for False.
        loss_is_optional=bool(job.learner or job.privacy.dp) or UNSET,
        first_weights=first_weights.FirstWeightsRequest.from_job(job),
        sampler=ConcurrencySampler.from_job(job),
        evaluations=ServerEvaluations.from_job(job),
        strategy=ServerStrategy.for_job(job, plan),
    )


def check(synchronous: Method, job: JobFile, plan: StarSettings) -> None:
    """Raise ConfigError for job keys that asynchronous rounds cannot honour."""
    check_asynchronous_star(job, plan)
    synchronous.check(job, plan)
