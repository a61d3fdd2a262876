"""Loops and the gate on labels, on a simulated fleet."""

import re
from random import Random

import pytest
from msgspec.structs import replace
from scipy.stats import binomtest

from fog_common.wire.api.requests import CancelJob, ReadModel
from fog_common.wire.serving.monitoring import DriftState, LabelCounts
from fog_coordinator.api.prometheus import MetricsExporter
from fog_coordinator.registry import registrar
from fog_coordinator.registry.export_queue import RETRY_S, CheckOutcome
from fog_coordinator.retraining import controller
from fog_coordinator.state.serving.rollout_gates import sign_test
from support.cli import run
from support.loops import BETTER, LOOP, SAME, WORSE, LoopWorld
from support.operated import spec
from support.serving import SIGNATURE


@pytest.fixture
def world(monkeypatch):
    return LoopWorld(monkeypatch)


def served_versions(world):
    return set(world.answering_versions().values())


def test_drift_starts_nothing_and_labels_start_one_cycle(world):
    world.report("node-2", drift=DriftState("drifting", 9, 0.4, "heat"))
    world.start_loop(trigger={"labels": 300, "accuracy_below": 0.9, "rest_s": 0})
    world.wait(15)
    assert world.loop.line.startswith(
        "label about 300 more examples; for `fogctl label m`, first add `labellers: "
    ) and world.loop.line.endswith("; drift on node-2")
    world.report_labels(100, accuracy=0.95)
    world.wait(15)
    assert "0.950 is not below 0.9" in world.loop.line and not world.loop.cycles
    world.report_labels(100)
    assert world.wait_for_cycle().phase == "promoted" and served_versions(world) == {2}
    version = world.coordinator.ask(ReadModel("m:2")).version
    assert version.parent == "m:1" and re.fullmatch(
        r"cycle 1 of its loop: 300 new labels; accuracy \S+ is below 0.9; drift on node-2", version.reason
    )
    world.wait(30)
    assert (len(world.loop.cycles), world.loop.new_labels) == (1, 0)
    samples = MetricsExporter(world.coordinator.core).collect(world.kernel.now, connected=True, rejected={})
    assert (
        samples["fog_serving_drifting"] == [(("s", "node-2"), 1.0)]
        and (("s", "node-3"), 0.7) in samples["fog_serving_accuracy_ratio"]
    )


def test_cycles_respect_the_schedule_and_the_rest_period_after_labels_are_erased(world):
    world.report_labels(200, accuracy=1.0)
    began = world.start_loop(trigger={"labels": 300, "every_s": 40, "rest_s": 70}).now
    assert (first := world.wait_for_cycle()).started_at >= began + 40
    world.report_labels(100)
    assert world.wait_for_cycle(2).started_at >= first.ended_at + 70


def test_a_version_waits_for_manual_promotion_across_a_coordinator_restart(world):
    world.report_labels(100)
    world.start_loop(gate={})
    world.wait_until(lambda: "waits to be promoted: accuracy 0.900 against 0.550 on 60" in world.loop.line)
    world.report(label_counts=SAME)
    world.inject_fault("kill_coordinator")
    world.wait(60)
    assert "--promote" in world.loop.line and served_versions(world) == {1}
    world.request("rollout.steer", job="s", action="promote")
    assert world.wait_for_cycle().phase == "promoted"


@pytest.mark.parametrize("claimed", [WORSE, LabelCounts(9999, 0, 0, 9999), LabelCounts(10, 0, 0, 400)])
def test_a_version_that_is_worse_is_rejected_whatever_impossible_counts_say(world, claimed):
    world.report(label_counts=WORSE)
    world.report("node-1", label_counts=claimed)
    world.report_labels(100)
    world.start_loop(gate={"min_labels": 40, "promote": "auto"})
    assert (
        "not clearly better" in world.wait_for_cycle().outcome
        and served_versions(world) == {1}
        and world.loop.new_labels == 0
    )


def test_the_gate_waits_for_enough_labels_and_for_a_slow_node(world):
    world.report(label_counts=LabelCounts(10, 0, 0, 10))
    world.request(
        "rollout.start",
        job="s",
        model=world.add_model(b"second"),
        policy={"canary": 1.0, "labels": {"promote": "auto"}},
    )
    world.wait(50)
    assert "only 30 held-out labels" in world.request("rollout.status")["line"]
    world.report("node-3", label_counts=LabelCounts(40, 40, 0, 0, pending=100))
    world.wait(40)
    world.report("node-3", label_counts=LabelCounts(140, 40, 100, 0))
    world.wait_until(lambda: world.request("rollout.status")["phase"] == "rolled_back")
    assert world.request("rollout.status")["labels"]["rows"] == 160


