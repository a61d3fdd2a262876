"""What the workers of a job report of its Learner: the arrays and the frozen base on which they must agree, and its costs. Pure.

A worker that does not run the Learner has no layout, and reports none of this.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Mapping
from statistics import median_high, mode
from typing import Final, NamedTuple, TypeVar

from msgspec import UNSET

from fog_common.wire.control.messages import WorkerState
from fog_common.wire.control.preflight_findings import BlockReport
from fog_common.wire.data.inputs import MAX_LIBRARIES, Inputs, LearnerCosts, SharedWeights
from fog_common.wire.text import listed
from fog_common.wire.types import LARGEST
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_warnings import record_warnings
from fog_coordinator.state.jobs.worker_reports import workers_of
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.problem_texts import by_value
from fog_learning.core.costs.demands import LIGHT_BYTES, TRAIN
from fog_learning.core.method import Method
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.node_profile import Place
from fog_learning.job.sections import JobFile

COPIES: Final = 7
"""Of the shared arrays in a worker, for a role that does not say how many it holds."""
SAME_ARRAYS: Final = "make initial_weights return the same names, shapes and dtypes on every node, whatever its data"
SAME_BASE: Final = "give every node the same pretrained weights"
MAX_VERSIONS_CHARS: Final = 128
OTHER_BASE: Final = (
    "the frozen base is not the one on which retrain.model was trained, so that version's weights may not fit it; "
    "use the code, seed and pretrained weights of its own job"
)
OTHER_DECLARATIONS: Final = (
    "the Learner's `classes`, `features`, `image` or `sound` differ from those of other nodes, so the average may mix up classes or columns; "
    "list them in the code, instead of deriving them from each node's data"
)
_T = TypeVar("_T")


class Report(NamedTuple):
    shared: SharedWeights
    base: str
    costs: LearnerCosts

    @property
    def form(self) -> Hashable:
        shared = self.shared
        return shared.layout, shared.values, shared.size_bytes, shared.buffers, frozenset(shared.dtypes.items())


def _workers(job: Job, registry: Registry) -> dict[str, WorkerState]:
    return {name: worker for name, worker in workers_of(job, registry).items() if worker.layout}


def _reports(job: Job, registry: Registry) -> dict[str, Report]:
    """By node. Workers send these only until their tasks are live."""
    return {
        name: Report(told.shared, worker.weights, told.costs)
        for name, worker in _workers(job, registry).items()
        if (told := worker.examples) is not None and told.shared is not UNSET and told.costs is not UNSET and told.shared.layout == worker.layout
    }


def _groups(of: Mapping[str, _T], key: Callable[[_T], Hashable]) -> list[list[str]]:
    """The nodes by key, the largest group first."""
    return sorted(by_value({name: key(value) for name, value in of.items()}), key=len, reverse=True)


def _usual(reports: Mapping[str, Report]) -> Report:
    return reports[_groups(reports, lambda report: (report.form, report.base))[0][0]]


def unequal_learners(job: Job, registry: Registry) -> str | None:
    """Return why the ready workers cannot train together, or None."""
    if not (reports := _reports(job, registry)):
        return "no node has reported which arrays the Learner shares"
    if len(groups := _groups(reports, lambda report: report.form)) > 1:
        forms = ((nodes, reports[nodes[0]].shared) for nodes in groups)
        each = "; ".join(f"{shared.values} values (layout {shared.layout[:8]}) on {listed(nodes, 4)}" for nodes, shared in forms)
        return f"the nodes' Learners share different arrays: {each}; {SAME_ARRAYS}"
    if len(groups := _groups(reports, lambda report: report.base)) > 1:
        each = "; ".join(f"{reports[nodes[0]].base or 'none'} on {listed(nodes, 4)}" for nodes in groups)
        return f"the frozen base is not the same on all nodes: {each}; {SAME_BASE}"
    rows = [count for worker in _workers(job, registry).values() if worker.examples for count in worker.examples.rows.values()]
    if rows and not any(rows):
        return "num_examples is 0 on every node, so there is nothing to train on; check where the Learner looks for its data"
    return None


def agree_on_learner(job: Job, registry: Registry) -> None:
    """Fix the shared arrays and the base as most nodes report them, and record their versions, unless these are fixed already."""
    job.versions = job.versions or _versions(job, registry)
    if job.inputs is None and (reports := _reports(job, registry)):
        usual = _usual(reports)
        _compare_declarations(job, registry)
        if job.weights not in ("", usual.base):  # so far that of `retrain.model`
            for name in reports:
                record_warnings(job, name, [OTHER_BASE])
        job.inputs, job.layout, job.weights = Inputs((), shared=usual.shared), usual.shared.layout, usual.base
    elif not job.layout and (workers := _workers(job, registry)):  # a job that the coordinator has taken over
        job.layout, job.weights = mode((worker.layout, worker.weights) for worker in workers.values())


def _compare_declarations(job: Job, registry: Registry) -> None:
    """Warn of the nodes that declare something else than most. It is no error, since a Learner may use these names for another purpose."""
    digests = {
        name: digest
        for name, worker in _workers(job, registry).items()
        if worker.examples is not None
        for digest in (worker.examples.declarations or {}).values()
    }
    for nodes in _groups(digests, lambda digest: digest)[1:]:
        for name in nodes:
            record_warnings(job, name, [OTHER_DECLARATIONS])


def _versions(job: Job, registry: Registry) -> dict[str, str]:
    """Return the versions on the nodes that train. Where they differ, all are listed, beginning with that of most nodes."""
    counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for name in dict.fromkeys(job.roster):
        if (node := registry.get(name)) is None:
            continue
        examples = worker.examples if (worker := node.workers.get(job.id)) is not None else None
        libraries = examples.libraries if examples is not None and examples.libraries is not UNSET else {}
        for library, version in {"foglearn": node.profile.version, **libraries}.items():
            counts[library][version] += 1
    common_first = sorted(counts, key=lambda library: -counts[library].total())  # so one node cannot crowd out the libraries of the others
    return {library: _listed_versions(counts[library]) for library in common_first[: 1 + MAX_LIBRARIES]}


def _listed_versions(counts: Counter[str]) -> str:
    text, *others = (version for version, _ in counts.most_common())
    for version in others:
        if len(longer := f"{text}, {version}") > MAX_VERSIONS_CHARS:
            break
        text = longer
    return text


def misfit_learner(job: Job, worker: WorkerState) -> str | None:
    """Return why a worker that joined late cannot take part, or None."""
    if not worker.layout or not job.layout:
        return None
    if worker.layout != job.layout:
        return f"its Learner shares different arrays from those with which the job began; {SAME_ARRAYS}, and restart its agent"
    if worker.weights != job.weights:
        return f"its frozen base is {worker.weights or 'none'}, but the job began with {job.weights or 'none'}; {SAME_BASE}, and restart its agent"
    return None


def learner_blocks(job: Job, file: JobFile, registry: Registry) -> tuple[BlockReport, ...]:
    """Return the Learner as a model of one block, for which the planner predicts the measured time of a round on the slowest node."""
    if not (reports := _reports(job, registry)):
        return ()
    slowest = max(reports, key=lambda name: reports[name].costs.round_s)
    node, examples = registry.get(slowest), file.train.batch_size * StarSettings().nominal_steps
    flops = reports[slowest].costs.round_s * Place(slowest, node.facts if node is not None else None).flops / TRAIN / examples
    return (BlockReport("learner", (), (), _usual(reports).shared.size_bytes // 4, int(min(LARGEST, flops))),)


def note_memory(job: Job, file: JobFile, method: Method, registry: Registry) -> str:
    """Set the memory that each role needs, by which tasks move from now on, and return a line for the job's log.

    The median counts, so that one node's report cannot keep tasks off all others.
    """
    if not (reports := _reports(job, registry)):
        return ""
    size, memory = _usual(reports).shared.size_bytes, median_high(report.costs.memory_bytes for report in reports.values())
    if file.resources.memory_mb is None:
        runs = method.learner_roles(file)
        needs = {role.name: LIGHT_BYTES + (role.copies or COPIES) * size + memory * (role.name in runs) for role in method.roles}
        job.needs = {role: int(min(LARGEST, need)) for role, need in needs.items()}
    slowest = max(reports, key=lambda name: reports[name].costs.round_s)
    return (
        f"measured: the Learner shares {size / 1e6:.3g} MB, needs {memory / 1e6:.0f} MB of memory, "
        f"and about {reports[slowest].costs.round_s:.2g} s for a round on the slowest node, {slowest}"
    )
