"""A round of one trainer behind a link that keeps dropping, and behind a thin one. `make bench-links` measures the same
on real TCP.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from fog_common.wire.api.requests import ListNodes, SetNode
from foglearn.client import Client
from foglearn.demo.bad_network import Proxy, ProxyLink
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.local_fleet import CLOUD_NODE
from support.broker import require_program

from .conftest import ASK_S, PATIENCE_S, SecureFleet

FLAP, THIN = "agent-1", "agent-2"
KEEPALIVE_S = 4


class Site(NamedTuple):
    fleet: SecureFleet
    client: Client
    links: dict[str, ProxyLink]

    def submit(self, node: str, hidden: int) -> str:
        return self.fleet.submit(
            self.client,
            name=node,
            method={"name": "fedavg", "local_steps": 1},
            model={"name": "mlp", "hidden": [hidden, hidden]},
            data={"name": "digits"},
            train={"rounds": 1},
            nodes={"select": {"names": [node]}},
            evaluation={"where": "none"},
        )


def model_bytes(hidden: int) -> int:
    return 4 * (65 * hidden + (hidden + 1) * hidden + (hidden + 1) * 10)


def has_noticed_outage(status: dict[str, Any]) -> bool:
    """Whether the coordinator has given the trainer up, or has decided to wait long for its link."""
    is_live = any(task["live"] for task in status["tasks"] if task["role"] == "trainer")
    return not is_live or any("is gone" in wait["what"] and (wait["until_s"] or 0) > 60 for wait in status["waits"])


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    require_program("mosquitto", find_mosquitto())
    options = {"return_s": 0.5, "jobs_per_node": 2}
    fleet = SecureFleet(
        tmp_path_factory.mktemp("fleet"), 2, start_agents=False, coordinator_options=options, log_level="INFO"
    )
    with Proxy() as proxy, fleet, fleet.client() as client:
        broker = fleet.broker_config
        fleet.start_agent(CLOUD_NODE)
        # Large buffers would hold megabytes when the link drops, and those would count as sent twice.
        flap = proxy.link(FLAP, broker.host, broker.port, small_buffers=True)
        fleet.start_agent(FLAP, broker={"host": broker.host, "port": flap.port})
        thin = proxy.link(THIN, broker.host, broker.port, small_buffers=True)
        fleet.start_agent(THIN, broker={"host": broker.host, "port": thin.port, "keepalive_s": KEEPALIVE_S})
        fleet.wait_for_nodes(client, 3)
        for node in (FLAP, THIN):
            client.ask(SetNode(node, without=("hold_copies",)))
        yield Site(fleet, client, proxy.links)


def test_transfers_resume_where_each_outage_interrupted_them(site: Site) -> None:
    """The link carries 0.4 of the needed bytes at a time, so it drops once in the download and once in the upload."""
    fleet, client, link = site.fleet, site.client, site.links[FLAP]
    needed = 2 * model_bytes(1400)
    bytes_before = link.up.bytes + link.down.bytes
    link.drop_after(int(0.4 * needed))
    job = site.submit(FLAP, 1400)

    fleet.until(client, job, lambda status: link.is_black_hole and has_noticed_outage(status), "first outage")
    link.drop_after(int(0.4 * needed))
    link.heal()
    fleet.until(client, job, lambda status: link.is_black_hole and has_noticed_outage(status), "second outage")
    link.heal()
    fleet.finished(client, job)

    assert needed < link.up.bytes + link.down.bytes - bytes_before < 1.3 * needed


def test_an_upload_that_outlasts_two_keepalives_keeps_its_connection(site: Site) -> None:
    fleet, client, link = site.fleet, site.client, site.links[THIN]
    size, bytes_before = model_bytes(220), link.up.bytes
    link.shape(rate_bytes_s=size / (3 * KEEPALIVE_S), down_rate_bytes_s=0)
    job = site.submit(THIN, 220)
    fleet.until(client, job, lambda status: link.up.bytes - bytes_before > size / 4, "upload")
    connections = link.accepted

    fleet.until(client, job, lambda status: status["state"] == "finished" or link.accepted > connections, "finished")

    assert link.accepted == connections
    assert size < link.up.bytes - bytes_before < 1.3 * size


def test_a_coordinator_whose_link_is_silent_declares_nobody_gone(site: Site) -> None:
    """Nodes expire after 8 s here, and the coordinator gives up its silent connection after 12 s."""
    fleet, client, broker = site.fleet, site.client, site.fleet.broker_config
    link = site.links[FLAP].proxy.link("coordinator", broker.host, broker.port)
    fleet.kill("coordinator")
    through_link = {"host": broker.host, "port": link.port, "keepalive_s": 6}
    fleet.start_coordinator(broker=through_link, heartbeat_s=1.0)
    fleet.wait_for_nodes(client, 3)
    before, connections = {node.node: node.since for node in client.ask(ListNodes()).nodes}, link.accepted

    link.black_hole()
    deadline = time.monotonic() + PATIENCE_S
    while link.accepted == connections:
        assert time.monotonic() < deadline, "the coordinator keeps its silent connection"
        time.sleep(ASK_S)
    link.heal()

    fleet.wait_for_nodes(client, 3)
    assert {node.node: node.since for node in client.ask(ListNodes()).nodes} == before
