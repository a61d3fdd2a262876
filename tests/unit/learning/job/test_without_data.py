"""The reading of a job whose method has no data set."""

from __future__ import annotations

import re
from typing import Any

import pytest

from fog_common.errors import ConfigError
from fog_learning.job.sections import job_spec
from fog_learning.validation.job_reader import job_from

METHOD = {"name": "marl", "agents": 3, "environment": {"name": "uav"}}
JOB = {"name": "team", "method": METHOD, "model": {"name": "mlp"}}
UNKNOWN_SIZES = {**METHOD, "agents": 1, "environment": {"name": "gymnasium", "id": "CartPole-v1", "steps": 50}}


@pytest.mark.parametrize(("mix", "sizes"), [("vdn", ([7], 5, 3)), ("single", ([21], 125, 1))])
def test_the_method_gives_the_sizes_of_the_model_and_the_number_of_slots(mix: str, sizes: tuple[Any, ...]):
    job = job_from({**JOB, "method": {**METHOD, "mix": mix}})
    assert (job.model["input_shape"], job.model["classes"], job.nodes.count) == sizes
    assert job_from(job_spec(job)) == job


def test_named_nodes_fill_the_slots_or_are_candidates_for_them():
    counts = [job_from({**JOB, "nodes": {"select": {"names": list(names)}}}).nodes.count for names in ("abc", "abcd")]
    assert counts == [None, 3]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"model": {"name": "mlp", "input_shape": [8]}}, "model.input_shape: [8], but the section `method` needs [7]"),
        ({"model": {"name": "mlp", "classes": 4}}, "model.classes: 4, but the section `method` needs 5"),
        ({"model": {"name": "cnn"}}, "model: "),
        ({"method": UNKNOWN_SIZES}, "set model.input_shape and model.classes"),
        ({"nodes": {"count": 2}}, "nodes.count: 2 nodes wanted, but the section `method` needs 3"),
        ({"nodes": {"select": {"names": ["a", "b"]}}}, "2 nodes are listed, but the section `method` needs 3"),
        ({"data": {"name": "mnist"}}, "data: method marl does not read"),
        ({"loss": "mse"}, "loss: method marl does not read"),
    ],
)
def test_a_job_that_contradicts_its_method_is_refused(changes: dict[str, Any], words: str):
    with pytest.raises(ConfigError, match=re.escape(words)):
        job_from(JOB | changes)
