"""The model card of a result describes the inputs that the model takes, which may be a view of the job's inputs."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.wire.data.inputs import Inputs
from fog_coordinator.jobs.admission import parse_job_spec
from fog_coordinator.registry.model_card import build_model_card
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry


@pytest.mark.parametrize(
    ("views", "inputs", "shown"),
    [
        ({}, Inputs((3,), (1.0, 2.0, 3.0), (4.0, 5.0, 6.0), features=("a", "b", "c")), None),
        ({"x": "none", "y": "none"}, Inputs((3,), (1.0, 2.0, 3.0), (4.0, 5.0, 6.0)), None),
        (
            {"x": {"channels": [2, 0]}, "y": {"channels": [1, 0]}},
            Inputs((3,), (1.0, 2.0, 3.0), (4.0, 5.0, 6.0), features=("a", "b", "c"), classes=("no", "yes")),
            Inputs((2,), (3.0, 1.0), (6.0, 4.0), features=("c", "a"), classes=("no", "yes")),
        ),
        ({"x": {"channels": [2, 0]}}, Inputs((3, 128), (0.0,), (1.0,)), Inputs((2, 128), (0.0,), (1.0,))),
    ],
)
def test_the_inputs_are_those_that_the_first_view_has(views: dict[str, Any], inputs: Inputs, shown: Inputs | None):
    spec = {
        "name": "sides",
        "method": {"name": "fedavg"},
        "model": {"name": "mlp"},
        "data": {"name": "mine", "views": views},
    }
    job = Job("sides-1", "sides", "", "", spec, "fedavg", "server", False, 3, 0.0, 0, inputs=inputs)
    assert build_model_card(JobEntry(job, parse_job_spec)).inputs == (shown or inputs)
