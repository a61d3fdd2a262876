"""A standby coordinator on PostgreSQL takes over a sealed fleet. tests/cluster has the other faults, with RabbitMQ and
S3.
"""

import contextlib

import pytest
from bench.cluster import engines
from bench.cluster.engines import wait_until
from bench.cluster.faults import check_downloads, check_job_intact, job_file
from bench.cluster.fleet import StandbyFleet

from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program


@contextlib.contextmanager
def standby_fleet():
    require_program("mosquitto", find_mosquitto())
    require_program("postgresql", engines.find_postgres())
    with engines.scratch_folder() as folder:
        fleet = StandbyFleet(folder, 2)
        with engines.running(fleet.database), fleet:
            yield fleet


@pytest.mark.slow
def test_the_standby_has_every_result_and_finishes_the_running_job_after_the_leader_is_killed():
    with standby_fleet() as fleet, fleet.connect() as operator:
        done = operator.submit(job_file(fleet, "done", 3, seed=1)).wait().result().digest
        running = operator.submit(job_file(fleet, "running", 100_000))
        wait_until(lambda: running.status().round, "a round")

        fleet.kill(killed := fleet.leader)
        wait_until(fleet.ping, "an answer from the standby")
        taken_over_at = running.status().round
        wait_until(lambda: running.status().round > taken_over_at, "a further round")
        running.stop()
        digest = check_job_intact(running, job_file(fleet, "running", len(running.history())), stopped=True)
        check_downloads(fleet, {"done": done, "running": digest})

        fleet.restore()
        assert fleet.state(killed).startswith("standing by")
