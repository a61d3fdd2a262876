"""What the model `baseline` learns of one machine and of a fleet."""

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError, FogError, OpError
from fog_common.wire.data.baselines import MachinePlace
from fog_learning.core.arrays import Arrays
from fog_learning.data.tables.reader import delimited, parts
from fog_learning.models.baseline import read_baselines
from fog_learning.training.backends.baseline import recording as baseline_machines
from support.machines import Trained, as_recording, cycling, hall, pump

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")


def scaled(table, first, end, **factors):
    table = table.copy()
    for name, factor in factors.items():
        table.loc[first : end - 1, name] *= factor
    return table


def finds_only(trained, table, first, within, machine=""):
    rows = trained.alarm_rows(table, machine)
    assert len(rows) == 1 and first <= rows[0] <= first + within, rows


SLIGHT_CLOG = scaled(pump(900, seed=9), 600, 900, flow=0.95)


@pytest.mark.parametrize("unevenness", [0.0, 0.15, 0.4])
@pytest.mark.parametrize("speed", [0.0, 1.0], ids=["stopped", "never stops"])
def test_a_machine_that_leaves_its_cycle_is_noticed(tmp_path, unevenness, speed):
    trained = Trained(tmp_path, pump(cycling(8000, unevenness=unevenness)))
    later = np.append(cycling(2400, unevenness=unevenness, seed=1), np.full(600, speed))
    finds_only(trained, pump(later, 1), 2400, within=360)
    assert not trained.warnings


@pytest.mark.parametrize("shift", range(4))
def test_a_value_between_off_and_on_is_found_at_once_wherever_the_windows_begin(tmp_path, shift):
    trained = Trained(tmp_path, pump(cycling(600)), windows={"length": 10, "step": 5, "time": "time"})
    speed = cycling(1400)
    speed[1200:] *= 0.6
    finds_only(trained, pump(speed, 1)[shift:], 1200, within=20)
    assert "Learned from 10 minutes (600 rows), with 5 cycles of 2 minutes. None of the" in trained.report.summary
    assert "The recording is short" in str(trained.report) and "%" not in str(trained.report)


@pytest.mark.parametrize(
    "glitches",
    [
        {300: 850},
        {2: -127},
        {599: 1e30},
        {300: 115},
        {50: 0, 300: 0, 500: 0},
        {40: 150, 170: 300, 290: 700, 410: 1500, 530: 4000},
        {row: 300 + row**1.5 for row in range(20, 4000, 330)},
    ],
)
def test_lone_spikes_do_not_set_the_threshold(tmp_path, glitches):
    normal = pump(max(599, *glitches) + 1)
    normal.loc[list(glitches), "flow"] = list(glitches.values())
    trained = Trained(tmp_path, normal)
    finds_only(trained, SLIGHT_CLOG, 600, within=14)
    finds_only(trained, scaled(pump(900, seed=9), 600, 900, flow=1.3), 600, within=14)
    named = (*trained.warnings, *trained.nodes[0].notes[0])
    assert any(text.startswith("flow is unusual") or text.endswith("in flow)") for text in named)


@pytest.mark.parametrize("speed", [3600, cycling(3600)], ids=["steady", "cycling"])
def test_a_fault_in_the_recording_is_named_with_its_time_and_is_not_learned(tmp_path, speed):
    faulty = scaled(pump(speed), 1800, 2100, flow=0.6)
    trained = Trained(tmp_path, faulty)
    (warning,) = trained.warnings
    assert "flow is unusual from 2026-03-14T00:30:0" in warning and "left out as a fault" in warning
    finds_only(trained, faulty, 1800, within=14)


@pytest.mark.parametrize(
    ("cycles", "gain", "offset", "shares"),
    [
        (False, 100, 0, [0.6]),
        (False, 0.001, 0, [0.95]),
        (False, 1, 20, [0.5]),
        (False, 1.8, 0, [0.1, 0.6]),
        (True, 1.8, 0, [0.5]),
        (True, 0.06, 0, [0.85]),
    ],
)
def test_a_step_in_the_recording_is_named_and_leaves_its_quantity_watched(tmp_path, cycles, gain, offset, shares):
    normal, later = (pump(cycling(rows) if cycles else rows, rows) for rows in (3600, 900))
    for share in shares:
        normal.loc[3600 * share :, "flow"] = normal["flow"] * gain + offset
        later["flow"] = later["flow"] * gain + offset
    trained = Trained(tmp_path, normal)
    assert [text[:30] for text in trained.warnings] == ["flow steps to another level at"] * len(shares)
    for factor in (0.5, 0.65):
        finds_only(trained, faulty := scaled(later, 600, 900, flow=factor), 600, within=14)
        assert trained.replay(faulty)["answers"][-1]["anomaly"]


