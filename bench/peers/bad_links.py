"""Measures one node of a federated learning system behind a bad link, for the comparison with Flower and FLARE.

A shaper emulates the link and counts its IP bytes. `flap` times a round on a link that keeps going down, and `thin` on
one with a very slow uplink. `idle` measures the monthly traffic of a node without a job. An Outcome holds the metrics,
or a note that says why the system achieved none.
"""

from __future__ import annotations

import time
from typing import Final

from bench.links.link import FLAP, LTE, MONTH_S, THIN
from bench.links.shaper import Shaper
from bench.peers.deployment import Failed
from bench.peers.parts import Outcome
from bench.peers.systems.base import System

LINKS: Final = {"flap": FLAP, "thin": THIN, "idle": LTE}
ROUND_TIMEOUT_S: Final = 420.0
SETTLE_S: Final = 60.0
IDLE_S: Final = 600.0


def measure_round(system: System, shaper: Shaper) -> Outcome:
    """Measure the time from the first transfer to the end of the round, and the IP bytes since the submission."""
    system.deployment.wait("the link to be quiet", shaper.is_quiet)
    bytes_before = shaper.ip_bytes
    shaper.await_transfer()
    system.submit()
    system.deployment.wait("the first transfer", lambda: shaper.transfer_began_at is not None)
    started_at = time.monotonic()
    try:
        system.deployment.wait("round 1", lambda: system.closed_rounds() > 0, ROUND_TIMEOUT_S)
    except TimeoutError:
        return Outcome(
            {}, f"no round in {ROUND_TIMEOUT_S / 60:.0f} minutes and {(shaper.ip_bytes - bytes_before) / 1e6:.1f} MB"
        )
    except Failed:
        if not system.deployment.has_ended(system.nodes[0]):
            raise
        return Outcome({}, f"the node's daemon ended after {time.monotonic() - started_at:.0f} s")
    return Outcome({"round_s": time.monotonic() - started_at, "round_mb": (shaper.ip_bytes - bytes_before) / 1e6})


def measure_idle_bytes(system: System, shaper: Shaper) -> Outcome:
    """Measure the IP bytes of a node without a job, scaled to 30 days."""
    time.sleep(SETTLE_S)
    bytes_before = shaper.ip_bytes
    time.sleep(IDLE_S)
    month_mb = (shaper.ip_bytes - bytes_before) / IDLE_S * MONTH_S / 1e6
    if system.deployment.has_ended(system.nodes[0]):
        raise Failed("the node's daemon has ended")
    return Outcome({"month_mb": month_mb})
