"""May this node take this task? One answer for admission, newcomers, recovery, drain, relocation, tree heads, dry run and status. Pure.

`refusals` names every reason against, each with a fixed kind and one text for a person; () is a yes.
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
from fog_common.wire.api.states import OFFLINE, ONLINE, PLACED
from fog_common.wire.control.messages import Profile, WorkerState
from fog_common.wire.versions import cannot_seal, cannot_serve_strings
from fog_coordinator.placement.disk_space import free_disk_bytes, root_bytes
from fog_coordinator.planning import planner
from fog_coordinator.planning.free_tasks import worker_bytes
from fog_coordinator.preflight.consistency import misfit
from fog_coordinator.state.jobs.assignments import Seat, kind_of
from fog_coordinator.state.jobs.job import Job, Refuser
from fog_coordinator.state.jobs.worker_reports import READY, REFUSED, worker_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.problem_texts import cut
from fog_coordinator.state.serving.served import ServedVersion
from fog_coordinator.state.timeouts import Rules
from fog_learning.core.costs.demands import LIGHT_BYTES, WORKER_BYTES
from fog_learning.core.method import Method
from fog_learning.core.registry import method_of
from fog_learning.job.node_profile import Place
from fog_learning.job.sections import JobFile, Nodes, Placing, Where
from fog_learning.models.groups import job_of


def most_alike(node: Node, others: Sequence[int], need: int) -> int | None:
    """Number of tasks of one kind that fit on the node in one worker; None: any number. others: needs of the job's other tasks there; need:
    bytes of a worker for one task of the kind alone, 0 = unknown."""
    free = node.free_bytes
    if free is None or not need:
        return None
    first = worker_bytes([*others, need])
    if first > free:
        return 0
    more = worker_bytes([*others, need, need]) - first
    return 1 + (free - first) // more if more > 0 else None


def described(rules: Where) -> str:
    """'of tier fog, with label gpu=yes': what `placement` asks for, for a person."""
    parts = [f"named {', '.join(rules.names)}"] if rules.names else []
    parts += [f"of tier {' or '.join(rules.tier)}"] if rules.tier else []
    parts += [f"of site {' or '.join(rules.site)}"] if rules.site else []
    parts += [f"with label {key}={wanted}" for key, wanted in rules.labels.items()]
    return ", ".join(parts) or "of any kind"


Kind = Literal[
    "unseen", "offline", "leaving", "unheard", "busy", "record", "torch", "onnx", "scale", "constraint", "memory", "disk", "refused", "data"
]
Bound = Literal["slot", "free", "tree"]


class Refusal(Struct, frozen=True):
    """One reason why a node does not take a task."""

    kind: Kind
    text: str
    """For a person, without the node's name: 'offline: its connection ended'."""


UNHEARD: Final = Refusal("unheard", "not seen yet")


class TaskNeeds(Struct, frozen=True):
    """Requirements of a task on its node."""

    role: str
    bound: Bound
    need: int = 0
    """Bytes of memory; 0 = unknown, or decided elsewhere."""
    where: Where | None = None
    """free, tree: what the job's `placement` section says of the role; None: it has none. A slot that moves: `nodes.select`."""
    task: str = ""
    """Its id, if it is placed already: its own need does not count twice."""
    promised: int = 0
    """Bytes that are free on the node, and that workers of other jobs are about to take."""


def task_of(job: Job, seat: Seat) -> TaskNeeds:
    """A placed task. Its memory is what placement counted with."""
    section = job.spec.get("placement") if seat.bound != "slot" else None
    where = msgspec.convert(section, Placing).of(seat.role, seat.role == job.rating) if section is not None else None
    if seat.roams:
        select = msgspec.convert(job.spec.get("nodes", {}), Nodes).select
        where = Where(tier=[] if select.names else select.tier, site=select.site, names=select.names, labels=select.labels or {})
    return TaskNeeds(seat.role, seat.bound, job.needs.get(seat.kind, 0), where, seat.task)


