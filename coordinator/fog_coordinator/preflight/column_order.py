"""Gives a new job the order of its tables' columns, so that its model takes values as the files have them. No I/O."""

from __future__ import annotations

from typing import Final

from fog_coordinator.preflight.consistency import example_sets
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.jobs.worker_reports import replace_workers
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.job.sections import FixedScale

MAX_NAME_BYTES: Final = 32 * 1024
"""With more, the job could not be submitted again, as a loop does."""


def apply_file_order(entry: JobEntry, node_table: NodeTable) -> str | None:
    """List the columns in `data.features` if all nodes have them in one order, and have the workers replaced.

    Return a line for the job's log, or None if the job stays as it is. Views and a fixed scale count the columns in
    the order of their names, so they keep that one.
    """
    job, data = entry.job, entry.file.data
    if job.inputs is not None or data.features or data.views or isinstance(data.scale, FixedScale):
        return None
    summaries = [*example_sets(job, node_table).get("", {}).values()]
    order = (summaries[0].file_order or ()) if summaries else ()
    is_agreed = all(each.file_order == order and sorted(each.features) == sorted(order) for each in summaries)
    if not order or not is_agreed or len("  ".join(order).encode()) > MAX_NAME_BYTES:
        return None
    entry.replace_spec(job.spec | {"data": job.spec["data"] | {"features": list(order)}})
    replace_workers(job, node_table)
    return "the workers start again with the columns in the order of the files"
