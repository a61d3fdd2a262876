"""What a table, a log or a folder marks as a fault is left out of an anomaly model's data, and nothing else is."""

import wave
from dataclasses import replace

import numpy as np
import pytest
from PIL import Image

from fog_common.wire.data.windows import Windowing
from fog_learning.data import DataError, LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.data.series.machines import MachineReader
from support.machines import Trained, pump

ROWS = 600
IS_FAULT = (np.arange(ROWS) % 300 >= 203) & (np.arange(ROWS) % 300 < 248)
FLOW = np.random.default_rng(0).normal(90, 1, ROWS) - 30 * IS_FAULT
UNLABELLED = LoadOptions(labelled=False)


def write(path, **columns):
    path.write_text(
        "\n".join(",".join(map(str, row)) for row in [columns, *zip(*columns.values(), strict=True)]) + "\n"
    )
    return path


def load(path, **options):
    return load_dataset("d", {"d": str(path)}, {}, replace(UNLABELLED, **options))


def flows(dataset):
    return np.concatenate([dataset.train_x, dataset.test_x])[:, dataset.features.index("flow")]


def marked_table(tmp_path, name, normal, fault):
    return write(tmp_path / "t.csv", flow=FLOW, **{name: np.where(IS_FAULT, fault, normal)})


@pytest.mark.parametrize(
    ("name", "normal", "fault"),
    [
        ("fault", "0", "1"),
        ("fault", "", "x"),
        ("Machine failure", "no", "yes"),
        ("pumpFault", "False", "True"),
        ("anomaly", "1", "-1"),
        ("fault_type", "all clear", "cavitation"),
        ("Störung", "nein", "ja"),
        ("error_code", "0", "17"),
        ("alarm", "0.0", "1.0"),
        ("clogged", "false", "true"),
        ("label", "0", "1"),
        ("label", "-1", "1"),
        ("class", "normal", "cavitation"),
        ("is_ok", "1", "0"),
        ("status", "running", "FAULT"),
        ("status", "running", "FAULT_OVERTEMP"),
        ("alarm", "inactive", "active"),
        ("inspection", "OK", "NOK"),
        ("remark", "", "bearing damage"),
        ("zustand", "normal", "verstopft"),
    ],
)
def test_marked_rows_are_left_out_and_named(tmp_path, name, normal, fault):
    dataset = load(marked_table(tmp_path, name, normal, fault), ignore=(name,))
    assert np.sort(flows(dataset)) == pytest.approx(np.sort(FLOW[~IS_FAULT]))
    assert any(f"90 rows are left out, because {name} marks them as faults" in note for note in dataset.notes)


@pytest.mark.parametrize(
    ("name", "usual", "rare"),
    [
        ("valve_open", "0", "1"),
        ("position_error", "0", "0.25"),
        ("position_error", "0", "-2"),
        ("error_count", "0", "1"),
        ("days_since_failure", "0", "1"),
        ("last_fault_code", "0", "17"),
        ("total_faults", "3", "4"),
        ("reset_fault", "0", "1"),
        ("fault", "inactive", "inactive"),
        ("target", "0", "1500"),
        ("mode", "normal", "cleaning"),
        ("status", "ok", "idle"),
        ("label", "walking", "sitting"),
        ("fault", "0", "0"),
    ],
)
def test_other_columns_mark_nothing(tmp_path, name, usual, rare):
    assert len(flows(load(marked_table(tmp_path, name, usual, rare)))) == ROWS


@pytest.mark.parametrize(("name", "values"), [("error", "00012"), ("shift", ["normal", "normal", "night"])])
def test_a_deviation_or_a_common_circumstance_is_no_mark(tmp_path, name, values):
    assert len(flows(load(write(tmp_path / "t.csv", flow=FLOW, **{name: np.resize([*values], ROWS)})))) == ROWS


def test_numbered_classes_are_no_marks(tmp_path):
    assert len(flows(load(write(tmp_path / "t.csv", flow=FLOW, label=np.arange(ROWS) % 7)))) == ROWS


@pytest.mark.parametrize(("normal", "fault"), [("0", "1"), ("1", "0"), ("a", "b")])
def test_the_label_names_a_mark_of_any_name(tmp_path, normal, fault):
    dataset = load(marked_table(tmp_path, "k7", normal, fault), label="k7")
    assert dataset.features == ("flow",)
    assert flows(dataset).min() > 80


def test_a_label_that_the_table_lacks_is_refused(tmp_path):
    with pytest.raises(DataError, match="has no column k8"):
        load(marked_table(tmp_path, "k7", "0", "1"), label="k8")


