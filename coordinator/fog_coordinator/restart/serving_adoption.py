"""What a job serves, by the tables that its nodes show to a coordinator whose journal is lost or older. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.rollouts import RolloutPhase, RolloutPolicy
from fog_common.wire.serving.deployment import Deployment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.serving.rollout import NodeTransition, Rollout
from fog_coordinator.state.serving.served import NodeMemory, ServedVersion, ServingJobState
from fog_coordinator.state.serving.splits import CutChoice, EntryCuts, SplitState

LOST_REASON: Final = "the reason was lost with the coordinator's journal"


def adopt_serving_state(now: float, job: Job, node: str, deployment: Deployment, view: int) -> ServingJobState:
    """A rollout that was under way ends with the job's version by the newest table. A stuck node keeps its own. view: of the node's table."""
    serving, stable = job.serving, deployment.stable_release or deployment.active
    adopted_view = (
        serving.active.adopted_view if serving is not None and _has_no_known_rollout(serving) else 0
    )  # a later rollout stands
    if serving is None or view > (adopted_view or job.view):
        scales = dict(serving.active.scales) if serving is not None and serving.active.export == stable.export else {}
        active = ServedVersion(stable.version, stable.export, scales, view, stable.exits)
        if serving is not None and _has_no_known_rollout(serving) and serving.active.version == stable.version:
            serving.active = active
        else:
            serving = ServingJobState(deployment.model, active, memory=serving.memory if serving else {})
    if deployment.max_batch:
        serving.memory.setdefault(node, NodeMemory(deployment.max_batch))
    if (
        deployment.stable_release is not None
        and stable.version == serving.active.version
        and _has_no_known_rollout(serving)
    ):
        node_version = deployment.active.version
        old, new = sorted((node_version, stable.version))
        phase: RolloutPhase = "done" if node_version == old else "rolled_back"
        serving.rollout = serving.rollout or Rollout(
            old, new, RolloutPolicy(), now, phase=phase, reason=LOST_REASON, adopted=True
        )
        serving.rollout.lagging[node] = NodeTransition(node_version, reason=LOST_REASON)
        serving.other_versions.setdefault(
            node_version, ServedVersion(node_version, deployment.active.export, exits=deployment.active.exits)
        )
    for release in (stable, deployment.active):
        served = serving.other_versions.get(release.version, serving.active)
        if release.scale is not None and served.export == release.export:
            served.scales[node] = release.scale
    return serving


def adopt_cuts(now: float, job: Job, split_state: SplitState, deployment: Deployment) -> None:
    """An entry goes on with its helpers and its chain, so that no request notices."""
    cuts = split_state.entries[deployment.task] = EntryCuts(
        [task for task in deployment.links if job.assignment_of(task) is not None]
    )
    chains = deployment.active.split.chains if deployment.active.split is not None else ()
    if chains := tuple(chain for chain in chains if set(chain.tasks[1:]).issubset(cuts.helpers)):
        is_local_fallback = not chains[0].hops and bool(split_state.plan.cuts)  # it only stands in
        cuts.versions[deployment.active.version] = CutChoice(
            now, None if is_local_fallback else chains[0], older_chains=list(chains[1:]), measured=True
        )
    split_state.invalidate_index()


def _has_no_known_rollout(serving: ServingJobState) -> bool:
    """Whether this coordinator knows of no rollout but from nodes."""
    return serving.rollout is None or serving.rollout.adopted
