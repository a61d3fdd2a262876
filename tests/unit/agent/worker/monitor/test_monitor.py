"""Drift, capture and labels on one node."""

import contextlib
import json
import re
import sqlite3
import threading
import time
from collections import Counter
from random import Random
from types import SimpleNamespace

import numpy as np
import pytest
from msgspec.structs import replace

from fog_agent import app
from fog_agent.daemon.node.capture_expiry import expire_in_child
from fog_agent.shared.capture_config import CapturePolicy, store_file
from fog_agent.shared.capture_store import expire_stores
from fog_agent.shared.captured_rows import Feedback
from fog_agent.worker.monitor.training_snapshot import training_snapshot_path
from fog_agent.worker.request_errors import HttpError
from fog_common.wire.data.baselines import Baselines
from fog_common.wire.serving.deployment import Deployment, Release
from fog_common.wire.serving.monitoring import DriftAcceptance, DriftState, LabelCounts
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.messages import InferTensor
from fog_learning.serving.inference.request_sample import RequestSample
from fog_learning.serving.inference.scores import softmax
from fog_learning.training.captured import CAPTURED_DATASET_NAME
from fog_learning.training.learner import Context
from support.loops import MonitoredNode
from support.serving import SIGNATURE, standin_version

ROWS = np.random.default_rng(0).normal(size=(2000, 4)).astype(np.float32)


@pytest.fixture
def node(tmp_path):
    return MonitoredNode(tmp_path)


def results(node, *given, sender=""):
    return [each.result for each in node.store.add_labels(given, sender)]


def label_all(node):
    node.store.add_labels([Feedback(row.key, row.answer) for row in node.store.rows()])


def days_later(monkeypatch, days):
    monkeypatch.setattr(
        "fog_agent.shared.capture_store.time", SimpleNamespace(time=lambda: time.time() + days * 86_400)
    )


def test_nothing_is_kept_without_consent(tmp_path):
    (node := MonitoredNode(tmp_path, models=("other",))).answer(ROWS, "a")
    with pytest.raises(HttpError, match=r"policy\.capture\.models"):
        node.monitor.submit_feedback(b"{}")
    assert not (tmp_path / "captured").exists() and node.state().capture is None and node.state().drift.windows == 4


def test_half_of_the_captured_rows_are_the_least_confident_and_excluded_from_accuracy(tmp_path, monkeypatch):
    # In some draws, two of the rows happen to look like neighbours in a stream, and then count once.
    monkeypatch.setattr("fog_agent.worker.monitor.sampling.Random", lambda: Random(0))
    (node := MonitoredNode(tmp_path, rows_per_minute=200)).answer(ROWS, "a")
    rows = node.store.rows()
    unsure = [row.confidence for row in rows if row.use == "unsure"]
    assert (len(rows), len(unsure)) == (200, 100) and max(unsure) <= np.sort(softmax(ROWS[:, :3]).max(1))[199]
    stored = node.store.inputs(row.key for row in rows)
    assert all(
        stored[row.key][0].data == ROWS[row.row].tobytes() and row.answer == "abc"[ROWS[row.row, :3].argmax()]
        for row in rows
    )
    node.store.add_labels([Feedback(row.key, "a" if row.use == "unsure" else row.answer) for row in rows])
    assert (node.state().capture.judged, node.state().capture.accuracy) == (100, 1.0)
    node.version = 2
    assert node.state().capture.accuracy is None


def test_each_kind_of_feedback_gets_its_status(node, monkeypatch):
    threading.Thread(
        target=lambda: [task() for task in iter(node.monitor._work_queue.get, None)], daemon=True
    ).start()  # no tick races with `answer`

    def sent(**body):
        status, reply = node.monitor.submit_feedback(json.dumps({"id": 7, "label": "a"} | body).encode()).result(60)
        return status, json.loads(reply)["result"]

    with contextlib.closing(node.monitor):
        assert sent() == (404, "unknown_id")
        node.answer(ROWS[:1], "7", tick=False)
        assert [sent(label="z"), sent(), sent(), sent(label="b")] == [
            (422, "unknown_class"),
            (200, "accepted"),
            (200, "repeated"),
            (409, "conflict"),
        ]
        assert sent(label=" B", replace=True) == (200, "accepted") and node.store.rows()[0].label == "b"
        days_later(monkeypatch, 31)
        assert sent(label="b") == (200, "repeated")
        node.store.erase([node.store.rows()[0].key])
        assert sent() == (410, "expired") and ROWS[0].tobytes() not in node.store.file.read_bytes()


