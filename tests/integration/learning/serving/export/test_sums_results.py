"""The results of `ridge` and `kmeans` give the answers of their numpy forward pass, whether served or loaded."""

import sys
from math import tau

import numpy as np
import pytest
import torch
from msgspec import UNSET
from msgspec.structs import replace

import foglearn
from fog_common.errors import ConfigError
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.data.inputs import TIME_PERIODS_S, InputColumn, Inputs
from fog_common.wire.serving.deployment import StoredFile
from fog_learning.job.export_job import export_job_spec
from fog_learning.models import resolve_model
from fog_learning.models.sums import CENTRES, LINEAR_BIAS, LINEAR_WEIGHT
from fog_learning.models.sums_outputs import anomaly_scores, features_of, outputs_of
from fog_learning.serving.export.source import export_source
from foglearn.answers.local_model import LocalModel
from foglearn.prediction import input_arrays
from support import predicting
from support.answers import predict
from support.cli import data_of, error_of, run
from support.sums_results import random_weights, result_bytes, sums_card, write_sums_result

PLAIN = Inputs((2,), (20.0, 1e8), (2.0, 1.0), features=("heat", "count"))
WINDOWS = Inputs((2, 32), (20.0, -5.0), (2.0, 3.0))
KINDS = {
    "table": (PLAIN, {}),
    "values of a window": (WINDOWS, {"features": "values"}),
    "spectrum of a window": (WINDOWS, {}),
    "small image": (Inputs((1, 6, 6), (100.0,), (50.0,)), {}),
}


def served(card, rows, weights=None):
    model = LocalModel.of_export("j", export_source(result_bytes(card, weights)))
    return predict(model, input_arrays(rows, model.signature))


def expected(card, scaled, weights=None):
    spec = resolve_model(card.model, card.inputs.shape, card.outputs)
    outputs = outputs_of(weights or random_weights(card), features_of(spec, scaled))
    return anomaly_scores(outputs) if card.model["name"] == "kmeans" else outputs


def examples(inputs):
    """Return raw examples, and the same after scaling."""
    scaled = np.random.default_rng(1).normal(size=(9, *inputs.shape))
    shift, divide = (np.reshape(values, (-1, *[1] * (scaled.ndim - 2))) for values in (inputs.shift, inputs.divide))
    return scaled * divide + shift, scaled


@pytest.mark.parametrize("name", ["ridge", "kmeans"])
@pytest.mark.parametrize("kind", KINDS)
def test_raw_examples_get_the_answers_of_the_forward_pass(tmp_path, name, kind):
    inputs, keys = KINDS[kind]
    card = sums_card(name, inputs, **keys)
    raw, scaled = examples(inputs)
    assert served(card, raw).output == pytest.approx(expected(card, scaled), rel=1e-3, abs=1e-4)
    loaded = foglearn.load(write_sums_result(tmp_path, card))
    assert loaded(torch.tensor(raw)).detach().numpy() == pytest.approx(expected(card, scaled), abs=1e-6)


@pytest.mark.parametrize("name", ["ridge", "kmeans"])
def test_words_times_and_missing_values_are_encoded_in_the_graph(name):
    columns = (InputColumn("heat", fill=0.5), InputColumn("line", "word", ("a", "b")), InputColumn("at", "time"))
    width = sum(column.width for column in columns)
    card = sums_card(name, Inputs((width,), (0.0,), (1.0,), features=("heat", "line", "at"), columns=columns))
    seconds = 1_767_225_600 + 3600
    phases = [wave(tau * seconds / period) for period in TIME_PERIODS_S for wave in (np.sin, np.cos)]
    answer = served(card, {"at": ["2026-01-01T01:00:00Z"] * 2, "line": ["b", "a"], "heat": [2.0, None]})
    encoded = np.array([[2.0, 0, 1, *phases], [0.5, 1, 0, *phases]])
    assert answer.output == pytest.approx(expected(card, encoded), abs=1e-4)


def test_a_forecast_is_in_the_unit_of_its_column():
    inputs = replace(WINDOWS, target_shift=(30_000.0,) * 4, target_divide=(500.0,) * 4)
    card = sums_card("ridge", inputs, outputs=4, features="values")
    raw, scaled = examples(inputs)
    assert served(card, raw).output == pytest.approx(30_000 + 500 * expected(card, scaled), abs=0.05)


