"""Moving a fleet from one machine to a cluster of three, in the order of docs/how-to/cluster.md."""

import signal
import subprocess

import foglearn
from fog_coordinator.shell import app
from fog_testkit.fleets import engines
from fog_testkit.fleets.cluster import ClusterFleet
from fog_testkit.fleets.cluster_faults import check_downloads, check_job_intact, job_file
from fog_testkit.fleets.tls import TlsFleet


def test_results_versions_and_an_unfinished_job_move_from_mosquitto_and_sqlite():
    with engines.scratch_folder() as folder:
        with (
            TlsFleet(folder, 2) as single,
            foglearn.connect(config=folder / "lan/fogctl-operator.yaml", timeout=60) as operator,
        ):
            done = operator.submit(job_file(single, "done", 4), changes={"evaluation.keep_every": 2}).wait()
            last, earlier = (
                done.result().digest,
                foglearn.simulate(job_file(single, "done", 2), local=True).result().digest,
            )
            unfinished = operator.submit(file := job_file(single, "unfinished", 300))
            engines.wait_until(lambda: unfinished.status().round, "a round")
            single.kill("coordinator", signal.SIGTERM)
        fleet = ClusterFleet(folder, 2)
        with engines.running(*fleet.engines):
            status = subprocess.run(
                [engines.PREFIX / "lib/rabbitmq/sbin/rabbitmqctl", "await_online_nodes", "3"],
                check=False,
                **fleet.nodes[0].options,
            )
            assert status.returncode == 0
            assert (
                app._run(
                    [
                        "migrate",
                        "--config",
                        str(fleet.coordinator_file("first")),
                        "--state-dir",
                        str(folder / "coordinator"),
                    ]
                )
                == 0
            )
            with fleet, fleet.connect() as operator:
                assert operator.job("done").result(2).digest == earlier
                check_downloads(
                    fleet, {"done": last, "unfinished": check_job_intact(operator.job("unfinished").wait(), file)}
                )
