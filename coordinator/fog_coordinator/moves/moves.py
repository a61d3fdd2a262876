"""Moves of a job's tasks. Pure.

A task with data waits for its node. Any other task moves: in order (its node drains; the successor's worker is prepared first), or
to a copy of its newest Save when its node is gone for `move_after_s`. If all copies are gone it waits for its node; if none was
ever made, it begins anew elsewhere after `orphan_after_s`. The task of a slot without data (`Seat.roams`) is such another task (ADR 51).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from msgspec import UNSET

from fog_common.wire.api.states import OFFLINE, RUNNING
from fog_common.wire.files.projects import STRATEGY_BARRED
from fog_coordinator.moves.live_workers import finishes
from fog_coordinator.moves.recovery import holders, inherited_at, newest, recovery
from fog_coordinator.placement import tree
from fog_coordinator.placement.eligible import barred, eligible, is_there, note_refusal, refusals, refused, task_of
from fog_coordinator.placement.node_selection import best
from fog_coordinator.preflight.consistency import misfit
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import READY, worker_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.timeouts import Rules

# -- places --------------------------------------------------------------------------------


def move(now: float, job: Job, registry: Registry, rules: Rules, busy: Mapping[str, str], seats: Iterable[Seat]) -> list[str]:
    """Give new places to those of the seats that need them; returns lines for the log. busy: node -> another job that has it."""
    done: list[str] = []
    for seat in seats:
        node = registry.get(seat.node)
        if node is not None and node.revoked:
            seat.away_since = node.lost_since
        elif node is None or node.state == OFFLINE:
            seat.away_since = seat.away_since if seat.away_since is not None else (node.since if node else now)
        else:
            seat.away_since = None
            if (seat.site, seat.tier) != (node.profile.site, node.profile.tier):
                moved = seat.site != node.profile.site
                seat.site, seat.tier = node.profile.site, node.profile.tier
                if moved and seat.slot >= 0:
                    done += _rehome(job, seat)
                    if node.held or seat.gone_since is not None:
                        seat.incarnation = 0  # an instance does not continue at another site
        if job.serves:  # a segment does not move: its entries get other chains
            continue
        if not seat.movable:
            if seat.heir:
                done += _hand_over(now, job, seat, registry, rules)
            if seat.heir and seat.fetch and not seat.fetched:
                done += _other_source(now, job, seat, registry, rules)
            continue
        for place in (node, registry.get(seat.successor)):
            if place is not None and job.state == RUNNING:
                note_refusal(place, job)
        if seat.away_since is not None:
            seat.successor = ""
            done += _recover(now, job, seat, registry, rules, busy)
        elif node is not None and job.state == RUNNING and not node.held and refused(node, job):
            done += _recover(now, job, seat, registry, rules, busy)
        elif node is not None and (node.leaving or barred(node, seat.role, seat.bound, job) or _is_wanted(job, seat, registry, busy)):
            done += _drain(job, seat, registry, busy)
        else:
            seat.successor = ""
        if seat.fetch and not seat.fetched:
            done += _other_source(now, job, seat, registry, rules)
    return done


def place_root_elsewhere(job: Job, registry: Registry, busy: Mapping[str, str]) -> str:
    """Before a job begins, take its root from a node that may not run its strategy; returns a line for the log, or '' if the root stays.

    Only nodes of the same tier without other tasks of the job are asked, each once.
    """
    seat = job.seat(job.root)
    node = registry.get(seat.node) if seat is not None and seat.movable else None
    if seat is None or node is None or (why := refused(node, job)) is None or not why.text.startswith(STRATEGY_BARRED):
        return ""
    taken = {other.node for other in job.seats if other is not seat}
    peers = (other for other in registry if other.profile.tier == node.profile.tier and other.node not in taken)
    target = best(eligible(peers, task_of(job, seat), job, busy), (), "", seat.site)
    if target is None or node.node in taken:
        return ""
    note_refusal(node, job)
    _place(job, seat, target, "")
    return f"{seat.task} is placed on {target.node}: {node.node} may not run the job's strategy"


def _rehome(job: Job, seat: Seat) -> list[str]:
    """Give a node with data that is at another site now a parent there, unless the job names its parent or forms its own tree."""
    if not any(other.home[0] for other in job.seats) or job.tree is not UNSET or tree.given(job).parents:
        return []
    before, seat.parent = seat.parent, ""
    seat.parent = tree.cluster_of(job, seat.site, seat.tier, job.root)
    return [f"{seat.node} is at {seat.site} now: {seat.task} belongs to {seat.parent}"] if seat.parent != before else []


def _hand_over(now: float, job: Job, seat: Seat, registry: Registry, rules: Rules) -> list[str]:
    """Give the slot of a node that leaves or is gone for good to a peer of its site, with the newest Save if one can be fetched."""
    node = registry.get(seat.node)
    leaves = node is not None and node.online and node.leaving
    if leaves and finishes(now, job, seat, node, rules):
        return []
    taken_at = inherited_at(seat, seat.away_since, rules) if seat.away_since is not None else None
    if not leaves and (taken_at is None or now < taken_at):
        return []
    neighbours = (other for other in job.seats if other.role == seat.role and other.site == seat.site and other.node != seat.node)
    load = Counter(other.node for other in neighbours if other.incarnation)
    peers = eligible((peer for name in sorted(load) if (peer := registry.get(name)) is not None), task_of(job, seat), job, {})
    if not peers:
        return []
    target = min(peers, key=lambda peer: (load[peer.node], tree.connected(peer)))
    source = seat.node if leaves else newest(holders(job, seat.task, registry, but=seat.node))
    text = f"{seat.task} moves from {seat.node}, which {'leaves' if leaves else 'is gone'}, to its neighbour {target.node}, with its samples"
    _place(job, seat, target, source)
    return [text]


def _is_wanted(job: Job, seat: Seat, registry: Registry, busy: Mapping[str, str]) -> bool:
    """Whether placement has found a better node that can still take the task."""
    node = registry.get(seat.wanted) if seat.wanted else None
    if node is None or node.node == seat.node or refusals(node, task_of(job, seat), job, busy):
        seat.wanted = ""
    return bool(seat.wanted)


def _target(job: Job, seat: Seat, registry: Registry, busy: Mapping[str, str], holder: str) -> Node | None:
    """New node of a task that must leave its node; None without one. holder: node with a copy of its Saves."""
    candidates = eligible((node for node in registry if node.node != seat.node), task_of(job, seat), job, busy)
    if wanted := [node for node in candidates if node.node == seat.wanted]:
        return wanted[0]
    if seat.roams:
        return min(candidates, key=lambda node: _crowding(job, seat, node), default=None)
    return tree.successor(job, seat, candidates, holder) if seat.home[0] else best(candidates, job.roster, holder, seat.site)


def _crowding(job: Job, seat: Seat, node: Node) -> tuple[int, int, bool, str]:
    """Sorts the best node for a slot first: the fewest slots of the job, the fewest tasks, the site of the seat. Tasks on their way count."""
    others = [other for other in job.seating.naming(node.node) if (other.successor or other.node) == node.node]
    return sum(other.slot >= 0 for other in others), len(others), node.profile.site != seat.site, node.node


def _recover(now: float, job: Job, seat: Seat, registry: Registry, rules: Rules, busy: Mapping[str, str]) -> list[str]:
    """Move a task whose node is gone or cannot run it."""
    way = recovery(job, seat, seat.away_since if seat.away_since is not None else now, registry, rules)
    if way.at is None or (seat.away_since is not None and now < way.at):
        return []
    target = _target(job, seat, registry, busy, way.source)
    if target is None:
        return []
    text = f"{seat.task} moves from {seat.node}, which {'is gone' if seat.away_since is not None else 'refuses it'}, to {target.node}"
    _place(job, seat, target, way.source)
    return [text + (f", from checkpoint {way.label} on {way.source}" if way.source else ", from the beginning" if seat.ran else "")]


def _drain(job: Job, seat: Seat, registry: Registry, busy: Mapping[str, str]) -> list[str]:
    """Prepare a successor for a task whose node drains, and move the task when the successor's worker is ready."""
    node = registry.get(seat.node)
    bar = barred(node, seat.role, seat.bound, job) if node is not None and not node.leaving else None
    why = f"{seat.node} {bar.text}" if bar is not None else f"{seat.wanted} is better placed" if seat.wanted else f"{seat.node} is draining"
    successor = registry.get(seat.successor) if seat.successor else None
    if successor is None or not is_there(successor) or refused(successor, job):
        seat.successor = ""
        target = _target(job, seat, registry, busy, job.buddies.get(seat.task, ""))
        if target is None:
            return []
        if not seat.ran:
            text = f"{seat.task} is placed on {target.node}: {why}"
            _place(job, seat, target, "")
            return [text]
        seat.successor = target.node
        job.seating.note(seat)
        successor = target
        done = [f"{why}: {target.node} is prepared to take {seat.task}"]
    else:
        done = []
    worker = worker_of(job, successor)
    if worker is not None and worker.phase == READY and not misfit(job, worker) and not successor.held:
        done.append(f"{seat.task} moves from {seat.node} to {successor.node}: {why}")
        _place(job, seat, successor, seat.node)
    return done


