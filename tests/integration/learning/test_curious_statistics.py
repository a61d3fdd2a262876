"""A curious server, or reader of a model, tries to compute planted values from the statistics that leave a node.

Each attack is exact if the statistics are. Rounded ones can hit a value by chance, so each test plants many.
"""

import json

import numpy as np
import pandas as pd
import pytest
from bench.sums.replay import Replay
from safetensors import safe_open

import foglearn
from fog_coordinator.preflight import consistency
from fog_learning.strategies.custom import extras_of
from fog_learning.sums.base import symmetric_matrix
from fog_learning.sums.baseline.outputs import arrays_of
from fog_learning.training.backends.sums import SumsBackend
from support.data_stats import DirectStatsClient, write_table
from support.few import tiered_cases
from support.machines import Trained, pump
from support.sensors import START

ROWS, PLANTED = 200, 12
NAMES = [f"c{number:02}" for number in range(PLANTED)]
JOB = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "ridge"}, "loss": "mse"}


@pytest.fixture(params=tiered_cases(range(3), 1, 1))
def rng(request):
    return np.random.default_rng(request.param)


@pytest.fixture
def secrets(rng):
    return np.exp(rng.uniform(6, 9, PLANTED)).round(1)


def assert_hidden(guesses, secrets, tolerance=None):
    tolerance = 0.01 * abs(secrets) if tolerance is None else tolerance
    assert np.mean(abs(np.asarray(guesses) - secrets) <= tolerance) <= 0.25


def planted(secrets, background):
    """Return columns that each have one secret, in a row of its own."""
    table = pd.DataFrame(np.broadcast_to(background, (ROWS, PLANTED)).astype(float), columns=NAMES)
    for row, (name, secret) in enumerate(zip(NAMES, secrets, strict=True)):
        table.loc[5 + 3 * row, name] = secret
    return table


@pytest.fixture
def observe(tmp_path, monkeypatch, rng):
    """Return a function that trains on a table. It gives the nodes' report and the inputs in the model's file."""
    reports, derive = [], consistency.derive_model_inputs

    def record(data, summaries, **options):
        reports.extend(summaries := [*summaries])
        return derive(data, summaries, **options)

    def train(table, job=JOB, **data):
        (tmp_path / "parts").mkdir(exist_ok=True)
        table.to_csv(tmp_path / "parts/train.csv", index=False)
        table.fillna(0).tail(30).to_csv(tmp_path / "parts/test.csv", index=False)
        run = foglearn.simulate(job | {"data": {"name": "parts", "label": "y"} | data}, 2, level="message")
        with safe_open(run.result().save(tmp_path / "out"), "np") as file:
            return reports[-1], json.loads(file.metadata()["foglearn"])["inputs"]

    monkeypatch.setattr(consistency, "derive_model_inputs", record)
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    return train


@pytest.mark.parametrize("noise", [0.0, 0.1], ids=["constant", "extreme"])
def test_a_scale_hides_the_one_value_that_stands_out(observe, rng, secrets, noise):
    report, inputs = observe(planted(secrets, rng.normal(0, noise, (ROWS, PLANTED))).assign(y=rng.normal(size=ROWS)))
    reported = (report.moments.mean, np.sqrt(np.array(report.moments.m2) / ROWS))
    for means, deviations in (reported, (inputs["shift"], inputs["divide"])):
        assert_hidden(np.array(means) * ROWS, secrets)
        assert_hidden(means + np.array(deviations) * np.sqrt(ROWS - 1), secrets)


def test_a_scale_hides_the_one_value_of_a_column_that_is_otherwise_missing(observe, rng, secrets):
    table = planted(secrets, np.nan).assign(x=rng.normal(size=ROWS), y=rng.normal(size=ROWS))
    report, inputs = observe(table, missing="mean")
    for guesses in (report.moments.mean, np.sqrt(report.moments.m2), inputs["shift"], inputs["divide"]):
        assert_hidden(guesses[:PLANTED], secrets)


def test_the_scale_of_the_targets_hides_the_one_that_stands_out(observe, rng, secrets):
    guesses = []
    for secret in secrets[:4]:
        _, inputs = observe(pd.DataFrame({"x": rng.normal(size=ROWS), "y": secret * (np.arange(ROWS) == 7)}))
        guesses.append(inputs["target_shift"][0] + inputs["target_divide"][0] * np.sqrt(ROWS - 1))
    assert_hidden(guesses, secrets[:4])


