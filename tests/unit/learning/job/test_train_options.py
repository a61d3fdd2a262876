"""Keys of `train` that would have no effect are refused, and costs follow `local_epochs`."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_coordinator.planning.planner import requirement_options
from fog_learning.core.costs.demands import expected_steps
from fog_learning.core.op_table import OPS
from fog_learning.features.train_options import OPTIONAL_TRAIN_KEYS, check_train_options
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.validation.job_reader import job_from


def job(train: dict[str, Any], **sections: Any) -> JobFile:
    return job_from({"name": "a", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "train": train, **sections})


@pytest.mark.parametrize(
    ("train", "sections", "error"),
    [
        ({"optimizer": "adamw", "momentum": 0.9}, {}, "train.momentum: adamw"),
        (
            {"local_epochs": 1},
            {"method": {"name": "fedavg", "local_steps": 10}},
            "train.local_epochs: method.local_steps",
        ),
        ({"local_epochs": 0}, {}, "train.local_epochs"),
        ({"precision": "bfloat16", "dtype": "float64"}, {}, "train.precision"),
        ({"label_smoothing": 0.1}, {"loss": "mse"}, "train.label_smoothing: `loss: mse`"),
        ({"class_weights": [1, 2]}, {}, "2 weights for 10 classes"),
        ({"class_weights": [0] * 10}, {}, "train.class_weights"),
        ({"schedule": "linear"}, {}, "train.schedule"),
        ({"schedule": "step", "rounds": 10}, {}, "would first fall after 10 rounds"),
        ({"schedule": {"kind": "cosine", "factor": 0.5}}, {}, "train.schedule.factor: only kind: step"),
        ({"schedule": {"min_lr": 0.01}}, {}, "train.schedule.min_lr: only kind: cosine"),
        ({"schedule": {"kind": "cosine", "min_lr": 0.5}}, {}, "train.schedule.min_lr: expected less"),
        ({"schedule": {"warmup_rounds": 30}}, {}, "train.schedule.warmup_rounds"),
        ({"schedule": "cosine"}, {"rounds": {"mode": "async", "buffer": 2}}, "train.schedule: in asynchronous rounds"),
        ({"schedule": "cosine"}, {"method": {"name": "fog", "period": 2}}, "train.schedule: with method.period"),
        ({"clip_norm": 1}, {"method": {"name": "gossip", "tracking": True}}, "train.clip_norm: method.tracking"),
        ({}, {"evaluation": {"where": "none", "batch_size": 8}}, "evaluation.batch_size"),
    ],
)
def test_a_key_that_cannot_work_is_refused(train: dict[str, Any], sections: dict[str, Any], error: str):
    with pytest.raises(ConfigError, match=error):
        job(train, **sections)


def test_an_op_from_another_package_supports_no_option():
    with pytest.raises(ConfigError, match=r"train\.clip_norm: method fedavg has its own training step"):
        check_train_options(job({"clip_norm": 1}), (replace(OPS["train"], function="theirs.ops:train"),))


def test_the_spec_has_only_the_options_that_the_job_sets():
    assert not set(OPTIONAL_TRAIN_KEYS) & set(job_spec(job({}))["train"])
    given = job({"schedule": {"kind": "step", "every": 3}, "class_weights": [1] * 10})
    assert job_from(job_spec(given)) == given


@pytest.mark.parametrize(
    ("sections", "steps"),
    [
        ({}, 23),
        ({"evaluation": {"where": "federated"}}, 18),
        ({"data": {"name": "mnist", "train_limit": 640}}, 10),
        ({"data": {"name": "mnist", "local": True, "train_limit": 640}}, 40),
        ({"data": {"name": "mnist", "local": True}}, 7),
    ],
)
def test_expected_steps_follow_local_epochs_if_the_row_count_is_known(sections: dict[str, Any], steps: int):
    assert expected_steps(job({"local_epochs": 2}, **sections), 7, 4) == steps


def test_a_job_with_epochs_costs_what_one_with_as_many_steps_does():
    assert requirement_options(job({"local_epochs": 2}), 4) == requirement_options(
        job({}, method={"name": "fedavg", "local_steps": 23}), 4
    )
