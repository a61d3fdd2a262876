"""Jobs that train on WAV files, and whose results then take such files."""

import numpy as np
import pytest

import foglearn
from fog_common.wire.data.inputs import Inputs, Scale
from fog_common.wire.data.media import SoundInput
from fog_learning.core.model_card import read_card
from fog_learning.serving.export.source import export_source
from fog_learning.training.backends.sums import SumsBackend
from fog_learning.training.captured import CAPTURED_DATASET_NAME, write_captured
from fog_learning.validation.job_reader import job_from
from support.exported import small_export
from support.predicting import predict
from support.wav import tone, wav

SHAPE = [1, 4000]
KINDS = ("hum", "knock", "whine")


def machine(kind, rng, rate=16_000, seconds=0.25):
    """Return the sound of a motor, which may knock four times a second or have a faint whine."""
    samples = rng.uniform(0.3, 0.6) * tone(rng.uniform(95, 105), rate, seconds)
    samples += 0.01 * (rate / 16_000) ** 0.5 * rng.normal(size=len(samples))
    if kind == "whine":
        samples += 0.04 * tone(rng.uniform(3100, 3200), rate, seconds)
    if kind == "knock":
        since_knock = (np.arange(len(samples)) / rate - rng.uniform(0.03, 0.2)) % 0.25
        samples += 0.4 * np.exp(-since_knock / 0.002) * np.sin(2 * np.pi * 1200 * since_knock)
    return samples


def record(folder, kinds, count, seed, rate=16_000, seconds=0.25):
    rng = np.random.default_rng(seed)
    for kind in kinds:
        (folder / kind).mkdir(parents=True)
        for number in range(count):
            (folder / kind / f"{kind}-{number}.wav").write_bytes(wav(machine(kind, rng, rate, seconds), rate))


@pytest.fixture
def new(tmp_path, monkeypatch):
    """Write the data set `motor`, and return a folder of other recordings at another rate."""
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    record(tmp_path / "motor", KINDS, 30, seed=0, seconds=1)
    record(tmp_path / "new", KINDS, 3, seed=1, rate=44_100)
    return tmp_path / "new"


def job(model, data="motor", **sections):
    return {"name": "j", "method": {"name": "fedavg"}, "model": model, "data": {"name": data}} | sections


def test_ridge_learns_from_recordings_and_answers_them(new, tmp_path, capsys):
    run = foglearn.simulate(job({"name": "ridge", "input_shape": SHAPE}), 2, local=True)
    assert run.metrics["accuracy"] == 1
    result = run.result().save(tmp_path / "out")
    assert export_source(result.read_bytes()).export.signature.sound == SoundInput(16_000, 4000, min_length=3980)
    assert predict(capsys, result, new)["accuracy"] == 1
    scores = foglearn.load(result)([new / f"{kind}/{kind}-0.wav" for kind in KINDS])
    assert scores.argmax(1).tolist() == [0, 1, 2]


def test_kmeans_hears_a_knock_and_a_whine(new, tmp_path):
    record(tmp_path / "normal", ["hum"], 60, seed=2, seconds=2)
    run = foglearn.simulate(job({"name": "kmeans", "input_shape": SHAPE}, "normal"), 2, local=True)
    model = foglearn.load(run.result().save(tmp_path / "out"))
    hum, knock, whine = (model(sorted((tmp_path / "motor" / kind).iterdir())) for kind in KINDS)
    assert hum.median() < model.threshold < min(knock.min(), whine.min())


@pytest.mark.parametrize("scale", [{}, {"scale": "per_node", "scales": {"pi": Scale((0.0,), (0.1,))}}])
def test_a_network_that_was_trained_on_recordings_takes_them(scale):
    sound = SoundInput(16_000, 4000)
    inputs = Inputs((1, 4000), (0.0,), (0.1,), classes=KINDS, sound=sound)
    assert small_export(shape=inputs.shape, inputs=inputs, **scale).export.signature.sound == sound


def test_a_model_that_saw_only_a_part_of_each_clip_takes_no_files():
    inputs = Inputs((1, 100), (0.0,), (0.1,), classes=KINDS, sound=SoundInput(16_000, 4000))
    assert not small_export(shape=inputs.shape, inputs=inputs).export.signature.takes_files


def test_a_node_evaluates_on_whole_recordings(new):
    spec = job({"name": "ridge", "input_shape": SHAPE}, evaluation={"where": "federated"})
    backend = SumsBackend(job_from(spec), {"trainer": 0}, 1)
    assert backend.preflight() == []
    backend.assign({"trainer": 0}, 1)
    # Each file has four clips, which are numbered in order.
    train, held_out = (set(rows.x.index // 4) for rows in (backend.rows.train(0), backend.rows.held_out(0)))
    assert (len(train), len(held_out), train & held_out) == (57, 15, set())


@pytest.mark.parametrize(("old_rows", "examples"), [(0.5, 360 + 6), (0, 6)])
def test_captured_clips_join_the_recordings_when_a_version_is_retrained(new, tmp_path, old_rows, examples):
    spec = job({"name": "ridge", "input_shape": SHAPE, "classes": 3})
    result = foglearn.simulate(spec, 1, local=True).result().save(tmp_path / "out")
    _, inputs = read_card("the result", result.read_bytes())
    clips = np.stack([machine("whine", np.random.default_rng(seed)) for seed in range(6)])
    with (tmp_path / "captured.npz").open("wb") as file:
        write_captured(file, [clips[:, None].astype(np.float32)], ["float32"], [2] * 6)
    local = {"data": {"name": "motor", "local": True}, "evaluation": {"where": "none"}}
    retraining = job_from(spec | local | {"retrain": {"model": "m:1", "old_rows": old_rows}})
    paths = {CAPTURED_DATASET_NAME: str(tmp_path / "captured.npz")}
    backend = SumsBackend(retraining, {"trainer": 0}, 1, paths, inherited=inputs, evaluates=False)
    assert backend.preflight() == []
    backend.assign({"trainer": 0}, 1, inputs)
    _, metrics = backend.run("train", "trainer", {"weights": backend.initial_arrays()}, {"round": 1})
    assert metrics["examples"] == examples
