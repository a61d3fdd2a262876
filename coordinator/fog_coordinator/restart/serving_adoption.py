"""Adopts (recovers) a serving job's state from its nodes, after the coordinator's journal was lost or rolled back.

A *rollout* is the job's switch to another version, and a node that failed to follow has the job's version as its
`stable_release`.

If the model is split across nodes, an *entry* task takes the requests and passes them along a *chain* of *helpers*,
which compute the later layers. The *cuts* say where the model is split. This module does no I/O.
"""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.rollouts import RolloutPhase, RolloutPolicy
from fog_common.wire.serving.deployment import Deployment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.serving.memory import NodeMemory
from fog_coordinator.state.serving.rollout import NodeTransition, Rollout
from fog_coordinator.state.serving.served import ServedVersion, ServingJobState
from fog_coordinator.state.serving.splits import CutChoice, EntryCuts, SplitState

LOST_REASON: Final = "the reason was lost with the coordinator's journal"


def adopt_serving_state(now: float, job: Job, node: str, deployment: Deployment, view: int) -> ServingJobState:
    """Merge one node's deployment into the job's serving state, and return that state.

    `view` is the version of the node's placement table, its copy of where the job's tasks run. If the nodes disagree
    because a rollout was under way, the one with the newest table decides the job's model version. A node that is stuck
    on another version keeps it.
    """
    serving = job.serving
    stable_release = deployment.stable_release or deployment.active
    # The `view` of the node from which the active version was adopted. It is 0 if the version was not adopted, or if
    # this coordinator has started a rollout since. The node's table must then be newer than the coordinator's own.
    adopted_view = serving.active.adopted_view if serving is not None and _has_no_known_rollout(serving) else 0
    if serving is None or view > (adopted_view or job.view):
        input_scaling_by_node = {}
        if serving is not None and serving.active.export == stable_release.export:
            input_scaling_by_node = dict(serving.active.scales)
        active = ServedVersion(
            stable_release.version, stable_release.export, input_scaling_by_node, view, stable_release.exits
        )
        if serving is not None and _has_no_known_rollout(serving) and serving.active.version == stable_release.version:
            serving.active = active
        else:
            serving = ServingJobState(deployment.model, active, memory=serving.memory if serving else {})
    if deployment.max_batch or deployment.swaps_in_place:
        memory = NodeMemory(deployment.max_batch or 0, swaps_in_place=bool(deployment.swaps_in_place))
        serving.memory.setdefault(node, memory)
    if (
        deployment.stable_release is not None
        and stable_release.version == serving.active.version
        and _has_no_known_rollout(serving)
    ):
        # The node is stuck on another version, so record a finished rollout in which it lags behind.
        node_version = deployment.active.version
        old, new = sorted((node_version, stable_release.version))
        phase: RolloutPhase = "done" if node_version == old else "rolled_back"
        serving.rollout = serving.rollout or Rollout(
            old, new, RolloutPolicy(), now, phase=phase, reason=LOST_REASON, adopted=True
        )
        serving.rollout.lagging[node] = NodeTransition(node_version, reason=LOST_REASON)
        serving.other_versions.setdefault(
            node_version, ServedVersion(node_version, deployment.active.export, exits=deployment.active.exits)
        )
    for release in (stable_release, deployment.active):
        served = serving.other_versions.get(release.version, serving.active)
        if release.scale is not None and served.export == release.export:
            served.scales[node] = release.scale
    return serving


def adopt_cuts(now: float, job: Job, split_state: SplitState, deployment: Deployment) -> None:
    """Let an entry keep its helpers and its chains, so that no request is disturbed."""
    # `deployment.links` names the helper tasks to which the entry may send.
    cuts = split_state.entries[deployment.task] = EntryCuts(
        [task for task in deployment.links if job.assignment_of(task) is not None]
    )
    chains = deployment.active.split.chains if deployment.active.split is not None else ()
    chains = tuple(chain for chain in chains if set(chain.tasks[1:]).issubset(cuts.helpers))
    if chains:
        # `hops` are a chain's helpers. If the job's settings (`plan`) ask for a split, a chain without any is only a
        # fallback. `measured` keeps the choice from counting as a first guess, which measurements would replace.
        is_local_fallback = not chains[0].hops and bool(split_state.plan.cuts)
        cuts.versions[deployment.active.version] = CutChoice(
            now, None if is_local_fallback else chains[0], older_chains=list(chains[1:]), measured=True
        )
    split_state.invalidate_index()  # drops the cached lookup tables


def _has_no_known_rollout(serving: ServingJobState) -> bool:
    """Whether the coordinator knows of no rollout, other than one that it has inferred from the nodes."""
    return serving.rollout is None or serving.rollout.adopted
