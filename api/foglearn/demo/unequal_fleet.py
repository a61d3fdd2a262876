"""A fleet of this machine whose nodes differ: one computes slowly, another has a bad link."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final, Self

from foglearn.demo.bad_network import Proxy
from foglearn.fleet.local_fleet import LocalFleet

SLOW, FAR = "agent-1", "agent-2"
DUTY: Final = 0.25
"""Part of the time in which the slow node computes."""
LATENCY_S: Final = 0.02
RATE_BYTES_S: Final = 1e6
"""Each way, of the bad link, as the latency."""
WORDS: Final = f"{SLOW} computes {1 / DUTY:.0f} times slower; the link of {FAR}: {RATE_BYTES_S / 1e6:g} MB/s, {LATENCY_S * 1000:g} ms each way"


class UnequalFleet(LocalFleet):
    """The first two agents differ from the others, as WORDS says."""

    def __init__(self, folder: Path, agents: int, **options: Any) -> None:
        super().__init__(folder, agents, **options)
        self._proxy = Proxy()

    def __enter__(self) -> Self:
        self._proxy.__enter__()
        return super().__enter__()

    def close(self) -> None:
        super().close()
        self._proxy.close()

    def _write(self, name: str, config: dict[str, Any]) -> Path:
        if name == SLOW:
            config = {**config, "duty": DUTY}
        if name == FAR:
            at = config["broker"]
            link = self._proxy.link(name, at["host"], at["port"])
            link.shape(LATENCY_S, RATE_BYTES_S)
            config = {**config, "broker": {"host": "127.0.0.1", "port": link.port}}
        return super()._write(name, config)
