"""When, and from which checkpoint, a task whose node is gone goes on elsewhere. Pure."""

from __future__ import annotations

from typing import Final

from msgspec import Struct, convert

from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.timeouts import Rules
from fog_learning.job.privacy import Privacy

NOTHING: Final = -1
"""Label of a task without a Save, or of one that went back to its beginning."""


class Recovery(Struct, frozen=True):
    """Recovery of a task that is bound to no data."""

    at: float | None
    """Seconds of the coordinator's clock; None: only on its node, which has the only Save."""
    source: str = ""
    """Node with the newest Save; '' = the task begins anew."""
    label: int = 0
    """Label of that Save."""


def holders(job: Job, task: str, registry: Registry, but: str = "") -> dict[str, int]:
    """Online nodes with a copy of the task's Saves -> newest label. A root whose rounds are final waits for the newest copy."""
    newest_labels = {}
    for name, labels in sorted(job.saves.get(task, {}).items()):
        node = registry.get(name)
        if labels and name != but and node is not None and node.online:
            newest_labels[name] = labels[-1]
    if newest_labels and convert(job.spec.get("privacy") or {}, Privacy).final_rounds:
        best = max(labels[-1] for name, labels in job.saves[task].items() if labels and name != but)
        if newest_labels.get(holder := job.buddies.get(task, "")) == best:  # a label is saved twice, and an earlier holder may have the first
            return {holder: best}
        return {name: label for name, label in newest_labels.items() if label == best or task != job.root}
    return newest_labels


def newest(copies: dict[str, int]) -> str:
    """The node with the newest Save; '' if there is none."""
    return max(copies, key=lambda name: (copies[name], name), default="")


def newest_label(job: Job, seat: Seat) -> int:
    """Of the task's Saves where it runs and where it fetches them; NOTHING if there is none."""
    places = job.saves.get(seat.task, {})
    return max((*places.get(seat.node, ()), *places.get(seat.fetch, ())), default=NOTHING)


def recovery(job: Job, seat: Seat, since: float, registry: Registry, rules: Rules) -> Recovery:
    """Recovery of a task whose node is gone since `since`.

    A head may begin anew after `move_after_s`: its members keep the inputs that they gave it. So may the evaluator, which has no state.
    Any other task that ran needs a copy of its Save; if none was ever made, it begins anew, a stateful one only after `orphan_after_s`.
    The task of a slot always waits so long, because its log stays on its node.
    """
    head = seat.bound == "tree" or seat.role == job.rating
    if seat.ran and any(job.saves.get(seat.task, {}).values()):
        copies = holders(job, seat.task, registry, but=seat.node)
        source = newest(copies)
        if not source and not head:
            return Recovery(None)
        return Recovery(since + (rules.orphan_after_s if seat.roams else rules.move_after_s), source, copies.get(source, 0))
    return Recovery(since + (rules.orphan_after_s if seat.ran and seat.stateful and not head else rules.move_after_s))


def inherited_at(seat: Seat, since: float, rules: Rules) -> float | None:
    """Time at which a neighbour takes over a task with data whose node is gone; None: its samples stay on the node."""
    return since + rules.orphan_after_s if seat.heir else None
