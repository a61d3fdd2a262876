"""Experiments of the FCDDT paper: formulas, orders, tiny versions on digits. The real ones need hours and data: `fogctl
paper run`.
"""

from __future__ import annotations

from statistics import fmean
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError, JobFailed
from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings
from fog_lab.papers.fcddt import exactness, fig7, fig8, memory, table2, table4, vgg16
from fog_lab.papers.fcddt.mixed_traffic import HYPERPERIOD_S, LearningTraffic, Network, simulate
from fog_lab.papers.fcddt.training import Column, StepBytes, TrafficTable, TrainingSetup, bytes_per_step
from fog_lab.papers.fixed_fleet import FixedFleet, star_tasks
from fog_learning.data import Dataset
from fog_learning.methods.centralized import costs as centralized_traffic
from fog_learning.methods.fcddt import costs as fcddt_traffic
from fog_learning.methods.fcddt.plan import Plan
from fog_learning.models import resolve_model
from fog_learning.protocols.star import traffic as fedavg_traffic
from fog_learning.validation.job_reader import job_from, resolve_method
from support.paths import ROOT

ONE_SEED = ExperimentSettings(quick=True, seeds=1, env={})

# -- formulas ------------------------------------------------------------------------------


def test_values_per_step_are_those_of_the_worked_example():
    one = LearningTraffic(batch=100, hidden=64, sync_every=1)
    assert one.values_per_step("FCDDT as the paper counts") == 56_640
    assert one.values_per_step("FCDDT") == 113_280
    assert one.values_per_step("FL") == 101_780
    assert one.values_per_step("CC") == 78_400


def test_the_traffic_model_counts_as_the_method_does():
    spec, one = (
        resolve_model({"name": "mlp", "hidden": [64]}, (1, 28, 28), 10),
        LearningTraffic(batch=100, hidden=64, sync_every=2),
    )
    built = fcddt_traffic.traffic_per_step(spec, Plan(cut=1, sync_every=2), [100])
    labels = 100
    assert built.total - labels == 4 * one.values_per_step("FCDDT")
    assert fcddt_traffic.paper_values_per_step(spec, 1, [100]) == one.values_per_step("FCDDT as the paper counts")
    assert fedavg_traffic.paper_values_per_step(spec, 1) == one.values_per_step("FL")
    assert centralized_traffic.paper_values_per_step(spec, [100]) == one.values_per_step("CC")


def test_each_step_of_the_traffic_model_adds_up_to_its_mean():
    for method in ("FCDDT", "FCDDT as the paper counts", "FL", "CC"):
        one = LearningTraffic(sync_every=3)
        total = sum(sum(one.bytes_up_down(method, step)) for step in range(1, 7))
        assert total == pytest.approx(6 * 4 * one.values_per_step(method))


@pytest.mark.parametrize("sync", [1, 2, 4, 5, 10])
def test_simulated_bytes_are_those_of_the_formula(sync: int):
    """Six steps a hyperperiod: 4, 5 and 10 do not divide them, so syncs are counted over all hyperperiods."""
    learning = LearningTraffic(sync_every=sync)
    for method in ("FCDDT", "FL", "CC"):
        found = simulate(2, method, learning, samples=2 * learning.sync_cycle)
        assert found.learning_bytes == pytest.approx(4 * learning.values_per_step(method), rel=1e-12)
        assert 0 < found.header_bytes < 0.05 * found.learning_bytes


def test_a_rarer_sync_sends_less_whether_or_not_it_divides_the_hyperperiod():
    loads = [simulate(3, "FCDDT", LearningTraffic(sync_every=sync), samples=20).load for sync in (1, 2, 4, 5, 10)]
    assert loads == sorted(loads, reverse=True)
    assert len(set(loads)) == len(loads)


def test_all_syncs_that_table_4_simulates_are_counted_evenly():
    for quick in (True, False):
        for nodes in table4.PAPER:
            for sync in table4.SYNC_INTERVALS:
                assert (
                    table4.hyperperiod_count(ExperimentSettings(quick=quick, env={}), nodes)
                    % LearningTraffic(sync_every=sync).sync_cycle
                    == 0
                )


