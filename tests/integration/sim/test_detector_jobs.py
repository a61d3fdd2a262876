"""Jobs with the model `detector` on a simulated fleet, on a tiny random base: the job file, topologies and options."""

import numpy as np
import pytest

import foglearn
from fog_common.errors import ConfigError
from fog_learning.job.detector import DEFAULT_SOURCE, TRAIN_DEFAULTS
from fog_learning.job.sections import job_spec
from fog_learning.serving.export.source import export_source
from fog_learning.validation.job_reader import job_from
from support.box_photos import draw_photos, write_box_photos
from support.checkpoints import checkpoint
from support.shared_bases import assert_head_answers_as_whole_file, loaded, stored

JOB = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "detector"}, "data": {"name": "shapes"}}
TREE = {"method": {"name": "fog"}, "topology": {"layers": [{"size": 3}]}}
MASKED = {"privacy": {"secure_aggregation": True}}
SHORT = {"rounds": 8, "local_epochs": 0.4}
FEDERATED = {"evaluation": {"where": "federated"}}


def test_a_detector_needs_only_its_name_and_a_stored_job_reads_the_same():
    job = job_from(JOB)
    assert (job.loss, job.model["source"]) == ("boxes", DEFAULT_SOURCE)
    assert {key: getattr(job.train, key) for key in TRAIN_DEFAULTS} == TRAIN_DEFAULTS
    assert job_from(job_spec(job)) == job


def test_a_value_that_is_the_default_of_other_models_is_kept():
    train = job_from(JOB | {"train": {"rounds": 30, "batch_size": 32, "lr": 0.1}}).train
    assert (train.rounds, train.batch_size, train.lr) == (30, 32, 0.1)


@pytest.mark.parametrize(
    ("sections", "error"),
    [
        ({"method": {"name": "gossip"}}, "method.name: gossip does not train a detector"),
        ({"method": {"name": "fedavg", "local_steps": 5}}, "method.local_steps: train.local_epochs sets"),
        ({"train": {"momentum": 0.9}}, "train.momentum: a detector has its own loss and optimiser"),
        ({"loss": "mse"}, "loss: a detector learns boxes"),
        ({"data": {"name": "shapes", "label": "a"}}, "data.label: a detector reads photos"),
        ({"evaluation": {"metrics": ["accuracy"]}}, "evaluation.metrics: a detector is judged by its mAP"),
        ({"model": {"name": "cnn"}, "loss": "boxes"}, "loss: boxes needs `model: {name: detector}`"),
    ],
)
def test_a_key_that_a_detector_would_ignore_is_refused(sections, error):
    with pytest.raises(ConfigError) as raised:
        job_from(JOB | sections)
    assert error in str(raised.value)


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    folder = tmp_path_factory.mktemp("detector")
    write_box_photos(folder / "shapes", "yolo", train=draw_photos(120), test=draw_photos(20, seed=1))
    model = {"name": "detector", "source": str(checkpoint(folder / "tiny", "resnet"))}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOGLEARN_DATA", str(folder))
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        yield JOB | {"model": model, "data": {"name": "shapes", "image": {"size": [64, 96]}}, "train": SHORT}


@pytest.mark.parametrize(
    "sections",
    [
        pytest.param({}, id="star"),
        *(
            pytest.param(sections, id=name, marks=pytest.mark.slow)
            for name, sections in {
                "masked tree": TREE | MASKED | FEDERATED,
                "consensus": {"method": {"name": "fog", "mode": "d2d"}, "topology": TREE["topology"]},
                "median": {"aggregation": "median"},
                "sampled": {"participation": {"count": 3}} | FEDERATED,
                "sampled tree": {"participation": {"count": 4}} | TREE,
                "sampled clusters": TREE | {"method": {"name": "fog", "clusters": 0.5}},
                "asynchronous": {"rounds": {"mode": "async", "buffer": 4}},
                "compressed": {"compression": {"up": "float16"}},
                "best": {"evaluation": {"by": "data_node", "keep_best": True}},
            }.items()
        ),
    ],
)
def test_the_nodes_learn_to_find_shapes(job, sections):
    assert foglearn.simulate(job | sections, 6, level="message").metrics["map50"] > 0.7


def test_a_node_runs_the_head_on_a_shared_base(job, tmp_path):
    result = foglearn.simulate(job | {"train": {"rounds": 1}}, 1, level="message").result()
    files = export_source(result.save(tmp_path).read_bytes())
    photos = np.random.default_rng(0).integers(0, 256, (1, 3, 64, 96)).astype(np.float32)
    assert_head_answers_as_whole_file(loaded(stored(tmp_path, files), files.export), files, {"input": photos})