def _other_source(now: float, job: Job, seat: Seat, registry: Registry, rules: Rules) -> list[str]:
    """Ask another node for the Save, if the one that was asked is gone."""
    source = registry.get(seat.fetch)
    if source is not None and (source.state != OFFLINE or now - source.since < rules.move_after_s):
        return []
    copies = holders(job, seat.task, registry, but=seat.fetch)
    if not copies and not seat.home[0] and not seat.heir:
        return []
    name = newest(copies)
    seat.fetch = name if name != seat.node else ""
    job.seating.note(seat)
    seat.last = ("", seat.last[1])  # a new instance: the host asks again
    how = f"asks {name} for its replica" if name else "restarts from scratch"
    return [f"{seat.task} {how}: the node with its latest checkpoint is gone"]


def _place(job: Job, seat: Seat, node: Node, source: str) -> None:
    """source: the node with the task's newest checkpoint; '' if there is none."""
    seat.node, seat.site, seat.tier = node.node, node.profile.site, node.profile.tier
    seat.incarnation, seat.successor, seat.wanted, seat.away_since, seat.gone_since = 0, "", "", None, None
    seat.fetch, seat.fetched = "" if source == node.node else source, False
    if seat.slot >= 0:
        job.roster[seat.slot] = node.node
    job.seating.note(seat)


def take_over(job: Job, seat: Seat, node: Node, registry: Registry) -> None:
    """Give a task of a node that is gone for good to another node, with a copy of the newest Save if there is one."""
    _place(job, seat, node, newest(holders(job, seat.task, registry, but=seat.node)))
