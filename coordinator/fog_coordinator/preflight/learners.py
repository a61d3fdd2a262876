"""Evaluates what workers report to the coordinator about a job's Learner.

Before training begins, they must agree on the shared arrays (the weights that are exchanged) and on the frozen base
(the weights that are not trained), and they report measured costs. The layout is a digest of the arrays' names, shapes
and types. A worker's `weights_digest` is that of its base, and its `examples` carry the rest of the report. A worker
that does not run the Learner has no layout, and reports none of this. This module does no I/O.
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
from fog_common.wire.text import format_list
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_warnings import record_warnings
from fog_coordinator.state.jobs.worker_reports import workers_of
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.problem_texts import group_by_value
from fog_learning.core.costs.demands import TORCH_FREE_WORKER_BYTES, TRAINING_STEP_COST
from fog_learning.core.method import Method
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import JobFile

DEFAULT_MODEL_COPIES: Final = 7
"""The number of copies of the shared arrays that a worker is assumed to hold, if its role does not say."""
SAME_ARRAYS_REMEDY: Final = (
    "make initial_weights return the same names, shapes and dtypes on every node, whatever its data"
)
SAME_BASE_REMEDY: Final = "give every node the same pretrained weights"
MAX_VERSIONS_CHARS: Final = 128
BASE_MISMATCH_WARNING: Final = (
    "the frozen base is not the one on which retrain.model was trained, so that version's weights may not fit it; "
    "use the code, seed and pretrained weights of its own job"
)
DECLARATIONS_WARNING: Final = (
    "the Learner's `classes`, `features`, `image` or `sound` differ from those of other nodes, so the average may mix "
    "up classes or columns; list them in the code, instead of deriving them from each node's data"
)
_T = TypeVar("_T")


class LearnerReport(NamedTuple):
    """What one worker has found out about the Learner in its checks before the start."""

    shared: SharedWeights
    base_digest: str
    costs: LearnerCosts

    @property
    def array_signature(self) -> Hashable:
        """What must be equal on all nodes. `values` counts the elements, and `buffers` names the untrained arrays."""
        shared = self.shared
        return shared.layout, shared.values, shared.size_bytes, shared.buffers, frozenset(shared.dtypes.items())


def _learner_workers(job: Job, node_table: NodeTable) -> dict[str, WorkerState]:
    return {name: worker for name, worker in workers_of(job, node_table).items() if worker.layout}


def _reports(job: Job, node_table: NodeTable) -> dict[str, LearnerReport]:
    """Return the reports by node. Workers send them only until training begins on their node."""
    return {
        name: LearnerReport(data_summary.shared, worker.weights_digest, data_summary.costs)
        for name, worker in _learner_workers(job, node_table).items()
        if (data_summary := worker.examples) is not None
        and data_summary.shared is not UNSET
        and data_summary.costs is not UNSET
        and data_summary.shared.layout == worker.layout
    }


def _groups(values: Mapping[str, _T], key: Callable[[_T], Hashable]) -> list[list[str]]:
    """Group the nodes by the key of their value, largest group first."""
    return sorted(group_by_value({name: key(value) for name, value in values.items()}), key=len, reverse=True)


def _majority_report(reports: Mapping[str, LearnerReport]) -> LearnerReport:
    largest_group = _groups(reports, lambda report: (report.array_signature, report.base_digest))[0]
    return reports[largest_group[0]]


def learners_mismatch(job: Job, node_table: NodeTable) -> str | None:
    """Return why the ready workers cannot train together, or None."""
    if not (reports := _reports(job, node_table)):
        return "no node has reported which arrays the Learner shares"
    groups = _groups(reports, lambda report: report.array_signature)
    if len(groups) > 1:
        group_arrays = ((nodes, reports[nodes[0]].shared) for nodes in groups)
        details = "; ".join(
            f"{shared.values} values (layout {shared.layout[:8]}) on {format_list(nodes, 4)}"
            for nodes, shared in group_arrays
        )
        return f"the nodes' Learners share different arrays: {details}; {SAME_ARRAYS_REMEDY}"
    groups = _groups(reports, lambda report: report.base_digest)
    if len(groups) > 1:
        details = "; ".join(f"{reports[nodes[0]].base_digest or 'none'} on {format_list(nodes, 4)}" for nodes in groups)
        return f"the frozen base is not the same on all nodes: {details}; {SAME_BASE_REMEDY}"
    example_counts = [
        count
        for worker in _learner_workers(job, node_table).values()
        if worker.examples
        for count in worker.examples.rows.values()
    ]
    if example_counts and not any(example_counts):
        return (
            "num_examples is 0 on every node, so there is nothing to train on; "
            "check where the Learner looks for its data"
        )
    return None


def agree_on_learner(job: Job, node_table: NodeTable) -> None:
    """Record the shared arrays and frozen base that most nodes report, and the library versions, unless already set."""
    job.versions = job.versions or _versions(job, node_table)
    if job.inputs is None and (reports := _reports(job, node_table)):
        majority = _majority_report(reports)
        _compare_declarations(job, node_table)
        # In a job that retrains a model, the digest so far is that of the base on which that model was trained.
        if job.initial_weights_digest not in ("", majority.base_digest):
            for name in reports:
                record_warnings(job, name, [BASE_MISMATCH_WARNING])
        job.inputs = Inputs((), shared=majority.shared)  # with an empty shape for the examples
        job.layout = majority.shared.layout
        job.initial_weights_digest = majority.base_digest
    elif not job.layout and (workers := _learner_workers(job, node_table)):  # a job recovered from its nodes
        job.layout, job.initial_weights_digest = mode(
            (worker.layout, worker.weights_digest) for worker in workers.values()
        )


def _compare_declarations(job: Job, node_table: NodeTable) -> None:
    """Warn about nodes whose Learner declares other classes, features or media than the majority.

    This is not an error, because a Learner may use those attribute names for another purpose.
    """
    # `declarations` has a digest of those attributes for each part of the data on the node.
    digests = {
        name: digest
        for name, worker in _learner_workers(job, node_table).items()
        if worker.examples is not None
        for digest in (worker.examples.declarations or {}).values()
    }
    minority_groups = _groups(digests, lambda digest: digest)[1:]
    for nodes in minority_groups:
        for name in nodes:
            record_warnings(job, name, [DECLARATIONS_WARNING])


def _versions(job: Job, node_table: NodeTable) -> dict[str, str]:
    """Return the library versions on the training nodes. Where they differ all are listed, the most common first."""
    counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for node in node_table.known(dict.fromkeys(job.roster)):
        worker = node.workers.get(job.id)
        libraries = (worker.examples.libraries if worker and worker.examples else None) or {}
        for library, version in {"foglearn": node.profile.version, **libraries}.items():
            counts[library][version] += 1
    # Common libraries come first, so that one node cannot crowd out those of the others.
    common_first = sorted(counts, key=lambda library: -counts[library].total())
    return {library: _format_versions(counts[library]) for library in common_first[: 1 + MAX_LIBRARIES]}


def _format_versions(counts: Counter[str]) -> str:
    text, *others = (version for version, _ in counts.most_common())
    for version in others:
        longer = f"{text}, {version}"
        if len(longer) > MAX_VERSIONS_CHARS:
            break
        text = longer
    return text


def late_learner_problem(job: Job, worker: WorkerState) -> str | None:
    """Return why a worker that joined late cannot take part, or None."""
    if not worker.layout or not job.layout:
        return None
    if worker.layout != job.layout:
        return (
            "its Learner shares different arrays from those with which the job began; "
            f"{SAME_ARRAYS_REMEDY}, and restart its agent"
        )
    if worker.weights_digest != job.initial_weights_digest:
        return (
            f"its frozen base is {worker.weights_digest or 'none'}, "
            f"but the job began with {job.initial_weights_digest or 'none'}; {SAME_BASE_REMEDY}, and restart its agent"
        )
    return None


def learner_blocks(job: Job, file: JobFile, node_table: NodeTable) -> tuple[BlockReport, ...]:
    """Describe the Learner to the placement planner, which knows models only as blocks (groups of layers).

    The result is a single block, sized to match the slowest node's measured round time.
    """
    if not (reports := _reports(job, node_table)):
        return ()
    slowest = max(reports, key=lambda name: reports[name].costs.round_s)
    node = node_table.get(slowest)
    # The round is assumed to have federated averaging's default number of local steps.
    examples_per_round = file.train.batch_size * StarSettings().initial_local_steps
    # A node's `facts` are its announced and measured hardware figures.
    flops_per_s = NodeProfile(slowest, node.facts if node is not None else None).flops
    # A block's FLOPs are those of one example's forward pass, and a training step costs TRAINING_STEP_COST of those.
    flops = reports[slowest].costs.round_s * flops_per_s / TRAINING_STEP_COST / examples_per_round
    parameters = _majority_report(reports).shared.size_bytes // 4  # counted as float32
    return (BlockReport("learner", (), (), parameters, int(min(MAX_SAFE_INTEGER, flops))),)


def record_memory_needs(job: Job, file: JobFile, method: Method, node_table: NodeTable) -> str:
    """Set the memory need of each role, such as trainer or server, and return a line for the job's log.

    Later moves of tasks between nodes rely on it. It uses the median of the reports, so that one node's report
    cannot keep tasks off all the others.
    """
    if not (reports := _reports(job, node_table)):
        return ""
    shared_bytes = _majority_report(reports).shared.size_bytes
    learner_bytes = median_high(report.costs.memory_bytes for report in reports.values())
    if file.resources.memory_mb is None:
        learner_roles = method.learner_roles(file)
        needs = {
            role.name: TORCH_FREE_WORKER_BYTES
            + (role.copies or DEFAULT_MODEL_COPIES) * shared_bytes
            + (learner_bytes if role.name in learner_roles else 0)
            for role in method.roles
        }
        job.memory_needs = {role: int(min(MAX_SAFE_INTEGER, need)) for role, need in needs.items()}
    slowest = max(reports, key=lambda name: reports[name].costs.round_s)
    return (
        f"measured: the Learner shares {shared_bytes / 1e6:.3g} MB, needs {learner_bytes / 1e6:.0f} MB of memory, "
        f"and about {reports[slowest].costs.round_s:.2g} s for a round on the slowest node, {slowest}"
    )
