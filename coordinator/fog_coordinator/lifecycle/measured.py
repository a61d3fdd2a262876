"""The costs of a job with a Learner, which only its workers' trials can tell. Pure."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.wire.findings import BlockReport
from fog_common.wire.inputs import LearnerCosts, SharedWeights
from fog_common.wire.types import LARGEST
from fog_coordinator.placement.eligible import worker_of
from fog_coordinator.state.jobs import Job
from fog_coordinator.state.registry import Registry
from fog_learning.costs.demands import LIGHT_BYTES, TRAIN
from fog_learning.costs.place import Place
from fog_learning.job.sections import JobFile
from fog_learning.methods.base import Method
from fog_learning.star.settings import StarSettings

COPIES: Final = 7
"""Of the shared arrays in a worker, for a role that does not say how many it holds."""


def _told(job: Job, registry: Registry) -> dict[str, tuple[SharedWeights, LearnerCosts]]:
    workers = ((name, worker_of(job, registry.get(name))) for name in sorted(job.participants()))
    sets = ((name, worker.examples) for name, worker in workers if worker is not None and worker.examples is not None)
    return {name: (each.shared, each.costs) for name, each in sets if each.shared is not UNSET and each.costs is not UNSET}


def learner_blocks(job: Job, file: JobFile, registry: Registry) -> tuple[BlockReport, ...]:
    """The Learner as a model of one block, for which the planner predicts the measured time of a round on the slowest node."""
    if not (told := _told(job, registry)):
        return ()
    slowest = max(told, key=lambda name: told[name][1].round_s)
    (shared, costs), node = told[slowest], registry.get(slowest)
    assert node is not None
    examples = file.train.batch_size * StarSettings().local_steps
    return (
        BlockReport(
            "learner", (), (), shared.size_bytes // 4, int(min(LARGEST, costs.round_s * Place(slowest, node.facts).flops / TRAIN / examples))
        ),
    )


def note_memory(job: Job, file: JobFile, method: Method, registry: Registry) -> str:
    """Set the memory that each role needs, by which tasks move from now on; returns a line for the job's log."""
    if not (told := _told(job, registry)):
        return ""
    size, memory = max(shared.size_bytes for shared, _ in told.values()), max(costs.memory_bytes for _, costs in told.values())
    if file.resources.memory_mb is None:
        runs = method.learner_roles(file)
        job.needs = {
            role.name: int(min(LARGEST, LIGHT_BYTES + (role.copies or COPIES) * size + memory * (role.name in runs))) for role in method.roles
        }
    slowest = max(told, key=lambda name: told[name][1].round_s)
    return (
        f"measured: the Learner shares {size / 1e6:.3g} MB, needs {memory / 1e6:.0f} MB of memory, "
        f"and about {told[slowest][1].round_s:.2g} s for a round on the slowest node, {slowest}"
    )
