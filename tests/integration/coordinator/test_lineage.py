"""The ε of a model's whole lineage: its bound, and how it gets from the nodes' noise to model cards and the CLI."""

from collections import defaultdict
from random import Random

import msgspec
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.daemon.core import AgentCore
from fog_common.privacy.accountant import Charge, compute_epsilon, noise_multiplier
from fog_common.privacy.composition import combine_accounts, max_rdp, privacy_guarantee
from fog_common.privacy.ledger import epsilon_spent
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import ModelVersion, Provenance
from fog_common.wire.api.requests import FetchResult, ReadJob, ReadModel, RemoveModel
from fog_common.wire.security.privacy import JobPrivacy, LineageAccount
from fog_common.wire.serving.deployment import StoredFile
from fog_coordinator.registry.lineage import inherited_account
from fog_coordinator.registry.registrar import complete_cards
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.state.effects import EffectQueue
from fog_sim.costs import nominal_costs
from fog_testkit.campaigns.oracles.privacy import PrivacyOracle
from fogctl.commands import loop
from fogctl.show.versions import version_lines
from support.loops import LoopWorld
from support.operated import OperatedFleet, spec

DP = {"epsilon": 4}
OLD_PRIVACY = JobPrivacy(False, "row", 4.0, 4.0, 1e-5)


