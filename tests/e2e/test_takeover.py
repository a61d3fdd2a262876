"""A standby coordinator on PostgreSQL takes over a sealed fleet. tests/cluster has the other faults, with RabbitMQ and
S3.
"""

import contextlib
import signal

import pytest
from bench.cluster import relay

from fog_testkit.fleets import engines
from fog_testkit.fleets.cluster import COORDINATORS, StandbyFleet
from fog_testkit.fleets.cluster_faults import check_downloads, check_job_intact, job_file
from fog_testkit.fleets.engines import wait_until
from foglearn.fleet.broker import find_mosquitto
from support import cli
from support.broker import require_program
from support.postgresql import ReplicatedDatabase, execute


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


@pytest.mark.slow
def test_a_leader_without_the_broker_hands_over_to_the_standby_and_stands_by():
    require_program("mosquitto", find_mosquitto())
    require_program("postgresql", engines.find_postgres())
    with engines.scratch_folder() as folder:
        fleet = StandbyFleet(folder, 0)
        with engines.running(fleet.database), fleet, relay.relays(fleet) as relays:
            leader = fleet.leader
            (standby,) = set(COORDINATORS) - {leader}

            relays[leader][0].cut()

            wait_until(lambda: fleet.state(standby) == "ready\n" and fleet.ping(), "an answer from the standby")
            wait_until(lambda: fleet.state(leader).startswith("standing by"), "the former leader standing by")
            assert fleet.log(leader).count("gives up the lease") == 1
            fleet.check_alive()


@pytest.mark.slow
def test_a_revocation_outlasts_a_failover_to_a_lagging_replica_and_doctor_reports_the_loss(capsys):
    require_program("mosquitto", find_mosquitto())
    require_program("postgresql", engines.find_postgres())

    def fogctl(*words):
        code, out, err = cli.run(capsys, *words, "--config", str(fleet.operator_file), "--timeout", "60")
        assert code == 0, out + err
        return " ".join(out.split())

    with engines.scratch_folder() as folder:
        fleet = StandbyFleet(folder, 1)
        database = ReplicatedDatabase(folder, fleet.database)
        fleet.database, fleet.engines, fleet.journal = database.primary, [], database.url
        with engines.running(database.primary, database.replica), fleet:
            with fleet.client() as client:
                fleet.wait_for_nodes(client, 2, timeout_s=engines.TIMEOUT_S)
            leader = fleet.leader
            database.hold_back()
            fogctl("node", "revoke", "agent-1")
            database.primary.kill()
            wait_until(lambda: execute(database.replica_url, "SELECT until < now() FROM lease"), "the lease's end")
            database.promote()
            wait_until(lambda: "the leader wrote all of it again" in fleet.log(leader), "the repair")

            fleet.kill(leader, signal.SIGTERM)
            wait_until(lambda: not fleet.ping().disk, "an answer from the standby")
            assert "revoked" in fogctl("node", "show", "agent-1")
            assert "warn journal: the journal's database had lost its last" in fogctl("doctor")
