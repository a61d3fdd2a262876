"""Decentralised SGD without a server (Lian et al. 2017, and Hosseinalipour et al. 2020).

This module checks the settings of a job with the method `gossip`, and builds the state machine of each task.

Every peer has its own model. It trains on its slot, and then averages with its neighbours for a few iterations, which
the settings call `turns`. Neighbours are chosen inside a site, and adjacent sites are linked by one pair of peers
(`graphs.multi_site_graph`). The observer does not take part in training. It records each round's metrics, and now and
then asks one peer for its model to evaluate it. The result is the mean of the peers' last models, weighted by their
examples (`final_model.py`), and the last round's evaluation is that of the result.

**Membership.** A membership is the set of live peer instances together with the dead links between them. If a neighbour
is silent for `stall_s`, a peer broadcasts that to all peers. If the neighbour sent its share (its model for this
iteration) long ago, the link between the two is dead and is left out. Whenever the membership changes, all peers
*sync*. Each announces its next round to the *leader*, the first peer by task id, which broadcasts the result. All
continue from the newest round, and a newcomer takes the model of an older peer. The exchange that was running restarts
from its inputs. Messages of another membership are ignored.

**Weighting.** Together the peers minimise sum_i n_i f_i, where peer i has n_i examples, the loss f_i and the weights
w_i. Its mass is y_i = (n_i + mean of all n) / 2, and x_i = y_i w_i. A round adds n_i (w_i' - w_i) to x_i, where w_i'
are the trained weights. It then mixes w_i <- sum_j W_ij x_j / y_j, where W is the matrix of Metropolis weights for
these masses (`graphs.metropolis_weights`). Since y_i W_ij = y_j W_ji, mixing preserves sum_i x_i and every y_i. A
peer's training therefore does not count for more where its neighbours have more examples. A new membership needs no
fresh start either, because y follows from the announced n_i, and x from the models. On a full graph, one iteration is
federated averaging.

The masses lie between two extremes. A peer moves by n_i / y_i times its training step, which drives the peers apart if
it is above 2. With equal masses that could happen to a peer with many examples, whereas here the factor is always below
2. With y_i = n_i, such a peer would hardly be influenced by its neighbours.

**Trust.** The peers trust each other. A share that is not finite or does not match the model is refused, and its link
is left out. With `aggregation: {rule: clipped, clip: C}`, a neighbour can move a model by only a bounded step in each
iteration. But a hostile peer can end the job (`PeerFailed`), cut links between others, and move the result by giving
the observer any finite model of the right shape.

**Gradient tracking** is K-GT (Liu et al. 2023, "Decentralized gradient tracking with local steps"), with the global
step size eta_s = 1. A peer takes K local steps of size lr along g_i + c_i (its gradient plus a correction), from w_i to
w_i', and sets z_i = (w_i - w_i') / (K lr). The tracked quantity is n_i z_i. With a_i = n_i / y_i it is mixed as a_i
z_i, and c_i += sum_j W_ij a_j z_j / a_i - z_i. The sum of the n_i c_i stays 0, so the peers come to rest only where
sum_i n_i grad f_i = 0. When the membership changes or a peer skips a round, all reset the correction c_i to 0.

**Compression.** The peers exchange encoded changes of *public copies*, the approximations of their models that their
neighbours also hold (CHOCO-Gossip, Koloskova, Stich and Jaggi 2019; see `protocols.tree.share_channel`). The copies
restart in every sync. They start from the initial weights if all peers announce the same digest, and otherwise with one
uncompressed iteration.

**Ops.**

- `init`, `train`, `evaluate`, `evaluate_local`, `accumulate` and `mean` are those of fedavg. Given the param `slot`,
  `init` also reports `examples`.
- `pair` (with n = 1 and gain = a_i), `mix`, `settle`, `sketch` and `spread` are in `protocols.consensus.ops.consensus`.
  The first three prepare the value to exchange, do one iteration, and turn the outcome into weights. The last two make
  a small random projection of a model, and measure from those how far the peers' models differ.
- With tracking, `train` also takes the input `correction` (c_i, or 0 if it is absent) and the param `tracking`, and its
  `weights` include z_i. The op `track` takes `settled`, `trained`, `correction` and the param `gain`. It returns
  `weights` without z, and the new `correction`.
- With compression, `first_reference` makes the initial weights from which the public copies start, and `public_pair`
  and `public_mix` take the place of `pair` and `mix`.
"""

from __future__ import annotations

from collections.abc import Iterator

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.compression.descriptor import COMPRESSION_MODEL_COPIES
from fog_learning.core.costs.large_models import training_copies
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
    SyncResult,
)
from fog_learning.methods.gossip.observer import Observer
from fog_learning.methods.gossip.peer import GossipPeer
from fog_learning.models import ModelSpec
from fog_learning.protocols.consensus.member import ConsensusShare, ConsensusState
from fog_learning.protocols.consensus.settings import Consensus
from fog_learning.protocols.consensus.share_channel import PublicCopies, default_consensus_step
from fog_learning.protocols.evaluator import descriptor as evaluator
from fog_learning.protocols.evaluator.descriptor import Evaluator
from fog_learning.protocols.evaluator.remote import EVALUATOR, RemoteEvaluation
from fog_learning.protocols.rounds.learner_state import LearnerState


