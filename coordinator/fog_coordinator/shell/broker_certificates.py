"""Finds out when the broker's certificate ends, by a TLS handshake with each of its hosts.

The coordinator's own connection would not do: it reaches one host of a cluster, and outlasts a reload of the broker.
"""

from __future__ import annotations

import time
from typing import Final

from fog_common.bus.base import BrokerConfig
from fog_common.bus.tls import certificate_end
from fog_common.system.threads import start_thread
from fog_coordinator.attention.certificates import WARN_BEFORE_S

CHECK_INTERVAL_S: Final = 6 * 3600.0
RECHECK_INTERVAL_S: Final = 60.0
"""The interval while a host has not answered yet, or its certificate is about to be replaced."""
TIMEOUT_S: Final = 5.0


class BrokerCertificates:
    """Watches a broker that has a CA of its own (`tls_ca`). The provider of a hosted one renews its certificate."""

    def __init__(self, broker: BrokerConfig) -> None:
        self._endpoints = broker.endpoints if broker.tls_ca else []
        self._ends: dict[str, float] = {}

    def ends(self) -> dict[str, float]:
        """Return the Unix time at which each host's certificate ends. A host that is down keeps its last one."""
        return self._ends

    def start(self) -> None:
        if self._endpoints:
            start_thread("broker certificates", self._run)

    def check(self) -> float:
        """Ask each host, and return the seconds until the next check."""
        for endpoint in self._endpoints:
            if (ends_at := certificate_end(endpoint, TIMEOUT_S)) is not None:
                self._ends = self._ends | {endpoint.address_text: ends_at}  # another thread reads the old dict
        ends = (self._ends.get(endpoint.address_text, 0.0) for endpoint in self._endpoints)
        return RECHECK_INTERVAL_S if any(end < time.time() + WARN_BEFORE_S for end in ends) else CHECK_INTERVAL_S

    def _run(self) -> None:
        while True:
            time.sleep(self.check())
