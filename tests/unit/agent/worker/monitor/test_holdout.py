"""Which captured rows are held out for the gate, and how many independent examples they are."""

import contextlib
import sqlite3
import time
from collections import Counter
from itertools import count
from types import SimpleNamespace

import numpy as np
import pytest
from bench.loop.copies import Traffic, capture, copies_of, in_turns, leak_share, scenes_of, wandering, windows_of
from msgspec.structs import replace

from fog_agent.shared.capture_config import CapturePolicy
from fog_agent.shared.capture_store import CaptureStore
from fog_agent.shared.captured_rows import CapturedRow, Feedback
from fog_agent.worker.monitor.label_comparison import LabelComparison
from fog_common.wire.serving.monitoring import LabelCounts
from fog_learning.serving.inference.arrays import array_tensor, tensor_array
from support.serving import SIGNATURE

KEYS = count()


@pytest.fixture
def rng():
    return np.random.default_rng(0)


@pytest.fixture
def store(tmp_path):
    return CaptureStore(tmp_path, "m")


def add(store, inputs, use="random", label="a", signature=SIGNATURE):
    rows = [
        (
            CapturedRow(f"k{next(KEYS)}", time.time(), "", None, None, 1, "a", 0.9, use, label),
            (array_tensor(SIGNATURE.inputs[0], np.array([values], np.float32)),),
        )
        for values in inputs
    ]
    store.add(rows, signature, CapturePolicy())
    return [row.key for row, _ in rows]


def inputs_of(store, selection):
    return {inputs[0].data for inputs in store.inputs(row.key for row in store.rows(selection)).values()}


def indices(store, selection):
    return [int(row.key) for row in store.rows(selection)]


def as_an_earlier_release_wrote_it(store):
    with contextlib.closing(sqlite3.connect(store.file)) as database:
        database.executescript(
            "DROP TRIGGER holdout_erase; DROP TRIGGER holdout_label; DROP TABLE holdout; DROP TABLE holdout_revision"
        )
    return CaptureStore(store.state_dir, store.model)


def version(answer, asked):
    def run(feed):
        asked.append(feed)
        return [np.eye(3, dtype=np.float32)[["abc".index(answer)]]]

    return SimpleNamespace(signature=SIGNATURE, make_feed=lambda inputs: tensor_array(inputs[0]), run=run)


@pytest.mark.parametrize("copies", [1, 5, 20])
def test_copies_count_once_and_lie_on_one_side(tmp_path, rng, copies):
    traffic = copies_of(rng, 100, copies)
    store = capture(tmp_path, traffic.inputs, 500)
    held_out = inputs_of(store, "held_out")
    comparison = LabelComparison(1, store, 1e6)
    comparison.advance(version("a", []), version("b", []))
    assert 10 < len(held_out) == store.state(1).held_out == comparison.counts.rows < 30
    assert store.state(1).judged == 100 == len(held_out) + len(inputs_of(store, "training"))


def test_only_a_node_with_requests_pauses_between_its_comparisons(tmp_path, rng, monkeypatch):
    store = capture(tmp_path, copies_of(rng, 100, 1).inputs, 100)
    asked = []
    clock = SimpleNamespace(monotonic=lambda: 0.3 * len(asked))  # each prediction takes 0.3 s
    monkeypatch.setattr("fog_agent.worker.monitor.label_comparison.time", clock)
    comparison = LabelComparison(1, store, 0.2)
    row_counts = []
    for is_idle in (False, False, True, True):
        comparison.advance(version("a", asked), version("b", asked), is_idle)
        row_counts.append(comparison.counts.rows)
    assert row_counts == [1, 1, 3, 5]


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_unsure_copies_of_a_held_out_input_do_not_train(store, rng, is_upgraded):
    inputs = rng.normal(size=(100, 4))
    for use in ("unsure", "random", "unsure"):
        add(store, inputs, use)
    store = as_an_earlier_release_wrote_it(store) if is_upgraded else store
    assert 10 < len(inputs_of(store, "held_out")) == store.state(1).held_out
    assert not inputs_of(store, "held_out") & inputs_of(store, "training")
    assert len(store.rows()) == store.state(1).labelled == 300


def test_an_input_that_may_have_trained_is_never_held_out(store, rng):
    inputs = rng.normal(size=(100, 4))
    add(store, inputs, "unsure")
    assert len(store.rows("training")) == 100
    add(store, inputs)
    assert store.state(1).held_out == 0


