"""A sealed fleet of commit 3eb31fd6b goes on with today's code (record_3eb31fd6b.py)."""

import contextlib
import json
import tarfile
from urllib.request import Request, urlopen

import pytest
from PIL import Image

from compat.record_3eb31fd6b import ARCHIVE, NODES, PAUSED_JOBS, ROUNDS, agent_options
from e2e.conftest import PATIENCE_S, Fleet
from fog_agent.daemon.node.assignment_files import AssignmentFiles
from fog_common.bus.base import BrokerConfig
from fog_common.identity.config import IdentityConfig
from fog_common.identity.keyring import Keyring
from fog_common.sealing.signed_tables import check_grant, fields_digest, signed_fields
from fog_common.system.ports import HOST, free_port
from fog_coordinator.security.table_mac import TableMac
from fog_testkit.fleets.engines import wait_until
from foglearn import connection
from foglearn.demo.plant import Plant
from foglearn.fleet.broker import Broker, find_mosquitto
from support.broker import require_program
from support.echo_server import fetch
from support.paths import TESTS
from support.recordings import TOLERANCE, max_weight_difference


@pytest.fixture
def stored(tmp_path):
    with tarfile.open(ARCHIVE) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has no filters
        archive.extractall(tmp_path)
    return tmp_path


def keys_of(stored, name):
    return Keyring.read(
        IdentityConfig(*(str(stored / "keys" / file) for file in ("ca.crt", f"{name}.crt", f"{name}.key")))
    )


@pytest.mark.parametrize(("node", "serving"), [("agent-1", "serve-pump"), ("agent-2", "serve-colours")])
def test_the_tables_on_a_node_verify_there_and_at_a_coordinator_that_has_lost_its_journal(stored, node, serving):
    tables = {table.job: table for table in AssignmentFiles(stored / node, "main", node).read().tables}
    assert tables.keys() == {*PAUSED_JOBS, serving}
    mac = TableMac(keys_of(stored, "coordinator").derive_secret("tables").hex())
    assert [job for job, table in tables.items() if not mac.verify(table)] == []
    table = tables[serving]
    check_grant(keys_of(stored, f"node-{node}"), fields_digest(signed_fields(table)), table, table.grant)


def test_the_fleet_serves_without_its_coordinator_then_keeps_its_verdicts_and_finishes_its_paused_jobs(
    stored, monkeypatch
):
    require_program("mosquitto", find_mosquitto())
    monkeypatch.setenv("PYTHONPATH", str(TESTS), prepend=":")  # for the custom module
    said, ports = (json.loads((stored / file).read_text()) for file in ("said.json", "agent-2/ports.json"))
    port = ports["content"]["serve-colours"]["port"] = free_port()  # the recorded one may be in use here
    (stored / "agent-2/ports.json").write_text(json.dumps(ports))
    with (
        Broker.start("mosquitto", log=stored / "plant.log") as broker,
        Plant(BrokerConfig(broker.host, broker.port), ["pump-1", "pump-2"], seed=7) as plant,
        Fleet(stored, 2, broker="mosquitto", sealed=True, start_agents=False) as fleet,
    ):
        fleet.kill("coordinator")
        for node in NODES:
            fleet.start_agent(node, **agent_options(node, broker))
        assert colours_of_a_photo(stored, f"http://{HOST}:{port}", (255, 0, 51)) == pytest.approx(
            [1.0, 0.0, 0.2], abs=1e-3
        )

        fleet.start_coordinator()
        with fleet.client(PATIENCE_S) as client:
            api = connection.Fleet(client, contextlib.ExitStack())
            fleet.wait_for_nodes(client, len(NODES))
            verdicts = {each.number: (each.verdict, each.effect) for each in api.alarms.list("all") if each.verdict}
            assert verdicts == {
                each["number"]: (each["verdict"], each["effect"]) for each in said["alarms"] if each["verdict"]
            }
            assert sorted(verdicts.values()) == [("fault", "test"), ("normal", "learned")]

            for name in PAUSED_JOBS:
                job = api.job(name)
                assert (job.status().state, job.status().round) == ("paused", said["rounds"][name])
                job.resume()
                assert [row["round"] for row in job.wait(timeout=PATIENCE_S).history()] == [*range(1, ROUNDS + 1)]
                resumed, whole = (api.job(each).result().save(stored / "out") for each in (name, f"{name}-whole"))
                assert max_weight_difference(resumed.read_bytes(), whole.read_bytes()) <= TOLERANCE, name

            known = {each.number for each in api.alarms.list("all")}
            plant.set_mode("pump-1", "fault")
            wait_until(
                lambda: any(
                    each.number not in known and each.kind == "anomaly" and each.machine.endswith("pump-1")
                    for each in api.alarms.list()
                ),
                "an alarm for the fault that was taught",
            )


def colours_of_a_photo(stored, url, colour):
    wait_until(lambda: fetch(url, "/v2/models/colours/ready")[0] == 200, "the stored model")
    Image.new("RGB", (20, 10), colour).save(stored / "photo.png")
    request = Request(
        f"{url}/v2/models/colours/infer", (stored / "photo.png").read_bytes(), {"Content-Type": "image/png"}
    )
    with urlopen(request, timeout=PATIENCE_S) as reply:
        return json.load(reply)["outputs"][0]["data"]
