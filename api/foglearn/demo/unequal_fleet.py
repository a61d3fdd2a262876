"""The fleet of `fogctl demo --unequal`, in which one node computes slowly and another has a bad link to the broker.

Here all its processes run on this machine.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final, Self

from foglearn.demo.bad_network import Proxy
from foglearn.fleet.local_fleet import LocalFleet

SLOW_NODE = "agent-1"
BAD_LINK_NODE = "agent-2"
DUTY_CYCLE: Final = 0.25
"""The fraction of the time in which the slow node computes."""
LATENCY_S: Final = 0.02
RATE_BYTES_S: Final = 1e6
"""The rate of the bad link. Like the latency, it applies to each direction."""
DESCRIPTION: Final = (
    f"{SLOW_NODE} computes {1 / DUTY_CYCLE:.0f} times slower; the link of {BAD_LINK_NODE}: "
    f"{RATE_BYTES_S / 1e6:g} MB/s, {LATENCY_S * 1000:g} ms each way"
)


class UnequalFleet(LocalFleet):
    """A local fleet whose first two agents are slowed down as DESCRIPTION says."""

    def __init__(self, folder: Path, agents: int, **options: Any) -> None:
        super().__init__(folder, agents, **options)
        self._proxy = Proxy()

    def __enter__(self) -> Self:
        self._proxy.__enter__()
        return super().__enter__()

    def close(self) -> None:
        super().close()
        self._proxy.close()

    def _write_config(self, name: str, config: dict[str, Any]) -> Path:
        if name == SLOW_NODE:
            config = {**config, "duty": DUTY_CYCLE}
        if name == BAD_LINK_NODE:
            broker = config["broker"]
            # Connect the node to the broker through a local port that delays and throttles its traffic.
            link = self._proxy.link(name, broker["host"], broker["port"])
            link.shape(LATENCY_S, RATE_BYTES_S)
            config = {**config, "broker": {"host": "127.0.0.1", "port": link.port}}
        return super()._write_config(name, config)
