"""What a node records, what it refuses, and that the product's readers take the result."""

from __future__ import annotations

import errno
import io
import math
import re
import shutil
from itertools import chain, islice, repeat
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
from msgspec.structs import replace
from PIL import Image

from fog_agent.commands import check
from fog_agent.daemon.recording import manager
from fog_agent.daemon.recording.manager import BUILT_IN_DATASETS, MAX_FAILED_STARTS
from fog_agent.daemon.recording.recorder import DISK_RESERVE_BYTES
from fog_agent.sources.base import Photo, Reading
from fog_common.compat.formats import FormatError
from fog_common.wire.data.recordings import RecordingOrder, class_name_problem
from fog_common.wire.data.windows import Windowing
from fog_learning.data import loading
from fog_learning.data.base import Dataset, LoadOptions
from fog_learning.data.tables.reader.field_values import MISSING_MARKERS
from support.agent_core import COORDINATOR, desired_job, desired_state, new_core
from support.recording_node import START, RecordingNode, waves

WINDOWS = Windowing(10, 10, time="time", group="recording")


@pytest.fixture
def node(tmp_path: Path) -> RecordingNode:
    return RecordingNode(tmp_path)


def load(node: RecordingNode, name: str, **options) -> Dataset:
    return loading.load_dataset(name, node.datasets.paths, {}, LoadOptions(**options))


def all_windows(dataset: Dataset) -> np.ndarray:
    return np.concatenate([dataset.train_x, dataset.test_x])


def photos(grey: int = 0):
    content = io.BytesIO()
    Image.new("RGB", (8, 8), (grey, grey, grey)).save(content, "PNG")
    return repeat(Photo(START, content.getvalue() + bytes(400), ".png", (8, 8)))


def test_a_sensor_becomes_windows_with_its_values_and_names(node):
    node.record("day", waves())
    dataset = load(node, "day", windows=Windowing(10, 10, time="time"), labelled=False)
    assert dataset.features == ("linkquality", "state", "x", "y")
    assert all_windows(dataset)[:, 2].ravel() == pytest.approx(np.sin(np.arange(100)), abs=1e-6)
    (described,) = node.order("list", "day").datasets
    assert (described.quantities, described.other_quantities) == (("x", "y"), ("linkquality", "mode", "state"))
    assert [(state.state, state.count, state.left_s) for state in described.recordings] == [("complete", 400, 0)]
    assert node.events[-1].paths == {"day": str(node.folder / "recordings/day/data")}


def test_on_change_topics_words_and_odd_names_give_a_table_that_is_read(node):
    name = 'flow, "l/min"; in'
    readings = [Reading(START + second, {name: 1.5 + second / 1000}) for second in range(100)]
    readings[0] = Reading(START, {name: 1.5, "door": 1.0, "mode": "1,5 kW", "late": "starting", "a\nb": 1.0})
    readings[1] = Reading(START + 1, {name: 1.501, "late": 7.0})
    readings[20] = Reading(START + 20, {name: "error"})
    readings[30] = Reading(START + 30, {name: math.inf})
    readings[40] = Reading(1e15, {name: 0.0})
    readings[51] = Reading(START + 51, {name: 1.551, "door": 0.0})
    node.record("day", readings)
    dataset = load(node, "day", windows=WINDOWS, labelled=False)
    assert dataset.features == ("door", name, "late")
    windows = all_windows(dataset)
    assert windows[:, 0].ravel().tolist() == [1.0] * 50 + [0.0] * 40
    assert windows[1, 1, -1] == pytest.approx(1.519)


def test_classes_add_up_to_one_data_set_in_which_no_window_spans_two_recordings(node):
    for index, class_name in enumerate(("good", "bad", "good")):
        readings = (Reading(START + 55 * index + second, {"x": index, "y": second}) for second in range(55))
        node.record("washers", readings, class_name=class_name, duration_s=55)
    dataset = load(node, "washers", windows=WINDOWS, label="class")
    assert dataset.class_names == ("bad", "good")
    assert all(len(set(window[0])) == 1 for window in all_windows(dataset))
    assert sorted(zip(dataset.test_x[:, 0, 0], dataset.test_y, strict=True)) == [(0, 1), (1, 0), (2, 1)]
    assert dataset.test_x[:, 1].min() > dataset.train_x[:, 1].max()