def test_most_copies_decide_the_label_and_the_first_label_breaks_a_tie(store, rng):
    inputs = rng.normal(size=(50, 4))
    older, newer, newest = (add(store, inputs, label=None) for _ in range(3))
    for keys, label, agreed in ((newer, "a", "a"), (older, "b", "a"), (newest, "b", "b")):
        store.add_labels([Feedback(key, label) for key in keys])
        assert set(store.held_out_labels().values()) == {agreed} and set(store.held_out_labels()) < set(newer)
        assert (store.state(1).judged, store.state(1).accuracy) == (50, agreed == "a")


@pytest.mark.parametrize("copies", [5, 20])
@pytest.mark.parametrize("shape", [(4,), (100,), (1, 20, 20)])
def test_near_copies_that_are_scattered_count_once_and_lie_on_one_side(tmp_path, rng, shape, copies):
    scenes = rng.permutation(np.repeat(np.arange(50), copies))
    inputs = rng.normal(size=(50, *shape))
    if len(shape) == 3:
        inputs[..., :8] = 0  # an empty margin
    store = capture(tmp_path, inputs[scenes] + rng.normal(0, 0.01, (len(scenes), *shape)), 250)
    votes = Counter(scenes[[int(key) for key in store.held_out_labels()]])
    assert set(votes.values()) == {1} and not votes.keys() & set(scenes[indices(store, "training")])
    assert len(store.rows("training")) > len(scenes) / 2


def test_a_near_copy_is_found_long_after_its_original_and_after_a_restart(store, rng):
    inputs = rng.normal(size=(800, 8))
    add(store, inputs)
    examples = store.state(1).held_out
    restarted = CaptureStore(store.state_dir, store.model)
    add(restarted, inputs[:100] + rng.normal(0, 0.01, (100, 8)))
    assert restarted.state(1).held_out == examples


def test_an_erased_input_leaves_no_digest_and_its_stretch_stays_one_example(tmp_path, rng):
    store = capture(tmp_path, scenes_of(rng, [5] * 40, 0.05).inputs)
    examples = store.state(1).held_out
    with contextlib.closing(sqlite3.connect(store.file)) as database:
        named = dict(database.execute("SELECT key, digest FROM rows JOIN holdout USING (seq) WHERE anchor = digest"))
        assert store.erase(list(named)) == len(named) > 0
        content = "".join(database.iterdump())
    assert not any(str(digest) in content for digest in named.values())
    assert store.state(1).held_out == examples > 0


INDEPENDENT = {
    "one column": lambda rng: rng.normal(size=(600, 1)),
    "a serial number": lambda rng: np.arange(600)[:, None] + 0.5,
    "two columns that drift": lambda rng: rng.normal(size=(600, 2)) + np.repeat([0, 4], 300)[:, None],
    "three kinds of parts": lambda rng: rng.normal(size=(3, 32))[rng.integers(3, size=600)] + rng.random((600, 32)) / 9,
    "windows": lambda rng: rng.normal(size=(600, 3, 40)),
    "pictures": lambda rng: rng.integers(256, size=(600, 3, 12, 12)),
    "wild and missing values": lambda rng: (
        rng.choice([1, 1e37, np.nan], (600, 8), p=[0.98, 0.01, 0.01]) * rng.random((600, 8))
    ),
}


@pytest.mark.parametrize("kind", INDEPENDENT)
def test_a_fifth_of_independent_inputs_is_held_out_and_each_counts(tmp_path, rng, kind):
    store = capture(tmp_path, INDEPENDENT[kind](rng), 200)
    assert 95 < store.state(1).held_out < 145 and len(store.rows("training")) > 440


STREAMS = {
    "short scenes": lambda rng: scenes_of(rng, [3] * 200, 0.1),
    "few columns": lambda rng: scenes_of(rng, [15] * 60, 0.03, values=6),
    "parked parts": lambda rng: scenes_of(rng, ([1] * 30 + [250]) * 3, 0.05),
    "idle at first": lambda rng: scenes_of(rng, [600] + [4] * 75, 0.05),
    "long scenes": lambda rng: scenes_of(rng, [250] * 4 + [4] * 50, 0.2),
    "cameras in turns": lambda rng: in_turns(*(scenes_of(rng, [10] * 30, 0.1) for _ in range(3))),
}


