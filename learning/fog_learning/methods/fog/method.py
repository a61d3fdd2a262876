"""Fog learning (Hosseinalipour et al. 2020), which aggregates at every layer of a tree of clusters.

This module checks the settings of a job with the method `fog`, and builds the state machine of each task.

Each task names its parent in `Peer.parent`, and trainers without one belong to the server, the root of the tree. An
inner node (role `aggregator`) is the *head* of the cluster of its children, and a *member* of its parent's cluster. A
head opens a round by sending each member a *call*, which carries the weights to train from. In `vertical` mode, all
members send their updates to the head. In `d2d` (device-to-device) mode, they average among themselves and one model
goes up. `auto` chooses by cost and reports the reason. Every aggregate carries its example count and its slots, and a
parent merges only disjoint sets of slots. With `mode: vertical`, the result equals that of flat federated averaging, up
to rounding.

The ops `init`, `train` and `evaluate` are those of fedavg. In addition, the param `without` names the blocks (groups of
the model's layers) that `train` leaves out of its update, and `evaluate` takes those blocks from its input `own`. In
`protocols/tree`, `head.py` and `consensus_head.py` list a head's ops, and `consensus/member.py` a member's.

Three settings reduce the traffic:

- `clusters` is the fraction of a parent's clusters that take part in a round.
- `period` is the number of sub-rounds that an inner node runs with its children for each update that it sends up. It
  can be set for all layers or for each.
- `deep` names blocks that are averaged only every `deep_every` rounds of the root. In between they stay on the
  trainers, and neither calls nor updates carry them. The root and the heads keep the newest full model, both for
  members that lack those blocks and so that a model can be evaluated or handed out at any time.

With `evaluation.where: federated`, a call may ask the trainers to run `evaluate_local` on its weights first. Each head
adds up the results that come with the updates (`protocols/tree/evaluation.py`). After the last round, an extra round
calls all trainers and only evaluates.

A server optimiser, or the job's `strategy`, runs only at the root, on the mean of the entire tree.

With `participation`, the root samples from all trainers. Each head calls only the members that hold a chosen slot, or
have one below them.

With `compression`, the clusters that `compressed` names are vertical, and their links carry encoded changes (ADR 41).
Heads forward the root's changes unaltered, and encode their cluster's mean with their own error feedback. With `up:
auto`, the root chooses a codec for each of its members, and all links below that member use it. The ops are those of
`fog_learning.compression.descriptor`. A *channel* is the object that does this encoding, or the masking of secure
aggregation, for one end of a link.

With `movement`, trainers pass examples to neighbours that process them more cheaply (Tu et al. 2020; `theorem3` is that
paper's greedy rule), and a `planner` task decides the moves. With `data.shared`, a `keeper` task stores the examples
that nodes share.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from functools import partial
from typing import Literal

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.compression import descriptor as compression
from fog_learning.compression.auto.chooser import SchemeChooser
from fog_learning.compression.channel import CompressedClientChannel, CompressedServerChannel
from fog_learning.core.costs.large_models import MIXING_COPIES, averaging_copies, training_copies
from fog_learning.core.evaluation.job_metrics import JobMetrics
from fog_learning.core.method import EVALUATION_METRICS, LOSS, Method, ModelFacts, Role, round_log_of
from fog_learning.core.op_table import ops_named
from fog_learning.features.aggregation import check_decentralised_rule
from fog_learning.features.compression import check_compression
from fog_learning.features.strategy import check_server_step
from fog_learning.features.train_options import ineffective_keys_of_one_step
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.ineffective_keys import IneffectiveKeys, refuse_ineffective_keys
from fog_learning.job.privacy import MIN_GROUP_SIZE
from fog_learning.job.sections import JobFile
from fog_learning.methods.fog.aggregator import Aggregator
from fog_learning.methods.fog.aggregator_channel import HeadResidual
from fog_learning.methods.fog.asynchronous.descriptor import asynchronous_variant
from fog_learning.methods.fog.plan import BlockSchedule, Plan
from fog_learning.methods.fog.root import Root
from fog_learning.methods.fog.root_channel import SenderTable
from fog_learning.methods.fog.trainer import LeafTrainer
from fog_learning.models import MODELS, ModelSpec, placeholder_spec
from fog_learning.protocols.consensus.member import ConsensusState
from fog_learning.protocols.consensus.settings import Consensus
from fog_learning.protocols.evaluator import descriptor as evaluator
from fog_learning.protocols.evaluator.descriptor import Evaluator
from fog_learning.protocols.evaluator.remote import EVALUATOR, RemoteEvaluation
from fog_learning.protocols.offload.movement import descriptor as movement
from fog_learning.protocols.offload.movement.descriptor import check_movement, example_limit
from fog_learning.protocols.offload.movement.lost_rows import LostTrainers
from fog_learning.protocols.offload.movement.planner import FlowPlanner
from fog_learning.protocols.offload.sharing import descriptor as sharing
from fog_learning.protocols.offload.sharing.keeper import RowKeeper
from fog_learning.protocols.rounds import first_weights
from fog_learning.protocols.rounds.contributions import ContributionEstimator
from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.rounds.local_steps import StepChooser
from fog_learning.protocols.rounds.quorum_and_deadline import RoundClosingPolicy
from fog_learning.protocols.rounds.sampling import ClientSampler
from fog_learning.protocols.rounds.strikes import StrikeCounter
from fog_learning.protocols.secure.channel import SecureClientChannel, SecureServerChannel
from fog_learning.protocols.secure.descriptor import secure_variant
from fog_learning.protocols.tree.compressed import CompressedHeadChannel, CompressedMemberChannel
from fog_learning.protocols.tree.consensus_head import ConsensusLeader
from fog_learning.protocols.tree.head import AwaitedHeads, ClusterHead
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import MESSAGES
from fog_learning.protocols.tree.mode_choice import ModeChooser
from fog_learning.protocols.tree.round_call import CallState
from fog_learning.protocols.tree.subtrees import SubtreeIndex
from fog_learning.protocols.tree.update_intake import UpdateIntake
from fog_learning.strategies.commands import ServerStrategy


def build(job: JobFile, plan: Plan, peer: Peer) -> Machine:
    """Build the state machine for one task of the job."""
    if peer.role == "planner" and plan.movement_settings is not None:
        return plan.movement_settings.build_planner(plan.initial_local_steps)
    if peer.role == sharing.ROLE.name:
        return RowKeeper()
    if peer.role == EVALUATOR:
        return Evaluator()
    block_schedule = BlockSchedule(tuple(plan.deep), plan.deep_every, job.train.rounds)
    builders = {"trainer": _build_trainer, "aggregator": _build_aggregator, "server": _build_root}
    return builders[peer.role](job, plan, block_schedule, peer)


def _build_trainer(job: JobFile, plan: Plan, block_schedule: BlockSchedule, peer: Peer) -> Machine:
    member = _build_member(job, plan, peer)
    client_channel = CompressedClientChannel.from_job(job, peer.slot)
    member.secure_sum = SecureClientChannel.from_job(job, peer.slot)
    row_queue = None
    if plan.movement_settings is not None:
        cluster_rounds = job.train.rounds * plan.period_of_layer(1)
        row_queue = plan.movement_settings.build_row_queue(peer.slot, plan.initial_local_steps, cluster_rounds)
    return LeafTrainer(
        plan=plan,
        block_schedule=block_schedule,
        slot=peer.slot,
        member=member,
        row_queue=row_queue,
        sharer=sharing.build_sharer(job, peer.slot),
        compressed=CompressedMemberChannel(client_channel) if client_channel else UNSET,
        learner_state=LearnerState.from_job(job),
    )


def _build_aggregator(job: JobFile, plan: Plan, block_schedule: BlockSchedule, peer: Peer) -> Machine:
    head = _build_head(job, plan, peer)
    period = plan.period_of_layer(max(1, peer.layer))
    aggregator = Aggregator(
        plan=plan,
        block_schedule=block_schedule,
        task_id=peer.task,
        head=head,
        member=_build_member(job, plan, peer),
        period=period,
    )
    # A head has no slot, so a hash of its task id seeds its codec.
    if client_channel := CompressedClientChannel.from_job(job, zlib.crc32(peer.task.encode())):
        # The `follower` applies the root's encoded changes. It must keep them if this head passes them on to members.
        client_channel.follower.relays_changes = bool(head.intake.compressed)
        # The user's own training code (`learner`) does not run on a head, which therefore cannot build the first model.
        client_channel.first_model_done = job.learner is not UNSET
        aggregator.compressed = CompressedMemberChannel(client_channel)
        aggregator.residual = HeadResidual(job.learner is not UNSET)  # the state of its error feedback
    return aggregator


def _build_root(job: JobFile, plan: Plan, block_schedule: BlockSchedule, peer: Peer) -> Machine:
    head = _build_head(job, plan, peer)
    if job.contributions:  # to compute each node's share of a round's gain, the root must keep the single updates
        head.intake.aggregation = job.root_aggregation
        head.mode_chooser.mode = "vertical"
    if job.participation is not None or job.topology == "auto":
        # A lineage is a tuple that tells newer calls from older ones. This root may repeat a round, with more
        # trainers or over a new tree, so it needs a third number that counts the repeats.
        head.own_lineage = (0, 0, 0)
    return Root(
        plan=plan,
        block_schedule=block_schedule,
        round_log=round_log_of(job),
        task_id=peer.task,
        head=head,
        sampler=ClientSampler.from_job(job),
        remote_evaluation=RemoteEvaluation.from_job(job, peer),
        compressed=CompressedServerChannel.from_job(job, plan.initial_local_steps) or UNSET,
        senders=UNSET if job.compression is None else SenderTable(plan.uncompressed_layers),
        first_weights=first_weights.FirstWeightsRequest.from_job(job),
        strategy=ServerStrategy.for_job(job, plan),
        step_chooser=StepChooser.from_job(job),
        contributions=ContributionEstimator.from_job(job),
    )


def _build_member(job: JobFile, plan: Plan, peer: Peer) -> ClusterMember:
    return ClusterMember(
        job.seed,
        plan.consensus,
        head=peer.parent,
        parent_task=peer.parent,
        consensus=ConsensusState(clip=job.averaging.clip or 0.0),
    )


def _build_head(job: JobFile, plan: Plan, peer: Peer) -> ClusterHead:
    head = ClusterHead(
        task_id=peer.task,
        seed=job.seed,
        call_state=CallState(peer.task, plan.downlink),
        mode_chooser=ModeChooser(_effective_mode(job, plan), plan.costs, plan.objective),
        consensus=ConsensusLeader(peer.task, job.seed, plan.uplink, plan.consensus),
        awaited_heads=AwaitedHeads(plan.absent_s),  # a round waits this long for a lost head to be replaced
        closing_policy=RoundClosingPolicy(job.stragglers),
        intake=UpdateIntake(
            job.averaging,
            StrikeCounter(job.averaging.strikes),  # excludes a node after this many refused updates
            SubtreeIndex(peer.task, has_subclusters=peer.layer != 1),
        ),
        job_metrics=JobMetrics.from_job(job) if job.evaluation.where == "federated" else UNSET,
    )
    if plan.movement_settings is not None:
        head.intake.lost_trainers = LostTrainers()
        head.intake.strikes.example_limit = example_limit(job)
    if job.participation is not None and job.participation.rule.needs_measurements:
        head.intake.observations = {}  # turns on the recording of response times and update norms
    if job.compression is not None and (peer.role == "server" or max(1, peer.layer) > plan.uncompressed_layers):
        chooser = SchemeChooser.from_job(job)
        # A scheme is a codec with its settings. With `up: auto`, members may use any that the root can choose.
        allowed_schemes = chooser.level_schemes if chooser else [job.compression.up_scheme or Scheme()]
        head.intake.compressed = CompressedHeadChannel(
            allowed_schemes, counts_as_link=chooser is not None and chooser.shared_level is not None
        )
        head.mode_chooser.mode = "vertical"
        head.call_state.downlink = "direct"
    if secure_sum := SecureServerChannel.from_job(job):
        head.secure_sum = secure_sum
        head.checkpoint_label = 0  # turns on the tracking of which checkpoint will hold the masked sum
    return head


def _effective_mode(job: JobFile, plan: Plan) -> Literal["vertical", "d2d", "auto"]:
    return "vertical" if plan.mode == "auto" and (job.topology == "auto" or job.fits_from_sums) else plan.mode


def planner_count(job: JobFile, plan: Plan) -> int:
    return 0 if plan.movement_settings is None else plan.movement_settings.planner_count


def check(job: JobFile, plan: Plan) -> None:
    """Raise ConfigError if the job combines settings that fog cannot run together."""
    if job.privacy.secure:
        _check_secure(job, plan)
    sharing.check_sharing(job)
    _check_compression(job, plan)
    check_server_step(job, plan)
    if job.strategy is not UNSET:
        refuse_ineffective_keys(
            plan,
            "method",
            ("deep",),
            "a strategy makes the whole next model of the whole mean, "
            "but most rounds would have no mean of these blocks",
        )
    if plan.movement_settings is not None:
        check_movement(job, plan.movement_settings)
        refuse_ineffective_keys(plan, "method", ("deep", "prox_mu"), "moved examples train the whole model")
    elif job.data.arrive is not None:
        raise ConfigError(
            "data.arrive: this needs method.movement, which decides where the examples are processed; "
            "set it to none, theorem3 or optimal"
        )
    if plan.clusters < 1.0 and job.specified_topology.layers == []:
        raise ConfigError(
            "method.clusters: a star (topology.layers: []) has no clusters to choose from; remove one of the two"
        )
    if job.participation is not None:
        refuse_ineffective_keys(
            plan, "method", ("clusters",), "participation chooses the nodes of a round, and with them its clusters"
        )
        refuse_ineffective_keys(
            plan,
            "method",
            ("movement",),
            "moving examples needs all nodes in every round, but participation chooses only some",
        )
        if job.participation.rule.reweights_updates and (plan.has_subrounds or plan.deep):
            key = "period" if plan.has_subrounds else "deep"
            raise ConfigError(
                f"method.{key}: by: {job.participation.by} scales one update from the root's weights; "
                "remove the key, or choose another rule"
            )
    if plan.has_subrounds:
        refuse_ineffective_keys(
            job.train,
            "train",
            ("schedule",),
            "with method.period a node counts the rounds of its cluster, not those of the job",
        )
    layers = job.specified_topology.layers
    if isinstance(plan.period, list) and layers is not None and len(plan.period) > len(layers):
        raise ConfigError(
            f"method.period names {len(plan.period)} layers of inner nodes, topology.layers {len(layers)}; "
            "remove the last of method.period"
        )
    if plan.deep_every > 1 and not plan.deep:
        raise ConfigError(
            "method.deep_every: name the blocks that are averaged less often in method.deep, or remove the key"
        )
    # Only built-in models are checked here. A user's model is checked on a node, by `preflight`.
    if plan.deep and MODELS.get(str(job.model.get("name"))) is not None:
        _check_deep(job, plan)
    uses_d2d = _effective_mode(job, plan) != "vertical" and (job.compression is None or plan.compressed != "all")
    check_decentralised_rule(
        job, "clusters that average among themselves (method.mode: d2d or auto)" if uses_d2d else None
    )
    if plan.deep and job.averaging.rule == "clipped":
        raise ConfigError(
            "aggregation: clipped measures updates of all blocks, "
            "which method.deep leaves out at times; choose another rule"
        )
    if job.stragglers.late == "accept":
        raise ConfigError(
            "stragglers.late: a cluster's mean holds updates of one round only; set late: "
            "drop, or let slow clusters count later with `rounds: {mode: async}`"
        )


def _check_secure(job: JobFile, plan: Plan) -> None:
    """Raise ConfigError for keys of fog that do not go with secure aggregation."""
    lowest_cluster_size = job.specified_topology.layers[0].size if job.specified_topology.layers else None
    for is_set, key, reason in (
        (
            plan.mode == "d2d",
            "method.mode",
            "with d2d the neighbours see each other's updates; set vertical, or auto for d2d between cluster heads",
        ),
        (
            plan.has_subrounds,
            "method.period",
            "a lost head would repeat its rounds, and two sums of one round reveal an update; remove the key",
        ),
        (plan.deep, "method.deep", "the nodes must begin each round from the same whole model; remove the key"),
        (
            job.participation,
            "participation",
            "sampling nodes leaves too few in each cluster; sample whole clusters with method.clusters",
        ),
        (
            job.compression and not plan.uncompressed_layers,
            "compression",
            "masked updates cannot be compressed; set method.compressed: upper",
        ),
        (
            lowest_cluster_size and lowest_cluster_size < MIN_GROUP_SIZE,
            "topology.layers",
            f"the lowest clusters need at least {MIN_GROUP_SIZE} nodes; raise their size",
        ),
    ):
        if is_set:
            raise ConfigError(f"{key}: this does not go with privacy.secure_aggregation, because {reason}")


def _check_compression(job: JobFile, plan: Plan) -> None:
    """Raise ConfigError for keys that conflict with the `compression` section, or that need it."""
    if (section := job.compression) is None:
        refuse_ineffective_keys(plan, "method", ("compressed",), "this job has no section compression")
        return
    if "sign" in (section.up, section.down):
        key = "up" if section.up == "sign" else "down"
        raise ConfigError(
            f"compression.{key}: a majority of the clusters' votes is not the majority of the nodes; "
            "name a codec, e.g. {ternary: 0.01}"
        )
    check_compression(job)
    refuse_ineffective_keys(plan, "method", ("deep",), "compression encodes the change of the whole model")
    refuse_ineffective_keys(
        plan,
        "method",
        ("movement",),
        "moved examples count in one update only, but compression carries a late update over to the next",
    )
    if plan.mode == "d2d" and plan.compressed == "all":
        raise ConfigError(
            "method.compressed: all leaves no cluster for mode: d2d, whose exchanges are not compressed; "
            "set compressed: upper or root"
        )
    # A single number applies to all layers. Two of them are enough to check: the lowest, and one for all above it.
    periods = [plan.period] * 2 if isinstance(plan.period, int) else plan.period
    conflicting_layers = [
        layer for layer, period in enumerate(periods, 1) if period > 1 and layer > plan.uncompressed_layers
    ]
    if conflicting_layers:
        remedy = "compressed: root"
        if conflicting_layers == [1] or isinstance(plan.period, int):
            remedy = f"compressed: upper with period: [{periods[0]}], or {remedy}"
        raise ConfigError(
            "method.period: compressed links carry changes of the root's model, "
            f"but rounds within a cluster begin from other models; set {remedy}"
        )


def ineffective_keys(job: JobFile, plan: Plan) -> Iterator[IneffectiveKeys]:
    """Yield the keys that have no effect in this job, each with the reason."""
    yield from plan.idle_optimizer_keys()
    is_star = job.specified_topology.layers == []
    if is_star:
        is_key_set = {
            "period": plan.has_subrounds,
            "clusters": plan.clusters < 1.0,
            "compressed": plan.compressed != "all",
            "absent_s": True,
        }
        yield IneffectiveKeys(
            "method",
            tuple(key for key, is_set in is_key_set.items() if is_set),
            "the job's tree is a star, without cluster heads",
            "give it layers (topology.layers)",
        )
    for key_group in _ineffective_cluster_keys(
        replace(plan, mode=_effective_mode(job, plan)),
        all_compressed=job.compression is not None and (is_star or plan.compressed == "all"),
    ):
        if job.topology != "auto":
            yield key_group
        elif key_group.section != "method.costs":  # `topology: auto` uses the costs to choose the tree
            yield replace(key_group, keys=tuple(key for key in key_group.keys if key != "costs"))
    if plan.deep_every == 1:
        yield IneffectiveKeys(
            "method", ("deep",), "these blocks are averaged in every round, like all others", "set deep_every above 1"
        )
    if plan.movement_settings is not None:
        yield from plan.movement_settings.ineffective_keys()
    yield from ineffective_keys_of_one_step(job, plan.initial_local_steps)


def _ineffective_cluster_keys(plan: Plan, all_compressed: bool) -> Iterator[IneffectiveKeys]:
    """Yield the keys about averaging inside a cluster that have no effect.

    `all_compressed` says that every cluster is compressed. `stall_s` and `costs` matter even in vertical mode, because
    they set how long a member waits for weights that a neighbour relays.
    """
    relays = plan.downlink == "relay"
    if all_compressed:
        is_key_set = {"mode": plan.mode != "vertical", "downlink": relays}
        keys = (*(key for key, is_set in is_key_set.items() if is_set), "consensus", "uplink", "objective", "costs")
        yield IneffectiveKeys(
            "method",
            keys,
            "all clusters are compressed, so their heads exchange with each member directly",
            "leave a layer uncompressed",
        )
        return
    if plan.mode != "auto":
        reason = f"only mode: auto reads it, this is {plan.mode}"
        yield IneffectiveKeys("method", ("objective",) if relays else ("objective", "costs"), reason)
        if relays:
            yield IneffectiveKeys("method.costs", ("up_j_per_byte", "d2d_j_per_byte"), reason)
    if plan.mode != "vertical":
        yield from plan.consensus.ineffective_keys()
        return
    reason = "with mode: vertical the members of a cluster do not average among themselves"
    remedy = "set mode: d2d or auto"
    if relays and plan.consensus.stall_s != Consensus().stall_s:
        yield IneffectiveKeys(
            "method.consensus", tuple(key for key in Consensus.__struct_fields__ if key != "stall_s"), reason, remedy
        )
    else:
        yield IneffectiveKeys("method", ("consensus",), reason, remedy)
    yield IneffectiveKeys("method", ("uplink",), reason, remedy)


def _check_deep(job: JobFile, plan: Plan) -> None:
    spec = placeholder_spec(job.model)
    if unknown := [name for name in plan.deep if name not in spec.block_names]:
        raise ConfigError(
            f"method.deep: model {spec.name} has no block {', '.join(unknown)}; "
            f"its blocks are {', '.join(spec.block_names)}"
        )
    blocks_with_weights = {name.split(".")[0] for name in spec.parameter_shapes()}
    if blocks_with_weights <= set(plan.deep):
        raise ConfigError(
            "method.deep names every block that has weights, so that nothing would be averaged in between; "
            "leave one out"
        )


def preflight(model: ModelFacts, plan: Plan) -> list[str]:
    """Check `method.deep` against the model that a node has built, before the job starts. Return the problems."""
    if problems := model.unknown_block_errors("deep", plan.deep):
        return problems
    if plan.deep and set(model.weighted_blocks) <= set(plan.deep):
        return [
            (
                f"method.deep names all blocks of model {model.name}, "
                "so that nothing would be averaged in between; leave one out"
            )
        ]
    return []


def _head_copies(job: JobFile, spec: ModelSpec, is_root: bool = False) -> float:
    """Return the memory that a head needs, in copies of the model."""
    return averaging_copies(job, spec, is_root=is_root) + _extra_copies(job, joins_consensus=not is_root)


def _trainer_copies(job: JobFile, spec: ModelSpec) -> float:
    """Return how many copies of the model a trainer holds. Two are the weights of its call and its last update."""
    return training_copies(job, spec) + 2 + _extra_copies(job, joins_consensus=True)


def _extra_copies(job: JobFile, joins_consensus: bool) -> float:
    compression_copies = 0 if job.compression is None else compression.COMPRESSION_MODEL_COPIES
    is_mixing = joins_consensus and job.method.get("mode", Plan().mode) == "d2d"
    return compression_copies + (MIXING_COPIES if is_mixing else 0)


def variant(job: JobFile) -> Method | None:
    """Return the descriptor for the job's mix of features, or None if the plain one applies."""
    if job.privacy.secure:
        return SECURE if job.compression is None else SECURE_COMPRESSED
    if job.rounds is not None:
        return ASYNCHRONOUS if job.compression is None else ASYNCHRONOUS_COMPRESSED
    return None if job.compression is None else COMPRESSED


