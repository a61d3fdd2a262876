"""Runs a scenario in a network namespace of its own, in which it may drop packets without affecting this machine."""

from __future__ import annotations

import contextlib
import importlib
import json
import logging
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from fog_testkit.fleets.cluster import ClusterFleet, cluster_fleet

_OUTER_NETWORK: Final = "FOGLEARN_BENCH_OUTER_NETWORK"
"""The environment variable that tells the scenario's process which namespace it must not change."""
# The user stays the same, because PostgreSQL must run as one that is not root.
_UNSHARE: Final = ("unshare", "--net", *(() if os.geteuid() == 0 else ("--map-current-user", "--keep-caps")))


def is_supported() -> bool:
    return subprocess.run([*_UNSHARE, "true"], capture_output=True, check=False).returncode == 0


def run(scenario: Callable[[ClusterFleet, int], dict[str, float]], count: int) -> dict[str, float]:
    """Run `scenario(fleet, count)` on a new fleet in a new namespace, and return its result."""
    arguments = [scenario.__module__, scenario.__name__, str(count)]
    output = subprocess.check_output(
        ["setpriv", "--pdeathsig", "KILL", *_UNSHARE, sys.executable, "-m", __name__, *arguments],
        cwd=Path(__file__).parents[2],
        env=os.environ | {_OUTER_NETWORK: _current_network()},
    )
    return dict(json.loads(output))


@contextlib.contextmanager
def dropping(*selectors: str) -> Iterator[None]:
    """Silently drop the packets that match a selector of `ip rule`, such as "from A to B"."""
    for selector in selectors:
        _ip(f"rule add pref 1 {selector} blackhole")
    try:
        yield
    finally:
        for selector in selectors:
            _ip(f"rule del pref 1 {selector} blackhole")


def _current_network() -> str:
    return os.readlink("/proc/self/ns/net")


def _ip(arguments: str) -> None:
    if os.environ.get(_OUTER_NETWORK) in (None, _current_network()):
        raise RuntimeError("this scenario changes the network, so start it with private_network.run")
    subprocess.run(["ip", *arguments.split()], check=True, env={"PATH": "/usr/sbin:/sbin:/usr/bin:/bin"})


def _main(module: str, function: str, count: str) -> None:
    logging.disable(logging.ERROR)
    _ip("link set lo up")
    # Local addresses are normally looked up before any other rule.
    _ip("rule add pref 2 lookup local")
    _ip("rule del pref 0")
    with cluster_fleet(3) as fleet:
        result = getattr(importlib.import_module(module), function)(fleet, int(count))
    json.dump(result, sys.stdout)


if __name__ == "__main__":
    _main(*sys.argv[1:])
