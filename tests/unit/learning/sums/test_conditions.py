"""`data.conditions`: what the model `baseline` makes of them, which are refused, and which are proposed."""

import shlex

import numpy as np
import pandas as pd
import pytest

from fog_common.errors import ConfigError, FogError
from fog_common.wire.data.name_words import likely_conditions
from fog_learning.job.sections import job_spec
from fog_learning.job.sensor_choices import proposal_text
from fog_learning.sums.baseline.outputs import arrays_of
from fog_learning.training.backends.baseline.readings import BaselineBackend
from fog_learning.validation.job_reader import job_from
from fogctl.jobfile import parse_overrides
from support.machines import JOB, WINDOWS, Trained, cycling, pump

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")


def in_weather(rows=1500, warmer=0.0, seed=0):
    """The current follows the air temperature."""
    air = 10 + warmer + np.convolve(np.random.default_rng(seed).normal(0, 0.7, rows + 19), np.ones(20), "valid")
    table = pump(rows, seed)
    return table.assign(ambient=air.round(2), current=(table["current"] + 0.2 * air).round(3))


def job_with(model=JOB["model"], **data):
    return job_from(JOB | {"model": model, "data": {"name": "log", "windows": WINDOWS} | data})


def test_every_baseline_allows_for_the_weather_whatever_columns_its_node_has(tmp_path):
    tables = in_weather(), in_weather(seed=1).iloc[:, ::-1], pump(1500)
    trained = Trained(tmp_path, *tables, features=["pressure", "current"], conditions=["ambient"])
    assert trained.inputs.features == ("pressure", "current", "ambient")
    assert trained.model.signature.conditions == ["ambient"] and "is judged: ambient." in str(trained.report)
    model = trained.baselines
    for baseline in (model.fleet, *(machine.own for machine in model.machines)):
        assert not arrays_of(baseline.states[0])[1][:, [2, 5]].any()
    summer = in_weather(300, warmer=15, seed=2)
    for machine in ("pi-0", "pi-1"):
        assert not trained.alarm_rows(summer, machine)
        assert trained.alarm_rows(summer.assign(current=summer["current"] - 1), machine)
    assert not trained.alarm_rows(pump(300, 2), "pi-2") and trained.alarm_rows(pump(300, 2, size=0.9), "pi-2")


def test_a_rare_or_counting_quantity_is_an_input_if_it_is_a_condition(tmp_path):
    log = pump(600).assign(hours=np.arange(600), setpoint=[5.0, *[np.nan] * 599]).melt("time", var_name="tag")
    trained = Trained(tmp_path, log.dropna().sort_values("time"), conditions=["setpoint", "hours"])
    assert sorted(trained.model.signature.conditions) == ["hours", "setpoint"]


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ({"ignore": ["flow"]}, "cannot be in data.ignore too"),
        ({"features": ["flow"]}, "none is left to watch"),
        ({"model": {"name": "kmeans"}}, "only the model baseline"),
        ({"model": {"name": "baseline", "source": "facebook/dinov2-small"}}, "only the model baseline"),
    ],
)
def test_a_job_is_refused(keys, error):
    with pytest.raises(ConfigError, match=f"data.conditions: .*{error}"):
        job_with(conditions=["flow"], **keys)


def test_a_job_without_conditions_is_stored_without_the_key():
    assert "conditions" not in job_spec(job_with())["data"]


@pytest.mark.parametrize(
    ("conditions", "error"),
    [(["flwo"], "named flwo, only current, flow, pressure"), (["current", "flow", "pressure"], "none is left")],
)
def test_a_node_refuses(tmp_path, conditions, error):
    pump(100).to_csv(file := tmp_path / "log.csv", index=False)
    (problem,) = BaselineBackend(job_with(conditions=conditions), {"t": 0}, 1, {"log": str(file)}).preflight()
    assert error in problem


def test_a_machine_that_has_only_conditions_is_refused(tmp_path):
    mast = in_weather(100)[["time", "ambient"]].assign(machine="mast")
    pd.concat([in_weather(100).assign(machine="pump"), mast]).to_csv(file := tmp_path / "log.csv", index=False)
    job = job_with(conditions=["ambient"], windows=WINDOWS | {"group": "machine"})
    (problem,) = BaselineBackend(job, {"t": 0}, 1, {"log": str(file)}).preflight()
    assert "nothing else is measured on mast" in problem


def test_a_condition_that_no_machine_has_is_refused(tmp_path):
    with pytest.raises(FogError, match="no numbers named flwo, only flow"):
        Trained(tmp_path, pump(100), features=["flow"], conditions=["flwo"])


@pytest.mark.parametrize(
    ("names", "explaining", "proposed"),
    [
        ("air_temp air_pressure inlet_temp power drop", None, "air_temp air_pressure power"),
        ("air_temp power drop", "", "air_temp"),
        ("InletTemp OutletTemp", "InletTemp", "InletTemp"),
        ("ph flow flow_2", "ph flow flow_2", "flow flow_2"),
        ("speed flow power", "speed flow power", "speed"),
        ("fuel_flow power heat", "fuel_flow power heat", "power"),
        ("Set_Point speed heat", "speed", "Set_Point"),
        ("current flow air_pressure load_cell winding_temp", None, ""),
        ("wind_speed outdoor_temp", None, ""),
    ],
)
def test_the_names_that_are_proposed(names, explaining, proposed):
    assert likely_conditions(names.split(), None if explaining is None else explaining.split()) == proposed.split()


def test_the_proposed_option_gives_back_the_names():
    names = ["ambient", "Wind [m/s], it's: $(date)", "Außentemperatur"]
    _, option = shlex.split(proposal_text([*names, "heat"]).split("`")[1])
    assert dict(parse_overrides([option])) == {"data.conditions": sorted(names)}


@pytest.mark.parametrize(
    ("table", "keys", "proposed"),
    [
        (in_weather(600), {}, "[ambient]"),
        (in_weather(600).rename(columns={"ambient": "rpm"}), {}, "[rpm]"),
        (in_weather(600), {"conditions": []}, None),
        (pump(600), {}, None),
        (pump(cycling(600)), {}, None),
        (pump(600)[["time", "flow"]], {}, None),
    ],
)
def test_training_proposes_conditions_and_applies_none(tmp_path, table, keys, proposed):
    trained = Trained(tmp_path, table, **keys)
    notes = [note for note in trained.nodes[0].notes[0] if "data.conditions" in note]
    assert [proposed in note.unsealed for note in notes] == [True] * bool(proposed)
    assert not trained.baselines.conditions
