"""Decentralised SGD without a server (Lian et al. 2017; Hosseinalipour et al. 2020, fully decentralised learning).

Every peer trains on its own data, then averages with its neighbours for a few turns; each peer has a model of its own.
Neighbours are chosen inside a site; neighbouring sites are linked by one pair of peers each (`protocols.tree.graphs.over_sites`).
The observer does not take part: it keeps the history, and asks one peer for its model now and then to evaluate it. The result is the mean of the
peers' last models, weighted by their examples (`final_model.py`), and the last round's evaluation is that of the result.

A **crew** is the set of live peers (with their incarnations) and of dead links. If a neighbour is silent for `stall_s`, a peer asks for it
through all peers; if the neighbour sent its share long ago, the link between the two is dead and is left out. Whenever the crew changes, all
peers meet: each announces its next round, all go on from the newest round, a newcomer takes the model of an older peer, and the exchange
that was running begins again from its inputs. Messages of another crew do not count.

All peers together minimise sum_i n_i f_i, n_i being the examples of peer i. Its mass is y_i = (n_i + mean of all n) / 2, and x_i = y_i w_i.
A round adds n_i (w_i' - w_i) to x_i, w_i' being the trained weights, and mixes: w_i <- sum_j W_ij x_j / y_j, with the weights of
`protocols.tree.graphs.metropolis` for these masses. As y_i W_ij = y_j W_ji, mixing keeps sum_i x_i and every y_i: no peer's training counts for more
where its neighbours have more examples, and a new crew needs no new start, since y follows from the n_i of its peers (`SyncAnnouncement`) and x from their
models. On a full graph a turn is federated averaging. The masses lie between two extremes: with the same y_i for all, a peer with many examples
moves by n_i / y_i times its training, which drives the peers apart where that is above 2 (here it is always below); with y_i = n_i it would
hardly listen to its neighbours.

The peers trust each other. A share that is not finite or does not fit the model is refused, and its link is left out; with `aggregation: {rule:
clipped, clip: C}` a neighbour moves a model by a bounded step in each turn. But a hostile peer can end the job (`PeerFailed`), cut links between
others, and move the result by giving the observer any finite model of the right shape as its own.

tracking (Liu et al. 2023, "Decentralized gradient tracking with local steps", K-GT with eta_s = 1): K local steps of lr on g_i + c_i from w_i
to w_i', z_i = (w_i - w_i') / (K lr). The tracked quantity is n_i z_i: with a_i = n_i / y_i it is mixed as a_i z_i, and
c_i += sum_j W_ij a_j z_j / a_i - z_i. The sum of the n_i c_i stays 0, so that the peers rest only where sum_i n_i grad f_i = 0; when the crew
changes, or a peer skips a round, all begin again with c_i = 0.

compression: the peers exchange coded changes of public copies of their models (CHOCO-Gossip, `protocols.tree.share_channel`). The copies begin again in
every meeting: at the first weights if all peers name the same digest, otherwise with one uncompressed turn.

Ops: `init`, `train`, `evaluate`, `evaluate_local`, `accumulate`, `mean` as in fedavg;
`init` with the number `slot` gives `examples`, too; `pair` (with n = 1 and gain = a_i), `mix`, `settle`,
`sketch` as in consensus_member.py; `spread` as in consensus_head.py.
tracking: `train` takes `correction` (c_i; absent: 0) and the number `tracking`, its `weights`
hold z_i, too; `track` takes settled, trained and correction, and the number gain, and gives weights (without z) and correction.
"""

from __future__ import annotations