def test_a_small_distance_is_accurate_far_from_the_origin():
    card = sums_card("kmeans", Inputs((2,), (0.0,), (1.0,)))
    weights = random_weights(card) | {LINEAR_WEIGHT: 4096 * np.eye(2), LINEAR_BIAS: np.zeros(2)}
    weights[CENTRES][:2] = [[4096, 4096], [4097, 4096]]
    rows = 1 + np.array([[0.25, 0.5], [0.75, 0], [3, 0]]) / 4096
    answer = served(card, rows, weights)
    assert answer.outputs["score"] == pytest.approx([0.15625, 0.03125, 2.0], rel=1e-5)
    assert answer.outputs["anomaly"].tolist() == [False, False, True]


def test_a_value_that_overflows_is_an_anomaly():
    card = sums_card("kmeans", Inputs((2,), (0.0,), (1e-9,)))
    assert served(card, np.array([[3e38, -3e38], [1e20, 0]])).outputs["anomaly"].tolist() == [True, True]


def test_a_loaded_detector_has_its_threshold_and_cannot_locate_in_a_table(tmp_path):
    model = foglearn.load(write_sums_result(tmp_path, sums_card("kmeans", PLAIN, threshold=3.0)))
    scores = model({"count": [1e8, 1e8], "heat": [20, 900]})
    assert (model.threshold, model.is_anomaly(scores).tolist()) == (3.0, [False, True])
    with pytest.raises(ValueError, match="cannot say where an anomaly is"):
        model.locate(torch.zeros(1, 2))


@pytest.mark.parametrize(("name", "field"), [("ridge", "scores"), ("kmeans", "score")])
def test_predict_gives_the_same_without_torch(tmp_path, capsys, monkeypatch, name, field):
    card = sums_card(name, PLAIN)
    result = write_sums_result(tmp_path, replace(card, label="grade") if name == "ridge" else card)
    (table := tmp_path / "new.csv").write_text("count,grade,heat\n100000001,0,19\n99999999,2,25\n")
    with_torch = predicting.predict(capsys, result, table)
    monkeypatch.setitem(sys.modules, "torch", None)
    without = predicting.predict(capsys, result, table)
    assert without.keys() == {*with_torch, "outputs"} and without.get("labelled") == with_torch.get("labelled")
    for answer, reference in zip(without["answers"], with_torch["answers"], strict=True):
        assert (answer["answer"], answer[field]) == (reference["answer"], pytest.approx(reference[field], abs=1e-4))


@pytest.mark.parametrize(
    ("name", "changes", "error"),
    [
        ("kmeans", {"threshold": UNSET}, "has no threshold"),
        ("kmeans", {"loss": "mse"}, "its model kmeans finds anomalies, but its loss is mse"),
        ("ridge", {"loss": "reconstruction"}, "its model ridge is no autoencoder"),
        ("ridge", {"outputs": 4}, "its weights do not fit model ridge"),
        ("ridge", {"model": {"name": "ridge", "features": "spectral"}}, "spectral features need sounds or windows"),
        ("ridge", {"model": {"name": "ridge", "source": "a/b"}}, "a/b is only fetched when a job"),
    ],
)
def test_a_card_that_does_not_go_with_its_weights_gets_a_sentence(tmp_path, name, changes, error):
    card = sums_card(name, PLAIN)
    file = write_sums_result(tmp_path, replace(card, **changes), random_weights(card))
    with pytest.raises(ConfigError, match=error):
        foglearn.load(file)
    with pytest.raises(ConfigError, match=error):
        export_source(file.read_bytes())


@pytest.mark.parametrize("precision", ["float16", "int8"])
def test_another_precision_is_refused_before_a_node_is_asked(precision):
    version = ModelVersion(name="j", source=StoredFile("0" * 64, 1), card=sums_card("ridge", PLAIN))
    with pytest.raises(ConfigError, match=f"ridge is served in float32 only, because {precision} would change"):
        export_job_spec(version, precision)


def test_the_catalogue_shows_their_sizes_and_has_no_initial_weights(tmp_path, capsys):
    def output_of(*arguments):
        return run(capsys, "architectures", *arguments, "--json")[1]

    assert data_of(output_of("show", "ridge", "--input", "20", "--classes", "3"))["parameters"] == 63
    assert data_of(output_of("show", "kmeans"))["input_shape"] == [9, 128]
    assert "its source decides them" in error_of(output_of("show", "ridge", "--set", "source=a/b"))["message"]
    (job := tmp_path / "job.yaml").write_text("{name: j, method: {name: fedavg}, model: {name: ridge}}")
    assert "has no initial weights" in error_of(output_of("init", str(job), str(tmp_path / "w.safetensors")))["message"]
