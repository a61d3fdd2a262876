"""Decides whether a node may take one of a job's tasks.

All parts of the coordinator that place or move tasks ask here, so that they agree. `refusals` returns every reason
against, each with a fixed kind and a text for the user. An empty result means that the node is eligible.

This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, Literal

import msgspec
from blake3 import blake3
from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.wire.api.access_control import Right
from fog_common.wire.api.states import OFFLINE, ONLINE, PLACED_STATES
from fog_common.wire.control.messages import Profile, WorkerState
from fog_coordinator.placement.disk_space import free_disk_bytes, root_disk_bytes
from fog_coordinator.planning import planner
from fog_coordinator.planning.free_tasks import worker_bytes
from fog_coordinator.preflight.consistency import late_worker_problem
from fog_coordinator.state.jobs.assignments import Assignment, memory_key_of
from fog_coordinator.state.jobs.job import Job, WorkerRefusal
from fog_coordinator.state.jobs.worker_reports import READY, REFUSED, worker_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.problem_texts import truncate_text
from fog_coordinator.state.serving.served import ServedVersion
from fog_coordinator.state.timeouts import Rules
from fog_learning.core.costs.demands import TORCH_FREE_WORKER_BYTES, WORKER_BYTES
from fog_learning.core.method import Method
from fog_learning.core.registry import method_of
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import JobFile, NodeConstraints, Nodes, PlacementSection
from fog_learning.models.groups import job_for_group


def max_tasks_that_fit(node: Node, other_task_bytes: Sequence[int], needed_bytes: int) -> int | None:
    """Return how many tasks of one kind fit into the job's worker on the node, or None if there is no limit.

    `other_task_bytes` are the memory needs of the job's other tasks there. `needed_bytes` is that of a worker with just
    one task of this kind, or 0 if unknown.
    """
    free_bytes = node.free_bytes
    if free_bytes is None or not needed_bytes:
        return None
    first_task_bytes = worker_bytes([*other_task_bytes, needed_bytes])
    if first_task_bytes > free_bytes:
        return 0
    extra_task_bytes = worker_bytes([*other_task_bytes, needed_bytes, needed_bytes]) - first_task_bytes
    return 1 + (free_bytes - first_task_bytes) // extra_task_bytes if extra_task_bytes > 0 else None


def describe_constraints(constraints: NodeConstraints) -> str:
    """Describe placement constraints for the user, as in 'of tier fog, with label gpu=yes'."""
    parts = []
    if constraints.names:
        parts.append(f"named {', '.join(constraints.names)}")
    if constraints.tier:
        parts.append(f"of tier {' or '.join(constraints.tier)}")
    if constraints.site:
        parts.append(f"of site {' or '.join(constraints.site)}")
    parts += [f"with label {key}={required}" for key, required in constraints.labels.items()]
    return ", ".join(parts) or "of any kind"


RefusalKind = Literal[
    "outdated",
    "unseen",
    "offline",
    "leaving",
    "unheard",
    "busy",
    "record",
    "torch",
    "onnx",
    "scale",
    "constraint",
    "memory",
    "disk",
    "refused",
    "data",
    "source",
]
"""The cause of a refusal.

"unheard" is a known node that has not reported yet, "record" concerns its rights or certificate, "scale" a
missing input normalisation, "source" a camera, a sensor or a broker for events, and "refused" its worker's own refusal.
"""
TaskBinding = Literal["slot", "free", "tree"]
"""What ties a task to a node: a data slot, nothing, or a place in the aggregation tree."""


class Refusal(Struct, frozen=True):
    """One reason why a node does not take a task."""

    kind: RefusalKind
    text: str
    """The reason for the user, without the node's name, as in 'offline: its connection ended'."""
    missing_bytes: int = 0


NOT_SEEN_YET: Final = Refusal("unheard", "not seen yet")