METHOD = Method(
    name="fog",
    title="Fog learning: hierarchical averaging, with consensus inside clusters",
    source="Hosseinalipour et al. 2020",
    plan=Plan,
    roles=(
        Role(
            "server",
            Root,
            bound="free",
            light=True,
            stateful=True,
            copies=7,
            large_copies=partial(_head_copies, is_root=True),
            talks_to=("aggregator", "trainer", EVALUATOR),
        ),
        Role(
            "aggregator",
            Aggregator,
            bound="tree",
            light=True,
            clustered=True,
            stateful=True,
            copies=7,
            large_copies=_head_copies,
            talks_to=("server", "aggregator", "trainer"),
        ),
        Role(
            "trainer",
            LeafTrainer,
            bound="slot",
            clustered=True,
            heritable=True,
            copies=4,
            large_copies=_trainer_copies,
            talks_to=("server", "aggregator", "trainer", "planner", "keeper"),
        ),
        Role("planner", FlowPlanner, bound="free", light=True, count=planner_count, talks_to=("trainer",)),
        sharing.ROLE,
        evaluator.role("server"),
    ),
    messages=(
        *MESSAGES,
        *movement.MESSAGES,
        *sharing.MESSAGES,
        *evaluator.MESSAGES,
        *first_weights.MESSAGES,
    ),
    ops=(
        *ops_named(
            "init",
            "train",
            "evaluate",
            "evaluate_local",
            "accumulate",
            "vet",  # checks an update
            "mean",
            "combine",  # robust aggregation
            "pair",  # this and the next five are the steps of average consensus
            "mix",
            "settle",
            "join",
            "sketch",
            "spread",
        ),
        # A server optimiser, the user's own strategy, and the Shapley values of updates.
        *ops_named("server_opt", "aggregate", "value_updates"),
        *compression.OPS,
        *movement.OPS,
        *sharing.OPS,
    ),
    root="server",
    build=build,
    sections=(
        "data",
        "train",
        "participation",
        "rounds",
        "stragglers",
        "aggregation",
        "evaluation",
        "topology",
        "compression",
    ),
    rows=("arrive", "shared"),  # it supports the keys data.arrive and data.shared
    headline=(EVALUATION_METRICS, LOSS),
    check=check,
    idle=ineffective_keys,
    preflight=preflight,
    variant=variant,
).with_inferred_support()
# The variants. With compression, these roles hold more copies of the model in memory.
COMPRESSED = METHOD.holding(compression.COMPRESSION_MODEL_COPIES, "server", "aggregator", "trainer")
SECURE = secure_variant(METHOD)
SECURE_COMPRESSED = secure_variant(COMPRESSED)
ASYNCHRONOUS = asynchronous_variant(METHOD)
ASYNCHRONOUS_COMPRESSED = asynchronous_variant(COMPRESSED)