def where_of(file: JobFile, role: str) -> Where | None:
    """Conditions of the job file for the tasks of a role; None: no conditions."""
    if file.placement is None:
        return None
    return file.placement.of(role, any(each.rates and each.name == role for each in method_of(file).roles))


# -- the answer ----------------------------------------------------------------------------


def absent(node: Node | None) -> Refusal | None:
    """Why a node takes nothing at all now; None: it is online and does not leave."""
    if node is None:
        return Refusal("unseen", "never seen")
    if node.state == OFFLINE:
        return Refusal("offline", f"offline: {node.why}")
    if node.leaving:
        return Refusal("leaving", "draining")
    return None if node.state == ONLINE else UNHEARD


def is_there(node: Node | None) -> bool:
    return absent(node) is None


def refusals(node: Node | None, task: TaskNeeds, job: Job, busy: Mapping[str, str]) -> tuple[Refusal, ...]:
    """Why the node cannot take the task of the job; () = it can. busy: node -> job that has it."""
    gone = absent(node)
    if node is None or gone is not None:
        return (gone,) if gone is not None else ()
    return tuple(reason for reason in _reasons(node, task, job, busy) if reason is not None)


def eligible(nodes: Iterable[Node], task: TaskNeeds, job: Job, busy: Mapping[str, str]) -> list[Node]:
    """Nodes without a refusal, in the order given."""
    return [node for node in nodes if not refusals(node, task, job, busy)]


def _reasons(node: Node, task: TaskNeeds, job: Job, busy: Mapping[str, str]) -> Iterator[Refusal | None]:
    if node.node in busy:
        yield Refusal("busy", f"busy with {busy[node.node]}")
    yield barred(node, task.role, task.bound, job)
    yield unable(node, task.role, job)
    if node.link is not None and node.link.month_used_up and not job.serves:
        yield Refusal("constraint", "has used up its bytes of the month (policy.month in its agent's configuration)")
    if task.where is not None and not admits(task.where, node):
        yield Refusal("constraint", f"not {described(task.where)} ({'nodes.select' if task.bound == 'slot' else 'placement'})")
    yield short(node, task, job)
    yield refused(node, job)


def barred(node: Node, role: str, bound: Bound, job: Job) -> Refusal | None:
    """The operators' record of the node does not allow a task of this role there."""
    if node.shut:
        return Refusal("record", node.shut)
    if (lack := uncertified(node, job)) is not None:
        return lack
    wanted: list[Right] = [] if bound == "slot" else ["head" if bound == "tree" else "aggregate"]
    lacking = node.lacks([*wanted, *_insight(job, role)])
    return Refusal("record", f"has no right to {' and '.join(lacking)} (`fogctl node set`)") if lacking else None


def uncertified(node: Node, job: Job) -> Refusal | None:
    """The job is sealed, and its key cannot be wrapped for the node."""
    if not job.sealed or node.holder is not None:
        return None
    text = "has no certificate that the coordinator accepts, and the job is sealed; `fogctl enroll NODE` gives it one"
    return Refusal("record", cannot_seal(node.profile.version) or text)


def unable(node: Node, role: str, job: Job) -> Refusal | None:
    """The node lacks a library, room on its disk, the data or its scale, and a task of this role needs it."""
    if job.serves and not node.profile.onnx:
        return Refusal("onnx", "has no onnxruntime; install foglearn with the extra `serve` there, and restart its agent")
    if job.serving is not None and role not in job.insight and (unsuited := _unsuited(node, job.serving.active)) is not None:
        return unsuited
    if not node.profile.torch and role not in job.light:
        return Refusal("torch", f"has no torch, which {role} needs")
    if role == job.root_role and (cramped := _short_of_disk(node, job)) is not None:
        return cramped
    return Refusal("constraint", "has none of the job's data") if job.rating and role == job.rating and node.node not in job.roster else None


