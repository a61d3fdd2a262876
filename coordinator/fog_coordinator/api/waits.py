"""What a job waits for, as sentences for `job status`. Pure.

The times come from the functions by which `moves/` acts (`recovery`, `finished_by`, `given_up_at`), so a sentence says what will happen.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common.wire.api.states import ENDED, OFFLINE, PAUSED, PREPARING, QUEUED, WAITING
from fog_common.wire.control.messages import TaskState
from fog_common.wire.text import gist, listed
from fog_coordinator.core import Core
from fog_coordinator.moves.live_workers import finished_by, given_up_at
from fog_coordinator.moves.recovery import inherited_at, recovery
from fog_coordinator.placement.eligible import UNHEARD, absent, barred, occupied, refusals, task_of
from fog_coordinator.preflight.consistency import misfit
from fog_coordinator.preflight.readiness import Lack, lacking, preflight
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import READY, task_state, worker_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.problem_texts import grouped, merged

MAX_REASONS: Final = 4
"""Lines that say why other nodes do not take a task."""
BRIEF_S: Final = 1.0
"""Length up to which a task's wait for another task is not told: in short rounds each heartbeat finds some, long over when they are read."""


class Said(Struct, frozen=True):
    """One wait in words. Seconds of the coordinator's clock; with `until` the sentence goes on with the time that is left."""

    what: str
    who: tuple[str, ...] = ()
    since: float = 0.0
    until: float | None = None
    """None: nothing bounds it."""
    minor: bool = False
    """A task waits for another one that waits itself: told with the others, but not in the one line."""
    idle: str = ""
    """The task that says this, if it waits to be called and names nobody."""
    tasks: tuple[str, ...] = ()
    """Tasks for which a task waits."""
    seen_at: float = 0.0
    """Time of the task's report."""


def waits(core: Core, now: float, job: Job) -> list[Said]:
    """All that the job waits for now, the most telling first."""
    if job.id in core.ending:
        who = core.ending.nodes(job.id)
        return [Said(f"the result has arrived; waiting for {listed(who)} to finish", who, job.since, core.ending.until(job.id))]
    if job.state in (PAUSED, *ENDED):
        return []
    if job.state == WAITING:
        return [Said(f"waiting for nodes: {job.why}", since=job.since)]
    if job.state == QUEUED:
        return [Said(f"queued{' to deliver its model' if job.stop else ''}: {job.why}", since=job.since)]
    if job.serves:  # it waits for none of its nodes; api.serving_status tells of each
        return list(_of_unsent(core, job))
    if job.state == PREPARING:
        return [*_of_unsent(core, job), *_of_preflight(core, now, job)]
    found = list(_of_unsent(core, job))
    root = root_state(core, job)
    if job.stop and not (root is not None and root[0].finished):
        seat = job.seat(job.root)
        who = (seat.node,) if seat is not None else ()
        found.append(Said(f"{job.stop}; waiting for the model from {listed(who)}", who, now))
    if root is not None and root[0].finished:
        found.append(Said(f"the result is on its way from {root[1].node}", (root[1].node,), root[1].heard_at))
    elif root is not None and root[0].waiting is not None:
        found.append(_machine_wait(job, *root))
    found += _of_tasks(core, now, job)
    found += _of_disks(core, job)
    return sorted(_consistent(found), key=lambda said: said.minor)


def _consistent(reported: list[Said]) -> Iterator[Said]:
    """Waits without those of idle tasks, as long as some task names those that it waits for.

    Reports are of different moments, so an awaited task may still be reported as idle. Only if both waits have lasted side by side is that
    told, as a message that has not arrived.
    """
    awaited = {task: said for said in reported for task in said.tasks}
    for said in reported:
        if not said.idle or not awaited:
            yield said
        elif (other := awaited.get(said.idle)) is not None:
            since = max(said.since, other.since)
            if min(said.seen_at, other.seen_at) - since >= BRIEF_S:
                yield Said(f"a message to or from {said.idle} on {said.who[0]} has been in transit", said.who, since, minor=True)


def _of_preflight(core: Core, now: float, job: Job) -> list[Said]:
    pending, problems = preflight(job, core.registry)
    since = {item.node: item.since for item in pending}
    found = []
    for group in grouped((item.node, _lack_text(job, core.registry.get(item.node), item.lack)) for item in pending):
        who = tuple(group.nodes)
        found.append(Said(f"waiting for {listed(who)}: {group.text}", who, min(since[name] for name in who)))
    if not pending:
        found.append(
            Said(f"preflight done, {'training' if job.rounds else 'the job'} is about to begin" if not problems else "; ".join(problems), since=now)
        )
    return found


def _of_tasks(core: Core, now: float, job: Job) -> Iterator[Said]:
    """In the order of the table: what the coordinator waits for, else what a live task says itself."""
    busy = occupied(core.book.jobs, core.rules, but=job.id)
    found = ((seat, _of_live(core, job, seat, busy) if seat.incarnation else _of_absent(core, now, job, seat, busy)) for seat in job.seats)
    decided = {seat.task: said for seat, said in found if said is not None}
    worded = _together(decided)
    for seat in job.seats:
        node = core.registry.get(seat.node)
        if seat.task in worded:
            yield worded[seat.task]
        elif seat.task not in decided and node is not None and (own := _own_wait(job, seat, node)) is not None:
            yield own