def test_the_loop_says_how_many_labels_the_gate_lacks(world):
    world.report_labels(35)
    world.start_loop(trigger={"labels": 200})
    world.wait(15)
    assert (world.loop.line, world.loop.labels_needed) == ("label about 150 more examples with `fogctl label m`", 150)
    assert "compare at most 1500 examples" in world.start_loop(gate={"min_labels": 2000}).line


def test_an_undecided_version_outlasts_a_restart_and_the_trigger_and_then_passes(world):
    world.report(label_counts=LabelCounts(20, 14, 1, 2))
    world.report_labels(100)
    world.start_loop(timeout_s=100)
    world.wait_until(lambda: world.loop.state == "gating" and world.loop.labels_needed)
    world.inject_fault("kill_coordinator")
    world.report(label_counts=LabelCounts(30, 21, 2, 4))
    world.report_labels(200)
    world.wait(150)
    status = world.request("rollout.status")
    assert (status["verdict"], status["stalled"], served_versions(world)) == ("undecided", True, {1})
    assert "m:2 is not yet decided: accuracy 0.833 against 0.767 on 90" in world.loop.line
    assert f"needs about {status['labels_needed']} more labels" in world.loop.line
    assert world.coordinator.core.job_table["s"].job.serving.rollout.label_tests[2].count == 2
    world.report(label_counts=LabelCounts(200, 140, 10, 24))
    world.report_labels(1000)
    assert world.wait_for_cycle().phase == "promoted"


def test_a_version_of_little_promise_makes_way_once_the_trigger_fires_again(world):
    world.report(label_counts=LabelCounts(120, 90, 6, 6))
    world.report_labels(600)
    world.wait(15)
    world.start_loop()
    world.wait_until(lambda: world.loop.state == "gating" and world.loop.labels_needed)
    world.wait(30)
    assert world.loop.state == "gating"
    world.report_labels(700)
    first = world.wait_for_cycle()
    assert first.phase == "rejected" and "enough labels for a new cycle" in first.outcome
    world.report(label_counts=BETTER)
    second = world.wait_for_cycle(2)
    assert (second.phase, second.reason) == ("promoted", "300 new labels")


@pytest.mark.parametrize("is_promoted", [True, False])
def test_a_version_that_is_worse_on_one_node_waits_for_a_person_or_the_next_cycle(world, is_promoted):
    world.report(label_counts=LabelCounts(100, 50, 2, 40))
    world.report("node-2", label_counts=LabelCounts(100, 70, 20, 2))
    world.report_labels(500)
    world.start_loop()
    world.wait_until(lambda: "waits to be promoted" in world.loop.line)
    world.wait(30)
    assert "clearly worse on node-2" in world.loop.line and served_versions(world) == {1}
    assert list(world.request("rollout.status")["worse_nodes"]) == ["node-2"]
    if is_promoted:
        world.request("rollout.steer", job="s", action="promote")
    else:
        world.report_labels(600)
    cycle = world.wait_for_cycle()
    assert cycle.phase == ("promoted" if is_promoted else "rejected")
    assert cycle.worse_nodes == ("node-2",) and "clearly worse on node-2" in cycle.outcome


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 60))])
def test_no_cycle_is_lost_or_doubled_by_kills_at_any_time(world, seed):
    random = Random(seed)
    world.start_loop()
    for number in (1, 2, 3):
        world.report_labels(100 * number)
        for _ in range(5):
            world.wait(random.uniform(1.5, 6))
            kind = random.choice(["kill_coordinator", "kill_coordinator", "kill_agent", "kill_worker"])
            world.inject_fault(kind, "" if kind == "kill_coordinator" else random.choice([*world.monitors]))
        world.wait(2)
        world.wait_until(lambda number=number: sum(each.phase == "promoted" for each in world.loop.cycles) == number)
    world.wait(30)
    cycles = world.loop.cycles
    assert [each.phase for each in cycles if "ended 2 times" not in each.outcome] == ["promoted"] * 3, cycles
    assert [each.version for each in cycles] == [each.number + 1 for each in cycles] and len(
        world.request("job.list")["jobs"]
    ) == len(cycles) + 1