def test_the_scales_of_two_versions_hide_the_row_that_was_added(observe, rng):
    table = pd.DataFrame(rng.normal(50, 5, (ROWS, PLANTED)), columns=NAMES).assign(y=rng.normal(size=ROWS))
    before, after = (np.array(observe(rows)[1]["shift"]) for rows in (table[:-1], table))
    assert_hidden(ROWS * after - (ROWS - 1) * before, table[NAMES].to_numpy()[-1], tolerance=0.5)


def test_a_node_does_not_evaluate_a_regression_on_a_few_rows(observe, rng, monkeypatch):
    sent, evaluate = [], SumsBackend._evaluate
    monkeypatch.setattr(SumsBackend, "_evaluate", lambda *a, **k: sent.append(evaluate(*a, **k)) or sent[-1])
    table = pd.DataFrame({"x": rng.normal(size=30), "y": rng.normal(size=30)})
    observe(table, job=JOB | {"evaluation": {"where": "federated"}})
    assert sent and all(each == {"examples": 0} for each in sent)


def test_data_stats_hide_a_rare_value_and_an_added_row(tmp_path, rng, secrets):
    def means_and_deviations(table):
        stats = DirectStatsClient({"pi": write_table(tmp_path / "t.csv", table.to_dict("list"))}).stats()
        return np.array([(column.mean, column.deviation) for column in stats.nodes[0].columns]).T

    means, deviations = means_and_deviations(planted(secrets, 0.5))
    assert_hidden(means + deviations * np.sqrt(ROWS - 1), secrets)
    table = pd.DataFrame(rng.normal(50, 5, (ROWS, PLANTED)), columns=NAMES)
    before, after = (means_and_deviations(rows)[0] for rows in (table[:-1], table))
    assert_hidden(ROWS * after - (ROWS - 1) * before, table.to_numpy()[-1], tolerance=0.5)


def test_a_baseline_hides_the_one_reading_of_a_quantity_that_is_otherwise_constant(tmp_path, secrets):
    readings = planted(secrets, 0.0).shift(20, fill_value=0.0)[:100]
    trained = Trained(tmp_path, pump(100).join(readings))
    (state,) = trained.baselines.fleet.states
    columns = [trained.inputs.features.index(name) for name in NAMES]
    for levels in (arrays_of(state)[0], np.array(trained.inputs.shift)):
        assert_hidden(levels[columns] * state.windows, secrets)


def test_the_blocks_of_a_baselines_sums_hide_the_pulses_of_a_rare_flag(tmp_path, rng):
    table, secrets = pump(1000).assign(valve=0.0), rng.uniform(20, 30, 5)
    table.loc[[100, 300, 500, 700, 900], "valve"] = secrets
    trained = Trained(tmp_path, table)
    column, sent = trained.inputs.features.index("valve"), extras_of(trained.sent)
    blocks = np.array([symmetric_matrix(each, 12) for each in sent["products"][0]]) * sent["examples"]
    totals = blocks[:, 4 + column, 0] * trained.inputs.divide[column] + blocks[:, 0, 0] * trained.inputs.shift[column]
    assert totals.sum() == pytest.approx(secrets.sum()), "the flag is learned"
    assert_hidden(totals, secrets)


def test_a_verdict_on_one_odd_reading_hides_it_and_still_ends_its_alarms(tmp_path, secrets):
    def readings(first, count, pulse=(), pulse_rows=1):
        table = pump(count, seed=first).assign(machine="a", **dict.fromkeys(NAMES, 0.0))
        if len(pulse):
            table.loc[20 : 19 + pulse_rows, NAMES] = pulse
        return table.assign(time=pd.to_datetime(START + first + np.arange(count), unit="s"))

    plant = Replay(tmp_path, readings(0, 300))
    plant.feed(readings(300, 200, secrets))
    plant.close(1, "normal")
    plant.refit()
    state = plant.baselines.machines[0].taught[0]
    levels, spreads = (each[-PLANTED:] for each in np.split(arrays_of(state.gaussian)[0], 2))
    assert_hidden(10 * levels, secrets)
    assert_hidden(spreads**2 / 0.3, secrets)
    assert not any(is_anomaly for *_, is_anomaly in plant.feed(readings(500, 60, secrets)))
    assert plant.feed(readings(560, 60, secrets / 10, pulse_rows=40))[-1][2], "a lasting change is still a fault"
