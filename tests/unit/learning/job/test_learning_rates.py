"""A learning rate that a job leaves out suits its optimiser and its model."""

import pytest

from fog_learning.job.sections import job_spec
from fog_learning.validation.job_reader import job_from

JOB = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "mlp"}}
ASYNC = {"rounds": {"mode": "async", "buffer": 2}}


def pretrained(train: str) -> dict:
    return {"model": {"name": "pretrained", "source": "facebook/dinov2-small", "train": train}, "data": {"name": "a"}}


@pytest.mark.parametrize(
    ("sections", "train", "expected"),
    [
        ({}, {}, ("sgd", 0.1)),
        ({}, {"optimizer": "adam"}, ("adam", 0.001)),
        ({}, {"optimizer": "adamw"}, ("adamw", 0.001)),
        ({}, {"optimizer": "adam", "lr": 0.1}, ("adam", 0.1)),
        (pretrained("head"), {}, ("sgd", 0.1)),
        (pretrained("all"), {}, ("adam", 0.00002)),
        (pretrained("all"), {"lr": 0.01}, ("sgd", 0.01)),
    ],
)
def test_the_rate_of_the_nodes(sections: dict, train: dict, expected: tuple[str, float]):
    job = job_from({**JOB, **sections, "train": train})
    assert (job.train.optimizer, job.train.lr) == expected
    assert job_from(job_spec(job)) == job


@pytest.mark.parametrize(
    ("keys", "sections", "expected"),
    [
        ({"server_optimizer": "adam"}, {}, 0.01),
        ({"server_optimizer": "yogi", "server_lr": 1.0}, {}, 1.0),
        ({"server_optimizer": "momentum"}, {}, 1.0),
        ({"server_optimizer": "momentum"}, ASYNC, 0.1),
        ({"server_optimizer": "momentum", "beta1": 0.5}, ASYNC, 0.5),
    ],
)
def test_the_rate_of_the_server(keys: dict, sections: dict, expected: float):
    job = job_from({**JOB, **sections, "method": {"name": "fedavg", **keys}})
    assert job.method.get("server_lr", 1.0) == expected