def _short_of_disk(node: Node, job: Job) -> Refusal | None:
    """A node that has the root's checkpoints has spent the room already."""
    free = free_disk_bytes(node)
    if free is None or node.node in job.saves.get(job.root, {}) or (need := root_bytes(node, job)) <= free:
        return None
    return Refusal("disk", f"{need / 1e6:.0f} MB of disk needed, {free / 1e6:.0f} MB free")


def unfit_for(node: Node, served: ServedVersion, job: Job) -> Refusal | None:
    """A node of a serving job cannot load this version beside the one that answers."""
    memory = job.serving.memory.get(node.node) if job.serving is not None else None
    rows = (memory.max_batch if memory else 0) or job.max_batch
    kept = job.serving.active.export.session_bytes(rows) if job.serving is not None else 0
    need = served.export.session_bytes(rows) - kept
    cut = job.serving is not None and job.serving.is_cut  # the node gets what fits
    return _unsuited(node, served) or (None if node.free_bytes is None or cut else _too_little(need, node.free_bytes))


def _unsuited(node: Node, served: ServedVersion) -> Refusal | None:
    if served.export.signature.has_strings and (why := cannot_serve_strings(node.profile.version)):
        return Refusal("onnx", why)
    text = f"version {served.version} was trained with data.scale: per_node, and has no input scaling for this node"
    return None if served.fits(node.node) else Refusal("scale", text)


def keeps_copies(node: Node | None, role: str, job: Job) -> bool:
    """Whether the node may keep copies of the Saves of a task of this role."""
    return node is not None and not node.shut and uncertified(node, job) is None and not node.lacks(["hold_copies", *_insight(job, role)])


def _insight(job: Job, role: str) -> list[Right]:
    return ["see_samples"] if role in job.insight else []


def admits(where: Where, node: Node) -> bool:
    """Whether the `placement` section, or `nodes.select` for a slot that moves, allows the node."""
    return where.admits(node.node, node.profile.tier, node.profile.site, node.labels)


def short(node: Node, task: TaskNeeds, job: Job) -> Refusal | None:
    """Too little free memory for the task and for other tasks of the job that are on their way there; unknown memory is taken for enough.

    A worker of the job that runs there has its interpreter, and the memory of its live tasks, already.
    """
    free = node.free_bytes
    if not task.need or free is None:
        return None
    coming = [
        job.needs.get(seat.kind, 0)
        for seat in job.seating.naming(node.node)
        if seat.task != task.task and (seat.successor == node.node or (seat.node == node.node and not seat.incarnation))
    ]
    there = 0
    if worker_of(job, node) is not None:
        there = LIGHT_BYTES if job.is_light(node.node, [seat.role for seat in job.seating.on(node.node)]) else WORKER_BYTES
    need = worker_bytes([*coming, task.need, *([there] if there else [])]) - there
    return _too_little(need, max(0, free - task.promised))


def _too_little(need: int, free: int) -> Refusal | None:
    return Refusal("memory", f"{need / 1e6:.0f} MB needed, {free / 1e6:.0f} MB free") if need > free else None


# -- what workers found --------------------------------------------------------------------


def refused(node: Node, job: Job) -> Refusal | None:
    """The job's worker there has found that it cannot take part as it is, or found so when it was asked last."""
    worker = worker_of(job, node)
    if worker is not None and worker.phase == REFUSED:
        return Refusal("refused", "; ".join(worker.problems) or "refused without a reason")
    if worker is not None and (why := misfit(job, worker)):
        return Refusal("data", why)
    before = job.refusers.get(node.node)
    if before is not None and not _changed(before, node, worker):
        return Refusal("refused", before.text)
    return None


