"""Nodes that have the extra `serve` and no torch train and serve each kind of model from sums."""

import contextlib
import subprocess
import wave

import numpy as np
import pytest
from PIL import Image

import foglearn
from e2e.conftest import ServeOnlyFleet
from fog_common.wire.api.requests import StartRollout
from fog_testkit.fleets.engines import wait_until
from foglearn.demo.retraining_loop import capture_options, post_json
from foglearn.exporting import roll_out
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program
from support.machines import pump
from support.pretrained import checkpoint, post, write_photos
from support.serve_only import serve_only_python

TIMEOUT_S = 300.0
FEDAVG = {"method": {"name": "fedavg"}}
PARTS = FEDAVG | {"model": {"name": "ridge"}, "data": {"name": "parts"}}


def vibration(rng, period, length):
    return np.sin(2 * np.pi * np.arange(length) / period + rng.uniform(0, 6)) + rng.normal(0, 0.1, length)


def write_sound(path, samples):
    path.parent.mkdir(parents=True, exist_ok=True)
    with wave.open(str(path), "wb") as file:
        file.setparams((1, 2, 16_000, 0, "NONE", ""))
        file.writeframes((samples * 8000).astype("<i2").tobytes())
    return path


def write_data(folder):
    rng = np.random.default_rng(0)
    for name in ("parts", "pump", "hall"):
        (folder / name).mkdir(parents=True)
    pump(3000).to_csv(folder / "hall/log.csv", index=False)
    rows = [f"{a},{b},{'worn' if a > 0 else 'good'}" for a, b in rng.normal(size=(600, 2))]
    (folder / "parts/rows.csv").write_text("\n".join(["a,b,label", *rows, ""]))
    (folder / "pump/log.csv").write_text("\n".join(["shake", *map(str, vibration(rng, 8, 20_000)), ""]))
    for index in range(60):
        name, period = (("hum", 80), ("whine", 7))[index % 2]
        write_sound(folder / "sounds" / name / f"{index}.wav", vibration(rng, period, 16_000))
    write_photos(folder / "photos", per_class=40)
    (folder / "plates").mkdir()
    for index in range(120):
        Image.fromarray(plate(rng)).save(folder / "plates" / f"{index}.png")


def plate(rng):
    return rng.integers(110, 140, (64, 64, 3), np.uint8)


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    require_program("mosquitto", find_mosquitto())
    folder = tmp_path_factory.mktemp("sums")
    write_data(folder / "data")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOGLEARN_DATA", str(folder / "data"))
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        fleet = ServeOnlyFleet(
            folder, 3, broker="mosquitto", sealed=True, agent_options=capture_options("parts", "colours")
        )
        fleet.python = serve_only_python(folder / "venv")
        with fleet, fleet.client(120.0) as client:
            fleet.wait_for_nodes(client, 4, TIMEOUT_S)
            fleet.api = foglearn.Fleet(client, contextlib.ExitStack())
            yield fleet


@contextlib.contextmanager
def served(fleet, name, job):
    fleet.api.submit(job, name=name).wait(timeout=TIMEOUT_S)
    serving = fleet.api.serve(name, timeout=TIMEOUT_S)
    try:
        yield [f"{node.url}/v2/models/{name}" for node in serving.status().serving.nodes]
    finally:
        serving.stop()


def tensor(x):
    return {"inputs": [{"name": "input", "datatype": "FP32", "shape": x.shape, "data": x.ravel().tolist()}]}


def outputs(url, x):
    return {output["name"]: output["data"] for output in post_json(f"{url}/infer", tensor(x))["outputs"]}


def flat_answer(url, file):
    status, answer = post(f"{url}/infer/flat", file.read_bytes())
    assert status == 200, answer
    return answer


@pytest.mark.slow
def test_the_nodes_have_neither_torch_nor_the_libraries_that_export(fleet):
    names = ("torch", "onnx", "transformers", "sklearn", "scipy", "safetensors", "onnxruntime")
    code = f"import importlib.util as util; print(*filter(util.find_spec, {names}))"
    assert subprocess.check_output([fleet.python, "-c", code], text=True).split() == ["onnxruntime"]


@pytest.mark.slow
def test_a_masked_classifier_is_served_and_the_loop_refits_it_with_captured_examples(fleet):
    job = PARTS | {"privacy": {"secure_aggregation": True}}
    # Parts with a high `a` used to be worn. Where `b` is high, they no longer are.
    changed = np.random.default_rng(1).normal((1.5, 4), 0.4, (3, 150, 2))
    probes = np.array([[-2.0, 0.0], [2.0, 0.0], [1.5, 4.0]])
    with served(fleet, "parts", job) as urls:
        assert outputs(urls[0], probes)["class"] == ["good", "worn", "worn"]
        for url, x in zip(urls, changed, strict=True):
            post_json(f"{url}/infer", {"id": "batch", **tensor(x)})
            post_json(f"{url}/feedback", [{"id": "batch", "row": row, "label": "good"} for row in range(len(x))])
        gate = {"promote": "auto", "min_labels": 10}
        fleet.api.start_loop({"model": "parts", "job": job, "trigger": {"labels": 450}, "gate": gate})
        wait_until(lambda: any(cycle.ended_at for cycle in fleet.api.loops()["parts"].cycles), "a cycle", TIMEOUT_S)
        (cycle,) = fleet.api.stop_loop("parts").cycles
        assert (cycle.phase, cycle.version) == ("promoted", 2), cycle.outcome
        assert outputs(urls[0], probes)["class"] == ["good", "worn", "good"]


