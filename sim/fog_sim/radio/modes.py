"""Adapts a job to a simulated radio cell whose base station decides in each round which nodes may send their update.

The base station either schedules resource blocks, or sums the updates over the air (`cell.air`) as simultaneous
analogue signals. Both need a star, in which all nodes report to one server (the root), and that server must ask the
station for grants, the permissions to send. "The links" in the messages are the user's file that describes the cell.
"""

from __future__ import annotations

from typing import Any

from fog_common.errors import ConfigError
from fog_learning.core.method import Method
from fog_learning.core.registry import method_of
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import job_from
from fog_sim.links import CellModel


def with_link_grants(spec: dict[str, Any], model: CellModel) -> dict[str, Any]:
    """Return the job with `participation.grants` set. Raise ConfigError if it cannot run in this cell."""
    job = job_from(spec, "the job")
    method = method_of(job)
    if model.air is not None and (reason := _over_the_air_problem(job, method)):
        raise ConfigError(f"{reason}, or remove cell.air from the links")
    if not method.asks_link:  # its root cannot ask for grants
        raise ConfigError(
            "links: this cell grants its uplink round by round, which needs a star whose rounds wait for their nodes; "
            f"this job of method {method.name} is not one. "
            "Choose another job, or a cell that all nodes share, such as lte-cell"
        )
    participation = spec.get("participation") or {"fraction": 1.0}  # by default, all nodes take part
    # The station deals with thin links itself, and the coordinator does not know of it.
    return {"compression": "none", **spec, "participation": {**participation, "grants": True}}


def _over_the_air_problem(job: JobFile, method: Method) -> str | None:
    """Return a message with the key that cannot work over the air and its remedy, or None if the job can run."""
    if job.rounds is not None:  # that section makes rounds asynchronous
        return "rounds: over the air all nodes of a round send at the same time; remove the section"
    if not method.summed:  # empty unless the server needs only the weighted sum of the updates
        return (
            f"method.name: the root of {method.name} needs more than the sum of its nodes' updates, "
            "the only thing that the air gives; choose another method"
        )
    if job.compression is not None:
        return "compression: raw values add up over the air, but compressed ones do not; remove the section"
    if job.contributions:
        return "contributions: it values each update, and the air gives only their sum; remove the key"
    if not job.averaging.sums_updates_on_arrival:
        return (
            f"aggregation: {job.averaging.rule} looks at each update, and the air gives only their sum; "
            "set aggregation: mean"
        )
    if job.stragglers.late == "accept":
        return "stragglers.late: a late update has missed the transmission of its round; set late: drop"
    return None
