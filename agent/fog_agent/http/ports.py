"""The ports of a node's serving jobs. The daemon gives them out and keeps them in its folder."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import count

from msgspec import Struct

from fog_common.program.ports import free_port


class JobPort(Struct, frozen=True):
    port: int
    configured: int
    """`http.port` at the time; with another one the job gets a new port."""


def with_port(ports: Mapping[str, JobPort], job: str, configured: int, wanted: Collection[str]) -> dict[str, JobPort]:
    """`ports` with one for `job`: its own, or the first that none of the jobs has that are `wanted` on this node."""
    if job in ports and ports[job].configured == configured:
        return dict(ports)
    taken = {each.port for name, each in ports.items() if name in wanted and each.configured == configured}
    port = next(port for port in (count(configured) if configured else iter(free_port, 0)) if port not in taken)
    return {name: each for name, each in ports.items() if each.port != port} | {job: JobPort(port, configured)}
