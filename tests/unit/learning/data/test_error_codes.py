"""Error codes are left out of training, and honest values that lie far out are not."""

import numpy as np
import pytest

from fog_common.wire.data.notes import with_unsealed_form
from fog_common.wire.data.windows import Windowing
from fog_learning.data import LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.data.tables.error_codes import find_error_codes
from fog_learning.data.tables.reader import Column

ROWS = 2000


def readings(seed=0, rows=ROWS):
    return np.random.default_rng(seed).normal(22, 2, rows)


def with_values(values, rows, new):
    values = np.array(values, np.float64)
    values[rows] = new
    return values


def found(label=None, is_series=False, **values):
    columns = {name: Column("number", np.asarray(column, np.float64)) for name, column in values.items()}
    if label is not None:
        columns["label"] = Column("word", np.asarray(label, np.int32), ("a", "b", "c"))
    return {name: np.flatnonzero(mask).tolist() for name, mask in find_error_codes(columns, "label", is_series).items()}


@pytest.mark.parametrize("count", [1, 100, 1900])
@pytest.mark.parametrize("code", [-9999, -999.9, 9999, -127, 65535, 6553.5, -200, 9.9e37, np.float32(-999.9)])
def test_a_well_known_code_is_found_however_common(code, count):
    assert found(x=with_values(readings(), slice(count), code)) == {"x": [*range(count)]}


@pytest.mark.parametrize("is_series", [False, True])
@pytest.mark.parametrize("rows", [60, ROWS, 20_000])
def test_any_rare_value_far_out_is_found(rows, is_series):
    assert found(None, is_series, x=with_values(readings(rows=rows), 7, 4321.5)) == {"x": [7]}


def test_several_codes_are_found_in_several_columns():
    x, y = with_values(readings(), [1, 2, 3, 4], [-127, 85, 4321, 1e7]), with_values(readings(1), [3, 9], 8191)
    assert found(x=x, y=y) == {"x": [1, 2, 3, 4], "y": [3, 9]}


def test_a_negative_code_is_found_among_large_positive_readings():
    values = with_values(np.random.default_rng(0).uniform(2, 1500, 500), slice(50), -200)
    assert found(x=values) == {"x": [*range(50)]}


@pytest.mark.parametrize(
    "draw",
    [
        lambda rng: rng.lognormal(0, 2.5, ROWS),
        lambda rng: rng.pareto(1.2, ROWS),
        lambda rng: rng.standard_t(2, ROWS),
        lambda rng: rng.exponential(50, ROWS) * (rng.random(ROWS) < 0.02),
        lambda rng: 1.0 * (rng.random(ROWS) < 0.002),
        lambda rng: 65535.0 * (rng.random(ROWS) < 0.002),
        lambda rng: np.where(rng.random(ROWS) < 0.3, 85, rng.normal(22, 2, ROWS)),
    ],
    ids=["lognormal", "pareto", "student", "mostly zero", "flag", "flag of 16 bits", "setting"],
)
def test_heavy_tails_and_rare_flags_stay(draw):
    lost = [len(found(x=draw(np.random.default_rng(seed))).get("x", ())) for seed in range(50)]
    assert sum(lost) <= 1


@pytest.mark.parametrize("far", [5000 + readings(1, 10), 5000, 9999])
def test_a_rare_class_far_out_stays_while_a_code_beside_it_goes(far):
    label = with_values(np.arange(ROWS) % 2, slice(10), 2)
    assert found(label, x=with_values(with_values(readings(), slice(10), far), [50, 51], 77777)) == {"x": [50, 51]}


def test_a_rare_state_stays_if_a_flag_or_another_column_shows_it_too():
    x, y = (with_values(readings(seed), slice(10), 5000 + readings(seed, 10)) for seed in (0, 1))
    assert found(x=x) == {"x": [*range(10)]}
    assert found(x=x, y=y) == found(x=x, flag=np.arange(ROWS) < 10) == found(None, True, x=x) == {}


def test_one_huge_value_is_found_in_a_twentieth_of_the_rows_and_in_all_columns():
    x, y = (with_values(readings(seed), slice(100), 8191) for seed in (0, 1))
    assert found(x=x, y=y) == {"x": [*range(100)], "y": [*range(100)]}


