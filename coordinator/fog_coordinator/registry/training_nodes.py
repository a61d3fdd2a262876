"""Finds the nodes on whose data a version was trained, and warns about serving it on others. Does no I/O."""

from __future__ import annotations

from msgspec import UNSET, UnsetType

from fog_common.errors import ConfigError
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.states import PLACED_STATES
from fog_common.wire.text import format_list
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry


def job_training_nodes(entry: JobEntry, models: ModelRegistry) -> tuple[str, ...] | UnsetType:
    """Return the nodes whose data is in the model of a job. A retrained one has its parent's too, unless fitted afresh."""
    file = entry.file
    assignments = [each for each in entry.job.assignments if each.slot >= file.held_out and not each.has_no_examples]
    slots = entry.history.contributing_slots([each.slot for each in assignments], needs_all_rounds=file.fits_from_sums)
    nodes = {each.node for each in assignments if each.slot in slots and each.node}
    if file.retrain and (file.learns_machines or not file.fits_from_sums):
        try:
            inherited = models.resolve(file.retrain.model).nodes
        except ConfigError:  # the parent has been removed
            return UNSET
        if inherited is UNSET:
            return UNSET
        nodes.update(inherited)
    return tuple(sorted(nodes)) or UNSET


def has_local_data(version: ModelVersion) -> bool:
    """Whether each node has trained it on data of its own, and not on a share of a data set that all have."""
    return bool(version.data_keys.get("local") or (version.card and version.card.learner) or version.parent)


def unseen_node_warnings(job: Job, models: ModelRegistry) -> list[str]:
    """Warn if a model that has learned from the nodes' own data is served on a node that took no part, for other machines."""
    if job.serving is None or job.state not in PLACED_STATES:
        return []
    version = models.get(job.serving.model, job.serving.active.version)
    # A model with several inputs gets the same sensors' data wherever it runs.
    if version is None or version.card is None or version.card.sources:
        return []
    if not has_local_data(version) or not (trained := version.nodes):
        return []
    shared = (each.roles for each in job.serving.machines.machines if not each.roles.keys().isdisjoint(trained))
    if not (unseen := sorted(set(job.roster).difference(trained, *shared))):
        return []
    return [
        f"{version.ref} has never seen data of {format_list(unseen)}, and may answer wrongly there; it was trained on "
        f"{format_list(trained)}. If the data differ, train again with {format_list(unseen)} online"
    ]
