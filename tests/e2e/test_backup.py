"""A backup that is taken during a job brings back a server that was lost with all its files."""

import shutil
import sys

from e2e.conftest import SecureFleet
from fog_common.files.folder import FolderFileStore
from fog_coordinator.shell.app import _run
from foglearn.files import fetch_into
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program


def folder_snapshot(folder):
    return {
        path: (path.stat().st_mode, path.owner(), path.is_file() and path.read_bytes()) for path in folder.rglob("*")
    }


def test_a_restored_backup_has_the_registry_ca_and_history_and_resumes_the_job(tmp_path):
    require_program("mosquitto", find_mosquitto())
    archive, state = str(tmp_path / "fleet.tgz"), tmp_path / "coordinator"
    with SecureFleet(tmp_path, 2, backend="standin") as fleet:
        coordinator_options = ["--config", str(fleet.broker_dir / "coordinator.yaml"), "--state-dir", str(state)]
        with fleet.client(60.0) as client:
            fleet.wait_for_nodes(client, 3)
            done = fleet.finished(client, fleet.submit(client, train={"rounds": 3}))
            client.request("model.tag", model="toy:1", tag="stable")
            client.request("node.set", node="agent-1", labels={"line": "3"})
            fleet.submit(client, name="long", train={"rounds": 100_000})
            early = fleet.until(client, "long", lambda status: len(status["history"]) >= 3, "three rounds")["history"]
            models, audit = client.request("model.list")["versions"], client.request("audit")["entries"]
            assert _run(["backup", archive, *coordinator_options]) == 0
        fleet.kill("coordinator")
        keys = folder_snapshot(fleet.broker_dir)
        shutil.rmtree(state)
        shutil.rmtree(fleet.broker_dir)

        assert _run(["restore", archive, "--config-dir", str(fleet.broker_dir), "--state-dir", str(state)]) == 0
        assert folder_snapshot(fleet.broker_dir) == keys
        fleet.restart_broker()
        fleet.spawn("coordinator", [sys.executable, "-m", "fog_coordinator.shell.app", "run", *coordinator_options])
        with fleet.client(60.0) as client:
            fleet.wait_for_nodes(client, 3)
            assert client.request("model.list")["versions"] == models and client.request("audit")["entries"] == audit
            assert client.request("job.status", job="toy")["history"] == done["history"]
            assert client.request("node.show", node="agent-1")["labels"] == {"line": "3"}
            assert "BEGIN X509 CRL" in client.request("broker.crl")["pem"]  # signed with the CA's key
            fetch_into(client, done["digest"], FolderFileStore(tmp_path / "pulled"))
            resumed = fleet.whole_round(client, "long", 2)
            client.request("job.stop", job="long")
            history = fleet.finished(client, "long")["history"]
            assert [each["wall_s"] for each in history[: len(early)]] == [each["wall_s"] for each in early]
            assert history[-1]["round"] >= resumed["round"] > len(early)
