"""The codecs that `compression.up: auto` would give the nodes of a job that is not submitted yet. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.facts import NodeLink
from fog_coordinator.placement import planner
from fog_coordinator.placement.cost import compute_s
from fog_coordinator.state.jobs import Job
from fog_coordinator.state.registry import Registry
from fog_learning.compression.auto.chooser import SchemeChooser
from fog_learning.job.place import Place
from fog_learning.job.sections import JobFile


def planned_codecs(job: Job, file: JobFile, registry: Registry) -> tuple[str, ...]:
    """Sentences for a person; () for any other job, or if the costs of the job's model are not known here."""
    chooser, seats = SchemeChooser.of(file), [seat for seat in job.seats if seat.slot >= 0]
    if chooser is None or not seats:
        return ()
    try:
        chooser.values, training = planner.model_of(file).parameters, planner.ways(file, len(seats))[0].cycle[0]
    except ConfigError:
        return ()
    if not chooser.values:
        return ()
    for seat in seats:
        node = registry.get(seat.node)
        place = Place(seat.node, node.facts if node is not None else None)
        chooser.meet(replace(seat.peer(), link=NodeLink.of(place.known)))
        chooser.slots[seat.slot].gauge.busy = [compute_s(training, place)]
    chooser.place()
    return tuple(chooser.lines(chooser.slots))