@pytest.mark.parametrize(
    "body",
    [b"", b"\xff", b'{"id": "a"}', b'{"id": "a", "label": "a", "row": -1}', b"[" * 9999, b" " * 300_000],
    ids=len,
)
def test_malformed_feedback_is_refused(node, body):
    with pytest.raises(HttpError, match=r"expected JSON|send fewer"):
        node.monitor.submit_feedback(body)


def test_labels_get_a_reply_after_an_unexpected_error(node, monkeypatch):
    monkeypatch.setattr(node.store, "add_labels", lambda *_: 1 / 0)
    future = node.monitor.submit_feedback(b'{"id": "a", "label": "a"}')
    node.monitor.close()
    node.monitor._run()
    status, reply = future.result(0)
    assert status == 503 and b"internal error" in reply


def test_a_label_reaches_no_other_row_with_the_same_id(tmp_path):
    node = MonitoredNode(tmp_path, rows_per_minute=4)
    node.answer(ROWS[:1], "1", "cam-1")
    node.answer(ROWS[1:2], "1", "cam-2")
    node.answer(ROWS[2:4], "x" * 100)
    node.answer(ROWS[4:5], "1", "cam-2")  # beyond the rate
    assert results(node, Feedback("1", "a"), Feedback("1", "b", device="cam-1"), sender="cam-2") == [
        "unknown_id",
        "accepted",
    ]
    assert results(node, Feedback("x" * 100, "a"), Feedback("x" * 100, "c", row=1)) == ["unknown_id", "accepted"]
    assert [row.label for row in node.store.rows()] == ["c", None, None, "b"]


def test_the_id_of_an_event_labels_its_row_of_a_shared_request(node):
    node.answer(ROWS[:3], "5f3a9c1e07b4-812")
    assert results(node, Feedback("5f3a9c1e07b4-812~1", "b")) == ["accepted"]
    assert {row.row: row.label for row in node.store.rows()} == {0: None, 1: "b", 2: None}


def test_the_newer_of_two_requests_with_the_same_id_keeps_the_id(node):
    node.answer([[1, 0, 0, 0]], "1", tick=False)
    node.answer([[0, 1, 0, 0]], "1")
    assert {row.answer: row.id for row in node.store.rows()} == {"a": None, "b": "1"}


def test_the_rows_of_one_second_are_stored_in_their_order(node):
    for id in "abcdefgh":
        node.answer(ROWS[:1], id, tick=id == "h")
    assert "".join(row.id for row in node.store.rows()) == "hgfedcba"


def test_the_request_sample_is_bounded_and_uniform_over_a_burst():
    places = Counter()
    for second in range(4000):
        sample = RequestSample(4, 16 * second)
        for at in range(16):
            sample.offer(1, "", str(at), (), ())
        places.update(each.id for each in sample.requests(1))
    assert places.total() == 16_000 and all(900 < count < 1100 for count in places.values())
    sample = RequestSample(100)
    for _ in range(10):
        sample.offer(1, "", "", (InferTensor("x", "UINT8", (3 << 20,), bytes(3 << 20)),), ())
    assert len(sample.requests(1)) == 2


def test_a_full_store_keeps_its_labels_and_takes_new_rows(tmp_path):
    (node := MonitoredNode(tmp_path, max_mb=1)).answer(ROWS[:100], "first")
    label_all(node)
    for at in range(4):
        node.answer(ROWS, str(at))
    assert 900_000 < node.state().capture.size_bytes <= 1_000_000 and node.state().capture.labelled == 100
    assert node.store.file.stat().st_size < 1_100_000 and node.store.file.stat().st_mode & 0o077 == 0
    label_all(node)
    node.answer(ROWS[:200], "new")
    assert sum(row.label is None for row in node.store.rows()) == 200


def test_a_full_disk_or_a_damaged_file_stops_only_the_capture(node, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=0))
        node.answer(ROWS[:500], "a")
        assert "make room" in node.state().capture.problem
    node.answer(ROWS[:1], "b")
    assert (node.state().capture.rows, node.state().capture.problem) == (1, "")
    node.store.file.write_bytes(b"x" * 5000)
    node.answer(ROWS[:500], "c")
    assert "set aside" in node.state().capture.problem and node.state().drift.windows == 2
    node.answer(ROWS[:1], "d")
    assert (node.state().capture.rows, node.state().capture.problem) == (1, "")