def _together(of_task: dict[str, Said]) -> dict[str, Said]:
    """Task -> its wait; tasks that wait for their nodes for the same reason share one sentence, under the first of them."""
    groups: dict[str, list[str]] = {}
    for task, said in of_task.items():
        lead, _, reason = said.what.partition(": ")
        groups.setdefault(gist(reason) if lead == f"{task} waits for {said.who[0]}" else task, []).append(task)
    together = {}
    for tasks in groups.values():
        alike = [of_task[task] for task in tasks]
        who = tuple(dict.fromkeys(said.who[0] for said in alike))
        what = f"{len(tasks)} tasks wait for {listed(who)}: {alike[0].what.partition(': ')[2]}"
        together[tasks[0]] = alike[0] if len(tasks) == 1 else _spanning(what, who, alike)
    return together


def _spanning(what: str, who: tuple[str, ...], alike: list[Said]) -> Said:
    """One wait from the first beginning to the last end of several."""
    return Said(what, who, min(said.since for said in alike), max((said.until for said in alike if said.until is not None), default=None))


def _of_live(core: Core, job: Job, seat: Seat, busy: Mapping[str, str]) -> Said | None:
    """The coordinator's wait for a task that counts as live; None if its node runs it and stays. busy: node -> another job that has it."""
    task, name, node = seat.task, seat.node, core.registry.get(seat.node)
    if node is not None and node.leaving:
        if not seat.movable:
            text = f"{task} finishes its round on {name}, which is draining, and leaves in"
            return Said(text, (name,), node.leaving_since, finished_by(node, core.rules))
        lead, since = f"{task} must leave {name}, which is draining", node.leaving_since or node.since
        if seat.successor:
            return Said(f"{lead}: {seat.successor} is prepared to take it", (seat.successor,), since)
        remedy = "; it continues there until another node is started" if seat.roams else ""
        return Said(f"{lead}: no other node can take it{_against(core, job, seat, busy)}{remedy}", (name,), since)
    if node is not None and seat.gone_since is not None:
        until = None if job.lockstep else given_up_at(job, seat, node, seat.gone_since, core.rules)
        return Said(_gone_text(job, task, node), (name,), seat.gone_since, until)
    if node is None or node.held:
        since, until = (job.since, None) if node is None else (node.since, core.registry.silent_at(node))
        return Said(f"{task} is assumed to run on {name}, which has not been seen yet", (name,), since, until)
    return None


def _gone_text(job: Job, task: str, node: Node) -> str:
    """Of a task with data whose node or worker is gone, and may come back in time."""
    lead, reason = f"{task} waits for {node.node}", node.why or "its connection ended"
    missing = _lack_text(job, node, "absent" if node.held else "worker")
    if job.lockstep:  # the root decides how long all wait, and says so
        return f"{lead}: {reason}; offline" if node.held else f"{lead}: {missing}"
    if not job.rounds:
        return f"{lead}: {missing}; it counts as lost in"
    if node.held:
        return f"{node.node} is gone, {reason}; the round continues without {task} in"
    return f"{lead}: {missing}; the round continues without it in"


def _of_absent(core: Core, now: float, job: Job, seat: Seat, busy: Mapping[str, str]) -> Said:
    """The coordinator's wait for a task that is not live."""
    node = core.registry.get(seat.node)

    def waiting(text: str, since: float, until: float | None = None) -> Said:
        return Said(f"{seat.task} waits for {seat.node}: {text}", (seat.node,), since, until)

    if node is None:
        return waiting(_lack_text(job, node, "absent"), job.since)
    if node.state == OFFLINE:
        text, until = _of_offline(core, now, job, seat, node, busy)
        return waiting(text, node.since, until)
    if node.leaving and not seat.movable:
        return waiting(_lack_text(job, node, "absent"), node.leaving_since or node.since)
    worker, lack = worker_of(job, node), lacking(job, node)
    if worker is None or lack in ("unheard", "start", "anew"):
        return waiting(_lack_text(job, node, "start"), node.since)
    if lack is None:
        return Said(f"{seat.task} is about to join on {seat.node}", (seat.node,), node.heard_at)
    text, since = _lack_text(job, node, "worker"), node.reported_at - (worker.waited_s or 0.0)
    return waiting(text, since) if worker.retry_s is None else waiting(f"{text}, restarts in", since, node.reported_at + worker.retry_s)


def _of_offline(core: Core, now: float, job: Job, seat: Seat, node: Node, busy: Mapping[str, str]) -> tuple[str, float | None]:
    """(what becomes of a task whose node is offline, the time at which it goes to another node)."""
    lost_at, offline = seat.away_since if seat.away_since is not None else node.since, f"offline, {node.why}"
    if not seat.movable:
        if (until := inherited_at(seat, lost_at, core.rules)) is None:
            return f"{node.why}; offline", None
        if until > now:
            return f"{offline}; a neighbour takes over its samples in", until
        return f"{offline}; no neighbour is available to take over its samples", None
    if (until := recovery(job, seat, lost_at, core.registry, core.rules).at) is None:
        return f"{offline}; its only checkpoint is there", None
    if until > now:
        return f"{offline}; it moves to another node in", until
    remedy = f"; bring {node.node} back, or start another node" if seat.roams else ""
    return f"{offline}; no other node is available to take it{_against(core, job, seat, busy)}{remedy}", None


