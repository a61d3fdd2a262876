"""Rollouts, versions and jobs in the forms of earlier releases show what they showed then, once they are read."""

import msgspec
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import ReadModel
from fog_common.wire.security.privacy import JobPrivacy
from fog_common.wire.serving.deployment import StoredFile
from fog_common.wire.serving.monitoring import LabelCounts
from fog_coordinator.api.models import model_details
from fog_coordinator.core import Core
from fog_coordinator.registry.export_queue import CheckOutcome
from fog_coordinator.registry.version_records import VERSION_ROWS, VersionRecord
from fog_coordinator.restart.journal_migrations import migrate_serving
from fog_coordinator.state.effects import CheckModel, JournalRecord
from fog_coordinator.state.serving.memory import NodeMemory
from fog_coordinator.state.serving.rollout import Rollout
from fog_coordinator.state.serving.rollout_labels import LabelTests
from fog_coordinator.state.serving.served import ServingJobState
from support.operated import OperatedFleet, spec
from support.serving import standin_version

PASSED = {"passed": True, "phase": "canary"}
REJECTED = {"rejected": True, "phase": "rolled_back", "why": "it is not clearly better: accuracy 0.8 against 0.8"}
TESTED = {"tested_nodes": {"n": {"counts": {}, "counts_copies": True}}, "label_tests": {2: {"level": 0.002}}}
PRIVACY = JobPrivacy(False, "row", 4.0, 4.0, 1e-5)


def stored_serving(rollout, **fields):
    active = {"version": 1, "export": msgspec.to_builtins(standin_version(b"m").exports["float32"])}
    rollout = {"old": 1, "new": 2, "policy": {"labels": {}}, "started_at": 0, **rollout}
    return msgspec.convert({"model": "m", "active": active, "rollout": rollout, **fields}, ServingJobState)


@pytest.mark.parametrize(
    ("stored", "verdict", "level"),
    [
        (PASSED, "passed", 0.01),
        (REJECTED, "rejected", 0.01),
        (REJECTED | {"why": "ada asked for it"}, "undecided", None),
        (PASSED | TESTED, "passed", 0.002),
        ({"label_tests": TESTED["label_tests"]}, "undecided", None),
    ],
)
def test_a_rollout_keeps_the_verdict_and_the_level_of_its_test(stored, verdict, level):
    serving = migrate_serving(stored_serving(stored))
    assert (serving.rollout.label_verdict, serving.rollout.label_test_level) == (verdict, level)
    assert migrate_serving(serving) == serving


def test_a_single_test_is_not_charged_to_the_next_rollout():
    last = migrate_serving(stored_serving(REJECTED)).rollout
    again = Rollout(1, 2, last.policy, 0.0)
    again.follow(last)
    test = last.policy.labels, LabelCounts(100, 75, 5, 10)
    assert again.label_test_level is None and again.label_tests[2].after_test(*test) == LabelTests().after_test(*test)


def test_a_node_whose_agent_was_old_keeps_the_rest_of_its_memory_record():
    serving = migrate_serving(stored_serving({}, memory={"n": {"cameras": 2, "has_old_agent": True}}))
    assert serving.memory == {"n": NodeMemory(cameras=2)}


def old_version(number, **fields):
    return ModelVersion(name="m", number=number, source=StoredFile(f"{number:064x}", 1), job="j", **fields)


def opened(*versions):
    rows = [(("m", each.number), msgspec.json.encode(VersionRecord(1, each, 2))) for each in versions]
    return Core("c", {VERSION_ROWS: rows})


def test_a_version_without_a_report_shows_what_it_has_and_its_record_stays():
    core = opened(old_version(1, metrics={"accuracy": 0.9479, "loss": 0.13}), old_version(2, metrics={"loss": 0.13}))
    tested, untested = (model_details(core, 0.0, ReadModel(ref)).report for ref in ("m:1", "m:2"))
    assert (tested.summary, tested.interval) == ("95 % of the test examples right.", None)
    assert "earlier release" in tested.notes[0] and "evaluated nothing" in untested.notes[0]
    rows = [row for effect in core.take_effects() if isinstance(effect, JournalRecord) for row in effect.rows]
    assert VERSION_ROWS not in {row.table for row in rows}


def test_a_stored_or_pushed_card_without_an_account_shows_the_budget_of_its_ancestors():
    card = ModelCard(job="j", model={}, privacy=PRIVACY)
    parent = old_version(2, card=card, parent="m:1")
    core = opened(old_version(1, card=card), parent)
    check = CheckModel("pushed", number=0, source=StoredFile("f" * 64, 1))
    core.models.checks.add(check)
    weights = {"weights": "m:2", "weights_file": msgspec.to_builtins(parent.source)}
    core.registrar.on_checked(0.0, CheckOutcome(check, "sound", card=replace(card, model=weights)))
    first, second, pushed = (
        model_details(core, 0.0, ReadModel(ref)).version.card.privacy for ref in ("m:1", "m:2", "pushed")
    )
    assert (first, second.lineage.epsilon, pushed.lineage.epsilon) == (PRIVACY, 8, 12)


def test_a_job_without_the_account_of_its_ancestors_gets_it():
    fleet, first = OperatedFleet(), spec(rounds=2)
    fleet.run_to_finish(fleet.submit(first))
    name = fleet.submit(first | {"model": first["model"] | {"weights": "a:1"}})
    fleet.run_to_finish(name)
    job = fleet.coordinator.core.job_table[name].job
    account, job.inherited_privacy = job.inherited_privacy, UNSET
    fleet.coordinator.core.fleet_state.write_job(job)
    fleet.wait(5.0)
    fleet.coordinator.kill()
    fleet.coordinator.boot()
    assert account.unprotected and fleet.coordinator.core.job_table[name].job.inherited_privacy == account