def note_refusal(node: Node, job: Job) -> None:
    """Remember a refusal beyond the life of the worker that found it; forget it once a newer worker is ready."""
    worker, found = worker_of(job, node), refused(node, job)
    if worker is None:
        return
    if found is not None:
        job.refusers[node.node] = Refuser(worker.incarnation, node.nonce, _made_of(node.profile), cut(found.text))
    elif worker.phase == READY:
        job.refusers.pop(node.node, None)


def _changed(before: Refuser, node: Node, worker: WorkerState | None) -> bool:
    """The node may have been mended: another connection, another profile, or a newer worker. Each is asked once."""
    newer = worker is not None and worker.incarnation > before.incarnation
    return newer or node.nonce != before.nonce or _made_of(node.profile) != before.profile


def _made_of(profile: Profile) -> str:
    """Digest of the parts of a profile that only a repair changes; measured figures are left out."""
    names = ("tier", "site", "cores", "memory_bytes", "arch", "python", "version", "libraries", "torch", "onnx", "datasets", "labels")
    return str(blake3(msgspec.json.encode({name: getattr(profile, name) for name in names}, order="sorted")).hexdigest())


# -- busy nodes ----------------------------------------------------------------------------


def occupied(jobs: Iterable[Job], rules: Rules, but: str = "") -> Mapping[str, str]:
    """Nodes that have as many workers as they may -> a job that has one there. A node is looked up when it is asked for.

    Serving jobs do not count: they take memory only (Node.reserved).
    """
    return _Occupied([job for job in jobs if job.state in PLACED and job.id != but and not job.serves], rules.jobs_per_node)


class _Occupied(Mapping[str, str]):
    def __init__(self, jobs: list[Job], most: int) -> None:
        self._jobs, self._most = jobs, most

    def __getitem__(self, node: str) -> str:
        names = [job.id for job in self._jobs if job.involves(node)]
        if len(names) < self._most:
            raise KeyError(node)
        return names[-1]

    def __iter__(self) -> Iterator[str]:
        workers = Counter(node for job in self._jobs for node in job.participants())
        return iter(sorted(node for node, count in workers.items() if count >= self._most))

    def __len__(self) -> int:
        return sum(1 for _ in self)


# -- memory --------------------------------------------------------------------------------


def role_needs(file: JobFile, method: Method) -> dict[str, int]:
    """Seat.kind -> bytes of its worker before anything is placed, of the way that needs least; a kind that is not named here is unknown."""
    return {kind_of(role, group): need for group in ("", *(file.models or ())) for role, need in _needs(job_of(file, group), method).items()}


def _needs(file: JobFile, method: Method) -> dict[str, int]:
    if told := planner.told_memory(file, method):
        return told
    if method.demands is None:
        return planner.memory_of(file, method)
    if not planner.can_plan(file):
        return {}
    try:
        options = planner.ways(file, max(1, len(file.nodes.select.names)))
    except ConfigError:
        return {}
    return {role.name: min(option.memory[role.name] for option in options) for role in method.roles if all(role.name in o.memory for o in options)}


def slot_task(file: JobFile, method: Method, group: str | None = None) -> TaskNeeds:
    """The data tasks of a slot, which share a worker, by the name of the one that needs most memory. group: of its model; None: the smallest."""
    if group is None:
        return min((slot_task(file, method, each) for each in ("", *(file.models or ()))), key=lambda task: task.need)
    roles = [role.name for role in method.roles if role.bound == "slot"]
    needs = _needs(job_of(file, group), method)
    return TaskNeeds(max(roles, key=lambda name: needs.get(name, 0), default=""), "slot", worker_bytes(needs.get(name, 0) for name in roles))


def short_of_memory(task: TaskNeeds, job: Job, registry: Registry, names: Collection[str]) -> str | None:
    """Why none of these nodes has room for the task, with the numbers; None if one has, or nothing is known."""
    found = [node for name in sorted(names) if (node := registry.get(name)) is not None]
    if not found or any(short(node, task, job) is None for node in found):
        return None
    return planner.short_of_memory(task.role, task.need, [Place(node.node, node.facts) for node in found])
