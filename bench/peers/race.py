"""Races a federated learning system to a fixed accuracy on an unequal fleet, with the system's default settings."""

from __future__ import annotations

import time
from typing import Final

from bench.links.link import WIRED, Link
from bench.links.shaper import Shaper
from bench.peers.network import NODES_ADDRESS
from bench.peers.parts import Outcome
from bench.peers.systems.base import THIN_NAMESPACE, System
from bench.peers.workloads import RACE_TARGET

THIN_LINK: Final = Link(80, 400, 400)
TIMEOUT_S: Final = 600.0


def shape_links() -> list[Shaper]:
    """Give one node a thin link. The others share a fast one."""
    return [Shaper("nodes", NODES_ADDRESS, WIRED), Shaper(THIN_NAMESPACE, "10.0.0.3", THIN_LINK)]


def measure_race(system: System, shapers: list[Shaper]) -> Outcome:
    """Measure the time, the rounds and the thin link's IP bytes from the submission to the target accuracy."""
    system.deployment.wait("the links to be quiet", lambda: all(shaper.is_quiet() for shaper in shapers))
    bytes_before, submitted_at = shapers[-1].ip_bytes, time.monotonic()
    system.submit()
    try:
        system.deployment.wait("the accuracy", lambda: system.best_accuracy() >= RACE_TARGET, TIMEOUT_S)
    except TimeoutError:
        return Outcome({}, f"{system.best_accuracy():.3f} after {TIMEOUT_S / 60:.0f} minutes")
    elapsed_s, thin_mb = time.monotonic() - submitted_at, (shapers[-1].ip_bytes - bytes_before) / 1e6
    return Outcome({"race_s": elapsed_s, "rounds": system.closed_rounds(), "thin_mb": thin_mb})
