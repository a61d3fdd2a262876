"""The losses that a job may name."""

from __future__ import annotations

from typing import get_args, get_type_hints

import msgspec
import pytest
import torch

from fog_common.errors import ConfigError
from fog_learning.core.evaluation.anomaly_scores import with_threshold
from fog_learning.core.evaluation.baselines import without_baselines
from fog_learning.core.evaluation.evaluation_sums import evaluation_metrics
from fog_learning.core.method import METRICS_BY_LOSS
from fog_learning.job.sections import Data, JobFile
from fog_learning.training.losses import LOSSES
from fog_learning.validation.job_reader import job_from
from fog_testkit.standins.integers import StandinBackend
from support.backends import JOB, backend_for

SPEC = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "mlp"}}


def test_every_loss_that_a_job_may_name_exists_and_no_other():
    assert set(get_args(get_type_hints(JobFile)["loss"])) == {*LOSSES, "boxes"}  # a detector has its own loop


def test_every_loss_has_its_metrics():
    assert set(METRICS_BY_LOSS) == set(get_args(get_type_hints(JobFile)["loss"]))


@pytest.mark.parametrize("name", LOSSES)
def test_the_total_of_the_rows_is_their_mean_times_their_number(name: str):
    loss, outputs, targets = LOSSES[name], torch.randn(7, 3, dtype=torch.float64), torch.tensor([0, 1, 2, 0, 1, 2, 0])
    if name != "cross_entropy":
        targets = torch.randn(7, 3, dtype=torch.float64)
    assert float(loss.total(outputs, targets)) == pytest.approx(7 * float(loss.mean(outputs, targets)), rel=1e-12)


def test_cross_entropy_scores_the_rows_whose_class_has_the_largest_output():
    outputs = torch.tensor([[2.0, 1.0], [0.0, 3.0], [5.0, 4.0], [float("nan"), 0.0]])
    assert LOSSES["cross_entropy"].compute_metrics(outputs, torch.tensor([0, 1, 1, 0])) == {"accuracy": 0.5}


@pytest.mark.parametrize("kind", ["torch", "standin"])
@pytest.mark.parametrize("name", LOSSES)
def test_an_evaluation_reports_the_metrics_of_the_loss(name: str, kind: str):
    job = msgspec.structs.replace(JOB, loss=name, data=Data())
    job = msgspec.structs.replace(job, model={"name": "autoencoder"}) if job.finds_anomalies else job
    backend = backend_for(job) if kind == "torch" else StandinBackend(job, {}, 4)
    weights = backend.run("init", "server", {}, {})[0]["weights"]
    numbers = backend.run("evaluate", "server", {"weights": weights}, {"round": 1})[1]
    assert set(with_threshold(without_baselines(evaluation_metrics(numbers)), 0.01)) == {
        *(metric.name for metric in METRICS_BY_LOSS[name]),
        "rated_loss",
    }


def test_a_loss_that_does_not_exist_is_refused_with_the_key():
    with pytest.raises(ConfigError, match="loss"):
        job_from({**SPEC, "loss": "hinge"})