class TaskNeeds(Struct, frozen=True):
    """Requirements of a task on its node."""

    role: str
    binding: TaskBinding
    memory_bytes: int = 0
    """The memory that it needs, or 0 if that is unknown or checked elsewhere."""
    constraints: NodeConstraints | None = None
    """The constraints on its node, if any: from `placement` for a free or tree task, from `nodes.select` for a slot
    without data, which can move.
    """
    task: str = ""
    """The task's id if it is placed already, so that its memory is not counted twice."""
    promised_bytes: int = 0
    """Memory that is still free on the node, but that the workers of other jobs are about to take."""


def needs_of_task(job: Job, assignment: Assignment) -> TaskNeeds:
    """Return the requirements of a placed task, with the memory estimate that placement used."""
    section = job.spec.get("placement") if assignment.binding != "slot" else None
    constraints = None
    if section is not None:
        is_evaluator = assignment.role == job.evaluator_role
        constraints = msgspec.convert(section, PlacementSection).constraints_for(assignment.role, is_evaluator)
    if assignment.dataless_slot:  # such a task may move among the nodes that the job selects
        select = msgspec.convert(job.spec.get("nodes", {}), Nodes).select
        constraints = NodeConstraints(
            tier=[] if select.names else select.tier, site=select.site, names=select.names, labels=select.labels or {}
        )
    return TaskNeeds(assignment.role, assignment.binding, job.memory_of(assignment), constraints, assignment.task)


def constraints_of(file: JobFile, role: str) -> NodeConstraints | None:
    """Return the job file's placement constraints for a role, or None if it has no `placement` section."""
    if file.placement is None:
        return None
    # `rates` marks a role that exists to evaluate the model.
    is_evaluator = any(method_role.rates and method_role.name == role for method_role in method_of(file).roles)
    return file.placement.constraints_for(role, is_evaluator)


# -- eligibility ---------------------------------------------------------------------------


def absence_refusal(node: Node | None) -> Refusal | None:
    """Return why a node can take no task at all now, or None if it is online and not draining."""
    if node is None:
        return Refusal("unseen", "never seen")
    if node.state == OFFLINE:
        return Refusal("offline", f"offline: {node.reason}")
    if node.needs_upgrade:
        return Refusal("outdated", f"it {node.upgrade_advice}")
    if node.leaving:
        return Refusal("leaving", "draining")
    return None if node.state == ONLINE else NOT_SEEN_YET


def is_available(node: Node | None) -> bool:
    return absence_refusal(node) is None


def can_train(node: Node | None) -> bool:
    return node is not None and is_available(node) and not node.profile.has_read_only_disk


def refusals(node: Node | None, task: TaskNeeds, job: Job, busy_nodes: Mapping[str, str]) -> tuple[Refusal, ...]:
    """Return every reason why the node cannot take the task, or () if it can."""
    if absence := absence_refusal(node):
        return (absence,)
    assert node is not None
    return tuple(filter(None, _run_checks(node, task, job, busy_nodes)))


def eligible_nodes(nodes: Iterable[Node], task: TaskNeeds, job: Job, busy_nodes: Mapping[str, str]) -> list[Node]:
    """Return the nodes that may take the task, in the order given."""
    return [node for node in nodes if not refusals(node, task, job, busy_nodes)]


def _run_checks(node: Node, task: TaskNeeds, job: Job, busy_nodes: Mapping[str, str]) -> Iterator[Refusal | None]:
    if node.node in busy_nodes:
        yield Refusal("busy", f"busy with {busy_nodes[node.node]}")
    if job.id in node.namesakes:
        yield Refusal("record", f"holds the checkpoints of another job named {job.id} (`fogctl node show`)")
    yield permission_refusal(node, task.role, task.binding, job)
    yield capability_refusal(node, task.role, job)
    # A job that serves a model for inference (`serves`) is exempt from the monthly limit.
    if node.link is not None and node.link.month_used_up and not job.serves:
        yield Refusal("constraint", "has used up its bytes of the month (policy.month in its agent's configuration)")
    if node.profile.has_read_only_disk and not job.serves:
        yield Refusal("constraint", "has a read-only disk (`fogctl status` says what to do)")
    if task.constraints is not None and not meets_constraints(task.constraints, node):
        section_name = "nodes.select" if task.binding == "slot" else "placement"
        yield Refusal("constraint", f"not {describe_constraints(task.constraints)} ({section_name})")
    yield memory_refusal(node, task, job)
    yield worker_refusal(node, job)