def test_after_a_power_cut_it_goes_on_for_the_time_left_whatever_the_clock_says(node):
    node.start("day")
    node.run(waves(), seconds=40)
    assert node.states("day")[0].left_s == 60 and not node.datasets.paths
    with (node.folder / "recordings/day/1/table.csv").open("ab") as table:
        table.write(b"2027-01-15T08:0\0\0\0")
    restarted = RecordingNode(node.folder)
    restarted.run(waves(START + 20, size=5))
    sizes = np.hypot(*all_windows(load(restarted, "day", windows=WINDOWS, labelled=False))[:, 2:].transpose(1, 0, 2))
    assert sorted(np.round(sizes).tolist()) == [[1] * 10] * 4 + [[5] * 10] * 6


def test_a_clock_that_is_set_back_begins_a_new_series_that_keeps_the_held_values(node):
    first = [Reading(START, {"door": 1.0, "x": 0.0}), *(Reading(START + n, {"x": 0.0}) for n in range(1, 50))]
    node.record("day", [*first, *(Reading(START + n, {"x": 1.0}) for n in range(50))])
    windows = all_windows(load(node, "day", windows=WINDOWS, labelled=False))
    assert sorted(windows.mean(axis=2).tolist()) == [[1, 0]] * 5 + [[1, 1]] * 5


def test_an_outage_of_the_source_is_shown_and_leaves_a_gap(node):
    node.start("day")
    node.run(chain(islice(waves(), 30), [None] * 10), seconds=40)
    assert node.states("day")[0].reason == "it is silent; the source gave nothing usable for 10 s of 40 s"
    node = RecordingNode(node.folder)
    node.run(chain([None] * 30, waves(START + 70)))
    assert (node.states("day")[0].state, node.states("day")[0].count) == ("complete", 240)
    assert node.states("day")[0].reason == "the source gave nothing usable for 40 s of 1 min 40 s: it is silent"
    assert not node.datasets.blind


def test_a_recording_that_was_mostly_an_outage_is_announced_until_it_is_deleted(node):
    node.record("day", islice(waves(), 20))
    node.record("dark", (photo._replace(problem="it is all black") for photo in photos()), source="belt")
    assert node.events[-1].blind == ("dark", "day")
    assert node.states("dark")[0].reason.endswith("1 min 40 s of 1 min 40 s: it is all black")
    node.order("delete", "day")
    assert node.events[-1].blind == ("dark",)


def test_a_recording_that_is_stopped_while_empty_keeps_the_cause(node):
    node.start("day")
    node.run([], seconds=10)
    node.order("stop", "day")
    (state,) = node.states("day")
    assert state.state == "failed" and state.reason.endswith("; it is silent")


def test_a_recording_of_nothing_says_why_and_leaves_its_name_free(node):
    node.record("day", [])
    assert [(state.state, state.reason) for state in node.states("day")] == [("failed", "it is silent")]
    assert not node.datasets.paths
    node.record("day", waves(), source="fan")
    assert [(state.number, state.state) for state in node.states("day")] == [(1, "complete")]


def test_photos_go_into_class_folders_without_what_a_power_cut_has_left(node):
    node.record("parts", photos(0), source="belt", class_name="dark", duration_s=10)
    node.start("parts", "belt", class_name="hell-grün", duration_s=20)
    node.run(photos(255), seconds=10)
    for leftover in ("000011.png", ".000012.png.new"):
        (node.folder / "recordings/parts/2" / leftover).write_bytes(b"\x89PN")
    node.order("stop", "parts")
    dataset = load(node, "parts")
    assert dataset.class_names == ("dark", "hell-grün") and not dataset.notes
    assert np.bincount([*dataset.train_y, *dataset.test_y]).tolist() == [10, 10]
    assert (node.states("parts")[1].state, node.states("parts")[1].reason) == ("stopped", "stopped by ada")


def test_frames_are_spread_over_the_time_within_half_of_the_limit(tmp_path):
    node = RecordingNode(tmp_path, {"record": {"sources": ["belt"], "max_mb": 0.02}})
    node.start("ok", "belt", duration_s=400)
    node.run(photos(), seconds=200)
    assert 9 <= node.states("ok")[0].count <= 12
    node = RecordingNode(tmp_path, {"record": {"sources": ["belt"], "max_mb": 0.02}})
    node.run(photos())
    (state,) = node.states("ok")
    assert state.state == "complete" and 9000 < state.size_bytes <= 10_500
    assert len(all_windows(load(node, "ok", labelled=False))) == state.count


