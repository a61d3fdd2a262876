"""A sealed fleet on three RabbitMQ nodes, with two coordinators, PostgreSQL and an S3 store."""

import shlex
import shutil
import signal
import sys

import pytest
import sqlalchemy as sql
from bench.cluster import costs, outages

from fog_agent import app as agent
from fog_agent.daemon.node.assignment_files import AssignmentFiles
from fog_agent.shared.config import load_config
from fog_common.bus.tls import is_loopback
from fog_common.errors import FogError, Refused
from fog_coordinator.shell.database import create_engine
from fog_testkit.fleets import cluster_faults
from fog_testkit.fleets.cluster import COORDINATORS, cluster_fleet
from fog_testkit.fleets.cluster_faults import check_downloads, check_job_intact, job_file
from fog_testkit.fleets.engines import wait_until
from support import cli


@pytest.fixture(scope="module")
def started():
    with cluster_fleet(2) as fleet:
        yield fleet


@pytest.fixture
def fleet(started):
    started.restore()
    return started


def term_known_to_agent(fleet):
    return AssignmentFiles(fleet.folder / "agent-1", "main", "agent-1").read().term


def execute(fleet, statement):
    with create_engine(fleet.journal, poolclass=sql.NullPool).begin() as connection:
        result = connection.exec_driver_sql(statement)
        return result.scalar() if result.returns_rows else None


def test_all_servers_use_only_loopback_addresses(fleet):
    sockets = [each for engine in fleet.engines for each in engine.process_tree()[0].net_connections()]
    assert sockets and all(is_loopback(end.ip) for each in sockets for end in (each.laddr, each.raddr) if end)


def test_a_job_has_the_same_weights_after_the_kill_of_each_broker_node(fleet):
    assert cluster_faults.broker_kills(fleet, 3)["rounds"] > 200
    assert not any("access list" in fleet.log(name) for name in fleet.processes)


def test_the_standby_serves_all_results_and_versions_after_a_kill(fleet):
    before = term_known_to_agent(fleet)
    cluster_faults.takeovers(fleet, 2)
    assert term_known_to_agent(fleet) == before + 2


def test_a_frozen_leader_becomes_the_standby_when_it_resumes(fleet):
    with fleet.connect() as operator:
        old = operator.submit(job_file(fleet, "old", 100_000))
        wait_until(lambda: old.status().round, "a round")
        fleet.processes[frozen := fleet.leader].send_signal(signal.SIGSTOP)
        old.cancel(discard=True)
        new, nonce = operator.submit(file := job_file(fleet, "new", 150)), fleet.ping(30).nonce
        wait_until(lambda: new.status().round, "a round")
        term, logged = term_known_to_agent(fleet), len(fleet.log("agent-1"))
        fleet.processes[frozen].send_signal(signal.SIGCONT)
        check_job_intact(new.wait(), file)
        fleet.restore()
        assert fleet.leader != frozen and (fleet.ping(30).nonce, term_known_to_agent(fleet), old.status().state) == (
            nonce,
            term,
            "cancelled",
        )
        assert "job=old" not in fleet.log("agent-1")[logged:]


def test_training_continues_without_postgresql_and_the_status_reports_the_outage(fleet):
    with fleet.connect() as operator:
        job = operator.submit(file := job_file(fleet, "no-database", 300))
        wait_until(lambda: job.status().round, "a round")
        fleet.database.kill()
        wait_until(lambda: any("postgresql://fog:***@" in problem for problem in job.status().problems), "the problem")
        with costs.connected_bus(fleet.access("agent-1"), "fog/v1/main/cast/+/+/+/+") as (_, events):
            assert len({events.get(timeout=60).payload for _ in range(20)}) > 10  # the models of further rounds
        with pytest.raises(Refused, match="journal"):
            operator.submit(job_file(fleet, "refused", 1))
        fleet.restore()
        check_job_intact(job.wait(), file)


def test_a_hanging_database_is_reported_and_a_refused_change_stays_refused(fleet):
    with fleet.connect() as operator:
        for process in (processes := fleet.database.process_tree()):
            process.suspend()
        try:
            with pytest.raises(Refused, match="is away"):
                operator.submit(job_file(fleet, "refused", 1))
        finally:
            for process in processes:
                process.resume()
        fleet.restore()
        assert "refused" not in [job.name for job in operator.jobs()]


