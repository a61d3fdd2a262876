"""Private jobs on a simulated fleet: what a tap finds, the four crash rules, and what is refused before training."""

import numpy as np
import pytest
from msgspec.structs import replace

import foglearn
from fog_common.crypto.primitives import PRIMITIVES
from fog_common.errors import ConfigError
from fog_common.runtime.host.state import HostState
from fog_common.sealing.sealer import Sealer
from fog_common.wire import topics
from fog_common.wire.api.requests import FetchResult, ReadNode, StopJob
from fog_common.wire.security.privacy import PrivacyLedgerState
from fog_coordinator.api.prometheus import MetricsExporter
from fog_learning.core.arrays import Arrays
from fog_learning.protocols.secure.channel import AttemptAbandoned, SecureServerChannel
from fog_learning.protocols.secure.ops import member
from fog_learning.protocols.secure.ops.masks import GroupKeys
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import nominal_costs
from fog_sim.faults import Fault, Schedule
from fog_sim.local import run_local
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.oracles.privacy import PrivacyOracle
from fog_testkit.wiretap import Wiretap

SECURE = {"privacy": {"secure_aggregation": True}}
JOB = chaos.JOB | {"train": {"rounds": 2}}


class Fleet:
    def __init__(self, nodes=chaos.SECURE_STAR.nodes, oracle=PrivacyOracle, **options):
        def backend(job, slots, size):
            self.oracle = oracle(job, slots, size)
            self.oracle.watch_checkpoints(self.world)
            return self.oracle, nominal_costs(job, 256)

        self.world = Simulation(nodes, replace(chaos.SECURE_SUM_FLEET, spread=0.0), backend, **options)

    def run(self, job):
        return self.world.run(self.world.submit(job), 600.0)

    def until(self, step):
        """Run a secure job until its server is at this step."""

        def there():
            worker = self.world.nodes["cloud-1"].workers.get("chaos")
            task = worker and worker.core.host and worker.core.host._host_state.tasks.get("server")
            return bool(task) and task.machine.secure.step == step

        self.world.submit(JOB | SECURE)
        self.world.kernel.run(100.0, there)
        assert there()

    def inject_and_run(self, *faults, seconds=600.0):
        self.world.inject(Schedule([Fault(*fault) for fault in faults]))
        return self.world.run("chaos", seconds)


class Marked(PrivacyOracle):
    """Each update is a random pattern of its own."""

    def train_step(self, weights, slot, round_number):
        return Arrays(weights | {"a.weight": weights["a.weight"] + pattern(slot).reshape(12, 10)})


def pattern(slot):
    return np.random.default_rng(slot + 10).normal(size=120).astype(np.float32)


UNIT_PATTERNS = [each / np.linalg.norm(each) for each in map(pattern, range(6))]