from collections.abc import Iterator

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.compression.descriptor import COMPRESSION_MODEL_COPIES
from fog_learning.core.costs.large_models import MIXING_COPIES, training_copies
from fog_learning.core.method import EVALUATION_METRICS, LOSS, Method, Role, round_log_of
from fog_learning.core.op_table import ops_named
from fog_learning.features.aggregation import check_decentralised_rule
from fog_learning.features.train_options import ineffective_keys_of_one_step
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.ineffective_keys import IneffectiveKeys, refuse_ineffective_keys
from fog_learning.job.sections import JobFile
from fog_learning.methods.gossip.final_model import MAX_MODELS_IN_FLIGHT
from fog_learning.methods.gossip.messages import (
    ContactReport,
    ModelReply,
    ModelRequest,
    NewcomerModel,
    PeerFailed,
    Plan,
    RoundReport,
    SilentNeighbours,
    SyncAnnouncement,
)
from fog_learning.methods.gossip.observer import Observer
from fog_learning.methods.gossip.peer import GossipPeer
from fog_learning.models import ModelSpec
from fog_learning.protocols.evaluator import descriptor as evaluator
from fog_learning.protocols.evaluator.descriptor import Evaluator
from fog_learning.protocols.evaluator.remote import EVALUATOR, RemoteEvaluation
from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.tree.consensus_member import ConsensusShare, ConsensusState
from fog_learning.protocols.tree.messages import Consensus
from fog_learning.protocols.tree.share_channel import PublicCopies, default_consensus_step


def _compression_scheme(job: JobFile) -> Scheme | None:
    return None if job.compression is None or job.compression.up == "none" else job.compression.up_scheme


def build_public_copies(job: JobFile, plan: Plan, slot: int) -> PublicCopies | None:
    """Those of a new peer; None without compression."""
    if (scheme := _compression_scheme(job)) is None:
        return None
    step = plan.consensus_step or default_consensus_step(scheme)
    assert step is not None
    return PublicCopies(scheme, step, seed=slot << 32)


def check_compression(job: JobFile, plan: Plan) -> None:
    """ConfigError for keys that do not work with public copies, or only with them."""
    if job.compression is not None:
        if job.compression.up in ("auto", "sign"):
            raise ConfigError(
                f"compression.up: gossip has no root, which {job.compression.up} needs; name a codec, e.g. {{ternary: 0.05}}"
            )
        refuse_ineffective_keys(
            job.compression,
            "compression",
            ("down", "step"),
            "the peers of gossip use `up` for everything that they exchange",
        )
        refuse_ineffective_keys(job.compression, "compression", ("feedback",), "gossip always uses error feedback")
    if (scheme := _compression_scheme(job)) is None:
        refuse_ineffective_keys(plan, "method", ("consensus_step",), "only compressed exchanges use it")
        return
    if scheme.codec == "tcs":
        raise ConfigError(
            "compression.up: tcs needs a change that all nodes know, and gossip has none; use {ternary: FRACTION}"
        )
    if scheme.stochastic and scheme.amount < 4:
        raise ConfigError(
            "compression.up: stochastic rounding below 4 bits makes the neighbours' copies of a model drift away from it; set rounding: nearest"
        )
    if plan.consensus_step is None and default_consensus_step(scheme) is None:
        raise ConfigError(
            f"method.consensus_step is missing: with {scheme.codec} set it to about the fraction of the values that are sent, e.g. 0.05"
        )
    refuse_ineffective_keys(
        plan, "method", ("tracking",), "the corrections need exact exchanges, but this job has compression"
    )
    if job.averaging.rule == "clipped":
        raise ConfigError(
            "aggregation: clipped measures a neighbour's whole model, which compression does not send; remove one of the two"
        )


def build(job: JobFile, plan: Plan, peer: Peer) -> Machine:
    if peer.role == EVALUATOR:
        return Evaluator()
    if peer.role == "observer":
        return Observer(
            round_log=round_log_of(job),
            seed=job.seed,
            remote_evaluation=RemoteEvaluation.from_job(job, peer),
            wait_s=plan.wait_s,
        )
    consensus = ConsensusState(clip=job.averaging.clip or 0.0, public_copies=build_public_copies(job, plan, peer.slot))
    state = LearnerState.from_job(job, rounds=1)  # a peer repeats only the round that it has not finished
    return GossipPeer(
        plan=plan,
        task_id=peer.task,
        slot=peer.slot,
        seed=job.seed,
        rounds=job.train.rounds,
        consensus=consensus,
        learner_state=state,
    )


