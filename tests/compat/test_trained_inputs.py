"""What an earlier release has stored keeps its crop and its order of columns, which its jobs never wrote down."""

import json
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from PIL import Image

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker.backend_choice import open_initial_backend
from fog_common.bus.base import BrokerConfig
from fog_common.runtime.machine import Peer
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.serving.deployment import StoredFile
from fog_coordinator.jobs.version_pinning import _pin_parent
from fog_learning.data.base import LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.job.pretrained import frozen_base_of
from fog_learning.job.sections import Data, JobFile
from fog_learning.training.backends.captured_rows import read_matching_version
from fog_learning.validation.job_reader import job_from
from support.predicting import predict

RECORDED = Path(__file__).parent / "results" / "27c798016"
STORED_INPUTS = b'{"shape": [1, 4, 4], "image": {"size": [4, 4], "channels": 1, "fit": "crop"}}'


@pytest.mark.parametrize(("stored", "fit"), [(STORED_INPUTS, "crop"), (b"null", "stretch")])
def test_a_job_that_has_begun_goes_on_with_its_crop(tmp_path, monkeypatch, stored, fit):
    monkeypatch.setattr("gc.freeze", lambda: None)
    for number in range(20):
        (folder := tmp_path / "set" / f"class-{number % 2}").mkdir(parents=True, exist_ok=True)
        Image.new("L", (12, 4), number).save(folder / f"{number}.png")
    spec = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "ridge"}}
    spec["data"] = {"name": "set", "image": {"size": 4}}
    placement = Placement("j", 1, "", (Peer("trainer-0", "trainer", 0, "pi-1", "home", "edge"),))
    desired = DesiredJob("j", spec, placement, inputs=msgspec.json.decode(stored, type=Inputs | None))
    datasets = {"set": str(tmp_path / "set")}
    setup = WorkerSetup("pi-1", "home", "edge", "main", BrokerConfig(), str(tmp_path), "j", 1, datasets=datasets)
    backend = open_initial_backend(setup, job_from(spec), desired)
    assert backend.preflight() == []
    assert backend.examples.image.fit == fit


@pytest.mark.parametrize("features", [("a", "b"), ("b", "a")])
def test_a_retrained_version_keeps_the_order_of_its_columns(tmp_path, features):
    (file := tmp_path / "set.csv").write_text("b,a,label\n" + "2,1,0\n2,1,1\n" * 5)

    def read(data):
        return load_dataset("set", {"set": str(file)}, {}, LoadOptions(features=tuple(data.features)))

    dataset = read_matching_version(Inputs((2,), features=features), read, Data(name="set"))
    assert dataset.train_x[0].tolist() == [{"a": 1, "b": 2}[name] for name in features]


@pytest.mark.parametrize(("file", "answer"), [("photos.png", "dark"), ("table.json", "down")])
def test_a_stored_result_answers_as_it_did(capsys, file, answer):
    """The photo is dark only in its centre, and the table's file had its two columns in the other order."""
    question = RECORDED / file
    (found,) = predict(capsys, question.with_suffix(".safetensors"), question)["answers"]
    assert found["answer"] == answer
    recorded = json.loads((RECORDED / "answers.json").read_text())[question.stem]
    assert [*found["scores"].values()] == pytest.approx(recorded, abs=1e-4)


def test_a_retrained_version_sees_photos_as_its_pretrained_parent_did():
    def model(**image):
        base = {"file": msgspec.to_builtins(StoredFile("0" * 64, 1)), "width": 8, "image": {"size": [8, 8], **image}}
        return {"name": "ridge", "source": "base-tiny:1", "base": base}

    card = ModelCard(job="j", model=model(fit="crop", resize=[10, 10]), outputs=2, inputs=Inputs((8,)))
    version = SimpleNamespace(ref="j:1", format="safetensors", card=card, source=StoredFile("1" * 64, 1))
    spec = {"name": "j", "method": {"name": "fedavg"}, "model": model(fit="stretch")}
    job = msgspec.convert(spec | {"retrain": {"model": "j:1"}}, JobFile)
    image = frozen_base_of(_pin_parent(job, SimpleNamespace(resolve=lambda _: version)).model).pinned.image
    assert (image.fit, image.resize) == ("crop", (10, 10))