def test_the_store_of_a_later_release_is_left_alone(node):
    node.answer(ROWS[:1])
    with contextlib.closing(sqlite3.connect(node.store.file)) as database:
        database.execute("PRAGMA user_version = 2")
    before = node.store.file.read_bytes()
    node.answer(ROWS[:1])
    assert "format version 2" in node.state().capture.problem and node.store.file.read_bytes() == before


def test_the_drift_reference_survives_a_restart_and_a_rollback(tmp_path):
    MonitoredNode(tmp_path, models=()).answer(ROWS)
    node = MonitoredNode(tmp_path, models=())
    for node.version, state in ((1, "drifting"), (2, "learning"), (1, "drifting")):
        node.answer(ROWS + np.array([0, 0, 0, 1]))
        assert node.state().drift.state == state
    assert node.state().drift.feature == "input[3]"


@pytest.mark.parametrize("has_sources", [True, False])
def test_a_baseline_of_readings_measures_drift_only_if_it_has_no_source(tmp_path, has_sources):
    node = MonitoredNode(tmp_path, models=())
    node.monitor._has_sources = has_sources
    node.sessions[1] = SimpleNamespace(signature=replace(SIGNATURE, baselines=Baselines()))
    node.answer(ROWS)
    assert (node.state().drift is None) == (not (tmp_path / "jobs/s/drift.json").exists()) == has_sources


def test_an_acceptance_is_carried_out_once_and_only_by_a_loaded_version(tmp_path):
    def node_told(acceptance, version=1):
        node = MonitoredNode(tmp_path, models=())  # a worker that has just started
        node.version = version
        node.deployment = Deployment(
            "m", Release(1, standin_version(b"").exports["float32"]), drift_acceptance=acceptance
        )
        node.monitor.tick()
        return node

    (node := MonitoredNode(tmp_path, models=())).answer(np.vstack([ROWS, ROWS, ROWS + 2]))
    assert node_told(DriftAcceptance(7), version=0).state().drift.accepted == 0
    assert node.state().drift.state == "drifting" and abs(node.state().drift.since - time.time()) < 3600
    (node := node_told(DriftAcceptance(7))).answer(ROWS + 2)
    assert (node.state().drift.state, node.state().drift.accepted) == ("learning", 7)
    node.answer(ROWS + 9)
    assert node_told(DriftAcceptance(7)).state().drift.state == "drifting"
    assert node_told(DriftAcceptance(8, forget=True)).state().drift == DriftState(accepted=8)


def test_the_stored_arrays_of_a_drift_reference_keep_their_names_and_damage_is_survived(tmp_path):
    MonitoredNode(tmp_path, models=()).answer(ROWS)
    stored = json.loads((file := tmp_path / "jobs/s/drift.json").read_text())
    assert stored["format"] == 2 and " ".join(stored["records"]["1"]["ranges"]) == (
        "recent recent_rows centre sides normal accepted_width totals excursion excursion_totals peak_score "
        "alarm_ages rejected rejected_ages accepting_windows"
    )
    stored["records"]["1"]["ranges"]["normal"] = "AAAA"
    file.write_text(json.dumps(stored))
    (node := MonitoredNode(tmp_path, models=())).answer(ROWS[:500])
    assert node.state().drift.windows == 1


def test_a_large_drift_reference_is_saved_seldom_but_at_once_for_an_alarm(tmp_path, monkeypatch):
    monkeypatch.setattr("fog_agent.worker.monitor.drift_references.MAX_BYTES_PER_WINDOW", 1)
    node = MonitoredNode(tmp_path, models=())
    for rows, saved_windows in ((ROWS, 4), (ROWS, 4), (ROWS + 9, 12)):
        node.answer(rows)
        assert MonitoredNode(tmp_path, models=()).state().drift.windows == saved_windows


def test_a_burst_of_requests_counts_as_one_row(tmp_path):
    node = MonitoredNode(tmp_path, models=(), every_s=1.0)
    for row in ROWS:
        node.answer([row], tick=False)
    assert node.state().drift.windows == 0


def test_the_training_snapshot_is_stable_and_excludes_held_out_rows(node, monkeypatch):
    node.answer(ROWS[:500], "a")
    label_all(node)
    context = Context(datasets={CAPTURED_DATASET_NAME: str(file := training_snapshot_path(node.setup, "m"))})
    (x, y), held = context.captured(), [row.row for row in node.store.rows("held_out")]
    assert (
        70 < len(held) < 130
        and np.array_equal(x, np.delete(ROWS[:500], held, 0))
        and np.array_equal(y, x[:, :3].argmax(1))
    )
    node.answer(ROWS[500:600], "b")
    label_all(node)
    assert training_snapshot_path(node.setup, "m") == file and np.array_equal(context.captured()[0], x)
    assert node.store.erase(["b"]) == 100 and not file.exists()
    training_snapshot_path(replace(node.setup, capture=CapturePolicy()), "m")
    assert context.captured() == ()


