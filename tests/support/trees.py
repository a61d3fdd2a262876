"""Builds the tasks of a job that averages models in a tree, for tests of the method `fog`.

The arguments of a `Peer` are the task's name, its role, its slot (the number of its part of the data, or -1 if it has
none), and its node with that node's site and tier.
"""

from __future__ import annotations

from fog_common.runtime.machine import Peer


def star(trainers: int) -> tuple[Peer, ...]:
    """Return a server with all trainers directly below it."""
    return (
        Peer("root", "server", -1, "c", "cloud", "cloud"),
        *(Peer(f"t{i}", "trainer", i, f"n{i}", "s0", "thing", parent="root") for i in range(trainers)),
    )


def tree(*clusters: int, between: int = 0) -> tuple[Peer, ...]:
    """Return a server with one aggregator for each of `clusters`, which are the numbers of their trainers.

    If `between` is above 0, each group of that many aggregators gets a further aggregator between it and the server.
    """
    peers = [Peer("root", "server", -1, "c", "cloud", "cloud")]
    slot = 0
    for index, size in enumerate(clusters):
        parent = f"g{index // between}" if between else "root"
        if between and index % between == 0:
            peers.append(Peer(parent, "aggregator", -1, f"f{parent}", "fog", "fog", parent="root", layer=2))
        peers.append(Peer(f"a{index}", "aggregator", -1, f"e{index}", f"s{index}", "edge", parent=parent, layer=1))
        for _ in range(size):
            peers.append(Peer(f"t{slot}", "trainer", slot, f"n{slot}", f"s{index}", "thing", parent=f"a{index}"))
            slot += 1
    return tuple(peers)