def test_the_papers_order_holds_exactly_within_the_batch_size_bounds():
    for sync in (1, 2, 5):
        for hidden in (16, 64, 256):
            low, high = table4.batch_size_bounds(hidden, sync)
            for batch in range(5, 800, 35):
                assert LearningTraffic(batch=batch, hidden=hidden, sync_every=sync).has_paper_order() == (
                    low < batch < high
                )


# -- table 4 -------------------------------------------------------------------------------


def test_a_lone_message_takes_the_time_of_its_bits():
    network = Network(switch_s=0.0, overhead_bytes=0)
    quiet = simulate(
        1, "none", network=network, samples=1
    )  # one FN, no neighbours: requests of 1400 B, answers of 5000 B
    request = 1400 * 8 * (1e-9 + 1e-10)
    answer = 1500 * 8 * 1e-10 + 5000 * 8 * 1e-9  # the access link is the bottleneck: the first frame, then all bits
    assert quiet.delay_us == pytest.approx(1e6 * (request + answer) / 2)
    assert quiet.messages == 2 * round(HYPERPERIOD_S / 0.4)


@pytest.mark.slow
def test_fcddt_has_the_least_delay_and_load_at_the_papers_setting():
    fcddt, fl, cc = (
        simulate(4, method, LearningTraffic(batch=200, hidden=64, sync_every=2), samples=270)
        for method in ("FCDDT", "FL", "CC")
    )
    assert fcddt.delay_us < fl.delay_us < cc.delay_us
    assert fcddt.load < fl.load < cc.load


def test_centralised_training_sends_less_than_fl_with_small_batches():
    small = LearningTraffic(batch=50, hidden=64, sync_every=2)
    assert not small.has_paper_order()
    assert simulate(4, "CC", small, samples=2).load < simulate(4, "FL", small, samples=2).load


def test_the_table_is_also_shown_at_the_papers_base_load():
    outcome = ExperimentOutcome()
    table4.report_base_load(outcome, ONE_SEED, range(1), hyperperiods=2)

    def mean(column: str) -> float:
        return fmean(row.ours or 0.0 for row in outcome.rows if row.column == f"base load, {column} bandwidth")

    assert mean("whole tensors: none") == pytest.approx(20, abs=1)
    assert mean("scaled tensors: CC") == pytest.approx(fmean(paper["CC"][1] for paper in table4.PAPER.values()), abs=1)
    assert all(
        (row.note == "overloaded") == ("whole" in row.column and "none" not in row.column) for row in outcome.rows
    )
    assert [len(table.rows) for table in outcome.tables if "access 1.12 Mbit/s" in table.title] == [6, 6]


def test_an_overloaded_network_delivers_every_message_in_the_end():
    quiet, overloaded = (simulate(4, method, network=table4.BASE_LOAD_NETWORK, samples=1) for method in ("none", "CC"))
    assert quiet.busiest < 1 < overloaded.busiest
    assert overloaded.messages == quiet.messages


def test_the_traffic_model_is_deterministic():
    assert simulate(4, "FL", seed=3, samples=3) == simulate(4, "FL", seed=3, samples=3)
    assert simulate(4, "FL", seed=3, samples=3) != simulate(4, "FL", seed=4, samples=3)


# -- runs on a fixed fleet -----------------------------------------------------------------------

TINY = TrainingSetup(data="digits", model={"name": "mlp", "hidden": [16]}, steps=20, batch=20, nodes=3)


@pytest.mark.slow
def test_the_three_methods_reach_the_same_accuracy():
    accuracy = {column: TINY.run(column, 0).accuracy() for column in ("CC", "FL", "FCDDT")}
    assert accuracy["CC"] == pytest.approx(accuracy["FCDDT"], abs=0.01)
    assert accuracy["CC"] == pytest.approx(accuracy["FL"], abs=0.01)
    assert accuracy["CC"] > 0.3  # it does learn


def test_the_three_methods_reach_the_same_accuracy_with_momentum():
    setup = replace(TINY, momentum=0.9, lr=0.02)
    accuracy = [setup.run(column, 0).accuracy() for column in ("CC", "FL", "FCDDT")]
    assert max(accuracy) - min(accuracy) <= 0.01


