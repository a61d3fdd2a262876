"""Sealed jobs in a simulated fleet: who has which key, and when."""

from __future__ import annotations

import copy
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.errors import Refused, WireError
from fog_common.sealing.sealer import HEADER, FrameKey
from fog_common.sealing.signed_tables import JOB_KEY_CONTEXT
from fog_common.wire import topics
from fog_coordinator.security.signed_requests import RequestAuthenticator
from fog_coordinator.state.credentials import Credentials
from fog_sim.identities import SimKeys
from fog_testkit.campaigns import chaos
from foglearn.client import Signer
from foglearn.inference import InferenceClient
from support.faulty_network import new_sealer
from support.operated import OperatedFleet, spec
from support.serving import REQUEST, ServingWorld
from support.terminal import SimClient


class Tapped(OperatedFleet):
    def __init__(self) -> None:
        super().__init__(sealed=True)
        self.frames: list[tuple[topics.Route, bytes]] = []
        self.broker.on_message = lambda topic, payload: (
            self.frames.append((topics.parse(topic), payload)) if "/bulk~" in topic else None
        )

    def grant(self, node: str) -> Any:
        return self.nodes[node].workers["a"].core.desired.grant

    def key(self, node: str) -> bytes:
        return self.nodes[node].keys.unwrap(self.grant(node).wrapped, JOB_KEY_CONTEXT)

    def opened_by(self, secret: bytes) -> int:
        """Frames that this key opens, whichever key they name."""
        assert self.frames
        opened = 0
        for route, payload in self.frames:
            try:
                new_sealer(FrameKey(HEADER.unpack_from(payload)[2], secret), route.target, kind=route.kind).open(
                    0.0, route, payload
                )
                opened += 1
            except WireError:
                pass
        return opened

    def remove_root(self) -> bytes:
        """Drain the node of the root; returns its key, once all other nodes have another."""
        home = self.coordinator.core.job_table["a"].job.assignment_of("server").node
        stolen = self.key(home)
        assert self.opened_by(stolen) == len(self.frames)
        self.request("node.drain", node=home)
        self.wait_until(
            lambda: all(self.key(name) != stolen for name, node in self.nodes.items() if "a" in node.workers)
        )
        self.wait(1.0)  # the frames on their way
        self.frames.clear()
        return stolen


def test_the_key_of_a_removed_member_opens_nothing_later() -> None:
    world = Tapped().start_job(spec(rounds=20))
    stolen = world.remove_root()
    status = world.run_to_finish()
    assert world.opened_by(stolen) == 0 and any("has a new key, because cloud-" in line for line in world.log())
    assert status["digest"] == OperatedFleet().start_job(spec(rounds=20)).run_to_finish()["digest"]
    assert not any(stolen in body for rows in world.coordinator.rows.values() for body in rows.values())


@pytest.mark.slow
@pytest.mark.parametrize("journal", ["lost", "older"])
def test_no_journal_brings_a_removed_members_key_back(journal: str) -> None:
    world = Tapped().start_job(spec(rounds=40))
    older = copy.deepcopy(world.coordinator.rows)
    stolen = world.remove_root()
    world.coordinator.kill()
    world.coordinator.rows = older if journal == "older" else {}
    world.coordinator._credentials = Credentials(
        SimKeys("coordinator", "coordinator", 0), insecure=True
    )  # a job stays as it began
    world.coordinator.boot()
    world.wait_until(lambda: "a" in world.coordinator.core.job_table)
    assert world.run_to_finish()["sealed"] and world.opened_by(stolen) == 0


def test_the_restart_of_a_data_node_does_not_change_the_key() -> None:
    world = Tapped().start_job(spec(rounds=20))
    key, worker = world.key("node-2"), world.nodes["node-1"].workers["a"]
    world.inject_fault("stop", "node-1")
    world.wait_until(
        lambda: (again := world.nodes["node-1"].workers.get("a")) not in (None, worker) and again.core.desired
    )
    assert world.key("node-1") == world.key("node-2") == key


def test_a_node_without_a_certificate_gets_no_task_and_the_job_says_why() -> None:
    world = Tapped()
    node, keys = world.nodes["node-1"], world.nodes["node-1"].keys
    node.profile, node.keys = replace(node.profile, certificate=b""), None
    world.submit(spec(nodes={"select": {"names": ["node-1", "node-2"]}}))
    world.wait(5.0)
    assert "node-1: has no certificate" in world.status("a")["why"] and not node.workers
    node.profile, node.keys = replace(node.profile, certificate=keys.certificate), keys
    world.inject_fault("kill_agent", "node-1")
    world.wait_until(lambda: len(world.status("a")["history"]) >= 2)
    node.profile, stolen = replace(node.profile, certificate=b""), world.key("node-1")
    world.inject_fault("kill_agent", "node-1")
    world.wait_until(lambda: "has no certificate" in str(world.status("a")["waits"]))
    world.wait_until(lambda: world.key("node-2") != stolen)
    assert not node.workers


def test_a_strict_node_refuses_a_job_that_is_not_sealed() -> None:
    world = OperatedFleet()
    world.nodes["node-1"].keys = SimKeys("node-1", "node", 0)
    status = world.run(world.submit(spec()), 100.0)
    assert status["state"] == "failed" and "node-1: the job is not sealed" in status["why"]


def test_one_member_without_aes_changes_the_cipher_of_all() -> None:
    world = Tapped().start_job(spec(rounds=12))
    assert world.grant("node-2").cipher == "aes-gcm"
    world.nodes["node-1"].profile = replace(world.nodes["node-1"].profile, aes=False)
    world.inject_fault("kill_agent", "node-1")
    world.wait_until(lambda: world.grant("node-2").cipher == "chacha20-poly1305")
    world.run_to_finish()


def test_requests_need_a_certificate_and_outlive_a_change_of_the_key(monkeypatch: pytest.MonkeyPatch) -> None:
    world, keys = ServingWorld(sealed=True).serve(), SimKeys("operator", "operator", 0)
    client = SimClient(world)
    with pytest.raises(Refused, match="is sealed, and a request needs the operator's certificate"):
        InferenceClient(client, "m")
    client.signer = Signer(keys, client.session, insecure=False)
    monkeypatch.setattr(RequestAuthenticator, "signer_of", lambda *_: keys.local_holder)
    model = InferenceClient(client, "m")
    for idle_s in (0.0, 20.0, 100.0):  # the former key is still heard, or not any more
        if idle_s:
            world.inject_fault("kill_coordinator")
            world.wait(idle_s)
        assert model.infer(REQUEST.inputs, deadline_s=3.0)[1].version == 1
    client.world = ServingWorld().serve()
    with pytest.raises(Refused, match="is not sealed"):
        InferenceClient(client, "m").infer(REQUEST.inputs)


def test_sealed_jobs_have_no_violation_under_faults() -> None:
    scenarios = tuple(replace(scenario, sealed=True) for scenario in (chaos.SIDEWAYS, chaos.MOVING_ROWS))
    outcomes = chaos.campaign(4, 3, kinds=("drain", "kill_coordinator", "kill_agent"), scenarios=scenarios)
    assert [outcome.violations for outcome in outcomes] == [()] * 3
