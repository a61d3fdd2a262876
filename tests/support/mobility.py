"""Builds simulated fleets whose nodes move along given tracks, for tests of learning with mobile nodes."""

from fog_sim.links import Fleet, MobilityModel
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from support.shares import shares_backend

TWO_GROUPS = {1: [(0, 0)], 2: [(0, 10)], 3: [(0, 20)], 4: [(0, 1000)], 5: [(0, 1010)], 6: [(0, 1020)]}
"""Tracks of two groups of three stationary nodes, which are out of each other's range."""


def fleet_on_a_line(folder, tracks, backend=shares_backend, **options):
    """Return a simulation whose nodes move along a line, and reach each other directly within 50 m.

    `tracks` maps a node's number to its waypoints, each of which is (time in seconds, position in metres).
    """
    trace = folder / "trace.csv"
    trace.write_text(
        "time_s,node,x_m,y_m\n"
        + "".join(f"{time_s},node-{node},{x},0\n" for node, track in tracks.items() for time_s, x in track)
    )
    mobility = MobilityModel(range_m=50.0, trace=str(trace), report_s=1.0)
    return Simulation(
        len(tracks),
        Fleet(link=chaos.SLOW.link, d2d=chaos.SITES.d2d, node=chaos.FAST_FLEET.node, mobility=mobility),
        backend,
        **options,
    )


def run_to_finish(world, job):
    """Run a job, given by its name or as a spec to submit, and return its status. It must succeed."""
    status = world.run(job if isinstance(job, str) else world.submit(job), 600.0)
    assert status["state"] == "finished", status["line"]
    return status
