"""Rows of slots that all see the same examples, and the batches that they share."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from fog_common.errors import OpError
from fog_common.wire.data.inputs import Inputs
from fog_learning.data import DataError, Dataset
from fog_learning.data.loading import load_dataset
from fog_learning.data.splits.views import apply_view
from fog_learning.job.sections import Data, Evaluation, JobFile, job_spec
from fog_learning.job.views import View
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from support.backends import JOB, backend_for, initial_weights_of

DIGITS = load_dataset("digits", {}, {})
TURNED = Data(views={"as-it-is": "none", "turned": "horizontal_flip", "cropped": "random_crop"})
WINDOWS = (
    np.random.RandomState(0).normal(range(0, 90, 10), range(1, 10), (60, 128, 9)).transpose(0, 2, 1).astype(np.float32)
)


def views_of(data: Data = TURNED, **sections: Any) -> TorchBackend:
    job = job_from(job_spec(replace(JOB, data=data, **sections)))
    assert job.nodes.count == len(data.views)
    return backend_for(job, slots=len(data.views))


def sensors(views: dict[str, Any], job: JobFile = JOB, **more: Any) -> TorchBackend:
    """A job on windows of nine channels, whose mean and deviation are 0, 10 … and 1, 2 …"""
    labels = np.arange(60) % 6
    dataset = Dataset("uci-har", WINDOWS, labels, WINDOWS[:12], labels[:12], 6)
    return backend_for(
        replace(job, data=Data("uci-har", views=views, **more)), slots=len(views), read=lambda *places: dataset
    )


def test_every_slot_has_all_examples_in_its_view():
    backend = views_of()
    assert backend.preflight() == []
    assert backend.examples is not None and set(backend.examples.rows.values()) == {len(DIGITS.train_y)}
    for slot, (part, x, y) in enumerate(
        [("train", DIGITS.train_x, DIGITS.train_y)] * 3 + [("held_out", DIGITS.test_x, DIGITS.test_y)] * 3
    ):
        rows = getattr(backend.rows, part)(slot % 3)
        assert torch.equal(rows.y, torch.from_numpy(y))
        if slot % 3 < 2:
            assert np.array_equal(rows.x.numpy(), x[..., ::-1] if slot % 3 else x)
    both = backend.rows.test()
    assert torch.equal(both.x, torch.cat([backend.rows.held_out(slot).x for slot in range(3)]))
    assert len(both) == backend.rows.test_count() == 3 * len(DIGITS.test_y)


def test_an_example_looks_the_same_in_a_smaller_job():
    whole, some = views_of(), views_of(replace(TURNED, train_limit=50, test_limit=20))
    ids = some.rows.ids(2)
    for part, count in (("train", 50), ("held_out", 20)):
        present = {row.tobytes() for row in getattr(whole.rows, part)(2).x.numpy()}
        rows = getattr(some.rows, part)(2).x.numpy()
        assert len(rows) == count and all(row.tobytes() in present for row in rows)
    assert len(ids) == 50 and torch.equal(ids, ids.sort().values) and torch.equal(ids, some.rows.ids(0))


def test_test_rows_have_other_random_numbers_than_training_rows():
    x = DIGITS.train_x[:50]
    dataset = Dataset("digits", x, DIGITS.train_y[:50], x, DIGITS.train_y[:50], 10)
    rows = backend_for(replace(JOB, data=TURNED), slots=3, read=lambda *places: dataset).rows
    assert torch.equal(rows.train(0).x, rows.held_out(0).x) and not torch.equal(rows.train(2).x, rows.held_out(2).x)


def test_channels_keep_their_scale():
    backend = sensors({"accelerometer": View(channels=[0, 1, 2]), "gyroscope": View(channels=[5, 3, 4])})
    assert backend.preflight() == [] and backend.models.spec.input_shape == (3, 128)
    assert backend.examples is not None and backend.examples.shape == (9, 128), (
        "nodes report the shape of full examples, which are alike everywhere"
    )
    backend.assign(backend.slots, 2, Inputs((9, 128), tuple(range(0, 90, 10)), tuple(range(1, 10))))
    scaled = (WINDOWS - np.arange(0, 90, 10)[:, None]) / np.arange(1, 10)[:, None]
    for slot, channels in enumerate(([0, 1, 2], [5, 3, 4])):
        x, _ = backend.rows.train(slot).take(slice(None))
        assert np.allclose(x.numpy(), scaled[:, channels], atol=1e-5)
        tests, _ = backend.rows.test().take(slice(12 * slot, 12 * slot + 12))
        assert torch.equal(tests, backend.rows.held_out(slot).take(slice(None))[0])
    weights = backend.run("train", "t1", {"weights": initial_weights_of(backend)}, {"round": 1, "steps": 2, "slot": 1})[
        0
    ]["weights"]
    assert backend.run("evaluate", "server", {"weights": weights}, {})[1]["examples"] == 24


def test_one_model_needs_views_of_one_shape():
    backend = sensors({"accelerometer": View(channels=[0, 1, 2]), "all": "none"})
    assert (
        "data.views: the nodes train one model, so their examples need one shape (accelerometer: 3, all: 9 channels"
        in backend.preflight()[0]
    )
    assert (
        backend.rows.shape(1) == ((9, 128), 6)
        and len(backend.rows.held_out(1)) == 12
        and backend.rows.test_count() == 24
    )
    with pytest.raises(DataError, match="different shapes"):
        backend.rows.test()


def test_a_view_that_does_not_fit_the_data_fails_the_preflight():
    dataset = Dataset("mine", WINDOWS, np.arange(60) % 6, WINDOWS[:0], np.arange(0), 6)
    job = replace(JOB, data=Data("mine", views={"a": "random_crop"}), evaluation=Evaluation("none"))
    assert "no view with random_crop" in backend_for(job, slots=1, read=lambda *places: dataset).preflight()[0]
    with pytest.raises(OpError, match="slot 3 is not in the job's roster of 3"):
        views_of().rows.train(3)


# -- batches that all slots share ------------------------------------------------------------


def test_a_shared_batch_has_the_same_examples_at_all_slots():
    backend = views_of(replace(TURNED, train_limit=70))
    for step in (0, 1, 2, 9):
        (one, y, present), (other, again, _) = (backend.batches.aligned_batch(slot, step) for slot in (0, 1))
        assert present.all() and len(y) == 32 and torch.equal(y, again) and torch.equal(one.flip(3), other)
    seen_ids = torch.cat([backend.batches.aligned_batch(0, step)[0] for step in range(35)]).flatten(1)
    assert len(seen_ids) == 16 * 70 and set(torch.unique(seen_ids, dim=0, return_counts=True)[1].tolist()) == {16}, (
        "each once per pass"
    )


def test_a_shared_batch_is_a_function_of_seed_and_step():
    late = views_of().batches.aligned_batch(1, 60)
    backend = views_of()
    backend.batches.aligned_batch(0, 3)
    assert all(torch.equal(a, b) for a, b in zip(late, backend.batches.aligned_batch(1, 60), strict=True))
    assert not torch.equal(late[1], views_of(seed=4).batches.aligned_batch(1, 60)[1])


def test_examples_that_a_slot_lacks_are_zero_and_masked():
    """Parts of one data set: of each example exactly one slot has it."""
    backend = backend_for()
    ids = torch.cat([backend.rows.ids(slot) for slot in range(4)]).sort().values
    assert torch.equal(ids, torch.arange(len(DIGITS.train_y)))
    for step in (0, 50):
        batches = [backend.batches.aligned_batch(slot, step, ids) for slot in range(4)]
        assert (sum(present.int() for _, _, present in batches) == 1).all()
        for x, y, present in batches:
            assert (
                len(x) == len(y) == 32
                and not x[~present].any()
                and not y[~present].any()
                and x[present].flatten(1).any(1).all()
            )
        scaled = (torch.from_numpy(DIGITS.train_x).float() - 4.88) / 6.02
        known = {(row.numpy().tobytes(), label) for row, label in zip(scaled, DIGITS.train_y.tolist(), strict=True)}
        whole = sum(x for x, _, _ in batches), sum(y for _, y, _ in batches)
        assert all(
            (row.numpy().tobytes(), label) in known for row, label in zip(whole[0], whole[1].tolist(), strict=True)
        )


def test_find_by_ids_marks_unknown_ids_as_absent():
    rows = backend_for().rows
    index, present = rows.find_by_ids(0, np.array([-5, int(rows.ids(0)[0]), 10**9]))
    assert present.tolist() == [False, True, False] and len(index) == 1


def test_nodes_with_local_files_align_their_examples_by_id():
    """Each has its own order, and lacks some."""
    job = replace(
        JOB, data=Data("mine", local=True, scale="none"), model={"name": "mlp", "input_shape": [1], "classes": 2}
    )
    nodes = []
    for seed in (0, 1):
        ids = np.random.RandomState(seed).permutation(90)[:60] * 11
        x, y = (1 + ids[:, None] + 1000 * seed).astype(np.float32), ids % 2
        dataset = Dataset("mine", x, y, x[:2], y[:2], 2, ids=ids)
        nodes.append(backend_for(job, slots=1, read=lambda *places, dataset=dataset: dataset))
        assert nodes[-1].rows.ids(0).tolist() == sorted(ids)
    known = torch.cat([node.rows.ids(0) for node in nodes]).unique()
    for step in range(6):
        (one, y, present), (other, again, too) = (node.batches.aligned_batch(0, step, known) for node in nodes)
        both = present & too
        assert (present | too).all() and both.any() and not both.all()
        assert torch.equal(one[both] + 1000, other[both]) and torch.equal(y[both], again[both])
        assert not one[~present].any() and not other[~too].any()


def test_the_error_for_rows_without_ids_names_data_id():
    labels = np.arange(60) % 6
    dataset = Dataset("mine", WINDOWS, labels, WINDOWS[:2], labels[:2], 6)
    job = replace(JOB, data=Data("mine", local=True), model={"name": "mlp", "input_shape": [9, 128], "classes": 6})
    backend = backend_for(job, slots=1, read=lambda *places: dataset)
    assert len(backend.batches.batch_at(0, 0)[1]) == 32
    with pytest.raises(
        DataError, match=r"data set mine: its rows have no ids, .* name their column or array with data\.id"
    ):
        backend.rows.ids(0)


def test_the_backend_gives_the_same_rows_as_apply_view():
    crops = apply_view(DIGITS.train_x, np.arange(len(DIGITS.train_x)), View("random_crop"), "view", JOB.seed, "cropped")
    assert np.array_equal(views_of().rows.train(2).x.numpy(), crops)