def slots_in(content):
    """The slots whose pattern lies anywhere in these bytes, at any scale, as floats or as whole numbers."""
    found = set()
    for offset in range(4) if len(content) > 484 else ():
        for kind in ("<f4", "<i4"):
            with np.errstate(all="ignore"):
                values = np.frombuffer(content, kind, (len(content) - offset) // 4, offset).astype(float)
                norms = np.sqrt(np.correlate(values**2, np.ones(120)))
                found |= {
                    slot
                    for slot, unit in enumerate(UNIT_PATTERNS)
                    if (np.abs(np.correlate(values, unit)) > 0.9 * norms).any()
                }
    return found


@pytest.mark.parametrize("job", [JOB, chaos.UPWARDS.job], ids=["star", "tree"])
@pytest.mark.parametrize("mode", ["secure", "plain", "without masks"])
def test_an_eavesdropper_with_the_key_and_the_heads_files_finds_no_masked_update(monkeypatch, job, mode):
    keys, set_key, frames, files = [], Sealer.set_key, [], set()
    monkeypatch.setattr(Sealer, "set_key", lambda self, *arguments: (keys.append(arguments), set_key(self, *arguments)))
    if mode == "without masks":
        monkeypatch.setattr(GroupKeys, "apply_masks", lambda *_: None)
    fleet = Fleet(chaos.CAMPUS, Marked, sealed=True)
    wiretap = Wiretap()
    fleet.world.broker.on_message = lambda topic, payload: frames.append((topic, wiretap.expand(topic, bytes(payload))))

    def on_saved(node, record, replica):
        if not node.startswith("thing"):
            files.update([record.machine, *map(bytes, fleet.world.nodes[node].disk.blobs["chaos"].values())])

    fleet.world.on_checkpoint = on_saved
    assert (
        fleet.run(job | {"train": {"rounds": 1}, "nodes": chaos.TREE["nodes"]} | ({} if mode == "plain" else SECURE))[
            "state"
        ]
        == "finished"
    )
    assert files
    for topic, payload in frames:
        if "bulk~chaos" in topic:
            tap = Sealer(PRIMITIVES, (route := topics.parse(topic)).target, route.kind, 1)
            set_key(tap, *keys[0])
            files.add(tap.open(0.0, route, payload))
        else:
            files.add(payload)
    assert set().union(*map(slots_in, files)) == (set() if mode == "secure" else set(range(6)))
    assert any(
        b"\xa4loss" in payload for topic, payload in frames if "/thing-" in topic and b"Heartbeat" in payload
    ) == (mode == "plain")


def forget_opened_rounds(monkeypatch):
    """Without this, the nodes refuse a second attempt, and the job fails before a broken rule can do harm."""
    refusal = member._refusal
    monkeypatch.setattr(
        member, "_refusal", lambda state, *others: refusal(replace(state, last_revealed_round=0), *others)
    )


@pytest.mark.parametrize(
    ("unsaved", "violation"),
    [("held_shares", "sends masked bytes that it has not saved"), ("revealed_shares", "without saving its answer")],
)
def test_the_oracle_reports_a_node_that_does_not_save_first(monkeypatch, unsaved, violation):
    store = member.store_state
    monkeypatch.setattr(
        member, "store_state", lambda log, state, masked: bool(getattr(state, unsaved)) or store(log, state, masked)
    )
    assert violation in str(chaos.play(0, Schedule(), replace(chaos.SECURE_STAR, job=JOB | SECURE))[0].violations)


@pytest.mark.parametrize("off", ["nothing", "the replica", "the replica and the refusal"])
def test_shares_wait_for_the_replica_of_the_sum(monkeypatch, off):
    if off != "nothing":
        monkeypatch.setattr(HostState, "awaits_replica", lambda *_: False)
    if "refusal" in off:
        forget_opened_rounds(monkeypatch)
    fleet = Fleet([*chaos.flat_fleet(5), chaos.CLOUD_2])
    fleet.until("reveal")
    holder = fleet.world.status("chaos")["buddies"]["server"]
    status = fleet.inject_and_run(
        (0.0, "disk_full", holder, 4.0), (3.0, "power_loss", "cloud-1", 500.0), (3.0, "kill_worker", holder, 0.0)
    )
    found = str(fleet.oracle.violations)
    assert ("before the sum has a replica" in found, "two sums of round 1" in found) == (
        off != "nothing",
        "refusal" in off,
    )
    assert (
        "a second sum could reveal an update" in status["line"]
        if off == "the replica"
        else status["state"] == "finished"
    )


@pytest.mark.parametrize("final", [True, False])
def test_the_set_of_survivors_is_final_and_the_status_says_whose_shares_are_awaited(monkeypatch, final):
    if not final:
        monkeypatch.setattr(
            SecureServerChannel,
            "on_left",
            lambda self, task, now: (self.busy and self._end_attempt(AttemptAbandoned({task: ""}))) or [],
        )
        monkeypatch.setattr("fog_learning.protocols.secure.channel.SecureClientChannel.release", lambda self: None)
        forget_opened_rounds(monkeypatch)
    fleet = Fleet([*chaos.flat_fleet(5), chaos.CLOUD_2])
    fleet.until("reveal")
    fleet.world.kernel.run(100.0, lambda: any(len(slots) == 5 for slots in fleet.oracle._revealing_slots.values()))
    status = fleet.inject_and_run(
        (0.0, "power_loss", "node-4", 100.0), (0.0, "power_loss", "node-5", 100.0), seconds=90.0
    )
    if final:
        assert all(part in status["line"] for part in ("shares to unmask the sum", "node-4", "node-5"))
        assert fleet.inject_and_run()["history"][0]["updates"] == 5
    assert fleet.oracle.violations == ([] if final else ["two sums of round 1 can be opened"])


def test_a_round_with_two_nodes_waits_for_a_third():
    fleet = Fleet(3)
    fleet.until("shares")
    assert (
        "secure aggregation needs 3" in fleet.inject_and_run((0.0, "kill_agent", "node-3", 100.0), seconds=90.0)["line"]
    )
    assert [record["updates"] for record in fleet.inject_and_run()["history"]] == [3, 3]


def test_trainers_beside_cluster_heads_form_a_group_of_their_own():
    fleet = Fleet(chaos.CAMPUS)
    status = fleet.run(
        chaos.TREE
        | SECURE
        | {"train": {"rounds": 2}, "topology": {"parents": {f"thing-{n}": "edge-1" for n in (1, 2, 3)}}}
    )
    assert [(record["updates"], record["slots"]) for record in status["history"]] == [
        (2, 6)
    ] * 2 and not fleet.oracle.violations


def test_too_few_nodes_are_refused_before_training():
    tree = {"method": {"name": "fog"}, "topology": {"layers": [{"size": 4}]}}
    for fleet, more, reason in ((Fleet(2), {}, "use more nodes"), (Fleet(5), tree, "add nodes to it")):
        status = fleet.run(JOB | SECURE | more)
        assert status["refused"] and reason in status["line"] and not status["history"]


def test_noise_per_node_warns_on_a_small_fleet():
    status = Fleet(3).run(JOB | {"privacy": {"dp": {"epsilon": 3, "unit": "node"}}})
    assert (
        status["state"] == "finished"
        and "with 3 nodes in a round" in status["problems"][0]
        and status["privacy"]["simulated"]
    )


@pytest.mark.parametrize(
    "sections",
    [
        {"method": {"name": "fedavg", "prox_mu": 0.1, "server_optimizer": "momentum"}, "participation": {"count": 4}},
        {"method": {"name": "fog", "mode": "vertical"}, "topology": {"layers": [{"size": 3}]}},
    ],
)
def test_a_secure_job_has_the_model_and_the_metrics_of_a_plain_one(sections):
    job = JOB | {"evaluation": {"where": "federated", "metrics": ["macro_f1"]}, **sections}
    plain, secure = (run_local(job_from(job | more), 6) for more in ({}, SECURE))
    assert max(float((plain.weights[name] - secure.weights[name]).abs().max()) for name in plain.weights) < 1e-6
    assert secure.numbers == pytest.approx(
        {name: value for name, value in plain.numbers.items() if not name.startswith("own/")}, abs=1e-5
    )


def test_any_learner_can_be_masked_but_its_own_loop_cannot_be_private():
    job, allowed = (
        chaos.UNEVALUATED_LEARNER_JOB | {"train": {"rounds": 2}},
        ["fog_testkit.campaigns.oracles.traced_learner"],
    )
    run = foglearn.simulate(job | SECURE, allow_models=allowed)
    assert [record.updates for record in run.status.history] == [4, 4] and run.result().privacy.secure_aggregation
    with pytest.raises(ConfigError, match="runs its own training loop"):
        foglearn.simulate(job | chaos.DIFFERENTIAL_PRIVACY, allow_models=allowed)


def test_a_job_whose_shares_are_gone_for_good_can_be_stopped_with_its_last_model():
    fleet = Fleet(3)
    fleet.until("reveal")
    assert "node-3" in fleet.inject_and_run((0.0, "power_loss", "node-3", 1e6), seconds=90.0)["line"]
    fleet.world.coordinator.ask(StopJob("chaos"))
    assert fleet.inject_and_run()["state"] == "finished" and fleet.world.coordinator.results["chaos"]


def test_spent_epsilon_reaches_the_status_the_result_the_node_and_prometheus():
    fleet = Fleet(3)
    fleet.world.run(fleet.world.submit(JOB | chaos.DIFFERENTIAL_PRIVACY | {"train": {"rounds": 1000}}), 10.0)
    fleet.world.nodes["node-1"].core.privacy_ledgers = (ledger := PrivacyLedgerState("gait", "row", 2.5, 1e-5, 1, 8.0),)
    coordinator = fleet.world.coordinator
    coordinator.ask(StopJob("chaos"))
    shown = fleet.inject_and_run()["privacy"]["epsilon_spent"]
    assert 0 < shown < 1 and coordinator.ask(FetchResult("chaos")).model.privacy.epsilon_spent == shown
    assert coordinator.ask(ReadNode("node-1")).ledgers == (ledger,)
    samples = MetricsExporter(coordinator.core).collect(fleet.world.kernel.now, connected=True, rejected={})
    names = ("job_epsilon_spent", "job_epsilon_limit", "data_epsilon_spent", "data_epsilon_budget")
    assert [value for name in names for _, value in samples[f"fog_{name}"]] == [shown, 3, 2.5, 8]