def test_a_result_waits_for_the_store_and_outlasts_both_coordinators_disks(fleet, tmp_path):
    with fleet.connect() as operator:
        earlier = operator.submit(job_file(fleet, "earlier", 2, seed=70)).wait()
        fleet.store.kill()
        job = operator.submit(file := job_file(fleet, "no-store", 20, seed=71))
        wait_until(
            lambda: (
                (status := job.status()).round == 20 and any("the store s3://fog" in each for each in status.problems)
            ),
            "the problem",
        )
        with pytest.raises(FogError, match="the store s3://fog"):
            operator.models.push(weights := earlier.result().save(tmp_path), "pushed")
        assert job.status().state != "finished"
        fleet.restore()
        digest = check_job_intact(job.wait(), file)
        operator.models.push(weights, "pushed")
        for name in COORDINATORS:
            fleet.kill(name)
            shutil.rmtree(fleet.folder / name)
        fleet.restore()
        check_downloads(fleet, {job.name: digest})
        assert operator.models.pull("pushed", tmp_path, onnx=True)[0].stat().st_size


def test_a_coordinator_with_a_rolled_back_journal_picks_a_term_above_the_nodes_term(fleet):
    for stored, expected in ((500, 501), (1, 502)):
        for name in sorted(
            COORDINATORS, key=fleet.leader.__eq__
        ):  # the standby first, or it would begin a term of its own
            fleet.kill(name, signal.SIGTERM)
        execute(fleet, f"UPDATE meta SET value = '{stored}' WHERE name = 'term'")
        fleet.restore()
        wait_until(lambda expected=expected: term_known_to_agent(fleet) == expected, "the term")
        assert execute(fleet, "SELECT value FROM meta WHERE name = 'term'") == str(expected)


@pytest.mark.parametrize("resource", ["disk", "memory"])
def test_an_alarm_is_named_everywhere_and_changes_no_leader(fleet, resource, tmp_path, capsys):
    def doctor(file):
        code, out, _ = cli.run(capsys, "doctor", "--config", str(file), "--timeout", "3")
        assert code == 3
        return out

    laptop = shutil.copytree(fleet.broker_dir, tmp_path / "laptop", ignore=shutil.ignore_patterns("coordinator*"))
    leader = fleet.leader
    problem = f"RabbitMQ on {fleet.hosts[2]} has a {resource} alarm"
    with fleet.connect() as operator:
        job = operator.submit(job_file(fleet, f"{resource}-alarm", 100_000))
        wait_until(lambda: job.status().round, "a round")
        with outages.alarm(fleet.nodes[2], resource):
            wait_until(lambda: problem in fleet.state(leader), "the alarm in /readyz")
            assert problem in fleet.log(leader)
            series = f'fog_broker_alarm{{host="{fleet.hosts[2]}",resource="{resource}"}} 1'
            wait_until(lambda: series in fleet.page(leader, "metrics"), "the metric")
            assert problem in doctor(fleet.operator_file)
            assert "most likely one of RabbitMQ's machines" in doctor(laptop / fleet.operator_file.name)
        fleet.restore()
        assert fleet.leader == leader
        outages.wait_for_rounds(job)
        outages.stop_and_check(fleet, job)


def test_mixed_faults_lose_nothing(fleet):
    assert cluster_faults.schedules(fleet, 2)["requests, all answered"]


def test_a_node_enrols_while_the_first_broker_is_down_and_is_revoked(fleet, tmp_path, capsys):
    def fogctl(*words):
        code, out, err = cli.run(capsys, *words, "--config", str(fleet.operator_file), "--timeout", "60")
        assert code == 0, err
        return out

    fleet.nodes[0].kill()
    (file := tmp_path / "agent.yaml").write_text(f"backend: standin\nstate_dir: {tmp_path}/state\n")
    assert agent.main(["join", shlex.split(fogctl("enroll", "pi-9"))[3], "--config", str(file)]) == 0
    assert load_config(file).broker.hosts == tuple(fleet.hosts)
    fleet.spawn("pi-9", [sys.executable, "-m", "fog_agent.app", "run", "--config", str(file)])
    wait_until(lambda: fleet.ping().nodes_online == 4, "the new node")
    fogctl("node", "revoke", "pi-9")
    wait_until(lambda: "the broker refuses" in fleet.log("pi-9"), "the bar")
