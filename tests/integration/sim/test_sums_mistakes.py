"""What a user is told whose data or job file does not give the model that they expect."""

import json
import re

import numpy as np
import pytest

from fogctl.show.output import format_metric_value
from support.cli import run as fogctl

JOB = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "ridge"}, "data": {"name": "rows"}}


@pytest.fixture
def simulate(tmp_path, monkeypatch, capsys):
    """Return a function that runs a job on a table with these labels, and returns its exit code and all its output."""

    def run(labels, *flags, **sections):
        x = np.random.default_rng(0).normal(size=(len(labels), 2))
        (tmp_path / "rows").mkdir()
        lines = [f"{a},{b},{label}\n" for (a, b), label in zip(x, labels, strict=True)]
        (tmp_path / "rows/rows.csv").write_text("a,b,label\n" + "".join(lines))
        (tmp_path / "job.yaml").write_text(json.dumps(JOB | sections))
        monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
        code, out, err = fogctl(capsys, "sim", str(tmp_path / "job.yaml"), *(flags or ("--level", "message")))
        return code, " ".join((out + err).split())

    return run


@pytest.mark.parametrize(("is_masked", "flags"), [(False, ()), (False, ("--local",)), (True, ())])
def test_a_class_that_cannot_be_learned_is_named_before_the_start(simulate, is_masked, flags):
    code, text = simulate(["ok", "worn"] * 60 + ["leak"] * 4, *flags, privacy={"secure_aggregation": is_masked})
    assert code and "the model could never answer leak, because a class needs 5 training examples" in text
    assert "round 1" not in text and "secure_aggregation: true" not in text and "loss: mse" not in text


@pytest.mark.parametrize("is_masked", [False, True])
def test_a_class_that_is_scattered_over_the_nodes_needs_masks(simulate, is_masked):
    code, text = simulate(["ok", "worn"] * 60 + ["leak"] * 8, privacy={"secure_aggregation": is_masked})
    assert (code == 0) == is_masked
    assert ("could never answer leak" in text and "secure_aggregation: true" in text) != is_masked


@pytest.mark.parametrize(
    ("model", "repeats", "error"),
    [({}, 4, "could never answer"), ({}, 1, "has no test part"), ({"classes": 2}, 4, "has labels up to 99")],
)
def test_whole_measurements_that_are_taken_for_classes_point_to_the_loss(simulate, model, repeats, error):
    code, text = simulate([*range(100)] * repeats, model={"name": "ridge"} | model)
    assert code and error in text and "add `loss: mse`" in text


def test_words_that_are_taken_for_measurements_point_to_the_loss(simulate):
    code, text = simulate(["ok", "worn"] * 20, loss="mse")
    assert code and "'ok' is not a number" in text and "remove `loss: mse`" in text


@pytest.mark.parametrize(("false_alarms", "warns"), [(0.01, True), (0.024, False), (0.05, False)])
def test_a_threshold_from_too_few_examples_says_what_to_expect(simulate, false_alarms, warns):
    code, text = simulate(["ok"] * 200, model={"name": "kmeans"}, evaluation={"false_alarms": false_alarms})
    assert code == 0
    assert text.count("too few held-out examples (40), so expect about 2.4 % false alarms, and not 1 %") == warns
    assert ("too few held-out" in text) == warns
    assert ("collect about 3 times as much data" in text) == warns


def test_a_small_score_keeps_three_digits():
    texts = [format_metric_value(value, "") for value in (0.0012345, 0.5, 0.0, 1e-12)]
    assert texts == ["0.00123", "0.5000", "0.0000", "0.0000"]


@pytest.mark.parametrize(
    ("model", "error"),
    [
        ({"classes": 2}, r"data set rows not found"),
        ({"input_shape": [16000], "classes": 2}, r"for WAV files, set `model\.input_shape: \[1, 16000\]`"),
    ],
)
def test_an_error_about_the_shape_names_what_to_write(tmp_path, capsys, model, error):
    job = JOB | {"model": {"name": "ridge"} | model, "data": {"name": "rows", "local": True}}
    (tmp_path / "job.yaml").write_text(json.dumps(job | {"evaluation": {"where": "federated"}}))
    code, _, text = fogctl(capsys, "sim", str(tmp_path / "job.yaml"))
    assert code and re.search(error, " ".join(text.split()))