def test_bytes_measured_are_those_of_the_formula_and_headers():
    wide = TrainingSetup(data="digits", model={"name": "mlp", "hidden": [256]}, steps=6, batch=50, nodes=2)
    for column in ("FL", "FCDDT"):
        found = bytes_per_step(wide, column, wide.run(column, 0), rows=1437)
        assert found.formula < found.measured < 1.1 * found.formula
        assert found.tensors == pytest.approx(
            found.formula, rel=0.2 if column != "CC" else 0.001
        )  # of 6 steps the first weights are a lot
        assert found.tensors < found.measured


@pytest.mark.parametrize(("model", "data", "nodes"), [("vgg16", "cifar10", 2), ("cnn", "mnist", 4)])
def test_the_readme_gives_the_traffic_of_the_default_settings(model: str, data: str, nodes: int) -> None:
    spec = TrainingSetup(data=data, model={"name": model}, steps=1).model_spec()
    job = job_from({"name": "a", "method": {"name": "fedavg"}, "model": {"name": model}, "data": {"name": data}}, "")
    whole = fedavg_traffic.traffic_per_step(spec, nodes, resolve_method(job)[1].local_steps)
    cut = fcddt_traffic.traffic_per_step(spec, Plan(cut=2 if model == "vgg16" else 1), [job.train.batch_size] * nodes)
    cells = (f"{(each.up + each.down + nodes * each.broadcast) / 1e6:#.2g}".rstrip(".") for each in (whole, cut))
    row = "| {} MB | {} MB |".format(*cells)
    assert all(row in (ROOT / page).read_text() for page in ("README.md", "docs/results/decomposed-training.md")), row


def test_tensors_grow_by_the_formula_with_every_step():
    """What comes but once (the first weights) cancels out."""
    short = TrainingSetup(
        data="digits", model={"name": "mlp", "hidden": [512]}, steps=2, batch=50, nodes=2, sync_every=2
    )
    long = replace(short, steps=6)
    for column in ("FL", "FCDDT"):
        first, second = (bytes_per_step(each, column, each.run(column, 0), rows=1437) for each in (short, long))
        assert 6 * second.tensors - 2 * first.tensors == pytest.approx(4 * second.formula, rel=0.01)


@pytest.mark.slow
def test_all_methods_are_evaluated_at_the_same_steps():
    setup = replace(TINY, steps=200, evaluations=3)
    assert setup.spec("CC", 0)["evaluation"]["every"] == 1 and setup.spec("FL", 0)["evaluation"]["every"] == 50
    short = replace(TINY, evaluations=2)
    curves = {column: short.accuracy_curve(column, short.run(column, 0)) for column in ("CC", "FL", "FCDDT")}
    assert (
        [step for step, _ in curves["CC"]]
        == [step for step, _ in curves["FL"]]
        == [step for step, _ in curves["FCDDT"]]
        == [20.0]
    )


def test_a_formula_that_misses_the_measured_bytes_is_reported():
    table = TrafficTable("method")
    table.add("FL", step_bytes=StepBytes(measured=110.0, tensors=100.0, formula=100.0, paper=50.0))
    assert table.finding().startswith("holds") and "10.0%" in table.finding()
    table.add("FCDDT", step_bytes=StepBytes(measured=110.0, tensors=94.0, formula=100.0, paper=50.0))
    assert table.finding().startswith("DOES NOT HOLD") and "FCDDT -6.0%" in table.finding()
    assert table.table().rows[0] == ["FL", "110", "100", "100", "1.100", "50"]


def test_a_fixed_fleet_says_why_a_job_cannot_run():
    spec = {**TINY.spec("FL", 0), "data": {"name": "mnist"}}
    with pytest.raises(ConfigError, match="mnist"):
        FixedFleet(spec, star_tasks(spec, 2), backend=_without_files).run()


def _without_files(job: Any, slots: dict[str, int], roster_size: int) -> Any:
    from fog_learning.training.backends.torch import TorchBackend
    from fog_sim.costs import model_costs

    backend = TorchBackend(job, slots, roster_size, device="cpu", threads=1, env={}, evaluates=True)
    return backend, model_costs(job, backend.models.spec, 100)


