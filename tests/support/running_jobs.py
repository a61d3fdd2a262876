"""Sets up a coordinator with fake nodes in virtual time, as the starting point for unit tests of the coordinator.

The fleet is idle, has a running job, or has a job that has completed some rounds.
"""

from __future__ import annotations

from support.stand_ins import CoordinatorWorld, FakeNode


def idle_world(edges: int = 3, clouds: int = 1, **options) -> CoordinatorWorld:
    cloud_nodes = [FakeNode(f"cloud-{n + 1}", "cloud", "cloud") for n in range(clouds)]
    edge_nodes = [FakeNode(f"pi-{n + 1}") for n in range(edges)]
    world = CoordinatorWorld(*cloud_nodes, *edge_nodes, **options)
    world.run(1.0)
    return world


def running_world(edges: int = 3, clouds: int = 1, **options) -> CoordinatorWorld:
    world = idle_world(edges, clouds, **options)
    world.submit()
    world.run(2.0)
    assert world.status()["state"] == "running"
    return world


def trained_world(edges: int = 3, clouds: int = 1, rounds: int = 3, **options) -> CoordinatorWorld:
    world = running_world(edges, clouds, **options)
    for _ in range(rounds):
        world.train()
        world.run(0.3)
    world.run(1.0)
    assert world.status()["round"] >= min(rounds, 6)
    return world