def _compression_scheme(job: JobFile) -> Scheme | None:
    if job.compression is None or job.compression.up == "none":
        return None
    return job.compression.up_scheme


def build_public_copies(job: JobFile, plan: Plan, slot: int) -> PublicCopies | None:
    """Return the compression state of a new peer, or None if the job has no compression."""
    if (scheme := _compression_scheme(job)) is None:
        return None
    consensus_step_size = plan.consensus_step or default_consensus_step(scheme)
    assert consensus_step_size is not None
    # Each encoding adds 1 to the seed, so the peers' seeds start far apart.
    return PublicCopies(scheme, consensus_step_size, seed=slot << 32)


def check_compression(job: JobFile, plan: Plan) -> None:
    """Raise ConfigError for keys that conflict with compressed gossip, or that need it."""
    if job.compression is not None:
        if job.compression.up in ("auto", "sign"):
            raise ConfigError(
                f"compression.up: gossip has no root, which {job.compression.up} needs; "
                "name a codec, e.g. {ternary: 0.05}"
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
            "compression.up: stochastic rounding below 4 bits makes the neighbours' copies of a model drift away from "
            "it; set rounding: nearest"
        )
    if plan.consensus_step is None and default_consensus_step(scheme) is None:
        raise ConfigError(
            "method.consensus_step is missing: "
            f"with {scheme.codec} set it to about the fraction of the values that are sent, e.g. 0.05"
        )
    refuse_ineffective_keys(
        plan, "method", ("tracking",), "the corrections need exact exchanges, but this job has compression"
    )
    if job.averaging.rule == "clipped":
        raise ConfigError(
            "aggregation: clipped measures a neighbour's whole model, which compression does not send; "
            "remove one of the two"
        )


def build(job: JobFile, plan: Plan, peer: Peer) -> Machine:
    """Build the state machine for one task of the job."""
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
    """Raise ConfigError if the job has settings that gossip cannot run with."""
    check_decentralised_rule(job, "the peers of gossip")
    if plan.tracking and (job.train.optimizer != "sgd" or job.train.momentum):
        optimiser = job.train.optimizer if job.train.optimizer != "sgd" else f"momentum {job.train.momentum:g}"
        raise ConfigError(
            "method.tracking corrects plain gradient steps: "
            f"expected train.optimizer sgd with momentum 0, got {optimiser}"
        )
    if plan.tracking:
        refuse_ineffective_keys(
            job.train,
            "train",
            ("schedule", "local_epochs", "clip_norm"),
            "method.tracking corrects plain gradient steps of one size and number",
        )
    defaults = Consensus()
    settings = plan.consensus
    if settings.turns == "auto":
        raise ConfigError(
            "method.consensus.turns: gossip has no head that could measure the error and add turns; give a number"
        )
    unsupported_keys = [
        key for key in ("shrink", "max_error", "max_turns") if getattr(settings, key) != getattr(defaults, key)
    ]
    if unsupported_keys:
        raise ConfigError(
            f"method.consensus.{unsupported_keys[0]}: gossip exchanges for a fixed number of turns; "
            "set turns, and remove the key"
        )
    check_compression(job, plan)


def ineffective_keys(job: JobFile, plan: Plan) -> Iterator[IneffectiveKeys]:
    yield from plan.consensus.ineffective_keys()
    yield from ineffective_keys_of_one_step(job, plan.local_steps)
    yield IneffectiveKeys(
        "aggregation", ("strikes",), "gossip drops the link to a peer whose share is refused, and excludes no node"
    )


def variant(job: JobFile) -> Method | None:
    """Return the descriptor that replaces METHOD for this job, if any."""
    return None if job.compression is None else COMPRESSED


def _peer_copies(job: JobFile, spec: ModelSpec) -> float:
    """Return the memory that a peer needs for a large model, in copies of the model."""
    # The earlier weights, its share and the new weights, and two shares of each of two neighbours, which may be a round
    # ahead. Further iterations need the value in float64 and the next share, and tracking doubles all that is sent.
    has_one_iteration = job.method.get("consensus", {}).get("turns", 1) <= 1
    mixing_copies = (7 if has_one_iteration else 10) * (2 if job.method.get("tracking") else 1)
    clipping_copies = 6 if job.averaging.clip else 0  # it compares whole tensors in float64
    compression_copies = 0 if _compression_scheme(job) is None else COMPRESSION_MODEL_COPIES
    return training_copies(job, spec) + mixing_copies + clipping_copies + compression_copies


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
        SyncResult,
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
        "sampling": (
            "has no server that calls some of the nodes, "
            "and its mixing weights keep the mean only if all neighbours take part"
        ),
        "asynchrony": "keeps the mean of the models only because both ends of a link mix the models of the same turn",
    },
).with_inferred_support()
# With compression, a peer holds more copies of the model in memory.
COMPRESSED = METHOD.holding(COMPRESSION_MODEL_COPIES, "peer")
