"""Which job is chosen for which data, and what the user is told or asked."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import pytest
import yaml
from PIL import Image

from fog_common.errors import ConfigError
from fog_common.wire.api.requests import ReadDataStats
from fog_common.wire.data.recordings import RecordedDataset, RecordingState
from fog_learning.data.base import LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.data.series.windows import read_prediction_windows
from fog_learning.data.tables.reader import parts as table_parts
from fog_learning.job.sections import NodeSelector
from fog_learning.job.windows import Windows
from foglearn.jobfile import checked_spec
from foglearn.training import ChosenJob, choose_job, choose_local_job, question_error, require_packages
from support.data_fleet import DataFleet

DINO = "facebook/dinov2-small"
ROWS = np.arange(1200)


def noise(seed: int) -> np.ndarray:
    return np.random.default_rng(seed).normal(size=len(ROWS)).round(4)


def times(period_s: float, rows: np.ndarray = ROWS) -> list[str]:
    return [datetime.fromtimestamp(1.8e9 + period_s * row, UTC).isoformat(timespec="milliseconds") for row in rows]


def table(file: Path, **columns) -> Path:
    file.parent.mkdir(exist_ok=True)
    rows = (",".join(map(str, row)) for row in zip(*columns.values(), strict=True))
    file.write_text("\n".join([",".join(columns), *rows, ""]))
    return file


def photos(folder: Path, counts: dict[str, int]) -> Path:
    for name, count in counts.items():
        (folder / name).mkdir(parents=True)
        for number in range(count):
            Image.new("RGB", (8, 8), (number, len(name), 0)).save(folder / name / f"{name[-3:]}{number}.png")
    return folder


def valid(chosen: ChosenJob) -> dict:
    """Return the job, after checking that it could be submitted, and that its YAML says the same."""
    assert yaml.safe_load(chosen.yaml) == chosen.job
    checked_spec(chosen.job)
    return chosen.job


def here(path: Path, **options) -> dict:
    return valid(choose_local_job(str(path), **options))


def parts(file: Path, **more) -> Path:
    width = noise(0)
    return table(file, width=width, weight=noise(1), **more, verdict=np.where(width > 0, "good", "bad"))


def recording(kind: str, *classes: str, **keys) -> RecordedDataset:
    states = (RecordingState(number=n, class_name=name, state="complete") for n, name in enumerate(classes, 1))
    return RecordedDataset(name="day", source="belt", kind=kind, usable=True, recordings=tuple(states), **keys)


# -- the user's own values -----------------------------------------------------------------


@pytest.mark.parametrize(
    ("task", "changes", "outdated"),
    [
        ("anomalies", {"data.windows.length": 60}, "A window has"),
        ("anomalies", {"data.windows": {"length": 60}}, "A window has"),
        ("forecast", {"data.windows.forecast": 3}, "the next 8 values"),
        ("forecast", {"data.windows.length": 20}, "the last 64 values"),
        ("numbers", {"data.ignore": ["id", "b"]}, "`ridge` on b, c"),
        ("numbers", {"data.ignore": ["b"]}, "Left out"),
        ("numbers", {"data.missing": "drop"}, "the mean of its column"),
        ("numbers", {"model.random_features": 16}, "`ridge` on b, c"),
        ("numbers", {"evaluation.holdout": 0.5}, "A fifth"),
    ],
)
def test_a_choice_that_the_user_has_replaced_is_not_explained(tmp_path, task, changes, outdated):
    columns = {"a": noise(0), "b": noise(1), "c": ["", *noise(2)[1:]], "id": ROWS}
    file = table(tmp_path / "log.csv", **({} if task == "numbers" else {"time": times(10)}), **columns)
    options = {"task": task, "label": "" if task == "anomalies" else "a"}
    plain, changed = (choose_local_job(str(file), changes=each, **options).reasons for each in ({}, changes))
    assert outdated in " ".join(plain) and outdated not in " ".join(changed)
    assert len(set(plain) - set(changed)) <= 2 and changed[0] == plain[0]


@pytest.mark.parametrize(("counts", "length"), [([60], 3), ([60] * 10, 3), ([60, 60, 900], 3), ([30, 400, 400], 10)])
def test_the_window_of_a_baseline_suits_the_median_machine(tmp_path, counts, length):
    rows, names = np.concatenate([*map(np.arange, counts)]), np.repeat([*"abcdefghij"][: len(counts)], counts)
    file = table(tmp_path / "log.csv", time=times(3600, rows), machine=names, flow=noise(0)[: len(rows)])
    assert here(file, task="anomalies")["data"]["windows"]["length"] == length


# -- photos and arrays ---------------------------------------------------------------------


def test_nodes_with_one_class_each_train_a_classifier_and_no_photo_is_read(tmp_path):
    fleet = DataFleet().add("007", photos(tmp_path / "a/washers", {"good": 10})).add("pi-3", None)
    fleet.add("pi-2", photos(tmp_path / "b/washers", {"bent": 10}))
    chosen = choose_job(fleet, "washers")
    job = valid(chosen)
    assert (chosen.task, job["model"]) == ("classes", {"name": "ridge", "source": DINO, "answers_unknown": True})
    assert job["nodes"]["select"]["names"] == ["007", "pi-2"] and job["evaluation"] == {"where": "federated"}
    assert "20 photos in 2 classes (good, bent)" in chosen.reasons[0]
    assert not any(isinstance(request, ReadDataStats) for request in fleet.requests)


@pytest.mark.parametrize(
    "counts",
    [
        {"": 9},
        {"good": 9},
        {"good": 9, "bad": 0},
        {"train/good": 9, "test/good": 3, "test/crack": 3},
        {"train/good": 9, "test/crack": 3},
        {"train": 9, "test/good": 5, "test/crack": 5},
    ],
    ids=[
        "flat",
        "one class",
        "an empty class",
        "defects only to test on",
        "no good test photos",
        "a flat training part",
    ],
)
def test_good_photos_give_a_model_for_defects(tmp_path, counts):
    chosen = choose_local_job(str(photos(tmp_path / "tiles", counts)))
    assert valid(chosen)["model"] == {"name": "baseline", "source": DINO}


def test_too_few_good_photos_are_refused_at_once(tmp_path):
    with pytest.raises(ConfigError, match="4 photos, and a baseline needs at least 5"):
        choose_local_job(str(photos(tmp_path / "tiles", {"good": 4})))


@pytest.mark.parametrize(("rusty", "is_masked"), [((2, 2, 3), True), ((2, 2, 5), False), ((1, 1, 1), False)])
def test_a_class_with_too_few_examples_on_each_node_gets_secure_aggregation(tmp_path, rusty, is_masked):
    fleet = DataFleet()
    for number, count in enumerate(rusty):
        fleet.add(f"pi-{number}", photos(tmp_path / f"{number}/washers", {"good": 12, "rusty": count}))
    assert ("privacy" in valid(choose_job(fleet, "washers"))) == is_masked


def test_photos_with_boxes_get_a_detector(tmp_path):
    folder = photos(tmp_path / "parts", {"images": 10})
    (folder / "labels").mkdir()
    (folder / "classes.txt").write_text("nut\n")
    for photo in (folder / "images").iterdir():
        (folder / "labels" / f"{photo.stem}.txt").write_text("0 0.5 0.5 0.5 0.5\n")
    assert here(folder)["model"] == {"name": "detector"}


@pytest.mark.parametrize(
    ("shape", "y", "task", "model"),
    [
        ((3, 64), ROWS[:80] % 2, "classes", {"name": "ridge"}),
        ((1, 8, 8), ROWS[:80] % 2, "classes", {"name": "ridge", "random_features": 16}),
        ((3, 32, 32), ROWS[:80] % 2, "classes", {"name": "cnn"}),
        ((4,), ROWS[:80] / 7, "numbers", {"name": "ridge"}),
        ((4,), ROWS[:80] + 100, "numbers", {"name": "ridge"}),
        ((4,), None, "anomalies", {"name": "kmeans"}),
    ],
)
def test_arrays_get_the_model_for_their_shape_and_labels(tmp_path, shape, y, task, model):
    x = np.random.default_rng(0).normal(size=(80, *shape)).astype("float32")
    np.savez(tmp_path / "a.npz", x=x, **({} if y is None else {"y": y}))
    chosen = choose_local_job(str(tmp_path / "a.npz"))
    assert (chosen.task, valid(chosen)["model"]) == (task, model)


def test_a_missing_extra_is_named(tmp_path, monkeypatch):
    chosen = choose_local_job(str(photos(tmp_path / "tiles", {"good": 9})))
    monkeypatch.setattr("foglearn.training.find_spec", lambda name: None if name == "transformers" else name)
    with pytest.raises(ConfigError, match=r"lacks transformers: pip install 'foglearn\[models\]'"):
        require_packages(chosen)


# -- tables --------------------------------------------------------------------------------


def test_an_oddly_named_label_is_asked_for_with_the_candidates(tmp_path):
    chosen = choose_local_job(str(parts(tmp_path / "parts.csv", part_no=ROWS)))
    assert not chosen.job
    answers = [(answer.label, answer.task) for answer in chosen.question.answers]
    assert answers == [("verdict", ""), ("weight", ""), ("width", ""), ("", "anomalies")]
    assert "--label verdict for the classes in verdict" in str(question_error(chosen.question))
    assert "task='anomalies'" in str(question_error(chosen.question, in_python=True))


def test_ids_times_and_leaks_are_no_features(tmp_path):
    is_good = noise(0) > 0
    file = parts(
        tmp_path / "parts.csv",
        serial=[f"SN{row}" for row in ROWS],
        counter=ROWS + 5000,
        checked=times(60),
        defect=np.where(is_good, "fine", np.where(ROWS % 2, "dent", "crack")),
        code=np.where(is_good, 7, 9),
        grade=(noise(0) // 1).astype(int),
        line=np.where(ROWS % 3, "a", "b"),
    )
    data = here(file, label="verdict")["data"]
    assert data == {"name": "parts", "label": "verdict", "ignore": ["serial", "counter", "checked", "defect", "code"]}


def test_the_label_may_be_typed_in_another_case(tmp_path):
    assert here(parts(tmp_path / "parts.csv"), label="Verdict")["data"]["label"] == "verdict"


def test_a_number_is_predicted_without_its_copy_in_another_unit(tmp_path):
    target = noise(0) + noise(1)
    job = here(table(tmp_path / "t.csv", a=noise(0), b=["", *noise(2)[1:]], f=target * 1.8 + 32, target=target))
    assert (job["loss"], job["data"]["ignore"], job["data"]["missing"]) == ("mse", ["f"], "mean")


@pytest.mark.parametrize(
    ("values", "task"), [(ROWS % 3, "classes"), (ROWS * 7 % 80, "numbers"), (["good"] * len(ROWS), "anomalies")]
)
def test_the_values_of_the_label_decide_the_task(tmp_path, values, task):
    assert choose_local_job(str(table(tmp_path / "t.csv", a=noise(0), target=values))).task == task


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"label": "verdikt"}, "verdict"),
        ({"label": "serial"}, "different in most rows"),
        ({"label": "verdict", "task": "numbers"}, "holds words"),
        ({"task": "anomaly"}, "anomalies"),
        ({"task": "boxes"}, "is a table"),
        ({"name": "My Model"}, "--name"),
    ],
)
def test_an_option_that_does_not_fit_is_explained(tmp_path, options, message):
    with pytest.raises(ConfigError, match=message):
        choose_local_job(str(parts(tmp_path / "parts.csv", serial=[f"SN{row}" for row in ROWS])), **options)


def test_another_model_takes_the_place_of_the_chosen_one_with_its_keys(tmp_path):
    job = here(parts(tmp_path / "parts.csv"), changes={"data.label": "verdict", "model.name": "mlp", "train.rounds": 2})
    assert job["model"] == {"name": "mlp"} and (job["train"]["rounds"], job["train"]["optimizer"]) == (2, "adam")


# -- time series ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("period_s", "signal", "features"),
    [
        (10, np.sin(ROWS / 100) + noise(0) / 20, "values"),
        (10, 5 + noise(0) / 20, "values"),
        (0.02, np.sin(ROWS / 18) + noise(0) / 20, "values"),
        (10, np.sin(ROWS) + noise(0) / 5, "spectral"),
        (0.1, np.sin(ROWS) + noise(0) / 5, "spectral"),
        (0.002, noise(0), "spectral"),
    ],
    ids=["slow", "steady", "slow but read often", "oscillating", "oscillating quickly", "fast noise"],
)
def test_anomalies_are_sought_in_the_spectrum_only_of_vibrations(tmp_path, period_s, signal, features):
    file = table(tmp_path / "log.csv", time=times(period_s), a=signal)
    job = here(file, task="anomalies", changes={"model.name": "kmeans"})
    assert job["model"] == {"name": "kmeans", "features": features} and job["data"]["windows"]["time"] == "time"
    is_waveform = features == "spectral" and period_s < 1
    assert here(file, task="anomalies")["model"] == (job["model"] if is_waveform else {"name": "baseline"})


@pytest.mark.parametrize(
    "key", [{"model.features": "values"}, {"evaluation.false_alarms": 0.05}, {"data.train_limit": 200}]
)
def test_a_key_of_kmeans_keeps_that_model(tmp_path, key):
    job = here(table(tmp_path / "log.csv", time=times(10), a=noise(0)), task="anomalies", changes=key)
    assert (job["model"]["name"], job["data"]["windows"]["length"]) == ("kmeans", 30)


def test_conditions_ask_for_baseline_and_are_never_left_out(tmp_path):
    file = table(tmp_path / "day.csv", time=times(0.01), a=noise(0), fixed=ROWS * 0, mode=np.where(ROWS % 2, "x", "y"))
    job = here(file, changes={"data.conditions": ["fixed"]})
    assert job["model"] == {"name": "baseline"} and job["data"]["ignore"] == ["mode"]
    for name in ("mode", "time"):
        with pytest.raises(ConfigError, match=f"{name} holds words or times"):
            here(file, changes={"data.conditions": [name]})
    fleet = DataFleet().add("a", file, recording("sensor", "", quantities=("a",), other_quantities=("fixed",)))
    assert valid(choose_job(fleet, "day", changes={"data.conditions": ["fixed"]}))["data"]["features"] == ["a", "fixed"]
    for ignored, name, error in (([], "b", "named b, only a, fixed"), (["fixed"], "fixed", "in data.ignore too")):
        with pytest.raises(ConfigError, match=error):
            valid(choose_job(fleet, "day", changes={"data.conditions": [name], "data.ignore": ignored}))


def test_a_large_log_is_judged_by_a_sample_that_misses_no_change(tmp_path, monkeypatch):
    file = table(tmp_path / "log.csv", time=times(10), a=noise(0), fixed=ROWS * 0, valve=(ROWS == 777) * 1)
    whole = here(file, task="anomalies")
    monkeypatch.setattr(table_parts, "SAMPLED_RUN_VALUES", 800)
    monkeypatch.setattr(table_parts, "SAMPLE_VALUES", 2400)
    assert here(file, task="anomalies")["data"] == whole["data"] | {"missing": "drop"}
    assert whole["data"]["ignore"] == ["fixed"]


def test_nodes_may_lack_columns(tmp_path):
    (tmp_path / "b").mkdir()
    fleet = DataFleet().add("a", table(tmp_path / "log.csv", time=times(10), flow=noise(0), heat=noise(1)))
    fewer = table(tmp_path / "b/log.csv", time=times(10), flow=noise(2))
    assert valid(choose_job(fleet.add("b", fewer), "log", task="anomalies"))["data"]["features"] == ["flow", "heat"]


def test_interleaved_machines_with_lasting_states_are_classified_in_windows(tmp_path):
    state = np.where(ROWS // 300 % 2, "worn", "calm")
    file = table(tmp_path / "log.csv", stamp=times(1, ROWS // 2), tag=np.where(ROWS % 2, "p", "q"), a=noise(0), s=state)
    job = here(file, label="s")
    assert job["model"] == {"name": "ridge", "features": "spectral", "test_unseen_machines": True}
    assert job["data"]["windows"] == {"length": 32, "step": 5, "time": "stamp", "group": "tag"}


def test_many_numbered_machines_are_groups_and_no_feature(tmp_path):
    file = table(tmp_path / "log.csv", time=times(1, ROWS % 40), unit=ROWS // 40 + 1, a=noise(0), s=ROWS // 40 % 2)
    chosen = choose_local_job(str(file), label="s")
    assert valid(chosen)["data"]["windows"]["group"] == "unit" and "a time series of a," in chosen.reasons[0]


def test_uneven_readings_are_resampled(tmp_path):
    moments = np.cumsum(np.random.default_rng(0).uniform(5, 15, len(ROWS)))
    job = here(table(tmp_path / "log.csv", time=times(1, moments), a=np.sin(moments / 500)), task="anomalies")
    assert job["data"]["windows"]["period"] == pytest.approx(10, abs=0.5)


def test_a_single_signal_is_forecast_from_its_last_day(tmp_path):
    job = here(table(tmp_path / "log.csv", time=times(3600), kw=np.sin(ROWS / 4) + noise(0) / 9), label="kw")
    assert job["data"]["windows"] == {"length": 24, "forecast": 3, "step": 1, "time": "time"}


def test_a_long_table_with_numbers_and_words_needs_no_question(tmp_path):
    names = np.where(ROWS % 2, "sensor.flow", "switch.pump")
    states = np.where(ROWS % 2, noise(0).astype(str), np.where(ROWS // 100 % 2, "on", "off"))
    job = here(table(tmp_path / "history.csv", entity_id=names, state=states, last_changed=times(5)))
    assert job["model"]["name"] == "baseline" and job["data"]["windows"]["time"] == "last_changed"


@pytest.mark.parametrize(("third", "step"), [("on", 1), ("1.5", 1), ("1.5", -1)])
@pytest.mark.parametrize(("label", "ignored"), [("", ["energy_kWh"]), ("flow", ["energy_kWh"]), ("energy_kWh", None)])
def test_a_meters_total_in_a_long_table_is_left_out_unless_it_is_the_label(tmp_path, third, step, label, ignored):
    names = np.array(["flow", "energy_kWh", "pump"])[ROWS % 3]
    values = np.choose(ROWS % 3, [noise(0).astype(str), np.abs(noise(1)).cumsum().astype(str), third])
    file = table(tmp_path / "history.csv", time=times(5)[::step], tag=names[::step], value=values[::step])
    job = here(file, label=label)
    assert job["data"].get("ignore") == ignored


# -- nodes and their policies --------------------------------------------------------------


def test_nodes_that_cannot_train_are_left_out_with_the_reason(tmp_path):
    file = parts(tmp_path / "parts.csv")
    fleet = DataFleet().add("ok", file).add("away", file, state="offline")
    fleet.add("old", file, exclusion_reason="it needs an upgrade")
    fleet.add("private", file, budget=8).add("other", table(tmp_path / "b/parts.csv", width=noise(0), weight=noise(1)))
    chosen = choose_job(fleet.add("cloud", file, tier="cloud"), "parts", label="verdict")
    assert chosen.nodes == ("ok",) and valid(chosen)["data"]["local"]
    reasons = ["away: it is offline", "old: it needs an upgrade", "other: its table has no", "private: its data has a"]
    assert all(reason in warning for reason, warning in zip(reasons, chosen.warnings, strict=True))
    assert not any(request.node == "private" for request in fleet.requests if isinstance(request, ReadDataStats))


def test_a_selection_narrows_the_nodes(tmp_path):
    file = parts(tmp_path / "parts.csv")
    fleet = DataFleet().add("a", file).add("b", file, site="yard").add("c", None)
    assert choose_job(fleet, "parts", label="verdict", nodes=NodeSelector(site=["yard"])).nodes == ("b",)
    with pytest.raises(ConfigError, match="parts is not on c, but on a, b"):
        choose_job(fleet, "parts", nodes=["c"])
    with pytest.raises(ConfigError, match=r"no node has a data set 'part'.*parts"):
        choose_job(fleet, "part")


def test_a_column_that_one_node_lacks_is_left_out(tmp_path):
    fleet = (
        DataFleet().add("a", parts(tmp_path / "a/parts.csv", extra=noise(5))).add("b", parts(tmp_path / "parts.csv"))
    )
    assert valid(choose_job(fleet, "parts", label="verdict"))["data"]["ignore"] == ["extra"]


def test_withheld_class_counts_lead_to_masks_or_to_a_model_in_steps(tmp_path):
    folder = photos(tmp_path / "washers", {"good": 9, "bent": 9})
    fleet = DataFleet().add("a", folder, withhold="class_counts", torch=True)
    assert valid(choose_job(fleet, "washers"))["model"] == {"name": "pretrained", "source": DINO}
    with pytest.raises(ConfigError, match="secure aggregation among 3 nodes"):
        choose_job(fleet.add("b", folder), "washers")
    job = valid(choose_job(fleet.add("c", folder), "washers"))
    assert job["model"]["name"] == "ridge" and job["privacy"] == {"secure_aggregation": True}


def test_a_node_that_withholds_statistics_still_trains(tmp_path):
    file = parts(tmp_path / "parts.csv")
    fleet = DataFleet().add("shy", file, withhold="data_stats")
    with pytest.raises(ConfigError, match="no statistics; add --label"):
        choose_job(fleet, "parts")
    assert valid(choose_job(fleet, "parts", label="verdict"))["data"]["label"] == "verdict"
    assert choose_job(fleet.add("open", file), "parts", label="verdict").nodes == ("shy", "open")


def test_a_private_camera_gets_a_private_job_that_spends_a_part_of_the_budget(tmp_path):
    folder = photos(tmp_path / "day", {"good": 2, "bad": 2})
    fleet = DataFleet().add("a", folder, recording("camera", "good", "bad", private=True), budget=4, torch=True)
    job = valid(choose_job(fleet, "day"))
    assert job["model"]["name"] == "cnn" and job["privacy"] == {"dp": {"epsilon": 1, "classes": ["bad", "good"]}}
    with pytest.raises(ConfigError, match="privacy budget"):
        choose_job(DataFleet().add("a", folder, recording("camera", "good", private=True), budget=4), "day")


@pytest.mark.parametrize("withhold", ["", "data_stats"])
def test_a_sensors_recording_trains_on_the_quantities_of_any_node_and_with_kmeans_of_all(tmp_path, withhold):
    odd = 'a: "b" #c'
    file = table(
        tmp_path / "day.csv",
        time=times(1, ROWS // 2),
        recording=["r1-1"] * len(ROWS),
        quantity=np.where(ROWS % 2, "on", "flow"),
        value=noise(0),
    )
    fleet = DataFleet().add("a", file, recording("sensor", "", quantities=("on", odd, "flow")), withhold)
    fleet.add("b", file, recording("sensor", "", quantities=("on", odd), other_quantities=("flow",)), withhold)
    job = valid(choose_job(fleet, "day"))
    assert job["model"] == {"name": "baseline"} and job["data"]["features"] == ["on", odd, "flow"]
    job = valid(choose_job(fleet, "day", changes={"model.name": "kmeans"}))
    assert job["model"] == {"name": "kmeans", "features": "values"} and job["data"]["features"] == ["on", odd]
    assert job["data"]["windows"] == {"length": 30, "step": 5, "time": "time", "group": "recording"}


def test_secure_aggregation_can_be_set_for_photos_as_the_warning_about_few_examples_advises(tmp_path):
    job = here(photos(tmp_path, {"good": 10, "bent": 10}), changes={"privacy.secure_aggregation": True})
    assert job["privacy"] == {"secure_aggregation": True}


@pytest.mark.parametrize(
    ("rows", "note"),
    [(ROWS[ROWS % 11 > 0], "resampled"), (np.r_[0:200, 140:400], "is repeated"), (ROWS[:60], "58 windows")],
    ids=["skipped readings", "repeated hour", "sixty rows"],
)
def test_an_untidy_log_gives_enough_windows_and_an_empty_cell_does_not_stop_prediction(tmp_path, rows, note):
    columns = {"time": times(60, rows), "a": [*noise(0)[: len(rows)]], "b": noise(1)[: len(rows)]}
    file = table(tmp_path / "log.csv", **columns)
    windowing = Windows(**here(file, task="anomalies")["data"]["windows"]).windowing
    dataset = load_dataset("log", {"log": str(file)}, {}, LoadOptions(windows=windowing, labelled=False))
    assert len(dataset.train_x) >= 30 and note in str(dataset.notes)
    columns["a"][40] = ""
    options = LoadOptions(windows=dataset.windows, features=dataset.features, labelled=False)
    inputs = read_prediction_windows([table(file, **columns)], options, dataset.input_shape)
    assert len(inputs.x) >= 30 and np.isfinite(inputs.x).all()


def test_a_drift_is_a_feature_but_a_total_and_a_mark_of_faults_are_not(tmp_path):
    amounts = np.cumsum(100 + 20 * noise(0)).round()
    columns = {"a": 9e6 - amounts, "T-12": 80 + amounts / 1e5, "b": amounts, "Anomaly": (ROWS > 1100) * 1}
    chosen = choose_local_job(str(table(tmp_path / "log.csv", time=times(5), **columns)), task="anomalies")
    assert chosen.job["data"]["ignore"] == ["b", "Anomaly"] and not chosen.warnings


def test_the_columns_of_a_log_without_a_header_are_numbered(tmp_path):
    np.savetxt(file := tmp_path / "log.dat", np.c_[noise(0), ROWS * 0, noise(1)], fmt="%14.6e")
    options = LoadOptions(ignore=tuple(here(file, task="anomalies")["data"]["ignore"]), labelled=False)
    assert load_dataset("log", {"log": str(file)}, {}, options).features == ("column 1", "column 3")


@pytest.mark.parametrize(
    ("name", "content", "refusal"),
    [
        ("all/all1.json", '{"shapes": [{"label": "dent", "points": [[1, 1], [4, 4]]}]}', "LabelMe"),
        ("job.xml", '<annotations><image name="all1.png"><polygon label="dent"/></image></annotations>', "CVAT"),
        (
            "out.json",
            '[{"annotations": [{"result": [{"from_name": "l"}]}], "data": {"image": "/u/9f-all1.png"}}]',
            "Studio",
        ),
        ("all/all1.png.json", '{"objects": [{"classTitle": "dent"}]}', "unknown format"),
        ("all/marks.csv", "file,xmin,ymin,xmax,ymax\nall1.png,1,1,4,4\n", "unknown format"),
        ("all/all1.json", '{"shapes": [], "imagePath": "all1.png"}', None),
        ("all/all1.json", '{"exposure_ms": 4, "defects": []}', None),
    ],
)
def test_photos_with_labels_that_cannot_be_read_are_not_taken_as_normal(tmp_path, name, content, refusal):
    (photos(tmp_path, {"all": 30}) / name).write_text(content)
    if refusal is None:
        assert choose_local_job(str(tmp_path)).task == "anomalies"
        return
    with pytest.raises(ConfigError, match=f"{refusal}.*COCO"):
        choose_local_job(str(tmp_path))


def test_training_on_an_empty_recording_says_why_it_is_empty():
    failed = RecordingState(number=1, state="failed", reason="it is Sparkplug B")
    fleet = DataFleet().add("a", None, RecordedDataset(name="day", source="pump", kind="sensor", recordings=(failed,)))
    fleet.nodes["a"].profile.recordings = ("day",)
    with pytest.raises(ConfigError, match="nothing was recorded as day on a: it is Sparkplug B"):
        choose_job(fleet, "day")
