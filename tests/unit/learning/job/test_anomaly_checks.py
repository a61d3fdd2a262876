"""Which jobs can find anomalies."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.errors import ConfigError
from fog_learning.core.registry import METHODS
from fog_learning.job.sections import job_spec
from fog_learning.models import resolve_model
from fog_learning.validation.job_reader import job_from

SPEC = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "autoencoder"}, "loss": "reconstruction"}


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"loss": "mse"}, "set `loss: reconstruction`"),
        ({"model": {"name": "mlp"}}, "needs `model: {name: autoencoder}`"),
        ({"model": {"name": "autoencoder", "classes": 2}}, "model.classes"),
        ({"method": {"name": "ditto"}}, "ditto does not train with"),
        ({"method": {"name": "fcddt"}}, "fcddt does not train with"),
        ({"method": {"name": "fedavg", "layers": ["code"]}}, "one threshold needs one model"),
        ({"evaluation": {"where": "none"}}, "the threshold comes from held-out examples"),
        ({"evaluation": {"false_alarms": 5}}, "false_alarms"),
        ({"data": {"partition": {"kind": "shards"}}}, "shards needs labels"),
        (
            {"loss": "mse", "model": {"name": "mlp"}, "evaluation": {"false_alarms": 0.1}},
            "only a job with `loss: reconstruction`",
        ),
    ],
)
def test_a_job_that_would_have_no_threshold_is_refused(changes: dict[str, Any], text: str):
    with pytest.raises(ConfigError) as error:
        job_from(SPEC | changes)
    assert text in str(error.value)


def test_the_refusal_names_the_methods_that_work():
    with pytest.raises(ConfigError) as error:
        job_from(SPEC | {"method": {"name": "ditto"}})
    assert all(
        (name in str(error.value).partition("; use ")[2].replace("fogctl", "")) == METHODS[name].autoencoders
        for name in METHODS
    )


def test_other_jobs_omit_false_alarms_from_their_spec():
    assert "false_alarms" not in job_spec(job_from(SPEC | {"loss": "mse", "model": {"name": "mlp"}}))["evaluation"]


@pytest.mark.parametrize(("shape", "width"), [((2,), 1), ((10,), 3), ((9, 128), 8)])
def test_the_bottleneck_is_narrower_than_an_example(shape: tuple[int, ...], width: int):
    spec = resolve_model({"name": "autoencoder"}, shape, None)
    assert {facts.name: facts.output_shape for facts in spec.facts()}["code"] == (width,)
    with pytest.raises(ConfigError, match="must be less than"):
        resolve_model({"name": "autoencoder", "bottleneck": spec.classes}, shape, None)
