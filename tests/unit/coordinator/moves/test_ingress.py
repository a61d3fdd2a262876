"""Peers from outside a job in its table: a change is a new view, and the table says where they are."""

from __future__ import annotations

from fog_coordinator.moves.next_view import update_table
from fog_coordinator.state.timeouts import Rules
from support.running_jobs import running_world


def test_a_declared_peer_is_in_the_table_from_the_next_view_on():
    world = running_world(clouds=2)
    core = world.core
    assert core is not None
    (job,) = core.job_table.jobs
    places = {node.node: (node.profile.site, node.profile.tier) for node in core.node_table}

    def settled() -> bool:
        return update_table(world.now, job, core.node_table, Rules(), {}, job.assignments)[0]

    assert not settled()
    view = job.view
    job.ingress = {"cloud-2": ("server",), "portal": ("server", "trainer")}
    assert job.placement(places).ingress == {}, "the table of a view does not change"
    assert settled() and not settled()
    table = job.placement(places)
    assert (table.view, table.ingress) == (view + 1, {"cloud-2": ("server",), "portal": ("server", "trainer")})
    assert table.places == {"cloud-2": ("cloud", "cloud")}, "a node of the fleet"
    assert core.fleet_state.desired_state.placement(job).places["portal"] == ("cloud", "cloud"), "an operator"
    job.ingress = {}
    assert settled()
    assert job.placement(places).ingress == {} and job.placement(places).places == {}