def permission_refusal(node: Node, role: str, binding: TaskBinding, job: Job) -> Refusal | None:
    """Refuse a node that operators have excluded, or that lacks a certificate or a right that this task needs."""
    if node.exclusion_reason:
        return Refusal("record", node.exclusion_reason)
    if (refusal := certificate_refusal(node, job)) is not None:
        return refusal
    required_rights: list[Right] = []
    if binding != "slot":
        # "head" is the right to aggregate for a cluster of nodes, and "aggregate" that to run other tasks without data.
        required_rights.append("head" if binding == "tree" else "aggregate")
    if missing_rights := node.missing_rights([*required_rights, *_sample_rights(job, role)]):
        return Refusal("record", f"has no right to {' and '.join(missing_rights)} (`fogctl node set`)")
    return None


def certificate_refusal(node: Node, job: Job) -> Refusal | None:
    """Refuse a node without a certificate if the job is sealed (end-to-end encrypted): it could not be sent the key."""
    if not job.sealed or node.certificate_holder is not None:
        return None
    text = "has no certificate that the coordinator accepts, and the job is sealed; `fogctl enroll NODE` gives it one"
    return Refusal("record", text)


def capability_refusal(node: Node, role: str, job: Job) -> Refusal | None:
    """Refuse a node that lacks a library, disk space, data or input scaling that a task of this role needs."""
    if job.serves and not node.profile.onnx:
        return Refusal(
            "onnx", "has no onnxruntime; install foglearn with the extra `serve` there, and restart its agent"
        )
    serving = job.serving
    if serving and role not in job.sample_receiving_roles and (refusal := _scale_refusal(node, serving.active)):
        return refusal
    if not node.profile.torch and role not in job.torch_free_roles:
        return Refusal("torch", f"has no torch, which {role} needs")
    if role == job.root_role and (disk_refusal := _disk_refusal(node, job)) is not None:
        return disk_refusal
    if job.evaluator_role and role == job.evaluator_role and node.node not in job.roster:  # the nodes with data
        return Refusal("constraint", "has none of the job's data")
    return None


def _disk_refusal(node: Node, job: Job) -> Refusal | None:
    """Refuse a node with too little disk for the root, unless it has its checkpoints already."""
    free_bytes = free_disk_bytes(node)
    if free_bytes is None or node.node in job.checkpoints.get(job.root, {}):
        return None
    needed_bytes = root_disk_bytes(node, job)
    if needed_bytes <= free_bytes:
        return None
    return Refusal("disk", f"{needed_bytes / 1e6:.0f} MB of disk needed, {free_bytes / 1e6:.0f} MB free")


def version_refusal(node: Node, served: ServedVersion, job: Job) -> Refusal | None:
    """Refuse a serving node that cannot run this version, or cannot swap in place and lacks the memory for it."""
    assert job.serving is not None
    if refusal := _scale_refusal(node, served):
        return refusal
    if node.free_bytes is None or job.serving.is_cut or job.can_swap():  # of a cut model it gets the blocks that fit
        return None
    rows = job.node_memory(node.node).batch(job.max_batch)
    needed_bytes = served.export.session_bytes(rows) - job.serving.active.export.session_bytes(rows)
    return _refuse_if_too_little(needed_bytes, node.free_bytes)


def _scale_refusal(node: Node, served: ServedVersion) -> Refusal | None:
    text = f"version {served.version} was trained with data.scale: per_node, and has no input scaling for this node"
    return None if served.has_scale_for(node.node) else Refusal("scale", text)


def may_hold_replicas(node: Node | None, role: str, job: Job) -> bool:
    """Whether the node may hold replicas of the checkpoints of a task of this role."""
    return (
        node is not None
        and not node.exclusion_reason
        and certificate_refusal(node, job) is None
        and not node.missing_rights(["hold_copies", *_sample_rights(job, role)])
    )


def _sample_rights(job: Job, role: str) -> list[Right]:
    return ["see_samples"] if role in job.sample_receiving_roles else []