def test_labelled_rows_outlive_the_others_and_still_train_and_test(node, monkeypatch):
    node.answer(ROWS[:200], "a")
    label_all(node)
    node.answer(ROWS[200:300], "b")
    held_out = node.store.held_out_labels()
    days_later(monkeypatch, 3650)
    expire_stores(node.store.state_dir)
    assert {row.id for row in node.store.rows()} == {"a"} and ROWS[200].tobytes() not in node.store.file.read_bytes()
    assert held_out and node.store.held_out_labels() == held_out
    with contextlib.closing(sqlite3.connect(node.store.file)) as database, database:
        database.execute("UPDATE rows SET at = 0")
    _, labels = Context(datasets={CAPTURED_DATASET_NAME: str(training_snapshot_path(node.setup, "m"))}).captured()
    assert len(labels) == len(node.store.rows("training")) > 100


def test_the_daemons_child_erases_old_rows_although_another_store_is_damaged(tmp_path, caplog):
    (node := MonitoredNode(tmp_path)).answer(ROWS[:10])
    with contextlib.closing(sqlite3.connect(node.store.file)) as database, database:
        database.execute("UPDATE rows SET at = at - 31 * 86400")
    assert ROWS[0].tobytes() in node.store.file.read_bytes()
    damaged = store_file(tmp_path, "a")
    damaged.parent.mkdir(exist_ok=True)
    damaged.write_bytes(b"no database" * 100)
    expire_in_child(tmp_path)
    assert ROWS[0].tobytes() not in node.store.file.read_bytes()
    (warning,) = caplog.messages
    assert "the captured rows of a were in a damaged file" in warning


@pytest.mark.parametrize("withhold", [(), ("rating", "drift")])
def test_both_versions_answer_the_held_out_rows_unless_that_is_withheld(tmp_path, withhold):
    (node := MonitoredNode(tmp_path, withhold)).answer(ROWS[:100])
    label_all(node)
    for version, run in {1: lambda x: [np.array([[1, 0, 0]], np.float32)], 2: lambda x: [x[:, :3]]}.items():
        node.sessions[version] = SimpleNamespace(
            signature=SIGNATURE, make_feed=lambda inputs: tensor_array(inputs[0]), run=run
        )
    node.deployment = Deployment(
        "m", *(Release(version, standin_version(b"").exports["float32"]) for version in (1, 2)), compare_on_labels=True
    )
    while (state := node.state()).label_counts.pending:
        pass
    labels = [] if withhold else [row.label for row in node.store.rows("held_out")]
    assert state.label_counts == LabelCounts(len(labels), labels.count("a"), 0, len(labels) - labels.count("a"))
    assert (state.drift is None) == (state.capture.accuracy is None) == bool(withhold)


def test_the_capture_command_lists_labels_and_erases_rows(tmp_path, capsys):
    node = MonitoredNode(tmp_path, signature=replace(SIGNATURE, classes=("None", "größer", "3")))
    for id in ("007", "7", "\x1b[2J"):
        node.answer(ROWS[:1], id)
    (tmp_path / "agent.yaml").write_text(f"node: pi\nstate_dir: {tmp_path}")

    def typed(*words, table=""):
        (file := tmp_path / "labels.csv").write_text(table, "cp1252")
        code = app.main(
            ["capture", "m", *words, *["--labels", str(file)] * bool(table), "--config", str(tmp_path / "agent.yaml")]
        )
        return f"{code} {''.join(capsys.readouterr())}"

    assert typed(table="ID;Label\n007;None\n7;größer\n8;3.0\n9;\n").endswith("2 accepted, 1 unknown id\n")
    assert re.match(r"2 .*line 2: .*'größer' already", typed(table="id,label\n7,3\n"))
    assert typed("--replace", table="id,row,label\n7,0e0,3e0\n") == "0 1 accepted\n"
    assert "expected one column `id`" in typed(table="name,label\n7,3\n")
    assert (
        [row.label for row in node.store.rows()] == [None, "3", "None"] and "007" in typed() and "\x1b" not in typed()
    )
    assert (
        typed("--erase", "007").startswith("0 erased 1")
        and typed("--erase-all").startswith("0")
        and "there is none" in typed()
    )
