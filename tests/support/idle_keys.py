"""Jobs, each with keys that have no effect in it."""

from __future__ import annotations

from typing import Final, NamedTuple

from fog_common import config

BASE: Final = "{name: idle, model: {name: mlp, hidden: [8, 8]}, data: {train_limit: 96}, train: {rounds: 2, batch_size: 8}, nodes: {count: 4}}"
TREE: Final = "topology.layers=[{on: member, size: 2}]"
FEDERATED: Final = "evaluation.where=federated"
MOVING: Final = ("data.arrive={intervals: 4}", "privacy.share_samples=true", "method.local_steps=2")
VIEWS: Final = "data.views={a: none, b: none, c: none, d: none}"
SERVED: Final = ("model={registry: m}", "data={}", "train={}")
UAV: Final = ("data={}", "nodes={}", "method.agents=2", "method.environment={name: uav, steps: 4}", "method.episodes=2", "method.updates=2")


class Case(NamedTuple):
    method: str
    job: tuple[str, ...]
    """KEY=VALUE on top of BASE."""
    idle: tuple[str, ...]
    """KEY=VALUE that changes nothing."""
    cure: str = ""
    """KEY=VALUE with which they have an effect; '' if it takes more."""

    def document(self, *more: str) -> config.Document:
        document = config.compose(BASE, "job.yaml")
        for text in (f"method.name={self.method}", *self.job, *more):
            document = document.overridden("--set", *config.assignment(text, "--set"))
        return document

    @property
    def keys(self) -> set[str]:
        return {text.partition("=")[0] for text in self.idle}

    @property
    def title(self) -> str:
        return f"{self.method}-{min(self.keys)}"