@pytest.mark.parametrize("phase", ["training", "gating"])
def test_stopping_a_loop_ends_the_cycle_without_consuming_its_labels(world, phase):
    world.report_labels(100)
    world.start_loop(gate={})
    world.wait_until(lambda: world.loop.state == phase)
    assert world.request("loop.stop", model="m")["cycles"] == world.request("loop.stop", model="m")["cycles"]
    world.wait(20)
    assert [job["job"] for job in world.request("job.list", active=True)["jobs"]] == ["s"]
    assert world.request("rollout.status")["phase"] in (None, "rolled_back")
    world.start_loop()
    assert world.wait_for_cycle(2).phase == "promoted"


def test_the_coordinator_tries_an_export_once_and_then_leaves_it_to_a_node(world, monkeypatch):
    attempts = []
    version_of = registrar._version_from_result
    monkeypatch.setattr(registrar, "_version_from_result", lambda *given: replace(version_of(*given), exports={}))
    monkeypatch.setattr(controller, "needs_torch", lambda _: True)
    # The node's export takes longer than this test.
    monkeypatch.setattr(controller, "export_job_spec", lambda *_: spec("export", rounds=10_000) | {"nodes": {}})
    monkeypatch.setattr(
        "fog_sim.coordinator.run_check",
        lambda check, _: attempts.append(check) or CheckOutcome(check, "unknown", reason="it needs torch"),
    )
    world.report_labels(100)
    world.start_loop()
    world.wait_until(lambda: world.loop.line.startswith("job export: "))
    world.wait(4 * RETRY_S)
    assert (len(attempts), world.loop.state) == (1, "exporting")
    world.coordinator.ask(CancelJob("export"))
    assert world.wait_for_cycle().outcome.startswith("job export: cancelled")


def test_a_failed_cycle_is_retried_with_growing_delays(world):
    world.report_labels(100)
    world.start_loop(timeout_s=1)
    first, second, third = map(world.wait_for_cycle, (1, 2, 3))
    assert first.phase == "failed" and "timeout_s" in first.outcome
    assert 60 <= second.started_at - first.ended_at < 120 <= third.started_at - second.ended_at


@pytest.mark.parametrize(("crashes", "phase", "labels"), [(0, "rejected", 0), (2, "failed", 300)])
def test_a_crashed_rollout_fails_the_cycle_and_an_aborted_one_rejects_the_version(world, crashes, phase, labels):
    world.report_labels(100)
    world.start_loop(gate={})
    world.wait_until(lambda: "waits to be promoted" in world.loop.line)
    for _ in range(crashes):
        world.inject_fault("kill_worker", "node-1")
        world.wait(15)
    world.request("rollout.steer", job="s", action="abort")
    assert (world.wait_for_cycle().phase, world.loop.new_labels) == (phase, labels)


def test_a_loop_that_cannot_work_is_refused_at_once(world):
    world.add_model(name="idle")
    assert "fogctl serve idle" in world.expect_refusal("loop.start", model="idle", spec=LOOP)
    assert (
        "this job trains lenet5"
        in world.coordinator.request(
            "loop.start", model="m", spec=LOOP | {"job": LOOP["job"] | {"model": {"name": "lenet5"}}}
        ).error
    )
    world.serve(world.add_model(name="r", signature=replace(SIGNATURE, classes=())), "serve-r")
    assert "need a classifier" in world.expect_refusal("loop.start", model="r", spec=LOOP)
    assert "there is none" in world.coordinator.request("loop.stop", model="m").error


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("  privacy: {share_samples: true}", "captured examples stay on their node"),
        ("  data: {shared: {}}", "captured examples stay on their node"),
        ("  train: {round: 3}", "did you mean 'rounds'"),
        ("trigger: {accuracy_below: 90}", "trigger.accuracy_below"),
        ("method: {name: fedavg}", "looks like a job file"),
    ],
)
def test_a_wrong_loop_file_names_its_line(tmp_path, capsys, line, said):
    (file := tmp_path / "loop.yaml").write_text(
        f"model: m\njob:\n  method: {{name: fedavg}}\n  model: {{name: mlp}}\n{line}\n"
    )
    code, _, err = run(capsys, "loop", "start", str(file))
    assert code == 2 and "loop.yaml:5" in err and said in " ".join(err.split())


@pytest.mark.parametrize(("wins", "losses"), [(0, 3), (7, 0), (30, 12), (5100, 4900)])
def test_the_sign_test_is_that_of_scipy(wins, losses):
    assert sign_test(wins, losses) == pytest.approx(binomtest(wins, wins + losses, alternative="greater").pvalue)
