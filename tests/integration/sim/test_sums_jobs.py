"""Jobs with a model from sums on a simulated fleet: the job file, the topologies and placement."""

import json

import numpy as np
import pytest
from msgspec.structs import replace

import foglearn
from fog_common.errors import ConfigError
from fog_learning.core.arrays import Arrays
from fog_learning.core.costs.demands import shared_parameter_count
from fog_learning.job.sections import job_spec
from fog_learning.training.backends.sums import SumsBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from support.cli import run as fogctl

RIDGE = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "ridge"}, "data": {"name": "digits"}}
KMEANS = RIDGE | {"model": {"name": "kmeans"}}
TREE = {"method": {"name": "fog"}, "topology": {"layers": [{"size": 3}]}}
MASKED = {"privacy": {"secure_aggregation": True}}


def fitted(job, folder):
    run = foglearn.simulate(job, 6, level="message")
    return run.metrics, Arrays.decode(run.result().save(folder).read_bytes())


FEW_CLASSES = RIDGE | {"data": {"name": "digits", "partition": {"kind": "labels", "labels_per_node": 2}}}


@pytest.fixture(scope="module")
def star(tmp_path_factory):
    return fitted(FEW_CLASSES, tmp_path_factory.mktemp("star"))


def test_nodes_with_few_classes_each_get_a_model_as_good_as_that_of_all_examples_together(star):
    pooled = foglearn.simulate(RIDGE, 1, local=True).metrics["accuracy"]
    assert star[0]["accuracy"] == pytest.approx(pooled, abs=0.015) and pooled > 0.9


@pytest.mark.parametrize("sections", [TREE, MASKED, TREE | MASKED], ids=["tree", "masked", "masked tree"])
def test_a_tree_and_masks_give_the_same_model(star, sections, tmp_path):
    metrics, weights = fitted(FEW_CLASSES | sections, tmp_path)
    assert "train_cut_values" not in metrics
    tolerance = 1e-3 if "privacy" in sections else 1e-6
    assert weights.keys() == star[1].keys()
    for name, expected in star[1].items():
        assert np.abs(weights[name] - expected).max() <= tolerance * np.abs(expected).max()


@pytest.mark.parametrize("sections", [{}, TREE | MASKED], ids=["star", "masked tree"])
def test_the_nodes_find_the_threshold_of_centres(sections, tmp_path, monkeypatch):
    (tmp_path / "noise").mkdir()
    np.savez(tmp_path / "noise/rows.npz", x=np.random.default_rng(0).normal(size=(3000, 8)))
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    metrics, _ = fitted(KMEANS | {"data": {"name": "noise"}, "evaluation": {"where": "federated"}} | sections, tmp_path)
    assert metrics["mean_score"] == pytest.approx(1.0, abs=0.2)
    assert 2.0 < metrics["threshold"] < 3.5


@pytest.mark.parametrize("job", [RIDGE, KMEANS], ids=["ridge", "kmeans"])
def test_a_stored_job_is_read_as_it_was_written(job):
    assert job_from(job_spec(job_from(job))) == job_from(job)


def test_a_forecast_needs_no_loss_and_sees_the_values_of_its_window():
    job = job_from(RIDGE | {"data": {"name": "log", "label": "mw", "windows": {"length": 48, "forecast": 4}}})
    assert (job.loss, job.model["features"], job.train.rounds) == ("mse", "values", 1)


@pytest.mark.parametrize(
    ("sections", "error"),
    [
        ({"privacy": {"dp": {"epsilon": 2}}}, "privacy.dp: the features of an example have no bound"),
        ({"method": {"name": "gossip"}}, "method.name: gossip does not add up"),
        ({"method": {"name": "fog", "period": 2}}, "method.period: a model from sums takes no training steps"),
        ({"train": {"lr": 0.5}}, "train.lr: a model from sums takes no training steps"),
        ({"train": {"rounds": 5}}, "train.rounds: ridge chooses its own number of rounds, 1"),
        ({"privacy": {"secure_aggregation": {"bound": 100}}}, "privacy.secure_aggregation.bound: it limits changes"),
        ({"aggregation": "median"}, "aggregation: a model from sums needs the plain sum"),
        ({"compression": {"up": "float16"}}, "compression: rounded sums"),
        ({"data": {"name": "digits", "scale": "none"}}, "data.scale: all nodes must add up the same"),
        ({"loss": "reconstruction"}, "loss: ridge learns classes or numbers"),
        ({"model": {"name": "ridge", "precision": "int8"}}, "model.precision: only a pretrained model"),
        ({"model": {"name": "ridge", "features": "wavelets"}}, "model.features"),
    ],
)
def test_a_setting_that_cannot_work_is_refused_with_the_reason(sections, error):
    with pytest.raises(ConfigError, match=error):
        job_from(RIDGE | sections)


def test_nodes_without_torch_take_every_role():
    world = Simulation(4, chaos.SLOW, torch_backend, seed=1)
    for node in world.nodes.values():
        node.profile = replace(node.profile, torch=False)
    status = world.run(world.submit(RIDGE), 600.0)
    nodes = {assignment.node for assignment in world.coordinator.core.job_table["j"].job.assignments}
    assert (status["state"], nodes) == ("finished", {"cloud-1", "node-1", "node-2", "node-3", "node-4"})


def test_a_node_that_misses_the_only_round_is_named():
    world = Simulation(4, chaos.SLOW, torch_backend, seed=1)
    status = world.run(world.submit(RIDGE | {"stragglers": {"deadline_s": 0.001}}), 600.0)
    assert "contributed nothing in 1 of 1 rounds, so the model lacks its examples" in status["line"]


def test_the_summary_speaks_of_no_steps(tmp_path, capsys):
    (tmp_path / "job.yaml").write_text(json.dumps(RIDGE))
    _, summary, _ = fogctl(capsys, "sim", str(tmp_path / "job.yaml"), "--level", "message", "--details")
    assert "bytes in all" in summary and "step" not in summary and "formula" not in summary


@pytest.mark.parametrize("job", [RIDGE, KMEANS], ids=["ridge", "kmeans"])
def test_the_estimate_of_an_update_counts_the_sums(job):
    backend = SumsBackend(job_from(job), {}, 1)
    values = sum(array.size for array in backend.initial_arrays().values())
    assert shared_parameter_count(backend.spec, []) == pytest.approx(values, rel=0.05)


def test_the_widest_ridge_is_placed_with_room_for_its_matrices_and_its_messages():
    world = Simulation(4, chaos.SLOW, torch_backend, seed=1)
    world.kernel.run(10.0)
    wide = {"model": {"name": "ridge", "input_shape": [4096], "classes": 3}, "data": {"name": "wide"}}
    plan = world.coordinator.request("job.plan", spec=RIDGE | wide).body
    update_bytes, summing_bytes, fitting_bytes = 67e6, 304e6, 762e6
    assert plan["memory_bytes"]["trainer"] > summing_bytes + 3 * update_bytes
    assert plan["memory_bytes"]["server"] > fitting_bytes + 3 * update_bytes
    assert plan["checkpoint_bytes"] > update_bytes
