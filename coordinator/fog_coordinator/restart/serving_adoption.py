"""What a job serves, by the tables that its nodes show to a coordinator whose journal is lost or older. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.rollouts import RolloutPhase, RolloutPolicy
from fog_common.wire.serving.deployment import Deployment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.serving.rollout import NodeTrial, Rollout
from fog_coordinator.state.serving.served import NodeMemory, ServedVersion, Serving
from fog_coordinator.state.serving.splits import CutChoice, Cutting, EntryCuts

FORGOTTEN: Final = "the reason was lost with the coordinator's journal"


def adopted_serving(now: float, job: Job, node: str, shown: Deployment, view: int) -> Serving:
    """A rollout that was under way ends with the job's version by the newest table. A stuck node keeps its own. view: of the node's table."""
    serving, stable = job.serving, shown.stable or shown.active
    adopted_view = serving.active.adopted_view if serving is not None and _is_open(serving) else 0  # a later rollout stands
    if serving is None or view > (adopted_view or job.view):
        scales = dict(serving.active.scales) if serving is not None and serving.active.export == stable.export else {}
        active = ServedVersion(stable.version, stable.export, scales, view, stable.exits)
        if serving is not None and _is_open(serving) and serving.active.version == stable.version:
            serving.active = active
        else:
            serving = Serving(shown.model, active, memory=serving.memory if serving else {})
    if shown.max_batch:
        serving.memory.setdefault(node, NodeMemory(shown.max_batch))
    if shown.stable is not None and stable.version == serving.active.version and _is_open(serving):
        kept = shown.active.version
        old, new = sorted((kept, stable.version))
        phase: RolloutPhase = "done" if kept == old else "rolled_back"
        serving.rollout = serving.rollout or Rollout(old, new, RolloutPolicy(), now, phase=phase, why=FORGOTTEN, adopted=True)
        serving.rollout.behind[node] = NodeTrial(kept, why=FORGOTTEN)
        serving.others.setdefault(kept, ServedVersion(kept, shown.active.export, exits=shown.active.exits))
    for release in (stable, shown.active):
        served = serving.others.get(release.version, serving.active)
        if release.scale is not None and served.export == release.export:
            served.scales[node] = release.scale
    return serving


def adopt_cuts(now: float, job: Job, cutting: Cutting, shown: Deployment) -> None:
    """An entry goes on with its helpers and its chain, so that no request notices."""
    cuts = cutting.entries[shown.task] = EntryCuts([task for task in shown.links if job.seat(task) is not None])
    chains = shown.active.split.chains if shown.active.split is not None else ()
    if chains := tuple(chain for chain in chains if set(chain.tasks[1:]).issubset(cuts.helpers)):
        alone = not chains[0].hops and bool(cutting.plan.cuts)  # it only stands in
        cuts.versions[shown.active.version] = CutChoice(now, None if alone else chains[0], older=list(chains[1:]), measured=True)
    cutting.changed()


def _is_open(serving: Serving) -> bool:
    """Whether this coordinator knows of no rollout but from nodes."""
    return serving.rollout is None or serving.rollout.adopted