@pytest.mark.parametrize("digits", [2, 0], ids=["slow", "coarse"])
def test_the_ordinary_steps_of_a_held_quantity_are_normal(tmp_path, digits):
    rows, readings = np.arange(12_000), np.random.default_rng(1).normal(60, 1 if digits else 0.4, 16).round(digits)
    table = pump(len(rows)).assign(oil=readings[rows // 750])
    finds_only(Trained(tmp_path, table), scaled(table[:4000], 3750, 4000, oil=1.2), 3750, within=14)


def test_a_clog_shows_in_the_relation_of_quantities_although_the_load_varies_far_more(tmp_path):
    load = 0.75 + 0.2 * np.sin(np.arange(3000) / 40)
    finds_only(Trained(tmp_path, pump(load)), scaled(pump(load[:900], 1), 600, 900, flow=0.85), 600, within=20)


def test_a_stop_in_the_recording_is_named_and_still_raises_an_alarm(tmp_path):
    speed = cycling(7200)
    speed[3600:4200] = 0
    trained = Trained(tmp_path, pump(speed))
    assert len(trained.warnings) == 1 and " to 2026-03-14T01:" in trained.warnings[0]
    finds_only(trained, pump(speed, 1), 3600, within=240)


@pytest.fixture
def little_memory(monkeypatch):
    monkeypatch.setattr(delimited, "BLOCK_CHARS", 100_000)
    monkeypatch.setattr(parts, "PART_VALUES", 10_000)
    monkeypatch.setattr(parts, "SAMPLE_VALUES", 20_000)
    monkeypatch.setattr(baseline_machines, "MACHINE_VALUES", 10_000)


def test_a_rare_state_that_recurs_stays_in_the_sample_and_blinds_nothing(tmp_path, little_memory):
    speed = np.ones(30_000)
    speed[np.arange(30_000) % 10_000 > 9_960] = 0.3
    trained = Trained(tmp_path, pump(speed))
    assert len(trained.nodes[0]._machines.fits[""].short.times) <= 1000
    assert trained.alarm_rows(pump(speed[9_500:10_500], 1)) == []
    finds_only(trained, SLIGHT_CLOG, 600, within=14)
    finds_only(trained, pump(np.repeat([1, 0.6], 300), 1), 300, within=14)
    assert "unusual 3 times" in trained.warnings[0] and "learned as normal" in trained.warnings[0]


@pytest.mark.parametrize("form", ["wide", "newest first", "recording", "by quantity", "shuffled"])
@pytest.mark.parametrize("cycle", [120, 1200])
def test_a_table_that_is_read_in_parts_gives_the_same_alarms(tmp_path, little_memory, form, cycle):
    table = pump(cycling(12_000, cycle // 2, cycle // 2))
    table = {
        "wide": table,
        "newest first": table[::-1],
        "shuffled": table.sample(frac=1, random_state=0),
        "recording": as_recording(table),
        "by quantity": table.melt("time", var_name="quantity"),
    }[form]
    trained = Trained(tmp_path, table)
    (machine,) = trained.report.machines
    assert (machine.rows, machine.long_rows) == pytest.approx((12_000, 2 * cycle), rel=0.02)
    finds_only(
        trained,
        pump(np.append(cycling(3 * cycle, cycle // 2, cycle // 2), np.zeros(2 * cycle)), 1),
        3 * cycle,
        2 * cycle,
    )


def test_a_quantity_that_reports_only_changes_is_held_from_part_to_part(tmp_path, little_memory):
    table = pump(12_000).assign(setpoint=np.nan)
    table.loc[[0, 11_000], "setpoint"] = 5.0
    (machine,) = Trained(tmp_path, as_recording(table)).baselines.machines
    assert machine.lacks == () and machine.coverage.rows >= 12_000


def test_a_machine_that_stood_still_while_it_was_recorded_is_not_blind(tmp_path):
    idle = pump(600).assign(current=0.0, flow=0.0, pressure=0.2)
    trained = Trained(tmp_path, idle)
    assert trained.alarm_rows(idle) == [] and trained.alarm_rows(pump(100)) == [13]


def test_machines_that_differ_keep_their_own_baselines_and_may_lack_quantities(tmp_path):
    small = pump(600, 1, size=0.5).drop(columns="pressure")
    trained = Trained(tmp_path, pump(600), small, features=["current", "flow", "pressure"])
    assert trained.choices == {"pi-0": "own", "pi-1": "own"}
    assert "only on the machines that have them: pressure" in str(trained.report)
    finds_only(trained, SLIGHT_CLOG, 600, 12, "pi-0")
    finds_only(trained, scaled(small, 300, 600, flow=0.9), 300, 12, "pi-1")
    with pytest.raises(ConfigError, match="no readings of pressure"):
        trained.replay(small, "pi-0")
    with pytest.raises(ConfigError, match="has learned pi-0"):
        trained.replay(small, "pi-7")


def test_a_machine_learns_as_if_alone_and_the_fleets_baseline_watches_a_new_one(tmp_path):
    trained = Trained(tmp_path, hall(**{f"p{seed}": pump(1000, seed) for seed in range(5)}))
    assert trained.baselines.states_of(1) == Trained(tmp_path, pump(1000)).baselines.states_of(1)
    result = trained.replay(hall(p0=SLIGHT_CLOG, new=SLIGHT_CLOG))
    assert sorted(alarm["machine"] for alarm in result["alarms"]) == ["new", "p0"]
    assert {(each["row"].split()[0], each["learned"]) for each in result["answers"]} == {("p0", True), ("new", False)}
    assert result["notes"][-1] == "not learned, and so judged by the fleet's baseline: new"


def test_a_new_machine_with_the_fleets_cycle_is_noticed_when_it_stops(tmp_path):
    trained = Trained(tmp_path, pump(cycling(1200)), pump(cycling(1200), 1))
    finds_only(trained, pump(np.append(cycling(600), np.zeros(300)), 2), 600, within=240)


def test_a_node_withholds_its_baselines_or_its_scores(tmp_path):
    trained = Trained(tmp_path, pump(600), pump(600, size=2), withhold=["own_model"])
    assert trained.choices == {"pi-0": "fleet", "pi-1": "own"} and "withholds `own_model`: pi-0" in str(trained.report)
    assert b"whitening" not in trained.updates[0]["+0"].tobytes() and b"whitening" in trained.updates[1]["+1"].tobytes()
    trained = Trained(tmp_path, pump(600), withhold=["own_model", "rating"])
    assert not trained.updates[0]["~F64/histograms"].any() and trained.report.false_alarms is None
    finds_only(trained, SLIGHT_CLOG, 600, 12)


def test_an_id_from_a_message_stays_on_the_node_and_joins_no_machines(tmp_path):
    recording = as_recording(hall(secret7=pump(200), secret8=pump(200, size=2), secret9=pump(12)))
    trained = Trained(tmp_path, recording, recording, places=[MachinePlace(node, "hall", "bus") for node in "ab"])
    assert len(trained.choices) == 4 and "too few readings to learn a/bus/#" in trained.warnings[0]
    assert b"secret" not in trained.content and "secret" not in str((trained.warnings, trained.nodes[0].notes))
    named = [MachinePlace(node, "hall", "bus", names_machines=True) for node in "ab"]
    assert list(Trained(tmp_path, recording, recording, places=named).choices) == ["hall/secret7", "hall/secret8"]


def test_damaged_baselines_are_refused_in_an_update_and_in_a_result(tmp_path):
    trained = Trained(tmp_path, pump(200))
    model, (update,) = trained.baselines, trained.updates
    mean = model.fleet.states[0].mean
    sent = update["+0"].tobytes()
    for damaged in (sent[:-5], b"\x91\x01", sent.replace(mean, np.full(6, np.nan).tobytes())):
        inputs = {"add": Arrays(update | {"+0": np.frombuffer(damaged, np.uint8)}), "like": trained.sent}
        with pytest.raises(OpError, match="damaged"):
            trained.server.run("accumulate", "s", inputs, {"n": 1})
    for changed, error in (
        (replace(model, optional=(3,)), "not those of 3"),
        (replace(model, format=3), "format"),
        (replace(model, conditions=(99,)), "not those of"),
        (7, "damaged"),
    ):
        content = Arrays({"baselines": np.frombuffer(msgspec.msgpack.encode(changed), np.uint8)}).encode()
        with pytest.raises(FogError, match=error):
            read_baselines("m", content, trained.inputs)
    with pytest.raises(ConfigError, match="ended before the last round"):
        read_baselines("m", trained.sent.encode(), trained.inputs)
