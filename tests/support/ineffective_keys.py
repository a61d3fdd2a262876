"""Lists jobs that set keys which have no effect, given the job's other settings.

They are the cases for tests of foglearn's detection of such keys. Each is written as overrides of BASE, in the form
KEY=VALUE that `fogctl --set` takes. The constants before the class are overrides that several cases share.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from fog_common import config

BASE: Final = (
    "{name: idle, model: {name: mlp, hidden: [8, 8]}, data: {train_limit: 96}, train: {rounds: 2, batch_size: "
    "8}, nodes: {count: 4}}"
)
TREE: Final = "topology.layers=[{on: member, size: 2}]"
"""Groups the nodes into clusters of two."""
FEDERATED: Final = "evaluation.where=federated"
MOVING: Final = ("data.arrive={intervals: 4}", "privacy.share_samples=true", "method.local_steps=2")
"""Lets training examples arrive during the job and move between nodes."""
VIEWS: Final = "data.views={a: none, b: none, c: none, d: none}"
"""Gives each of four nodes its own features of the same examples, as in vertical federated learning."""
SERVED: Final = ("model={registry: m}", "data={}", "train={}")
"""Serves a model from the registry instead of training one."""
UAV: Final = (
    "data={}",
    "nodes={}",
    "method.agents=2",
    "method.environment={name: uav, steps: 4}",
    "method.episodes=2",
    "method.updates=2",
)
"""Sets up reinforcement learning in the built-in environment of drones (unmanned aerial vehicles)."""


class IneffectiveKeysCase(NamedTuple):
    method: str
    job: tuple[str, ...]
    """The overrides that turn BASE into this job."""
    ineffective: tuple[str, ...]
    """The overrides that change nothing in this job."""
    enabling_key: str = ""
    """One override that would give them an effect, or an empty string if one is not enough."""

    def document(self, *overrides: str) -> config.Document:
        """Return the job file with these further overrides. The ineffective ones are not included by default."""
        document = config.compose(BASE, "job.yaml")
        for text in (f"method.name={self.method}", *self.job, *overrides):
            document = document.with_override("--set", *config.parse_assignment(text, "--set"))
        return document

    @property
    def keys(self) -> set[str]:
        return {text.partition("=")[0] for text in self.ineffective}

    @property
    def title(self) -> str:
        return f"{self.method}-{min(self.keys)}"


CASES: Final = (
    IneffectiveKeysCase(
        "fog",
        (TREE, "method.mode=vertical"),
        ("method.consensus={graph: ring}", "method.uplink=diversity", "method.objective=latency"),
        "method.mode=auto",
    ),
    IneffectiveKeysCase("fcddt", ("method.round_steps=2",), ("method.tail=2",)),
    IneffectiveKeysCase("fcddt", ("method.round_steps=2",), ("method.tail=1",), "method.u_shaped=true"),
    IneffectiveKeysCase(
        "fog",
        (TREE, "method.mode=d2d", "method.consensus.graph=ring"),
        ("method.consensus.degree=4", "method.consensus.rewire=0.5"),
        "method.consensus.graph=small_world",
    ),
    IneffectiveKeysCase(
        "fog",
        (TREE, "method.mode=d2d", "method.consensus.graph=ring"),
        ("method.consensus.radius=0.1",),
        "method.consensus.graph=geometric",
    ),
    IneffectiveKeysCase(
        "fog", ("method.consensus.turns=2",), ("method.consensus.shrink=0.5",), "method.consensus.turns=0"
    ),
    IneffectiveKeysCase(
        "fog", ("method.mode=vertical", "method.consensus.stall_s=5"), ("method.consensus.turns=3",), "method.mode=d2d"
    ),
    IneffectiveKeysCase(
        "fog", ("method.mode=d2d", "method.downlink=direct"), ("method.costs={up_bytes_s: 1}",), "method.mode=auto"
    ),
    IneffectiveKeysCase("fog", ("method.mode=d2d",), ("method.costs.up_j_per_byte=1",), "method.mode=auto"),
    IneffectiveKeysCase("fog", ("topology.layers=[]",), ("method.period=3", "method.absent_s=5"), TREE),
    IneffectiveKeysCase(
        "fog",
        (TREE, "compression.up=float16"),
        ("method.mode=auto", "method.downlink=relay", "method.uplink=diversity"),
        "method.compressed=root",
    ),
    IneffectiveKeysCase("fog", ("topology.layers=[]", "compression.up=float16"), ("method.compressed=upper",), TREE),
    IneffectiveKeysCase("fog", (TREE,), ("method.deep=[fc1]",), "method.deep_every=2"),
    IneffectiveKeysCase(
        "fog", (TREE, "method.local_steps=1"), ("method.prox_mu=1", "train.momentum=0.9"), "method.local_steps=2"
    ),
    IneffectiveKeysCase("fog", ("placement={}",), ("placement.margin=0.5", "placement.hold_s=1")),
    IneffectiveKeysCase(
        "gossip",
        ("method.consensus={graph: ring, turns: 1}",),
        ("method.consensus.degree=3",),
        "method.consensus.graph=small_world",
    ),
    IneffectiveKeysCase(
        "gossip", ("method.local_steps=1",), ("method.prox_mu=1", "train.momentum=0.9"), "method.local_steps=2"
    ),
    IneffectiveKeysCase("gossip", (), ("aggregation.strikes=1",), "method.name=fedavg"),
    IneffectiveKeysCase(
        "fedavg", ("method.local_steps=1",), ("method.prox_mu=1", "train.momentum=0.9"), "method.local_steps=2"
    ),
    IneffectiveKeysCase(
        "fedavg",
        ("method.local_steps=1", "rounds={mode: async, buffer: 4}"),
        ("train.momentum=0.9",),
        "method.local_steps=2",
    ),
    IneffectiveKeysCase("fedavg", (), ("method.beta1=0.9",), "method.server_optimizer=momentum"),
    IneffectiveKeysCase("fedavg", (), ("data.partition.alpha=0.5",), "data.partition.kind=dirichlet"),
    IneffectiveKeysCase("fedavg", (), ("stragglers.grace_s=1",), "stragglers.quorum=0.5"),
    IneffectiveKeysCase("fedavg", (), ("train.schedule.factor=0.1",)),
    IneffectiveKeysCase("fedavg", (FEDERATED,), ("data.test_limit=5",), "evaluation.where=central"),
    IneffectiveKeysCase("fedavg", (FEDERATED,), ("data.test_limit=6",), VIEWS),
    IneffectiveKeysCase(
        "fedavg", ("participation.fraction=1",), ("participation.by=fair",), "participation.fraction=0.5"
    ),
    IneffectiveKeysCase("fedavg", ("compression.up=sign",), ("compression.feedback=true",), "compression.up=float16"),
    IneffectiveKeysCase("fedavg", ("compression.up=float16",), ("compression.step=0.001",), "compression.up=sign"),
    IneffectiveKeysCase(
        "fedavg",
        ("nodes={select: {names: [node-1, node-2]}}",),
        ("nodes.select.tier=[cloud]",),
        "nodes.select.names=[]",
    ),
    IneffectiveKeysCase(
        "fedavg", ("placement={}",), ("placement.roles.rater={tier: [fog]}",), "evaluation.by=data_node"
    ),
    IneffectiveKeysCase(
        "fedavg", ("placement.roles.server={tier: [cloud]}",), ("placement.tier=[fog]",), "placement.roles={}"
    ),
    IneffectiveKeysCase(
        "fedper",
        (FEDERATED, "own_models.to=nowhere"),
        ("own_models.wait_s=5", "own_models.most_mb=1"),
        "own_models.to=result",
    ),
    IneffectiveKeysCase(
        "ditto", (FEDERATED, "method.local_steps=1"), ("method.prox_mu=1", "train.momentum=0.9"), "method.local_steps=2"
    ),
    IneffectiveKeysCase(
        "per_fedavg",
        (FEDERATED, "method.local_steps=1"),
        ("method.prox_mu=1", "train.momentum=0.9"),
        "method.local_steps=2",
    ),
    IneffectiveKeysCase("per_fedavg", (FEDERATED,), ("method.delta=0.1",), "method.form=hessian_free"),
    IneffectiveKeysCase("distill", (), ("method.temperature=0.1",)),
    IneffectiveKeysCase(
        "network_aware",
        (*MOVING, "method.movement.way=none"),
        ("method.movement.discard=0.1", "method.movement.window=2"),
        "method.movement.way=optimal",
    ),
    IneffectiveKeysCase(
        "network_aware",
        (*MOVING, "method.movement.way=theorem3"),
        ("method.movement.load=1",),
        "method.movement.way=optimal",
    ),
    IneffectiveKeysCase(
        "split",
        (VIEWS, "method.round_steps=2", "evaluation.where=none"),
        ("method.sources.worth_every=1",),
        "evaluation.where=central",
    ),
    IneffectiveKeysCase("fpl", (VIEWS, "method.round_steps=2"), ("method.share_branches_every=5",), "train.rounds=3"),
    IneffectiveKeysCase(
        "marl",
        UAV,
        ("method.environment.height=3", "method.environment.path_loss=2"),
        "method.environment.coverage=snr",
    ),
    IneffectiveKeysCase(
        "marl", (*UAV, "method.explore={first: 0.1, last: 0.1}"), ("method.explore.over=0.1",), "method.explore.first=1"
    ),
    IneffectiveKeysCase("marl", UAV, ("method.reward=own",), "method.mix=independent"),
    IneffectiveKeysCase(
        "serve",
        SERVED,
        ("method.helpers=2", "method.probe_s=9", "method.low_battery=0.5", "method.fallback=true"),
        "method.cut=auto",
    ),
    IneffectiveKeysCase("serve", (*SERVED, "method.cut=fc1"), ("method.probe_s=9",), "method.cut=auto"),
    IneffectiveKeysCase("serve", (*SERVED, "method.remember=0"), ("method.remember_s=9",), "method.remember=5"),
    IneffectiveKeysCase("serve", (*SERVED, "method.max_batch=1"), ("method.batch_wait_s=1",), "method.max_batch=2"),
    IneffectiveKeysCase(
        "centralized",
        ("privacy.share_samples=true", "model={import: 'own:Net'}"),
        ("model.send_frozen=true",),
        "method.name=fedavg",
    ),
)