def meets_constraints(constraints: NodeConstraints, node: Node) -> bool:
    """Whether the `placement` section, or `nodes.select` for a slot without data, allows the node."""
    return constraints.admits(node.node, node.profile.tier, node.profile.site, node.labels)


def memory_refusal(node: Node, task: TaskNeeds, job: Job) -> Refusal | None:
    """Refuse a node with too little free memory for this task and the job's other tasks that are about to start there.

    Unknown memory counts as enough. If the job's worker runs there already, its interpreter and its live tasks are not
    counted again.
    """
    free_bytes = node.free_bytes
    if not task.memory_bytes or free_bytes is None:
        return None
    involved = job.assignment_index.involving(node.node)
    others = [each for each in involved if each.task != task.task and node.node in (each.node, each.successor)]
    if job.is_chain and node.profile.memory_bytes:  # the machine may have more free than `memory_mb` allows
        all_bytes = worker_bytes([task.memory_bytes, *map(job.memory_of, others)])
        if refusal := _refuse_if_too_little(all_bytes, node.profile.memory_bytes):
            return refusal
    # The other tasks that are moving to this node (their `successor`), or are placed on it but have not started.
    task_bytes = [job.memory_of(each) for each in others if each.successor == node.node or not each.incarnation]
    task_bytes.append(task.memory_bytes)
    running_bytes = 0
    if worker_of(job, node) is not None:
        roles_on_node = [assignment.role for assignment in job.assignment_index.on_node(node.node)]
        running_bytes = TORCH_FREE_WORKER_BYTES if job.is_torch_free(node.node, roles_on_node) else WORKER_BYTES
        task_bytes.append(running_bytes)
    needed_bytes = worker_bytes(task_bytes) - running_bytes
    return _refuse_if_too_little(needed_bytes, max(0, free_bytes - task.promised_bytes))


def _refuse_if_too_little(needed_bytes: int, free_bytes: int) -> Refusal | None:
    if needed_bytes > free_bytes:
        return Refusal(
            "memory", f"{needed_bytes / 1e6:.0f} MB needed, {free_bytes / 1e6:.0f} MB free", needed_bytes - free_bytes
        )
    return None


# -- what workers found --------------------------------------------------------------------


def worker_refusal(node: Node, job: Job) -> Refusal | None:
    """Refuse a node whose worker reports that it cannot take part, or did so earlier if nothing has changed since."""
    worker = worker_of(job, node)
    if worker is not None and worker.phase == REFUSED:
        return Refusal("refused", "; ".join(worker.problems) or "refused without a reason")
    if worker is not None and (reason := late_worker_problem(job, node, worker)):
        return Refusal("data", reason)
    old_refusal = job.worker_refusals.get(node.node)
    if old_refusal is not None and not _has_changed_since(old_refusal, node, worker):
        return Refusal("refused", old_refusal.text)
    return None


def record_refusal(node: Node, job: Job) -> None:
    """Remember a worker's refusal after the worker has exited, or forget it once a newer worker is ready."""
    if (worker := worker_of(job, node)) is None:
        return
    if refusal := worker_refusal(node, job):
        job.worker_refusals[node.node] = WorkerRefusal(
            worker.incarnation, node.nonce, _profile_digest(node.profile), truncate_text(refusal.text)
        )
    elif worker.phase == READY:
        job.worker_refusals.pop(node.node, None)


def _has_changed_since(old_refusal: WorkerRefusal, node: Node, worker: WorkerState | None) -> bool:
    """Whether the node may have been repaired: it has a new connection, profile or worker. Each earns one more try."""
    has_newer_worker = worker is not None and worker.incarnation > old_refusal.incarnation
    return (
        has_newer_worker
        or node.nonce != old_refusal.nonce  # the nonce identifies the agent's connection
        or _profile_digest(node.profile) != old_refusal.profile_digest
    )


