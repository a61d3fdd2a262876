"""The CA of a fleet with RabbitMQ and a standby is replaced, with rolling restarts, while a sealed job runs."""

import signal

from bench.operations.ca_change import ABSENT, ChangeRun, CopiesFleet, copy_files

from fog_coordinator.shell.config import StoreConfig
from fog_testkit.fleets import engines
from fog_testkit.fleets.cluster import COORDINATORS, ClusterFleet
from foglearn.fleet import rabbitmq


class Fleet(CopiesFleet, ClusterFleet):
    pass


class RollingRun(ChangeRun):
    def restart_brokers(self):
        for host, node in zip(self.fleet.hosts, self.fleet.nodes, strict=True):
            source = rabbitmq.node_folder(self.fleet.broker_dir, host)
            names = ("ca.crt", "broker.crt")
            if any((source / name).read_text() != (node.folder / name).read_text() for name in names):
                copy_files(source, node.folder, names)
                node.process.terminate()
                node.process.wait(engines.TIMEOUT_S)
                node.kill()
                node.start()
                node.wait()

    def restart_coordinators(self):
        for name in sorted(COORDINATORS, key=self.fleet.leader.__eq__):
            self.fleet.kill(name, signal.SIGTERM)
            self.fleet.start_missing()  # at the finish, the server's fogctl no longer trusts the leader until it restarts


def test_a_cluster_changes_its_ca_one_machine_at_a_time():
    with engines.scratch_folder() as folder:
        fleet = Fleet(folder, 3, backend="standin")
        # The test's S3 store has a certificate of the fleet's CA, which a real one has not.
        fleet.engines.remove(fleet.store)
        fleet.store_config = StoreConfig(str(folder / "shared"))
        with engines.running(*fleet.engines), fleet:
            run = RollingRun(fleet)
            run.add_operators()
            fleet.kill(ABSENT)
            run.submit_training()
            run.replace()
            run.finish()
            assert run.check_training()