def test_a_mark_is_no_feature_unless_listed_and_counts_unless_the_label_is_none(tmp_path):
    path = marked_table(tmp_path, "fault", "0", "1")
    assert load(path).features == ("flow",)
    assert len(flows(load(path, features=("flow", "fault")))) == ROWS - IS_FAULT.sum()
    assert len(flows(load(path, label="none"))) == ROWS


def test_a_classifier_keeps_its_faults(tmp_path):
    assert len(flows(load(marked_table(tmp_path, "fault", "0", "1"), labelled=True, label="fault"))) == ROWS


def test_a_table_of_nothing_but_faults_is_refused(tmp_path):
    with pytest.raises(DataError, match="every row is marked as a fault in fault"):
        load(marked_table(tmp_path, "fault", "1", "1"))


def wide_log(path):
    return write(path, time=np.arange(ROWS), flow=FLOW, fault=IS_FAULT.astype(int))


def long_log(path):
    """The mark is a quantity that is reported only when it changes."""
    changes = np.flatnonzero(np.diff(IS_FAULT, prepend=True))
    return write(
        path,
        time=[*range(ROWS), *changes],
        tag=["flow"] * ROWS + ["fault"] * len(changes),
        value=[*FLOW, *IS_FAULT[changes].astype(int)],
    )


@pytest.mark.parametrize(("log", "period"), [(wide_log, 0), (wide_log, 4), (long_log, 1), (long_log, 4)])
def test_no_window_touches_a_marked_row(tmp_path, log, period):
    windows = Windowing(length=5, step=1, time="time", period=float(period), resampled=bool(period))
    dataset = load(path := log(tmp_path / "log.csv"), windows=windows)
    assert dataset.features == ("flow",)
    assert flows(dataset).min() > 86
    assert len(flows(dataset)) > 0.7 * ROWS / max(1, period)
    (rows,) = MachineReader([path], replace(UNLABELLED, windows=windows)).groups()
    assert np.nanmin(rows.values) > 86
    assert np.isnan(rows.values).mean() == pytest.approx(IS_FAULT.mean(), abs=0.02)


def test_a_baseline_names_the_faults_in_a_later_part_of_a_long_log(tmp_path, monkeypatch):
    monkeypatch.setattr("fog_learning.data.tables.reader.parts.SAMPLE_VALUES", 100)
    monkeypatch.setattr("fog_learning.data.tables.reader.parts.PART_VALUES", 100)
    log = pump(60_000).assign(fault=(np.arange(60_000) > 59_000).astype(int))
    (node,) = Trained(tmp_path, log).nodes
    assert any("because fault marks them" in note for note in node.notes[0])
    assert node.count_rows(0) == 59_001


def folders(root, counts, suffix):
    for folder, count in counts.items():
        (root / folder).mkdir(parents=True)
        for index in range(count):
            file = root / folder / f"{folder.replace('/', '-')}{index}{suffix}"
            if suffix == ".png":
                Image.new("L", (8, 8), index).save(file)
                continue
            with wave.open(str(file), "wb") as sound:
                sound.setparams((1, 2, 16_000, 0, "NONE", ""))
                sound.writeframes(np.arange(16_000, dtype="<i2").tobytes())
    return root


@pytest.mark.parametrize("suffix", [".png", ".wav"])
@pytest.mark.parametrize(
    ("counts", "kept"),
    [
        ({"good": 10, "scratch": 3}, 10),
        ({"day": 5, "night": 5, "defect": 3}, 10),
        ({"pump-1/normal": 10, "pump-1/abnormal": 4, "pump-2": 2}, 12),
        ({"train/good": 10, "test/good": 2, "test/dent": 3}, 12),
        ({"train/good": 10, "test/dent": 3}, 10),
        ({"day": 5, "night": 5}, 10),
        ({"good": 4, "good2": 2, "night_good": 2, "fault_free": 2, "not_good": 3}, 10),
    ],
)
def test_folders_of_faults_are_left_out(tmp_path, counts, kept, suffix):
    dataset = load(folders(tmp_path, counts, suffix))
    assert len(dataset.train_y) + len(dataset.test_y) == kept
    left_out = [note for note in dataset.notes if "left out" in note]
    assert ["seem to hold faults" in note for note in left_out] == [True] * (kept < sum(counts.values()))


def test_a_baseline_keeps_the_defects_that_test_it(tmp_path):
    path = folders(tmp_path, {"train/good": 10, "train/dent": 2, "test/dent": 3}, ".png")
    dataset = load(path, keeps_test_faults=True, hold_out_test=False)
    assert [len(files) for files in dataset.files] == [len(dataset.train_y), len(dataset.test_y)] == [10, 3]
