"""Seeded jobs of every training method, and the digests of the weights that they end with: what a change of the code may not change by accident.

python -m bench.digests [--base COMMIT] [--live] [--json] [--only NAME ...]

`make digests BASE=COMMIT` runs the jobs of `jobs.py` with this tree, uncommitted changes included, and with that commit, and compares their shared
and personalised models bit for bit. Metrics, bytes, energy, faults and wireless links are not compared. The exit code is 1 if a job is DIFFERENT or
has FAILED in this tree, or if none is equal. A job that the base cannot run is `not compared`. `--live` leaves out the jobs whose weights depend on
the speed of the nodes. Digests may differ between machines, so none are stored.
"""

from __future__ import annotations

from bench.digests.jobs import COMMON_SECTIONS, JOBS, NODES, spec_of
from bench.digests.report import main
from bench.digests.trees import ROOT, digest_of, run

__all__ = ["COMMON_SECTIONS", "JOBS", "NODES", "digest_of", "live", "main", "simulated", "spec_of"]


def simulated(name: str) -> bytes:
    """Return the shared model that a job ends with in the simulator; exit if it fails."""
    return _shared_model(name, live=False)


def live(name: str) -> bytes:
    """Return the shared model that a job ends with on a fleet of processes; exit if it fails."""
    return _shared_model(name, live=True)


def _shared_model(name: str, live: bool) -> bytes:
    outcome = run(ROOT, [name], live)[name]
    if outcome.error:
        raise SystemExit(f"{name}: {outcome.error}")
    return outcome.shared
