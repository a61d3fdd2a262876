"""Fog learning (Hosseinalipour et al. 2020): aggregation at every layer of a tree, averaging sideways inside its clusters.

The placement makes the tree: each task names its parent (Peer.parent; trainers without one belong to the server). An inner
node heads the cluster of its children, and is a member of its parent's cluster. Each cluster averages `vertical` (all members
send up) or `d2d` (the members agree among themselves, one vector goes up); `auto` chooses by cost and notes the reason.
Every aggregate carries its slots and its sum of examples; parents merge disjoint sets only. With `mode: vertical` this is
federated averaging in a tree: the result equals that of the flat star, to rounding.

Ops: `init`, `train`, `evaluate` as in fedavg, but the number `without` names the blocks that the update of `train` lacks, and `evaluate` takes
them from `own`; in protocols/tree, head.py and consensus_head.py list those of the head, consensus_member.py those of the members.

Schedules: `clusters` is the fraction of a parent's clusters that take part in a round; `period` the number of in-block rounds that an
inner node runs with its children for each update that it sends up, for all layers or for each. `deep` names blocks that are averaged
only every `deep_every` rounds of the root (periods layer by layer): in between they stay with the trainers, and neither calls nor
updates carry them. The root and the heads keep the newest whole model for members that have no such blocks of their own, and to rate
and hand out a model at any time.

With `evaluation.where: federated` a call may ask the trainers to run `evaluate_local` on its weights first. Each head adds up the results that come
with the updates (protocols/tree/evaluation.py). An extra round after the last only evaluates, and calls all trainers.

A server optimiser, or the job's `strategy`, runs at the root alone, on the mean of the whole tree.

With `participation` the root chooses among all trainers, and each head calls only the members that have a chosen slot, or have one below them.

With `compression` the clusters that `compressed` names are vertical, and their links carry coded changes (ADR 41). Heads pass the root's changes
on as they are, and code their cluster's mean with a residual of their own. With `up: auto` the root chooses a codec for each of its members, and
all links below that member use it. The ops are those of fog_learning.compression.descriptor.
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
from fog_learning.core.job_metrics import JobMetrics
from fog_learning.core.method import LOSS, RATING, Method, ModelFacts, Role, ledger_of
from fog_learning.core.op_table import rows
from fog_learning.features.aggregation import refuse_rule
from fog_learning.features.compression import check_compression
from fog_learning.features.strategy import check_server_step
from fog_learning.features.train_options import idle_in_one_step
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.ineffective_keys import Idle, refuse_idle
from fog_learning.job.privacy import SMALLEST_GROUP
from fog_learning.job.sections import JobFile
from fog_learning.methods.fog.aggregator import Aggregator
from fog_learning.methods.fog.aggregator_channel import HeadResidual
from fog_learning.methods.fog.asynchronous.descriptor import asynchronous
from fog_learning.methods.fog.plan import Blocks, Plan
from fog_learning.methods.fog.root import Root
from fog_learning.methods.fog.root_channel import Senders
from fog_learning.methods.fog.trainer import Leaf
from fog_learning.models import MODELS, ModelSpec, nominal_spec
from fog_learning.protocols.evaluator import descriptor as evaluator
from fog_learning.protocols.evaluator.descriptor import Evaluator
from fog_learning.protocols.evaluator.remote import EVALUATOR, RemoteEvaluation
from fog_learning.protocols.offload.movement import descriptor as movement
from fog_learning.protocols.offload.movement.descriptor import check_movement, may_have
from fog_learning.protocols.offload.movement.lost_rows import LostTrainers
from fog_learning.protocols.offload.movement.planner import FlowPlanner
from fog_learning.protocols.offload.sharing import descriptor as sharing
from fog_learning.protocols.offload.sharing.keeper import RowKeeper
from fog_learning.protocols.rounds import first_weights
from fog_learning.protocols.rounds.contributions import Valuation
from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.rounds.local_steps import StepChooser
from fog_learning.protocols.rounds.quorum_and_deadline import Closing
from fog_learning.protocols.rounds.sampling import ClientSampler
from fog_learning.protocols.rounds.strikes import Strikes
from fog_learning.protocols.secure.channel import SecureClientChannel, SecureServerChannel
from fog_learning.protocols.secure.descriptor import secure_variant
from fog_learning.protocols.tree.compressed import CompressedHeadChannel, CompressedMemberChannel
from fog_learning.protocols.tree.consensus_head import Agreement
from fog_learning.protocols.tree.consensus_member import Mixing
from fog_learning.protocols.tree.head import Awaited, ClusterHead
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import MESSAGES, Consensus
from fog_learning.protocols.tree.mode_choice import Chooser
from fog_learning.protocols.tree.round_call import Calling
from fog_learning.protocols.tree.subtrees import Places
from fog_learning.protocols.tree.update_intake import Intake
from fog_learning.strategies.commands import ServerStrategy


def build(job: JobFile, plan: Plan, peer: Peer) -> Machine:
    if peer.role == "planner" and plan.rows is not None:
        return plan.rows.planner(plan.nominal_steps)
    if peer.role == sharing.ROLE.name:
        return RowKeeper()
    if peer.role == EVALUATOR:
        return Evaluator()
    blocks = Blocks(tuple(plan.deep), plan.deep_every, job.train.rounds)
    return {"trainer": _trainer, "aggregator": _aggregator, "server": _root}[peer.role](job, plan, blocks, peer)


def _trainer(job: JobFile, plan: Plan, blocks: Blocks, peer: Peer) -> Machine:
    member, client = _member(job, plan, peer), CompressedClientChannel.of(job, peer.slot)
    member.secure = SecureClientChannel.of(job, peer.slot)
    return Leaf(
        plan=plan,
        blocks=blocks,
        slot=peer.slot,
        member=member,
        stock=None if plan.rows is None else plan.rows.stock(peer.slot, plan.nominal_steps, job.train.rounds * plan.in_block(1)),
        sharer=sharing.sharer(job, peer.slot),
        compressed=CompressedMemberChannel(client) if client else UNSET,
        state=LearnerState.of(job),
    )


def _aggregator(job: JobFile, plan: Plan, blocks: Blocks, peer: Peer) -> Machine:
    head, period = _head(job, plan, peer), plan.in_block(max(1, peer.layer))
    aggregator = Aggregator(plan=plan, blocks=blocks, me=peer.task, head=head, member=_member(job, plan, peer), period=period)
    if client := CompressedClientChannel.of(job, zlib.crc32(peer.task.encode())):  # the number seeds its codec
        client.follower.relays, client.started = bool(head.intake.compressed), job.learner is not UNSET
        aggregator.compressed, aggregator.residual = CompressedMemberChannel(client), HeadResidual(job.learner is not UNSET)
    return aggregator


def _root(job: JobFile, plan: Plan, blocks: Blocks, peer: Peer) -> Machine:
    head = _head(job, plan, peer)
    if job.contributions:
        head.intake.rules, head.chooser.mode = job.root_averaging, "vertical"
    if job.participation is not None or job.topology == "auto":
        head.born = (0, 0, 0)  # see Line
    return Root(
        plan=plan,
        blocks=blocks,
        ledger=ledger_of(job),
        me=peer.task,
        head=head,
        sampler=ClientSampler.of(job),
        remote=RemoteEvaluation.of(job, peer),
        compressed=CompressedServerChannel.of(job, plan.nominal_steps) or UNSET,
        senders=UNSET if job.compression is None else Senders(plan.plain_layers),
        first_weights=first_weights.FirstWeightsRequest.of(job),
        strategy=ServerStrategy.of(job, plan),
        pace=StepChooser.of(job),
        valuation=Valuation.of(job),
    )


def _member(job: JobFile, plan: Plan, peer: Peer) -> ClusterMember:
    return ClusterMember(job.seed, plan.consensus, head=peer.parent, above=peer.parent, mixing=Mixing(clip=job.averaging.clip or 0.0))


def _head(job: JobFile, plan: Plan, peer: Peer) -> ClusterHead:
    head = ClusterHead(
        me=peer.task,
        seed=job.seed,
        calling=Calling(peer.task, plan.downlink),
        chooser=Chooser(_mode(job, plan), plan.costs, plan.objective),
        agreement=Agreement(peer.task, job.seed, plan.uplink, plan.consensus),
        awaited=Awaited(plan.absent_s),
        closing=Closing(job.stragglers),
        intake=Intake(job.averaging, Strikes(job.averaging.strikes), Places(peer.task, heads=peer.layer != 1)),
        metrics=JobMetrics.of(job) if job.evaluation.where == "federated" else UNSET,
    )
    if plan.rows is not None:
        head.intake.eras, head.intake.conduct.may_have = LostTrainers(), may_have(job)
    if job.participation is not None and job.participation.rule.listens:
        head.intake.showings = {}
    if job.compression is not None and (peer.role == "server" or max(1, peer.layer) > plan.plain_layers):
        allowed = chooser.ladder if (chooser := SchemeChooser.of(job)) else [job.compression.up_scheme or Scheme()]
        head.intake.compressed, head.chooser.mode, head.calling.downlink = CompressedHeadChannel(allowed), "vertical", "direct"
    if secure := SecureServerChannel.of(job):
        head.secure, head.label = secure, 0
    return head


def _mode(job: JobFile, plan: Plan) -> Literal["vertical", "d2d", "auto"]:
    return "vertical" if plan.mode == "auto" and job.topology == "auto" else plan.mode


def planners(job: JobFile, plan: Plan) -> int:
    return 0 if plan.rows is None else plan.rows.planners


def check(job: JobFile, plan: Plan) -> None:
    if job.privacy.secure:
        _check_secure(job, plan)
    sharing.check_sharing(job)
    _check_compression(job, plan)
    check_server_step(job, plan)
    if job.strategy is not UNSET:
        refuse_idle(
            plan, "method", ("deep",), "a strategy makes the whole next model of the whole mean, but most rounds would have no mean of these blocks"
        )
    if plan.rows is not None:
        check_movement(job, plan.rows)
        refuse_idle(plan, "method", ("deep", "prox_mu"), "moved examples train the whole model")
    elif job.data.arrive is not None:
        raise ConfigError(
            "data.arrive: this needs method.movement, which decides where the examples are processed; set it to none, theorem3 or optimal"
        )
    if plan.clusters < 1.0 and job.given_topology.layers == []:
        raise ConfigError("method.clusters: a star (topology.layers: []) has no clusters to choose from; remove one of the two")
    if job.participation is not None:
        refuse_idle(plan, "method", ("clusters",), "participation chooses the nodes of a round, and with them its clusters")
        refuse_idle(plan, "method", ("movement",), "moving examples needs all nodes in every round, but participation chooses only some")
        if job.participation.rule.weighs and (plan.has_blocks or plan.deep):
            key = "period" if plan.has_blocks else "deep"
            raise ConfigError(
                f"method.{key}: by: {job.participation.by} scales one update from the root's weights; remove the key, or choose another rule"
            )
    if plan.has_blocks:
        refuse_idle(job.train, "train", ("schedule",), "with method.period a node counts the rounds of its cluster, not those of the job")
    layers = job.given_topology.layers
    if isinstance(plan.period, list) and layers is not None and len(plan.period) > len(layers):
        raise ConfigError(
            f"method.period names {len(plan.period)} layers of inner nodes, topology.layers {len(layers)}; remove the last of method.period"
        )
    if plan.deep_every > 1 and not plan.deep:
        raise ConfigError("method.deep_every: name the blocks that are averaged less often in method.deep, or remove the key")
    if plan.deep and MODELS.get(str(job.model.get("name"))) is not None:  # a user's own module is checked on a node, by the preflight
        _check_deep(job, plan)
    sideways = _mode(job, plan) != "vertical" and (job.compression is None or plan.compressed != "all")
    refuse_rule(job, "clusters that average among themselves (method.mode: d2d or auto)" if sideways else None)
    if plan.deep and job.averaging.rule == "clipped":
        raise ConfigError("aggregation: clipped measures updates of all blocks, which method.deep leaves out at times; choose another rule")
    if job.stragglers.late == "accept":
        raise ConfigError(
            "stragglers.late: a cluster's mean holds updates of one round only; set late: drop, or let slow clusters count later with `rounds: {mode: async}`"
        )


def _check_secure(job: JobFile, plan: Plan) -> None:
    """Raise ConfigError for keys of fog that do not go with secure aggregation."""
    lowest = job.given_topology.layers[0].size if job.given_topology.layers else None
    for asked, key, why in (
        (plan.mode == "d2d", "method.mode", "with d2d the neighbours see each other's updates; set vertical, or auto for d2d between cluster heads"),
        (plan.has_blocks, "method.period", "a lost head would repeat its rounds, and two sums of one round reveal an update; remove the key"),
        (plan.deep, "method.deep", "the nodes must begin each round from the same whole model; remove the key"),
        (job.participation, "participation", "sampling nodes leaves too few in each cluster; sample whole clusters with method.clusters"),
        (job.compression and not plan.plain_layers, "compression", "masked updates cannot be compressed; set method.compressed: upper"),
        (lowest and lowest < SMALLEST_GROUP, "topology.layers", f"the lowest clusters need at least {SMALLEST_GROUP} nodes; raise their size"),
    ):
        if asked:
            raise ConfigError(f"{key}: this does not go with privacy.secure_aggregation, because {why}")


def _check_compression(job: JobFile, plan: Plan) -> None:
    """ConfigError for keys that do not work with the section `compression`, or only with it."""
    if (section := job.compression) is None:
        refuse_idle(plan, "method", ("compressed",), "this job has no section compression")
        return
    if "sign" in (section.up, section.down):
        key = "up" if section.up == "sign" else "down"
        raise ConfigError(
            f"compression.{key}: a majority of the clusters' votes is not the majority of the nodes; name a codec, e.g. {{ternary: 0.01}}"
        )
    check_compression(job)
    refuse_idle(plan, "method", ("deep",), "compression encodes the change of the whole model")
    refuse_idle(plan, "method", ("movement",), "moved examples count in one update only, but compression carries a late update over to the next")
    if plan.mode == "d2d" and plan.compressed == "all":
        raise ConfigError("method.compressed: all leaves no cluster for mode: d2d, whose exchanges are not compressed; set compressed: upper or root")
    periods = [plan.period] * 2 if isinstance(plan.period, int) else plan.period
    if layers := [layer for layer, period in enumerate(periods, 1) if period > 1 and layer > plan.plain_layers]:
        fix = f"compressed: upper with period: [{periods[0]}]" if layers == [1] or isinstance(plan.period, int) else ""
        raise ConfigError(
            "method.period: compressed links carry changes of the root's model, but rounds within a cluster begin from other models; "
            f"set {fix and f'{fix}, or '}compressed: root"
        )


def idle(job: JobFile, plan: Plan) -> Iterator[Idle]:
    yield from plan.idle_optimizer_keys()
    star = job.given_topology.layers == []
    if star:
        asked = {"period": plan.has_blocks, "clusters": plan.clusters < 1.0, "compressed": plan.compressed != "all", "absent_s": True}
        yield Idle("method", tuple(filter(asked.get, asked)), "the job's tree is a star, without cluster heads", "give it layers (topology.layers)")
    for each in _idle_in_clusters(replace(plan, mode=_mode(job, plan)), coded=job.compression is not None and (star or plan.compressed == "all")):
        if job.topology != "auto":
            yield each
        elif each.section != "method.costs":  # the choice of the tree reads them
            yield replace(each, keys=tuple(key for key in each.keys if key != "costs"))
    if plan.deep_every == 1:
        yield Idle("method", ("deep",), "these blocks are averaged in every round, like all others", "set deep_every above 1")
    if plan.rows is not None:
        yield from plan.rows.idle()
    yield from idle_in_one_step(job, plan.nominal_steps)


def _idle_in_clusters(plan: Plan, coded: bool) -> Iterator[Idle]:
    """coded: all clusters are compressed. `stall_s` and `costs` also say how long a member waits for weights that a neighbour relays."""
    relays = plan.downlink == "relay" and not coded
    if coded:
        chosen = (*(("mode",) if plan.mode != "vertical" else ()), *(("downlink",) if plan.downlink != "direct" else ()))
        keys = (*chosen, "consensus", "uplink", "objective", "costs")
        yield Idle("method", keys, "all clusters are compressed, so their heads exchange with each member directly", "leave a layer uncompressed")
        return
    if plan.mode != "auto":
        yield Idle("method", ("objective",) if relays else ("objective", "costs"), f"only mode: auto reads it, this is {plan.mode}")
        if relays:
            yield Idle("method.costs", ("up_j_per_byte", "d2d_j_per_byte"), f"only mode: auto reads it, this is {plan.mode}")
    if plan.mode != "vertical":
        yield from plan.consensus.idle()
        return
    why, instead = "with mode: vertical the members of a cluster do not average among themselves", "set mode: d2d or auto"
    if relays and plan.consensus.stall_s != Consensus().stall_s:
        yield Idle("method.consensus", tuple(key for key in Consensus.__struct_fields__ if key != "stall_s"), why, instead)
    else:
        yield Idle("method", ("consensus",), why, instead)
    yield Idle("method", ("uplink",), why, instead)


def _check_deep(job: JobFile, plan: Plan) -> None:
    spec = nominal_spec(job.model)
    if unknown := [name for name in plan.deep if name not in spec.block_names]:
        raise ConfigError(f"method.deep: model {spec.name} has no block {', '.join(unknown)}; its blocks are {', '.join(spec.block_names)}")
    if not {name.split(".")[0] for name in spec.parameter_shapes()} - set(plan.deep):
        raise ConfigError("method.deep names every block that has weights, so that nothing would be averaged in between; leave one out")


def preflight(model: ModelFacts, plan: Plan) -> list[str]:
    if problems := model.misnamed("deep", plan.deep):
        return problems
    if plan.deep and not set(model.weighted) - set(plan.deep):
        return [f"method.deep names all blocks of model {model.name}, so that nothing would be averaged in between; leave one out"]
    return []


def _head_copies(job: JobFile, spec: ModelSpec, root: bool = False) -> float:
    return averaging_copies(job, spec, root=root) + _further_copies(job, mixes=not root)


def _trainer_copies(job: JobFile, spec: ModelSpec) -> float:
    """A member holds its call and its last update."""
    return training_copies(job, spec) + 2 + _further_copies(job, mixes=True)


def _further_copies(job: JobFile, mixes: bool) -> float:
    return compression.CODING_COPIES * (job.compression is not None) + MIXING_COPIES * (mixes and job.method.get("mode", Plan().mode) == "d2d")


def variant(job: JobFile) -> Method | None:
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
            large_copies=partial(_head_copies, root=True),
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
            Leaf,
            bound="slot",
            clustered=True,
            heritable=True,
            copies=4,
            large_copies=_trainer_copies,
            talks_to=("server", "aggregator", "trainer", "planner", "keeper"),
        ),
        Role("planner", FlowPlanner, bound="free", light=True, count=planners, talks_to=("trainer",)),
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
        *rows(
            "init", "train", "evaluate", "evaluate_local", "accumulate", "vet", "mean", "combine", "pair", "mix", "settle", "join", "sketch", "spread"
        ),
        *rows("server_opt", "aggregate", "value_updates"),
        *compression.OPS,
        *movement.OPS,
        *sharing.OPS,
    ),
    root="server",
    build=build,
    sections=("data", "train", "participation", "rounds", "stragglers", "aggregation", "evaluation", "topology", "compression"),
    rows=("arrive", "shared"),
    headline=(RATING, LOSS),
    check=check,
    idle=idle,
    preflight=preflight,
    variant=variant,
).with_inferred_support()
COMPRESSED = METHOD.holding(compression.CODING_COPIES, "server", "aggregator", "trainer")
SECURE, SECURE_COMPRESSED = secure_variant(METHOD), secure_variant(COMPRESSED)
ASYNCHRONOUS = asynchronous(METHOD)
ASYNCHRONOUS_COMPRESSED = asynchronous(COMPRESSED)
