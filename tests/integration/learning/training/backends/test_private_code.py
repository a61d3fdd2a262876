"""A user's code in a private job: what its dry run leaves behind, and the seeds of noise that it adds itself."""

import contextlib
import random

import numpy as np
import pytest
import torch

from fog_common.errors import ConfigError
from fog_learning.job.sections import job_spec
from fog_learning.privacy.noise import DpSgdMechanism
from fog_learning.strategies.base import Update, Updates
from fog_learning.training.backends.learner import LearnerBackend
from fog_learning.training.backends.strategy import StrategyProcess
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.seeding import seed_from_secret
from fog_learning.validation.job_reader import job_from

MODULE_LEVEL = """
import torch, foglearn
from torch.utils.data import DataLoader, TensorDataset
MODEL = torch.nn.Linear(3, 2)
OPTIMIZER = torch.optim.SGD(MODEL.parameters(), lr=0.1, momentum=0.9)
def learner(context):
    loader = DataLoader(TensorDataset(torch.randn(8, 3), torch.arange(8) % 2), batch_size=4)
    return foglearn.TorchLearner(context, MODEL, loader, loss=torch.nn.CrossEntropyLoss(), optimizer=OPTIMIZER)
"""
NOISY = """
import random
import numpy as np
import foglearn
{at_import}
def draws(seed=0):
    {in_call}
    return np.array([np.random.normal(), random.random(), np.random.default_rng(seed).normal()])
class Mine(foglearn.Learner):
    def num_examples(self):
        return 1
    def initial_weights(self):
        return {{"w": np.random.normal(size=3)}}
    def train(self, weights, round):
        return {{"w": draws(round.seed)}}, {{}}
    def evaluate(self, weights):
        return 1, {{"noise": np.random.normal()}}
class Central(foglearn.Strategy):
    def aggregate(self, weights, updates, state):
        return {{"w": draws()[:2]}}
"""


def learner_job(reference, **sections):
    return job_from(
        {
            "name": "j",
            "method": {"name": "fedavg"},
            "learner": {"import": reference},
            "evaluation": {"where": "none"},
            **sections,
        }
    )


def test_the_momentum_of_a_dry_run_does_not_reach_the_private_rounds(tmp_path):
    (tmp_path / "mine.py").write_text(MODULE_LEVEL)
    job = learner_job("mine:learner", privacy={"dp": {"epsilon": 3}})
    with contextlib.closing(LearnerBackend(job, {"a": 0, "b": 1}, 2, project=tmp_path)) as backend:
        assert backend.preflight() == []
        first = backend.initial_arrays()

        def trained(slot, mechanism):
            return backend.run("train", "", {"weights": first, "mechanism": mechanism}, {"round": 1, "slot": slot})[0][
                "weights"
            ]["weight"]

        no_rows, with_rows = DpSgdMechanism(0.0, 0.0, 2, 1.0, "00" * 32), DpSgdMechanism(1.0, 0.5, 2, 1.0, "00" * 32)
        np.testing.assert_allclose(trained(0, no_rows), first["weight"], atol=1e-6)
        assert abs(trained(0, with_rows) - first["weight"]).max() > 1e-3
        np.testing.assert_allclose(trained(1, no_rows), first["weight"], atol=1e-6)


class Remembering(torch.nn.Linear):
    def __init__(self, input_shape, classes):
        super().__init__(int(np.prod(input_shape)), classes)
        self.scale = None

    def forward(self, x):
        if x.any():
            self.scale = x.max()
        return super().forward(x.flatten(1))


def test_the_dry_run_of_the_built_in_loop_leaves_nothing_in_a_custom_module():
    spec = {
        "name": "j",
        "method": {"name": "fedavg"},
        "model": {"import": f"{__name__}:Remembering"},
        "privacy": {"dp": {"epsilon": 3}},
    }
    backend = TorchBackend(job_from(spec), {"t": 0}, 3, allow_models=[__name__])
    assert backend.preflight() == []
    assert backend.models.module().scale is None
    torch.testing.assert_close(
        dict(backend.models.module().state_dict()), dict(backend.models.initial_weights()), rtol=0, atol=0
    )


@pytest.fixture
def project(tmp_path):
    """Only the name of the library counts, and the real one takes seconds to import."""
    (tmp_path / "opacus.py").touch()

    def write(at_import="", in_call=""):
        (tmp_path / "mine.py").write_text(NOISY.format(at_import=at_import, in_call=in_call))
        return tmp_path

    return write


def one_run(job, folder):
    """Return the initial weights, those of round 1 and the metric, from a new process without a dry run, as after a
    crash.
    """
    with contextlib.closing(LearnerBackend(job, {"t": 0}, 1, project=folder, trial=False)) as backend:
        assert backend.preflight() == []
        first = backend.initial_arrays()
        weights = backend.run("train", "t", {"weights": first}, {"round": 1})[0]["weights"]
        return first["w"], weights["w"], backend.run("evaluate_local", "t", {"weights": first}, {})[1]["noise"]


@pytest.mark.parametrize(
    ("code", "privacy"),
    [({"at_import": "import opacus"}, {}), ({"in_call": "import opacus"}, {}), ({}, {"secret_seeds": True})],
)
def test_noise_that_a_learner_adds_cannot_be_computed_from_the_jobs_seed(project, code, privacy):
    public = one_run(learner_job("mine:Mine"), project())
    runs = [one_run(learner_job("mine:Mine", privacy=privacy), project(**code)) for _ in range(2)]
    for first, _, metric in runs:
        np.testing.assert_array_equal(first, public[0])
        assert (metric != public[2]) == bool(privacy)
    assert len({value for run in (public, *runs) for value in run[1]}) == 9


def test_a_learner_that_adds_no_privacy_noise_stays_reproducible(project):
    np.testing.assert_equal(*(one_run(learner_job("mine:Mine"), project()) for _ in range(2)))


@pytest.mark.parametrize(("secret", "different"), [(True, 4), (False, 2)])
def test_a_strategy_gets_secret_seeds_only_if_secret_seeds_is_set(project, secret, different):
    job = learner_job("mine:Mine", strategy={"import": "mine:Central"}, privacy={"secret_seeds": secret})
    weights = {"w": np.zeros(2)}
    with contextlib.closing(StrategyProcess(job, project())) as strategy:
        draws = [strategy.aggregate(weights, Updates([Update(weights, 1.0)]), {})["w"] for _ in range(2)]
    assert len(set(np.concatenate(draws))) == different


def test_secret_seeds_needs_custom_code_and_is_absent_from_the_spec_unless_set():
    with pytest.raises(ConfigError, match=r"privacy\.secret_seeds: .* use privacy\.dp"):
        job_from({"name": "j", "method": {"name": "fedavg"}, "privacy": {"secret_seeds": True}})
    assert "secret_seeds" not in job_spec(learner_job("mine:Mine", privacy={"secret_seeds": False}))["privacy"]


def test_a_secret_fills_the_generators_beyond_their_seeds_of_32_bits():
    def draws():
        return [random.random(), np.random.random(), *torch.rand(3).tolist()]

    seed_from_secret(b"one")
    first = draws()
    torch.manual_seed(torch.initial_seed())
    assert torch.rand(3).tolist() != first[2:]
    seed_from_secret(b"one")
    assert draws() == first
    seed_from_secret(b"two")
    assert not set(draws()) & set(first)
    assert float(torch.randn(100_000).std()) == pytest.approx(1, abs=0.02)
