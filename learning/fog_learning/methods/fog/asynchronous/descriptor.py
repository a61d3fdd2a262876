"""Builds and checks the asynchronous variant of fog learning, which averages models up a tree of clusters.

The root of the tree is a FedBuff server (buffered asynchronous aggregation, Nguyen et al. 2022). It treats each of its
children, the *members* of its cluster, as one client. A member is a trainer, or the *head* of a lower cluster.

A *local round* is the work that a member does for one update. For a head, it is one round of synchronous fog learning
below it, in which clusters may still average several times, close at a quorum, and average device to device. The local
round that starts from version v of the model is round v + 1 in the cluster. The head answers with the change of the
model and the slots that contributed to it.

The root adds server_lr · Σ n (1 + s)^-½ change / Σ n over the clusters, where n is the example count of a cluster's
slots and s is the staleness. Its aggregation rules, strategies and compression are those of `protocols/buffered`.

A slot's training on one version must count only once. The root refuses an update that may contain it a second time,
which happens only when a trainer has changed its cluster. For a federated evaluation, the model travels down the tree
independently of the rounds, and the trainers answer the root directly.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from msgspec.structs import asdict, replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.core.method import Method
from fog_learning.features.asynchrony import check_buffer
from fog_learning.job.ineffective_keys import refuse_ineffective_keys
from fog_learning.job.sections import JobFile
from fog_learning.methods.fog.aggregator import Aggregator
from fog_learning.methods.fog.asynchronous.members import AsyncAggregator, AsyncLeafTrainer, RootBridge
from fog_learning.methods.fog.asynchronous.messages import ClusterEmpty, ClusterUpdate
from fog_learning.methods.fog.asynchronous.root import AsyncRoot
from fog_learning.methods.fog.plan import Plan
from fog_learning.methods.fog.trainer import LeafTrainer
from fog_learning.protocols.buffered import descriptor as buffered
from fog_learning.protocols.buffered.evaluation import TrainerEvaluations
from fog_learning.protocols.buffered.messages import SERVER
from fog_learning.protocols.tree.subtrees import SubtreeIndex

ASYNC_MODE_PHRASE: Final = "with `rounds: {mode: async}`"
MACHINES: Final[dict[str, type[Machine]]] = {
    SERVER: AsyncRoot,
    "aggregator": AsyncAggregator,
    "trainer": AsyncLeafTrainer,
}


def asynchronous_variant(method: Method) -> Method:
    """Return the variant of fog's descriptor for jobs that have a `rounds` section."""
    buffered_method = buffered.asynchronous_variant(method)
    return replace(
        method,
        source=f"{method.source}; {buffered_method.source}",
        roles=tuple(replace(role, machine=MACHINES.get(role.name, role.machine)) for role in method.roles),
        messages=tuple(dict.fromkeys((*method.messages, *buffered_method.messages, ClusterUpdate, ClusterEmpty))),
        ops=tuple({op.name: op for op in (*method.ops, *buffered_method.ops)}.values()),
        build=partial(build, method),
        check=partial(check, method),
    )


def _synchronous_cluster_job(job: JobFile) -> JobFile:
    return replace(job, rounds=None, stated_compression=None)


def build(synchronous: Method, job: JobFile, plan: Plan, peer: Peer) -> Machine:
    """Build one task's state machine. Below the root, it is the synchronous one plus an adapter, the RootBridge."""
    if peer.role == SERVER:
        return AsyncRoot(**asdict(buffered.build_server(job, plan, peer)), subtrees=SubtreeIndex(peer.task))
    machine = synchronous.build(_synchronous_cluster_job(job), plan, peer)
    if isinstance(machine, Aggregator):
        return AsyncAggregator(**asdict(machine), root_bridge=RootBridge.from_job(job, peer))
    if isinstance(machine, LeafTrainer):
        return AsyncLeafTrainer(
            **asdict(machine),
            root_bridge=RootBridge.from_job(job, peer),
            evaluations=TrainerEvaluations.from_job(job, peer.slot),
        )
    return machine


def check(synchronous: Method, job: JobFile, plan: Plan) -> None:
    """Raise ConfigError for keys that need a round in which all clusters take part."""
    refuse_ineffective_keys(
        plan,
        "method",
        ("clusters",),
        f"{ASYNC_MODE_PHRASE} the clusters that answer first make a round, and rounds.buffer sets their number",
    )
    refuse_ineffective_keys(
        plan,
        "method",
        ("deep", "deep_every"),
        f"{ASYNC_MODE_PHRASE} the clusters begin from different rounds, so no round has the deep blocks of all",
    )
    refuse_ineffective_keys(
        plan,
        "method",
        ("movement",),
        f"{ASYNC_MODE_PHRASE} a cluster skips rounds of the root, by which examples arrive and their moves are planned",
    )
    if job.participation is not None:
        raise ConfigError(
            f"participation: it chooses among all nodes for one round, and {ASYNC_MODE_PHRASE} the clusters have no "
            "common round; remove the section, or let each cluster close its rounds early with stragglers.quorum"
        )
    if job.compression is not None:
        # `compressed` says which clusters use compression. With `layers: []` the tree is a star, so the root's cluster
        # is the only one. None would mean that the layers are derived from the nodes.
        if plan.compressed != "root" and job.specified_topology.layers != []:
            raise ConfigError(
                "method.compressed: links inside a cluster carry changes of one model that all clusters share, "
                f"and {ASYNC_MODE_PHRASE} each has another; set compressed: root"
            )
        # Reset the key to its default, or the check of the clusters' job, which has no compression, would refuse it.
        plan = replace(plan, compressed="all")
    check_buffer(job, plan)
    synchronous.check(_synchronous_cluster_job(job), plan)