@pytest.mark.parametrize("source", ["pump", "drop"])
def test_the_limit_bounds_all_recordings_together_and_what_fitted_is_usable(tmp_path, source):
    node = RecordingNode(tmp_path, {"record": {"sources": [source], "max_mb": 0.02}})
    for name, duration_s in (("first", 20), ("second", 1000)):
        node.record(name, waves() if source == "pump" else photos(), source=source, duration_s=duration_s)
    assert 19_000 < sum(file.stat().st_size for file in tmp_path.glob("*/*/data/**/*.*")) <= 20_000
    (state,) = node.states("second")
    assert state.state == "stopped" and "policy.record.max_mb" in state.reason
    assert len(load(node, "second", labelled=False, windows=WINDOWS if source == "pump" else None).train_x)
    assert "policy.record.max_mb" in node.start("third", source)


def test_a_recording_says_at_its_start_that_the_limit_will_end_it_early(tmp_path):
    node = RecordingNode(tmp_path, {"record": {"sources": ["pump", "fan"], "max_mb": 40}})
    for source, days in (("pump", 1), ("fan", 7)):
        node.start(source, source, duration_s=days * 86_400)
        node.run(waves(), seconds=10)
    assert node.states("pump")[0].reason == ""
    assert re.match(
        r"it will end early, after about 2.\d days, .* MB; raise policy.record.max_mb", node.states("fan")[0].reason
    )


def test_a_recording_ends_before_the_disk_is_full(node, monkeypatch):
    node.start("day")
    free_bytes = iter([DISK_RESERVE_BYTES + 10_000, DISK_RESERVE_BYTES])
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=next(free_bytes)))
    node.run(waves())
    (state,) = node.states("day")
    assert (state.state, state.count) == ("stopped", 20) and "disk" in state.reason


def test_recording_is_off_until_the_policy_names_the_source_and_ends_when_it_no_longer_does(tmp_path):
    assert "add `record: {sources: [pump]}`" in RecordingNode(tmp_path, {"record": {}}).start("day")
    assert "accepts no jobs from ada" in RecordingNode(tmp_path, {"operators": ["bob"]}).start("day")
    node = RecordingNode(tmp_path)
    node.start("day")
    node.run(waves(), seconds=30)
    node = RecordingNode(tmp_path, {"record": {}})
    (state,) = node.states("day")
    assert (state.state, state.count, node.setups) == ("stopped", 120, []) and "no longer allows" in state.reason


@pytest.mark.parametrize(
    ("name", "keys", "reason"),
    [
        ("plant", {}, "has a data set plant already"),
        ("in-folder", {}, "has a data set in-folder already"),
        ("digits", {}, "has a data set digits already"),
        ("fan", {}, "name of another source"),
        ("day", {}, "only a data set with classes can grow"),
        ("day", {"class_name": "good"}, "only a data set with classes can grow"),
        ("washers", {}, "add --class"),
        ("washers", {"class_name": "Good"}, "spell it the same way"),
        ("washers", {"class_name": "good", "source": "fan"}, "recorded from sensor pump"),
        ("running", {"class_name": "bad"}, "still being recorded"),
    ],
)
def test_a_recording_never_changes_another_data_set(tmp_path, monkeypatch, name, keys, reason):
    (tmp_path / "shared/in-folder").mkdir(parents=True)
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path / "shared"))
    node = RecordingNode(tmp_path, datasets={"plant": "plant.csv"})
    node.record("day", waves(), duration_s=2)
    node.record("washers", waves(), class_name="good", duration_s=2)
    node.start("running", class_name="good")
    assert reason in node.start(name, **keys)
    assert len(node.setups) == 3


def test_the_reserved_names_are_those_of_the_readers():
    assert set(BUILT_IN_DATASETS) == set(loading._BUILT_IN_LOADERS)
    assert all(map(class_name_problem, MISSING_MARKERS))


@pytest.mark.parametrize("name", ["../up", "a/b", ".hidden", "a,b", "a\n", "=1+1", "7", "two words", "NaN", "x" * 33])
def test_a_class_must_suit_a_folder_and_a_cell(name):
    with pytest.raises(ValueError, match="cannot be a class"):
        RecordingOrder("t1", "start", "day", "pump", name, 1.0)


def test_a_repeated_order_is_carried_out_once_even_after_a_restart(node):
    assert node.start("washers", class_name="good", token="same") == node.start("washers", class_name="good") == ""
    node.run(waves())
    restarted = RecordingNode(node.folder)
    assert not restarted.start("washers", class_name="good", token="same")
    assert len(node.setups) == len(restarted.states("washers")) == 1
    assert not any(restarted.order("delete", "washers", token="again", number=1).refusal for _ in range(2))


