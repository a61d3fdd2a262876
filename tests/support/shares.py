"""The backend of simulated fleets whose final weights tell the slots in them."""

from __future__ import annotations

from fog_learning.core.backend import Backend
from fog_learning.job.sections import JobFile
from fog_sim.costs import OpCosts, nominal_costs
from fog_sim.standins.shares import SharesBackend


def shares_backend(job: JobFile, slots: dict[str, int], roster_size: int) -> tuple[Backend, OpCosts]:
    return SharesBackend(job, slots, roster_size), nominal_costs(job, 256)
