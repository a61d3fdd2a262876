"""A simulated fleet changes its CA while it works. Keys, certificates and the nodes' files of them are real."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from fog_agent.daemon.certificate import checker, renewer
from fog_agent.daemon.effects import RenewCertificate, TrustCas
from fog_common.errors import WireError
from fog_common.identity.keyring import Keyring
from fog_common.wire.api.authority import CaStatus
from fog_common.wire.api.requests import ReadCaStatus
from fog_common.wire.security.enrolment import TrustUpdate
from fog_sim.costs import nominal_costs
from fog_sim.node import SimNode
from fog_testkit.campaigns.oracles.privacy import PrivacyOracle
from fog_testkit.standins.opening import standin_backend
from support.changing_ca import ChangingCa, judge_in_this_process
from support.operated import spec
from support.serving import ServingWorld

DATA_NODES = {"node-1": 1, "node-2": 1, "node-3": 1}


class ChangingFleet(ServingWorld):
    """`refusals` has what the agents have refused to store."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.ca = ChangingCa()
        self.folder = folder
        self.refusals: list[str] = []
        boot = SimNode.boot
        monkeypatch.setattr(SimNode, "boot", lambda node: node.alive or self._boot(node, boot))
        monkeypatch.setattr(renewer, "_run_checker", judge_in_this_process)
        super().__init__(backend=self._open_backend, sealed=True)
        self.configs = {name: self.ca.configure(folder / name, name) for name in self.nodes}
        self.restart_coordinator()

    def _open_backend(self, job: Any, slots: Any, size: Any) -> Any:
        if not job.privacy.secure_aggregation:
            return standin_backend(job, slots, size)
        oracle = PrivacyOracle(job, slots, size)
        oracle.watch_checkpoints(self)
        return oracle, nominal_costs(job, 256)

    def _boot(self, node: SimNode, boot: Any) -> None:
        identity = renewer.prepare_for_renewal(self.configs[node.name], self.folder / node.name).identity
        node.keys = Keyring.read(identity)
        node.profile = self._with_identity(node, node.profile)
        boot(node)
        take_effects = node.core.take_effects

        def store_and_take_effects() -> list[Any]:
            effects = take_effects()
            for effect in effects:
                if isinstance(effect, RenewCertificate | TrustCas):
                    self.kernel.after(0.3, lambda effect=effect: node.alive and self._store(node, identity, effect))
            return effects

        node.core.take_effects = store_and_take_effects

    def _store(self, node: SimNode, identity: Any, effect: RenewCertificate | TrustCas) -> None:
        try:
            if isinstance(effect, TrustCas):
                checker.trust(identity, effect.trust_list, effect.table_signers)
            else:
                checker.renew(identity, effect.certificate)
        except WireError as error:
            self.refusals.append(str(error))
        self.announce(node)

    def announce(self, node: SimNode) -> None:
        node.core.announce_profile(self._with_identity(node, node.core.profile), self.kernel.now)
        node._perform_effects()

    def _with_identity(self, node: SimNode, profile: Any) -> Any:
        return replace(profile, certificate=node.keys.certificate, cas=node.keys.ca_ids)

    def restart_coordinator(self) -> None:
        self.coordinator.kill()
        self.coordinator._credentials = self.ca.credentials()
        self.coordinator.boot()

    def begin(self) -> None:
        self.ca.begin()
        self.restart_coordinator()

    def finish(self) -> None:
        self.ca.finish()
        self.restart_coordinator()

    def ca_status(self) -> CaStatus:
        return self.coordinator.ask(ReadCaStatus())

    def waiting(self) -> dict[str, str]:
        return {member.name: member.reason for member in self.ca_status().waiting}

    def has_finished(self) -> bool:
        return all(node.keys.ca_ids == (self.ca.authority.id,) for node in self.nodes.values())

    def assert_serves_after_a_power_cut(self) -> None:
        self.coordinator.kill()
        for name in DATA_NODES:
            self.nodes[name].power_loss()
            self.nodes[name].boot()
        self.kernel.run(self.kernel.now + 10.0)
        assert self.answering_versions() == DATA_NODES
        self.coordinator.boot()


def _without_lists(on_message: Any, message: Any, *arguments: Any) -> None:
    if not isinstance(message, TrustUpdate):
        on_message(message, *arguments)


def test_a_secure_job_loses_no_update_during_a_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    world = ChangingFleet(tmp_path, monkeypatch)
    world.start_job(spec(rounds=200, privacy={"secure_aggregation": True}))

    def run_two_rounds() -> None:
        rounds = len(world.status("a")["history"])
        world.wait_until(lambda: len(world.status("a")["history"]) >= rounds + 2)

    late = world.nodes["node-3"]
    late.core.on_message = partial(_without_lists, late.core.on_message)
    world.begin()
    world.wait_until(lambda: list(world.waiting()) == ["node-3"])
    run_two_rounds()
    del late.core.on_message
    world.wait_until(lambda: not world.waiting())
    trusts_both = world.nodes["node-1"]
    trusts_both.core.on_message = partial(_without_lists, trusts_both.core.on_message)
    world.finish()
    run_two_rounds()  # the others have dropped the old CA, whose certificate node-1 still shows
    assert world.ca_status().trusting_old_ca == ("node-1",)
    del trusts_both.core.on_message
    world.wait_until(world.has_finished)
    assert {record["updates"] for record in world.status("a")["history"]} == {3}
    assert not world.refusals


def test_a_node_serves_without_the_coordinator_at_every_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    world = ChangingFleet(tmp_path, monkeypatch)
    world.serve()
    for step, is_done in ((world.begin, lambda: not world.waiting()), (world.finish, world.has_finished)):
        step()
        for run_s in (0.5, 1.5, 3.0):
            world.wait(run_s)
            world.assert_serves_after_a_power_cut()
        world.wait_until(is_done)
        world.assert_serves_after_a_power_cut()


def test_a_node_that_is_away_at_each_step_catches_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    world = ChangingFleet(tmp_path, monkeypatch)
    world.serve()
    away = world.nodes["node-1"]
    stolen = world.ca.issue("node-1")
    away.power_loss()
    world.begin()
    world.wait(60.0)
    world.restart_coordinator()
    (member,) = world.ca_status().waiting
    assert (member.name, member.reason) == ("node-1", "is away, and moves when it returns") and member.since
    away.boot()
    world.wait_until(lambda: not world.waiting())
    away.power_loss()
    world.finish()
    world.wait(60.0)
    assert world.ca_status().trusting_old_ca == ("node-1",)
    world.begin()  # it has missed the end of one change and the start of the next
    away.boot()
    world.wait_until(lambda: not world.waiting())
    world.finish()
    world.wait_until(world.has_finished)
    assert world.answering_versions() == DATA_NODES and not world.refusals
    with pytest.raises(WireError, match="not issued by this fleet's CA"):
        away.keys.verify_certificate(stolen)