@pytest.mark.parametrize("kind", STREAMS)
def test_a_scene_lies_on_one_side_and_counts_once(tmp_path, rng, kind):
    traffic = STREAMS[kind](rng)
    store = capture(tmp_path, traffic.inputs)
    votes = Counter(traffic.scenes[[int(key) for key in store.held_out_labels()]])
    assert set(votes.values()) == {1} and len(votes) > len(set(traffic.scenes)) / 12
    assert not votes.keys() & set(traffic.scenes[indices(store, "training")])


@pytest.mark.parametrize("stride", [32, 8])
@pytest.mark.parametrize("is_upgraded", [False, True])
def test_no_reading_of_a_held_out_window_trains(tmp_path, rng, stride, is_upgraded):
    store = capture(tmp_path, windows_of(rng, 500, stride).inputs, 70)
    store = as_an_earlier_release_wrote_it(store) if is_upgraded else store
    held_out, training = (np.array(indices(store, side)) * stride for side in ("held_out", "training"))
    assert np.abs(held_out[:, None] - training).min() >= 64 and len(training) > 200
    # Of an older store's stretches, only those count that have a row which was held out before.
    stretches = 500 * stride / 640
    assert stretches * (0.4 if is_upgraded else 0.9) < store.state(1).held_out < stretches + 2


def test_a_signal_that_never_jumps_is_held_out_in_stretches(tmp_path, rng):
    traffic = wandering(rng, 1000, 10, 20)
    store = capture(tmp_path, traffic.inputs)
    assert leak_share(traffic, indices(store, "held_out"), indices(store, "training")) == 0
    assert 15 < store.state(1).held_out < 45


def test_a_single_reading_that_wanders_is_held_out_in_stretches(tmp_path, rng):
    traffic = wandering(rng, 1000, 10, 1)
    store = capture(tmp_path, traffic.inputs, 250)
    assert leak_share(traffic, indices(store, "held_out"), indices(store, "training")) < 0.1
    assert 10 < store.state(1).held_out < 50


def test_a_picture_that_never_changes_is_one_example(tmp_path, rng):
    traffic = Traffic(rng.uniform(0, 255, (3, 8, 8)) + rng.normal(size=(300, 3, 8, 8)), np.zeros(300))
    store = capture(tmp_path, traffic.inputs)
    assert store.state(1).judged == 1 and not (store.rows("held_out") and store.rows("training"))


def test_a_scene_that_returns_keeps_its_side(tmp_path, rng):
    traffic = scenes_of(rng, [5] * 60, 0.02)
    store = capture(tmp_path, np.concatenate([traffic.inputs, traffic.inputs + rng.normal(0, 0.02, (300, 32))]))
    held_out, training = ({row % 300 // 5 for row in indices(store, side)} for side in ("held_out", "training"))
    assert len(held_out) == store.state(1).held_out > 0 and not held_out & training


def test_people_are_only_asked_for_labels_that_train_or_count(store, rng):
    add(store, np.repeat(windows_of(rng, 60, 32).inputs, 2, 0), label=None)
    while rows := store.rows("unlabelled", 1):
        store.add_labels([Feedback(rows[0].key, "a")])
    state = store.state(1)
    assert state.labelled == state.held_out + len(inputs_of(store, "training")) and state.held_out >= 2
    assert "unused" in {row.use for row in store.rows()}


def test_the_comparison_follows_the_labels_and_asks_about_each_example_once(store, rng):
    asked = []
    comparison = LabelComparison(1, store, 1e9)
    inputs = rng.normal(size=(100, 4))
    for some_inputs in (inputs[:50], inputs[:50], inputs, []):
        add(store, some_inputs)
        comparison.advance(version("a", asked), version("b", []))
        assert comparison.counts == LabelCounts(rows=len(asked), only_old=store.state(1).held_out)
    key, other_key, *_ = store.held_out_labels()
    store.erase([row.key for row in store.rows() if row.key not in (key, other_key)])
    store.add_labels([Feedback(key, "b", replace=True)])
    comparison.advance(version("a", asked), version("b", []))
    assert comparison.counts == LabelCounts(rows=2, only_old=1, only_new=1)


def test_rows_for_other_inputs_do_not_count(store, rng):
    add(store, rng.normal(size=(100, 4)))
    add(store, rng.normal(size=(50, 5)), signature=replace(SIGNATURE, features=tuple("vwxyz")))
    assert 0 < store.state(1).held_out == len(store.held_out_labels()) == len(store.rows("held_out")) < 20