def test_the_bound_covers_any_mix_of_each_jobs_noise():
    rng = Random(0)
    for _ in range(12):
        accounts, charges = [], []
        for _ in range(rng.randint(2, 3)):
            limit, delta = rng.choice([1, 4, 20]), rng.choice([1e-3, 1e-5, 1e-7])
            schedules = [(rng.choice([0.003, 0.05, 1.0]), rng.choice([5, 300])) for _ in range(2)]
            kinds = [Charge(noise_multiplier(limit, delta, rate, steps), rate, 1) for rate, steps in schedules]
            job_charges = [
                kinds[0]._replace(steps=rng.randrange(schedules[0][1] + 1)),
                kinds[1]._replace(steps=schedules[1][1]),
            ]
            while compute_epsilon(job_charges, delta) > limit:
                job_charges[1] = job_charges[1]._replace(steps=job_charges[1].steps * 9 // 10)
            charges += job_charges
            curves = [max_rdp(kind.sigma, kind.sample_rate, limit, delta) for kind in kinds]
            accounts.append(LineageAccount(rdp=tuple(map(max, *curves))))
        assert compute_epsilon(charges, 1e-5) <= privacy_guarantee(combine_accounts(*accounts), 1e-5)[0]


@pytest.mark.parametrize(("sigma", "rate"), [(0.5, 1.0), (1e9, 1e-9)])
def test_noise_that_is_impossible_within_a_jobs_limit_is_rejected(sigma, rate):
    assert max_rdp(sigma, rate, 4, 1e-5) is None


class UnevenOracle(PrivacyOracle):
    def poisson_schedule(self, slot):
        return (0.1, 0.08, 0.2)[slot], 5


class Fleet(OperatedFleet):
    def __init__(self):
        super().__init__(backend=lambda job, slots, size: (UnevenOracle(job, slots, size), nominal_costs(job, 256)))

    def trained(self, parent=None, dp=DP, **sections):
        """Run a job to its end, and return the privacy in its status."""
        job = spec(rounds=2, **sections) | ({"privacy": {"dp": dp}} if dp else {})
        self.job = self.submit(job | {"model": job["model"] | ({"weights": parent} if parent else {})})
        self.run_to_finish(self.job)
        return self.coordinator.ask(ReadJob(self.job)).privacy

    def ledger_epsilon(self, delta=1e-5):
        return max(
            epsilon_spent(entries, delta)
            for node in self.nodes.values()
            for entries in node.disk.ledgers.entries.values()
        )


def test_a_retrained_version_shows_the_lineage_epsilon_that_the_ledgers_spent():
    fleet = Fleet()
    assert fleet.trained().lineage is UNSET
    privacy = fleet.trained("a:1")
    assert (privacy.epsilon, privacy.epsilon_spent, privacy.lineage.jobs, privacy.lineage.delta) == (4, 4, 2, 1e-5)
    assert fleet.ledger_epsilon() <= privacy.lineage.epsilon < fleet.ledger_epsilon() + 0.02 < 6
    details = fleet.coordinator.ask(ReadModel("a:2"))
    assert details.version.card.privacy == fleet.coordinator.ask(FetchResult(fleet.job)).model.privacy == privacy
    (line,) = (line for line in version_lines(details) if line.startswith("  privacy"))
    assert (
        f"ε at most {privacy.lineage.epsilon} per row (δ 1e-05) over the 2 private jobs of its lineage; "
        "this job: ε 4 of 4 spent"
    ) in line


def test_the_lineage_account_survives_removals_restarts_and_a_job_without_dp():
    fleet = Fleet()
    fleet.trained(dp={"epsilon": 2, "delta": 1e-3}, nodes={"count": 2})
    assert fleet.trained("a:1", dp=None) is UNSET
    fleet.coordinator.ask(RemoveModel("a:1"))
    fleet.coordinator.kill()
    fleet.coordinator.boot()
    privacy = fleet.trained("a:2")
    assert privacy.lineage.jobs == 2 and 4 < fleet.ledger_epsilon() <= privacy.lineage.epsilon < 6
    assert privacy.text.startswith(
        "no guarantee for the rows seen by a:1 (simulated), a:2 (trained without DP); otherwise ε at most"
    )


@pytest.mark.parametrize(
    "reported",
    [UNSET, ((0.1, 1.0),), tuple((10.0 + each, 1.0) for each in range(17))],
    ids=["old", "impossible", "flood"],
)
def test_a_job_with_a_node_whose_noise_is_unknown_adds_its_whole_limit(monkeypatch, reported):
    fleet, on_state = Fleet(), AgentCore.on_worker_state
    fleet.trained()

    def tampered(core, job, state, *rest):
        on_state(core, job, replace(state, dp_noise=reported) if core.node == "node-2" else state, *rest)

    monkeypatch.setattr(AgentCore, "on_worker_state", tampered)
    lineage = fleet.trained("a:1").lineage
    assert 8 <= lineage.epsilon < 8.2 and lineage.delta == 2e-5


def test_row_level_and_node_level_privacy_have_no_common_epsilon():
    fleet = Fleet()
    fleet.trained(dp=DP | {"unit": "node"})
    privacy = fleet.trained("a:1")
    assert privacy.lineage.epsilon is None and "some protect rows and others nodes" in privacy.text


class Registry(ModelRegistry):
    def __init__(self):
        super().__init__(defaultdict(dict), EffectQueue())

    def stored(self, name="m", model=None, privacy=OLD_PRIVACY, learner=UNSET, lineage=UNSET, **fields):
        card = ModelCard(job=name, model=model or {}, privacy=privacy, learner=learner, lineage=lineage)
        source = StoredFile(f"{len(list(self)) + 1:064x}", 1)
        return self.add(ModelVersion(name=name, source=source, **{"card": card, **fields}))


def version_privacy(version, models):
    complete_cards(models)
    return models.get(version.name, version.number).card.privacy


def weights_of(version):
    return {"weights": version.ref, "weights_file": msgspec.to_builtins(version.source)}


def learner_with(*versions):
    return {
        "weights": [each.ref for each in versions],
        "weight_files": {each.ref: msgspec.to_builtins(each.source) for each in versions},
    }


def test_versions_of_an_older_release_add_up_the_limits_of_known_ancestors():
    models = Registry()
    first = models.stored()
    second = models.stored(model=weights_of(first), parent=first.ref)
    third = models.stored(learner=learner_with(first), parent=second.ref)
    assert version_privacy(first, models) == OLD_PRIVACY
    assert version_privacy(third, models).text.startswith("ε at most 12 per row (δ 3e-05) over the 3 private jobs")
    models.remove("m", 1)
    assert version_privacy(third, models).text.startswith(
        "no guarantee for the rows seen by m:1 (not in the registry); otherwise ε at most 8 "
    )


def test_a_pushed_result_keeps_its_account_and_ignores_a_local_namesake_parent():
    models = Registry()
    foreign = {"weights": models.stored().ref, "weights_file": {"digest": "f" * 64, "size_bytes": 1}}
    account = LineageAccount(jobs=7, units=("row",), other_epsilon=9.0)
    new, old = models.stored("new", foreign, lineage=account), models.stored("old", foreign)
    assert inherited_account({"model": weights_of(new)}, models) == account
    assert inherited_account({"model": weights_of(old)}, models).unprotected == ("m:1 (not in the registry)",)


def test_base_weights_that_every_cycle_names_count_once():
    models = Registry()
    base = models.stored("base")
    parent = models.stored(learner=learner_with(base), lineage=LineageAccount(jobs=2))
    assert inherited_account({"retrain": {"model": parent.ref}, "learner": learner_with(base)}, models).jobs == 2


def test_pretrained_weights_count_as_public():
    models = Registry()
    base = models.stored("bert", card=None, is_base=True, provenance=Provenance())
    assert inherited_account({"model": {"name": "pretrained", "source": base.ref}}, models) is UNSET
    version = models.stored(model={"weights": "gait"}, learner=learner_with(base))
    assert (
        version_privacy(version, models).text
        == "ε 4 of 4 spent per row (δ 1e-05); the weights gait, bert:1 count as public"
    )


@pytest.mark.parametrize(
    "learner", [{"weights": 3}, {"weights": {"a": 1}}, {"weights": ["m:²", "m:1", None], "weight_files": 7}]
)
def test_a_malformed_pushed_card_gives_an_unprotected_lineage(learner):
    models = Registry()
    version = models.stored(model={"weights": [":" * 500], "weights_file": None}, learner=learner)
    privacy = version_privacy(version, models)
    assert privacy.lineage.unprotected and msgspec.json.decode(msgspec.json.encode(privacy), type=JobPrivacy) == privacy


def test_a_loop_shows_the_lineage_of_the_served_version(monkeypatch):
    world = LoopWorld(monkeypatch)
    models = world.coordinator.core.models
    served = models.get("m", 1)
    models.set_tags(replace(served, parent="gone:1", card=replace(served.card, privacy=OLD_PRIVACY)), ())
    complete_cards(models)
    assert world.start_loop().privacy.lineage.unprotected == ("gone:1 (not in the registry)",)
    assert loop._loop_status_lines(world.loop)[1].startswith(
        "  privacy of the served version: no guarantee for the rows seen by gone:1"
    )