CASES: Final = (
    Case(
        "fog",
        (TREE, "method.mode=vertical"),
        ("method.consensus={graph: ring}", "method.uplink=diversity", "method.objective=latency"),
        "method.mode=auto",
    ),
    Case("fcddt", ("method.round_steps=2",), ("method.tail=2",)),
    Case("fcddt", ("method.round_steps=2",), ("method.tail=1",), "method.u_shaped=true"),
    Case(
        "fog",
        (TREE, "method.mode=d2d", "method.consensus.graph=ring"),
        ("method.consensus.degree=4", "method.consensus.rewire=0.5"),
        "method.consensus.graph=small_world",
    ),
    Case("fog", (TREE, "method.mode=d2d", "method.consensus.graph=ring"), ("method.consensus.radius=0.1",), "method.consensus.graph=geometric"),
    Case("fog", ("method.consensus.turns=2",), ("method.consensus.shrink=0.5",), "method.consensus.turns=0"),
    Case("fog", ("method.mode=vertical", "method.consensus.stall_s=5"), ("method.consensus.turns=3",), "method.mode=d2d"),
    Case("fog", ("method.mode=d2d", "method.downlink=direct"), ("method.costs={up_bytes_s: 1}",), "method.mode=auto"),
    Case("fog", ("method.mode=d2d",), ("method.costs.up_j_per_byte=1",), "method.mode=auto"),
    Case("fog", ("topology.layers=[]",), ("method.period=3", "method.absent_s=5"), TREE),
    Case("fog", (TREE, "compression.up=float16"), ("method.mode=auto", "method.downlink=relay", "method.uplink=diversity"), "method.compressed=root"),
    Case("fog", ("topology.layers=[]", "compression.up=float16"), ("method.compressed=upper",), TREE),
    Case("fog", (TREE,), ("method.deep=[fc1]",), "method.deep_every=2"),
    Case("fog", (TREE, "method.local_steps=1"), ("method.prox_mu=1", "train.momentum=0.9"), "method.local_steps=2"),
    Case("fog", ("placement={}",), ("placement.margin=0.5", "placement.hold_s=1")),
    Case("gossip", ("method.consensus={graph: ring, turns: 1}",), ("method.consensus.degree=3",), "method.consensus.graph=small_world"),
    Case("gossip", ("method.local_steps=1",), ("method.prox_mu=1", "train.momentum=0.9"), "method.local_steps=2"),
    Case("gossip", (), ("aggregation.strikes=1",), "method.name=fedavg"),
    Case("fedavg", ("method.local_steps=1",), ("method.prox_mu=1", "train.momentum=0.9"), "method.local_steps=2"),
    Case("fedavg", ("method.local_steps=1", "rounds={mode: async, buffer: 4}"), ("train.momentum=0.9",), "method.local_steps=2"),
    Case("fedavg", (), ("method.beta1=0.9",), "method.server_optimizer=momentum"),
    Case("fedavg", (), ("data.partition.alpha=0.5",), "data.partition.kind=dirichlet"),
    Case("fedavg", (), ("stragglers.grace_s=1",), "stragglers.quorum=0.5"),
    Case("fedavg", (), ("train.schedule.factor=0.1",)),
    Case("fedavg", (FEDERATED,), ("data.test_limit=5",), "evaluation.where=central"),
    Case("fedavg", (FEDERATED,), ("data.test_limit=6",), VIEWS),
    Case("fedavg", ("participation.fraction=1",), ("participation.by=fair",), "participation.fraction=0.5"),
    Case("fedavg", ("compression.up=sign",), ("compression.feedback=true",), "compression.up=float16"),
    Case("fedavg", ("compression.up=float16",), ("compression.step=0.001",), "compression.up=sign"),
    Case("fedavg", ("nodes={select: {names: [node-1, node-2]}}",), ("nodes.select.tier=[cloud]",), "nodes.select.names=[]"),
    Case("fedavg", ("placement={}",), ("placement.roles.rater={tier: [fog]}",), "evaluation.by=data_node"),
    Case("fedavg", ("placement.roles.server={tier: [cloud]}",), ("placement.tier=[fog]",), "placement.roles={}"),
    Case("fedper", (FEDERATED, "own_models.to=nowhere"), ("own_models.wait_s=5", "own_models.most_mb=1"), "own_models.to=result"),
    Case("ditto", (FEDERATED, "method.local_steps=1"), ("method.prox_mu=1", "train.momentum=0.9"), "method.local_steps=2"),
    Case("per_fedavg", (FEDERATED, "method.local_steps=1"), ("method.prox_mu=1", "train.momentum=0.9"), "method.local_steps=2"),
    Case("per_fedavg", (FEDERATED,), ("method.delta=0.1",), "method.form=hessian_free"),
    Case("distill", (), ("method.temperature=0.1",)),
    Case(
        "network_aware",
        (*MOVING, "method.movement.way=none"),
        ("method.movement.discard=0.1", "method.movement.window=2"),
        "method.movement.way=optimal",
    ),
    Case("network_aware", (*MOVING, "method.movement.way=theorem3"), ("method.movement.load=1",), "method.movement.way=optimal"),
    Case("split", (VIEWS, "method.round_steps=2", "evaluation.where=none"), ("method.sources.worth_every=1",), "evaluation.where=central"),
    Case("fpl", (VIEWS, "method.round_steps=2"), ("method.share_branches_every=5",), "train.rounds=3"),
    Case("marl", UAV, ("method.environment.height=3", "method.environment.path_loss=2"), "method.environment.coverage=snr"),
    Case("marl", (*UAV, "method.explore={first: 0.1, last: 0.1}"), ("method.explore.over=0.1",), "method.explore.first=1"),
    Case("marl", UAV, ("method.reward=own",), "method.mix=independent"),
    Case("serve", SERVED, ("method.helpers=2", "method.probe_s=9", "method.low_battery=0.5", "method.fallback=true"), "method.cut=auto"),
    Case("serve", (*SERVED, "method.cut=fc1"), ("method.probe_s=9",), "method.cut=auto"),
    Case("serve", (*SERVED, "method.remember=0"), ("method.remember_s=9",), "method.remember=5"),
    Case("serve", (*SERVED, "method.max_batch=1"), ("method.batch_wait_s=1",), "method.max_batch=2"),
    Case("centralized", ("privacy.share_samples=true", "model={import: 'own:Net'}"), ("model.send_frozen=true",), "method.name=fedavg"),
)