def test_a_data_set_stays_as_it_is_while_a_job_reads_it(node):
    node.record("washers", waves(), class_name="good")
    node.manager.readers = {"washers": "training"}
    node.record("washers", waves(), class_name="bad")
    waiting = node.states("washers")[1]
    assert waiting.state == "waiting" and "job training" in waiting.reason
    assert [file.name for file in Path(node.datasets.paths["washers"]).iterdir()] == ["1.csv"]
    assert "job training reads washers" in node.order("delete", "washers").refusal
    node.manager.readers = {}
    node.manager.check()
    assert node.events[-1].numbers == {"washers": (1, 2)}


def test_only_its_user_or_an_admin_stops_or_deletes_a_recording(node):
    node.record("parts", photos(), source="belt", class_name="good", duration_s=5)
    node.record("parts", photos(), source="belt", class_name="wrong", duration_s=5)
    node.start("parts", "belt", class_name="bad")
    assert all("belongs to ada" in node.order(action, "parts", user="bob").refusal for action in ("stop", "delete"))
    assert "no recording 9" in node.order("delete", "parts", number=9).refusal
    assert not node.order("delete", "parts", number=2).refusal
    assert load(node, "parts").class_names == ("good",)
    assert not node.order("delete", "parts", user="bob", is_admin=True).refusal
    assert not list((node.folder / "recordings").iterdir()) and not node.events[-1].names


def test_counts_of_classes_are_withheld_if_the_policy_says_so(tmp_path):
    node = RecordingNode(tmp_path, {"withhold": ["class_counts"]})
    node.record("washers", waves(), class_name="good")
    node.record("day", waves())
    assert (node.states("washers")[0].count, node.states("washers")[0].size_bytes) == (None, None)
    assert node.states("day")[0].count == 400


def test_a_recorder_that_keeps_failing_ends_its_recording(node):
    node.exit_code = 1
    node.start("day")
    for _ in range(MAX_FAILED_STARTS):
        node.manager.check()
    assert len(node.setups) == MAX_FAILED_STARTS and "keeps failing" in node.states("day")[0].reason


def test_a_newer_format_is_left_alone_and_a_damaged_file_keeps_its_data_and_name(node):
    node.record("day", waves())
    file = node.folder / "recordings/day/1.json"
    file.write_text('{"format": 3}')
    with pytest.raises(FormatError, match="format version 3"):
        RecordingNode(node.folder)
    file.write_text('{"format": 1, "na')
    restarted = RecordingNode(node.folder)
    assert not restarted.datasets.paths and "has a data set day already" in restarted.start("day")
    assert (node.folder / "recordings/day/data/1.csv").exists()


def test_a_recording_outlasts_a_moment_without_file_descriptors(node, monkeypatch):
    node.record("day", waves())
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
        assert not node.datasets.names
    assert list(node.datasets.paths) == ["day"]


def test_a_job_also_holds_the_data_sets_that_it_reads_beside_its_own():
    core, job = new_core(), desired_job("views")
    data = {"name": "day", "public": {"name": "week"}, "views": {"side": {"data": "month"}}}
    core.on_message(desired_state(1, replace(job, spec=job.spec | {"data": data})), COORDINATOR, 2.0)
    assert core.dataset_readers == dict.fromkeys(("day", "week", "month"), "views")


def test_check_takes_the_recording_of_a_sensor_without_classes_for_what_it_is(node, monkeypatch):
    monkeypatch.delenv("FOGLEARN_DATA", raising=False)
    node.record("day", waves())
    problems = []
    (contents,) = check._check_datasets(node.config, problems)
    assert contents.text.startswith("day: readings of pump; `fogctl data recordings day`") and not problems


def test_the_cpu_time_of_a_recorder_and_its_decoder_is_counted_once(node, monkeypatch):
    counted = []
    monkeypatch.setattr(manager, "add_child_cpu_time", counted.append)
    monkeypatch.setattr(manager, "child_pids", lambda recorder: [-2])
    node.start("day", "belt")
    for cpu_s_by_pid in ({-1: 1.0, -2: 2.0}, {-1: 1.5, -2: 4.0}, {-1: 2.0, -2: 0.0}):
        monkeypatch.setattr(manager, "cpu_seconds", cpu_s_by_pid.get)
        node.manager.measure()
    assert (counted, node.manager.pids) == ([3.0, 2.5, 0.5], (-1, -2))
    node.order("stop", "day")
    node.manager.measure()
    assert node.manager.pids == ()
