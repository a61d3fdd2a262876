"""Opens the stand-in that suits a job, for a worker with `backend: standin` or for the simulator."""

from __future__ import annotations

from typing import Any

from fog_learning.core.backend import Backend
from fog_learning.core.registry import method_of
from fog_learning.job.sections import JobFile
from fog_sim.costs import OpCosts, nominal_costs
from fog_testkit.standins.integers import StandinBackend


def open_standin(job: JobFile, slots: dict[str, int], roster_size: int, **options: Any) -> Backend:
    """`options` go to StandinBackend."""
    if method_of(job).serves:
        from fog_testkit.standins.sessions import StandinSessions  # it needs numpy

        return StandinSessions(job, slots, roster_size)
    return StandinBackend(job, slots, roster_size, **options)


def standin_backend(job: JobFile, slots: dict[str, int], roster_size: int, **options: Any) -> tuple[Backend, OpCosts]:
    """Return the stand-in with the costs of its ops, as a simulation takes them."""
    backend = open_standin(job, slots, roster_size, **options)
    return backend, nominal_costs(job, backend.size if isinstance(backend, StandinBackend) else 0)