@pytest.mark.parametrize("far", [0, 3000, 3000 + readings(2, 10)])
def test_a_rare_state_stays_if_another_column_is_only_somewhat_off(far):
    speed = with_values(1500 + readings(), slice(10), far)
    assert found(speed=speed, heat=with_values(readings(1), slice(10), 15 + readings(3, 10))) == {}


def test_the_work_of_a_machine_that_mostly_rests_stays():
    assert found(flow=with_values(abs(readings() - 22) / 100, slice(40), readings(1, 40))) == {}


@pytest.mark.parametrize(("size", "far"), [(1, 1), (9, 3)])
def test_a_class_keeps_its_only_example_or_its_far_part(size, far):
    assert found(with_values(np.arange(ROWS) % 2, slice(size), 2), x=with_values(readings(), slice(far), 900)) == {}


def test_rare_large_targets_stay(tmp_path):
    target = with_values(readings(1), slice(10), 900 + readings(2, 10))
    assert len(load(tmp_path, LoadOptions(regression=True), a=readings(), target=target)[1]) == ROWS


@pytest.mark.parametrize("options", [LoadOptions(), LoadOptions(labelled=False), LoadOptions(regression=True)])
def test_an_array_loses_its_rows_with_codes(tmp_path, options):
    x = np.column_stack([with_values(readings(), [1, 2, 3], 6553.5), readings(1)]).astype(np.float32)
    np.savez(tmp_path / "d.npz", x=x, y=(x[:, 1] > 22).astype(int), id=np.arange(ROWS))
    dataset = load_dataset("d", {"d": str(tmp_path / "d.npz")}, {}, options)
    assert {*range(ROWS)} - {*dataset.ids, *dataset.test_ids} == {1, 2, 3}
    assert (dataset.train_x == x[dataset.ids]).all()
    assert not options.labelled or (dataset.train_y == (dataset.train_x[:, 1] > 22)).all()
    assert dataset.notes[-1].endswith("in 3 rows (6553.5 in column 0)")


def load(tmp_path, options, **columns):
    np.savetxt(
        tmp_path / "t.csv", np.column_stack([*columns.values()]), "%.4f", ",", header=",".join(columns), comments=""
    )
    dataset = load_dataset("d", {"d": str(tmp_path / "t.csv")}, {}, options)
    return dataset, np.concatenate([dataset.train_x, dataset.test_x]), np.concatenate([dataset.train_y, dataset.test_y])


def test_rows_with_a_code_in_a_feature_or_the_target_are_dropped_and_named(tmp_path):
    columns = {"a": with_values(readings(), [1, 2], 4321.5), "target": with_values(readings(1), 5, -9999)}
    dataset, x, y = load(tmp_path, LoadOptions(regression=True), **columns)
    assert (len(x), x.max() < 40, y.min() > 0) == (ROWS - 3, True, True)
    (note,) = [note for note in dataset.notes if "error codes" in note]
    assert note.endswith("error codes are left out, in 3 rows (4321.5 in a, -9999 in target)")
    assert "4321" not in with_unsealed_form(note).unsealed


def test_codes_in_many_columns_do_not_cost_the_table(tmp_path):
    columns = {f"c{n}": with_values(readings(n), slice(n, None, 50), 32767) for n in range(50)}
    _, x, _ = load(tmp_path, LoadOptions(labelled=False), **columns)
    assert (len(x), x.max() < 40) == (ROWS, True)


def test_under_differential_privacy_no_row_decides_about_another(tmp_path):
    options = LoadOptions(labelled=False, private=True, features=("a",))
    assert len(load(tmp_path, options, a=with_values(readings(), 1, 4321), b=readings(1))[1]) == ROWS


@pytest.mark.parametrize("period", [0.0, 2.0])
def test_a_series_bridges_single_codes_and_has_a_gap_at_an_outage(tmp_path, period):
    windows = Windowing(length=40, step=1, time="time", period=period, resampled=bool(period), label="a", forecast=2)
    values = with_values(with_values(readings(), slice(5, None, 30), -9999), slice(500, 700), -9999)
    _, x, y = load(tmp_path, LoadOptions("a", regression=True, windows=windows), time=np.arange(ROWS), a=values)
    assert min(x.min(), y.min()) > 10
    assert 0.7 < len(x) * max(1, period) / ROWS < 0.9
    assert x.std(2).min() > 0.5