def test_a_job_that_diverges_ends_the_run_with_its_reason():
    spec = TINY.spec("CC", 0)
    spec["train"] = {**spec["train"], "lr": 1e20}
    with pytest.raises(JobFailed, match="diverged"):
        FixedFleet(spec, star_tasks(spec, 2)).run()


def test_table_2_gives_a_row_for_each_model_and_column():
    outcome = table2.run(ONE_SEED, data="digits", steps=10, models=("MLP",))
    assert [(row.row, row.column) for row in outcome.rows] == [("MLP", "CC"), ("MLP", "FL"), ("MLP", "FCDDT")]
    for row in outcome.rows:
        assert {"row", "column", "paper", "ours", "std", "unit", "bytes_measured", "bytes_formula"} <= set(
            row.as_json()
        )
        assert row.paper in (0.9, 0.89)
        assert row.ours is not None
    assert len(outcome.findings) == 3
    (plot,) = outcome.plots
    assert [line.label for line in plot.lines] == ["CC", "CC, paper", "FL", "FL, paper", "FCDDT", "FCDDT, paper"]
    assert plot.lines[0].points[-1] == (10.0, outcome.rows[0].ours)
    assert len(outcome.tables[0].rows) == 3


def test_the_row_of_vgg16_is_judged_by_trivial_rules_and_by_exactness():
    outcome = ExperimentOutcome()
    setup = replace(TINY, steps=2, nodes=2, momentum=0.9)
    vgg16.report_vgg(outcome, ONE_SEED, setup, 1437, TrafficTable("model", "method"))
    assert [(row.column, row.paper) for row in outcome.rows if row.ours] == list(vgg16.PAPER.items())
    *_, beats_rules, is_exact = outcome.findings
    assert beats_rules.startswith("DOES NOT HOLD")  # after two steps
    assert is_exact.startswith("holds")
    dtype, *differences, initial = outcome.tables[0].rows[0]
    assert dtype == "float64"
    assert max(map(float, differences)) < 1e-14
    assert float(initial) > 1e-3


def test_the_comparison_of_weights_notices_inexact_training():
    differences = exactness.weight_differences(replace(TINY, steps=4, sync_every=2, dtype="float64")).by_method
    assert differences["CC"] < 1e-14
    assert differences["FCDDT"] > 1e-6


def test_the_trivial_rules_learn_from_the_training_part_alone():
    train_x, test_x = (np.array(pixels, np.uint8)[:, None] for pixels in ([0, 20, 250], [100, 140, 200, 255]))
    data = Dataset("dots", train_x, np.array([0, 0, 1]), test_x, np.array([0, 1, 1, 1]), classes=2)
    assert vgg16.trivial_accuracies(data) == {"commonest class": 0.25, "nearest mean image": 1.0}


@pytest.mark.parametrize("column", table2.COLUMNS)
def test_memory_is_measured_on_a_short_job_with_the_model_and_batch_of_the_long_one(column: Column):
    setup = vgg16.vgg_setup("cifar10")
    short, long = job_from(memory.short_job(setup, column)), job_from(setup.spec(column, 0))
    assert short.model == long.model
    assert short.train == replace(long.train, rounds=memory.ROUNDS)
    assert short.method.get("cut") == long.method.get("cut")


def test_figures_7_and_8_give_a_point_for_each_batch_and_rate():
    seven = fig7.run(ONE_SEED, setup=TINY, batches=(5, 20))
    assert [row.extra_json["batch"] for row in seven.rows] == [5, 20]
    eight = fig8.run(
        ONE_SEED,
        setup=replace(TINY, nodes=5, spread=0.5, redraw_s=0.01),
        batches=(10, 50),
        rates=(0.0, 0.8),
    )
    assert [(row.extra_json["batch"], row.extra_json["straggler_rate"]) for row in eight.rows] == [
        (10, 0.0),
        (10, 0.8),
        (50, 0.0),
        (50, 0.8),
    ]
    assert all(row.extra_json["p"] == 5 for row in eight.rows)
    for outcome in (seven, eight):
        assert all(row.extra_json["bytes_measured"] > row.extra_json["bytes_formula"] > 0 for row in outcome.rows)
        assert len(outcome.tables[0].rows) == len(outcome.rows)
        assert outcome.plots