@pytest.mark.slow
def test_a_forecast_goes_on_with_the_signal(fleet):
    data = {"name": "pump", "label": "shake", "windows": {"length": 32, "forecast": 4}}
    signal = np.sin(2 * np.pi * np.arange(36) / 8)
    with served(fleet, "ahead", {"method": {"name": "fog"}, "model": {"name": "ridge"}, "data": data}) as urls:
        assert outputs(urls[0], signal[None, None, :32])["output"] == pytest.approx(signal[32:], abs=0.1)


@pytest.mark.slow
def test_centres_report_a_machine_that_has_stopped_or_changed_its_pitch(fleet):
    data = {"name": "pump", "windows": {"length": 64, "step": 16}}
    job = FEDAVG | {"model": {"name": "kmeans"}, "data": data, "evaluation": {"where": "federated"}}
    rng = np.random.default_rng(1)
    windows = np.array([*(vibration(rng, 8, 64) for _ in range(20)), rng.normal(0, 0.1, 64), vibration(rng, 4, 64)])
    with served(fleet, "pump", job) as urls:
        *normal, stopped, changed = outputs(urls[0], windows[:, None])["anomaly"]
    assert sum(normal) <= 3 and stopped and changed


@pytest.mark.slow
def test_baselines_roll_out_over_centres_whose_clients_go_on_as_they_are(fleet):
    normal, clogged = (pump([speed] * 30)[["current", "flow", "pressure"]].to_numpy().T[None] for speed in (1, 0.8))
    data = {"name": "hall", "windows": {"length": 30, "step": 5, "time": "time"}}
    job = FEDAVG | {
        "model": {"name": "kmeans", "features": "values"},
        "data": data,
        "evaluation": {"where": "federated"},
    }

    def ask(url, window):
        return post_json(f"{url}/infer/flat", {"inputs": [tensor(window)["inputs"][0] | {"datatype": "FP64"}]})

    with served(fleet, "hall", job) as urls:
        fleet.api.train("hall", task="anomalies").wait(timeout=TIMEOUT_S)
        roll_out(fleet.api._client, StartRollout("serve-hall", "hall:2", {}), timeout_s=TIMEOUT_S)

        def has_switched():
            answers = [ask(url, window) for url in urls for window in (normal, clogged) * 10]
            assert [answer["anomaly"] for answer in answers] == [False, True] * (len(answers) // 2)
            return all("causes" in answer for answer in answers)

        wait_until(has_switched, "the rollout", 60.0)
        assert ask(urls[0], clogged)["causes"][0]["value"] < ask(urls[0], clogged)["causes"][0]["usual"]
        assert fleet.api.infer("hall", clogged).outputs["anomaly"].tolist() == [True]


@pytest.mark.slow
def test_a_classifier_of_sounds_takes_wav_files(fleet, tmp_path):
    rng = np.random.default_rng(1)
    files = [write_sound(tmp_path / f"{period}.wav", vibration(rng, period, 16_000)) for period in (80, 7)]
    with served(fleet, "sounds", FEDAVG | {"model": {"name": "ridge"}, "data": {"name": "sounds"}}) as urls:
        assert [flat_answer(urls[0], file)["class"] for file in files] == ["hum", "whine"]


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return str(checkpoint(tmp_path_factory.mktemp("base") / "tiny", "vit"))


@pytest.mark.slow
def test_a_head_takes_photos_and_the_loop_teaches_it_unknown_ones(fleet, base, tmp_path):
    files = sorted(write_photos(tmp_path, per_class=1, seed=1).glob("*/*.jpg"))
    job = FEDAVG | {"model": {"name": "ridge", "source": base, "answers_unknown": True}, "data": {"name": "photos"}}
    with served(fleet, "colours", job) as urls:
        assert [flat_answer(urls[0], file)["class"] for file in files] == ["blue", "green", "red"]
        rng = np.random.default_rng(0)
        x = np.reshape((215, 215, 215), (3, 1, 1)) + rng.integers(-40, 40, (150, 3, 4, 4)).repeat(8, 2).repeat(8, 3)
        answer = post_json(f"{urls[0]}/infer", {"id": "white", **tensor(x)})
        assert {output["name"]: output["data"] for output in answer["outputs"]}["class"] == ["unknown"] * len(x)
        labels = [{"id": "white", "row": row, "label": "red" if row > 5 else "unknown"} for row in range(len(x))]
        post_json(f"{urls[0]}/feedback", labels)
        gate = {"promote": "auto", "min_labels": 10}
        fleet.api.start_loop({"model": "colours", "job": job, "trigger": {"labels": len(x)}, "gate": gate})
        wait_until(lambda: any(cycle.ended_at for cycle in fleet.api.loops()["colours"].cycles), "a cycle", TIMEOUT_S)
        (cycle,) = fleet.api.stop_loop("colours").cycles
        assert cycle.phase == "promoted", cycle.outcome
        assert outputs(urls[0], x[-3:])["class"] == ["red"] * 3


@pytest.mark.slow
def test_baselines_find_a_defect_and_say_where(fleet, base, tmp_path):
    pixels = plate(np.random.default_rng(1))
    pixels[2:14, 50:62] = (250, 20, 20)
    Image.fromarray(pixels).save(tmp_path / "stained.png")
    job = {"model": {"name": "baseline", "source": base}, "data": {"name": "plates"}}
    with served(fleet, "plates", FEDAVG | job) as urls:
        answer = flat_answer(urls[0], tmp_path / "stained.png")
    left, top, right, bottom = answer["box"]
    assert answer["anomaly"] and answer["baseline"] and (left + right) / 2 > 0.5 > (top + bottom) / 2