def _against(core: Core, job: Job, seat: Seat, busy: Mapping[str, str]) -> str:
    """Why no other node takes the task, as the end of a sentence; empty if there is no other node."""
    task = task_of(job, seat)
    reasons = merged((node.node, reason.text) for node in core.registry if node.node != seat.node for reason in refusals(node, task, job, busy))
    return f": {'; '.join(reasons[:MAX_REASONS])}" if reasons else ""


def _lack_text(job: Job, node: Node | None, lack: Lack) -> str:
    """What the job's worker on a node lacks to begin: the words after 'waits for pi-1: '."""
    gone, worker = absent(node), worker_of(job, node)
    if lack == "absent" and gone is not None:
        return gone.text
    if lack == "unheard":
        return UNHEARD.text
    if job.sealed and node is not None and (bar := barred(node, "", "slot", job)) is not None:
        return bar.text
    if lack == "start" or worker is None:
        return "its worker is not started yet"
    if lack == "anew" or (node is not None and job.is_stale(node.node, worker.incarnation)):
        return "its worker is restarting"
    return misfit(job, worker) or f"worker {worker.phase}" + (f": {'; '.join(worker.problems)}" if worker.problems else "")


# -- what tasks and workers say themselves ---------------------------------------------------


def root_state(core: Core, job: Job) -> tuple[TaskState, Node] | None:
    """State of the root and its node, if the root is live where it is placed."""
    seat = job.seat(job.root)
    node = core.registry.get(seat.node) if seat is not None and seat.incarnation else None
    state = task_state(job, seat, node) if seat is not None and node is not None else None
    return (state, node) if state is not None and node is not None else None


def _machine_wait(job: Job, state: TaskState, node: Node) -> Said:
    """The task's own words, its task ids as nodes, its job time as coordinator time."""
    waiting = state.waiting
    assert waiting is not None
    who = tuple(dict.fromkeys(seat.node if (seat := job.seat(task)) is not None else task for task in waiting.who))
    text = f"{waiting.have} of {waiting.need} {waiting.what}" if waiting.need else waiting.what
    if who:
        text += f", waiting for {listed(who)}"
    if waiting.until is not None:
        text += f", {waiting.then} in"
    worker = worker_of(job, node)
    offset = node.reported_at - (worker.age_s if worker is not None else 0.0) - state.now
    return Said(
        text, who, waiting.since + offset, None if waiting.until is None else waiting.until + offset, seen_at=state.now + offset, tasks=waiting.who
    )


def _own_wait(job: Job, seat: Seat, node: Node) -> Said | None:
    """Wait of a live task: for its state from another node, or as its machine reports."""
    if not seat.incarnation:
        return None
    state = task_state(job, seat, node)
    if state is None and seat.fetch and not seat.fetched:
        return Said(f"{seat.task} is restored on {node.node} from {seat.fetch}", (seat.fetch,), seat.live_at)
    if state is None or state.waiting is None or state.finished or seat.task == job.root or state.now - state.waiting.since < BRIEF_S:
        return None
    said = _machine_wait(job, state, node)
    verb = "has" if state.waiting.need else "waits for"
    idle = "" if state.waiting.need or state.waiting.who else seat.task
    return replace(said, what=f"{seat.task} on {node.node} {verb} {said.what}", who=said.who or (node.node,), minor=True, idle=idle)


def _of_unsent(core: Core, job: Job) -> Iterator[Said]:
    """Nodes whose table is larger than a message may be: one sentence per text."""
    same: dict[str, list[str]] = {}
    for name in sorted(job.participants()):
        if (node := core.registry.get(name)) is not None and node.unsent:
            same.setdefault(node.unsent, []).append(name)
    for why, names in same.items():
        yield Said(f"{listed(tuple(names))} cannot be sent its tasks: {why}", tuple(names), job.since)


def _of_disks(core: Core, job: Job) -> Iterator[Said]:
    """Nodes that cannot save: what their tasks have done since leaves when they can."""
    same: dict[str, list[Said]] = {}
    for name in sorted(job.participants()):
        node = core.registry.get(name)
        worker = worker_of(job, node)
        if node is not None and node.online and worker is not None and worker.phase == READY and worker.waited_s is not None:
            since, until = node.reported_at - worker.waited_s, None if worker.retry_s is None else node.reported_at + worker.retry_s
            text = "; ".join(worker.problems)
            same.setdefault(gist(text), []).append(Said(text, (name,), since, until))
    for alike in same.values():
        who = tuple(said.who[0] for said in alike)
        yield _spanning(f"{listed(who)}: {alike[0].what}, tries again in", who, alike)
