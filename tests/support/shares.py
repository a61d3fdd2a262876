"""A compute backend for simulated fleets, with which tests can see whose training went into a model.

Its stand-in weights hold the share that each slot (a node's numbered part of the data) has contributed.
"""

from __future__ import annotations

from fog_learning.core.backend import Backend
from fog_learning.job.sections import JobFile
from fog_sim.costs import OpCosts, nominal_costs
from fog_testkit.standins.shares import SharesBackend


def shares_backend(job: JobFile, slots: dict[str, int], roster_size: int) -> tuple[Backend, OpCosts]:
    """Return the backend and the simulated costs of its computations.

    Args:
        slots: The slot of each task on the node.
        roster_size: The number of slots in the job.
    """
    return SharesBackend(job, slots, roster_size), nominal_costs(job, 256)