def _profile_digest(profile: Profile) -> str:
    """Return a digest of the parts of a profile that only a repair changes, leaving out measurements."""
    names = (
        "tier",
        "site",
        "cores",
        "memory_bytes",
        "arch",
        "python",
        "version",
        "libraries",
        "torch",
        "onnx",
        "datasets",
        "labels",
    )
    return str(
        blake3(msgspec.json.encode({name: getattr(profile, name) for name in names}, order="sorted")).hexdigest()
    )


# -- busy nodes ----------------------------------------------------------------------------


def occupied_nodes(jobs: Iterable[Job], rules: Rules, exclude_job: str = "") -> Mapping[str, str]:
    """Map each node that runs its maximum number of jobs to one of those jobs. The mapping is computed lazily.

    Serving jobs do not count, because they only reserve memory (`Node.reserved_bytes`).
    """
    return _OccupiedNodes(
        [job for job in jobs if job.state in PLACED_STATES and job.id != exclude_job and not job.serves],
        rules.jobs_per_node,
    )


class _OccupiedNodes(Mapping[str, str]):
    """A lazy mapping from each fully occupied node to the last of the jobs that it runs."""

    def __init__(self, jobs: list[Job], max_jobs: int) -> None:
        self._jobs = jobs
        self._max_jobs = max_jobs

    def __getitem__(self, node: str) -> str:
        names = [job.id for job in self._jobs if job.occupies(node)]
        if len(names) < self._max_jobs:
            raise KeyError(node)
        return names[-1]

    def __iter__(self) -> Iterator[str]:
        workers = Counter(node for job in self._jobs for node in job.occupied_nodes())
        return iter(sorted(node for node, count in workers.items() if count >= self._max_jobs))

    def __len__(self) -> int:
        return sum(1 for _ in self)


# -- memory --------------------------------------------------------------------------------


def memory_needs_by_role(file: JobFile, method: Method) -> dict[str, int]:
    """Estimate the memory of each role's worker before placement, in bytes by `Assignment.memory_key`.

    If the method can run in several ways, such as with the model split at different layers, the smallest need counts.
    Roles whose need is unknown are left out. `file.models` names the groups of nodes that train another model than the
    main one, whose group is "".
    """
    return {
        memory_key_of(role, group): needed_bytes
        for group in ("", *(file.models or ()))
        for role, needed_bytes in _role_memory_bytes(job_for_group(file, group), method).items()
    }


def _role_memory_bytes(file: JobFile, method: Method) -> dict[str, int]:
    if declared_bytes := planner.declared_memory(file, method):
        return declared_bytes
    if method.demands is None:  # the method does not declare its resource requirements
        return planner.estimate_memory(file, method)
    if not planner.can_plan(file):
        return {}
    try:
        options = planner.requirement_options(file, max(1, len(file.nodes.select.names)))
    except ConfigError:
        return {}
    return {
        role.name: min(option.memory[role.name] for option in options)
        for role in method.roles
        if all(role.name in option.memory for option in options)
    }


def slot_task_needs(file: JobFile, method: Method, group: str | None = None) -> TaskNeeds:
    """Return the combined requirements of a slot's data tasks, which share a worker.

    The result carries the role that needs most memory. In a job with several models, `group` says which one the slot
    trains. None picks the one that needs least.
    """
    if group is None:
        return min(
            (slot_task_needs(file, method, group_name) for group_name in ("", *(file.models or ()))),
            key=lambda task: task.memory_bytes,
        )
    roles = method.role_names("slot")
    needs = _role_memory_bytes(job_for_group(file, group), method)
    return TaskNeeds(
        max(roles, key=lambda name: needs.get(name, 0), default=""),
        "slot",
        worker_bytes(needs.get(name, 0) for name in roles),
    )


def memory_shortage(task: TaskNeeds, job: Job, node_table: NodeTable, names: Collection[str]) -> str | None:
    """Explain why none of these nodes has the memory for the task. Return None if one has, or if none is known."""
    nodes = node_table.known(sorted(names))
    if not nodes or any(memory_refusal(node, task, job) is None for node in nodes):
        return None
    # A node's `facts` are its profile, updated with newer measurements.
    return planner.describe_memory_shortage(
        task.role, task.memory_bytes, [NodeProfile(node.node, node.facts) for node in nodes]
    )
