"""Checks that a change to the code does not alter the weights that training produces.

    python -m bench.digests [--base COMMIT] [--live] [--json] [--only NAME ...]

It runs the small seeded jobs of `jobs.py`, which cover every training method, and prints a digest (a hash) of each
job's final weights. Digests may differ between machines, so none are stored. Instead, `make digests BASE=COMMIT` runs
the jobs with both the working tree, including uncommitted changes, and that commit. It compares their shared and
personalised models bit for bit. Metrics, bytes, energy, faults and wireless links are not compared.

The exit code is 1 if a job is DIFFERENT, if one has FAILED in the working tree, or if none is equal. A job that the
base commit cannot run is `not compared`. `--live` uses real processes in place of the simulator, and leaves out the
jobs whose weights depend on the speed of the nodes.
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