def check(job: JobFile, plan: Plan) -> None:
    check_decentralised_rule(job, "the peers of gossip")
    if plan.tracking and (job.train.optimizer != "sgd" or job.train.momentum):
        optimiser = job.train.optimizer if job.train.optimizer != "sgd" else f"momentum {job.train.momentum:g}"
        raise ConfigError(
            f"method.tracking corrects plain gradient steps: expected train.optimizer sgd with momentum 0, got {optimiser}"
        )
    if plan.tracking:
        refuse_ineffective_keys(
            job.train,
            "train",
            ("schedule", "local_epochs", "clip_norm"),
            "method.tracking corrects plain gradient steps of one size and number",
        )
    defaults, settings = Consensus(), plan.consensus
    if settings.turns == "auto":
        raise ConfigError(
            "method.consensus.turns: gossip has no head that could measure the error and add turns; give a number"
        )
    if unused := [
        key for key in ("shrink", "max_error", "max_turns") if getattr(settings, key) != getattr(defaults, key)
    ]:
        raise ConfigError(
            f"method.consensus.{unused[0]}: gossip exchanges for a fixed number of turns; set turns, and remove the key"
        )
    check_compression(job, plan)


def ineffective_keys(job: JobFile, plan: Plan) -> Iterator[IneffectiveKeys]:
    yield from plan.consensus.ineffective_keys()
    yield from ineffective_keys_of_one_step(job, plan.local_steps)
    yield IneffectiveKeys(
        "aggregation", ("strikes",), "gossip drops the link to a peer whose share is refused, and excludes no node"
    )


def variant(job: JobFile) -> Method | None:
    return None if job.compression is None else COMPRESSED


def _peer_copies(job: JobFile, spec: ModelSpec) -> float:
    return training_copies(job, spec) + MIXING_COPIES + 4  # and the shares of neighbours that are a round ahead


METHOD = Method(
    name="gossip",
    title="Decentralised SGD: neighbours average their models, without a server",
    source="Lian et al. 2017, Algorithm 1; tracking: Liu et al. 2023, Algorithm 1",
    plan=Plan,
    roles=(
        Role(
            "observer",
            Observer,
            bound="free",
            light=True,
            stateful=True,
            copies=MAX_MODELS_IN_FLIGHT + 3,
            talks_to=("peer", EVALUATOR),
            casts_to=("peer",),
        ),
        Role(
            "peer",
            GossipPeer,
            bound="slot",
            heritable=True,
            copies=6,
            large_copies=_peer_copies,
            talks_to=("peer", "observer"),
            casts_to=("peer",),
        ),
        evaluator.role("observer"),
    ),
    messages=(
        SyncAnnouncement,
        ContactReport,
        SilentNeighbours,
        NewcomerModel,
        ConsensusShare,
        RoundReport,
        PeerFailed,
        ModelRequest,
        ModelReply,
        *evaluator.MESSAGES,
    ),
    ops=(
        *ops_named("init", "train", "track", "evaluate", "evaluate_local", "accumulate", "mean"),
        *ops_named("pair", "mix", "settle", "sketch", "spread", "first_reference", "public_pair", "public_mix"),
    ),
    root="observer",
    build=build,
    sections=("data", "train", "aggregation", "evaluation", "compression"),
    headline=(EVALUATION_METRICS, LOSS),
    check=check,
    idle=ineffective_keys,
    variant=variant,
    refuses={
        **dict.fromkeys(
            ("server_optimizer", "strategy"),
            "has no server and no common model, but only weighted means among neighbours",
        ),
        "sampling": "has no server that calls some of the nodes, and its mixing weights keep the mean only if all neighbours take part",
        "asynchrony": "keeps the mean of the models only because both ends of a link mix the models of the same turn",
    },
).with_inferred_support()
COMPRESSED = METHOD.holding(COMPRESSION_MODEL_COPIES, "peer")
