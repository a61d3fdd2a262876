"""The description of a result whose model takes rows of several sources."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.wire.api.jobs import SourceInputs
from fog_common.wire.data.inputs import Inputs
from fog_coordinator.jobs.admission import parse_job_spec
from fog_coordinator.registry.model_card import build_model_card
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry

FULL_INPUTS = Inputs((3,), (1.0, 2.0, 3.0), (4.0, 5.0, 6.0), features=("a", "b", "c"))


@pytest.mark.parametrize(
    ("data", "sources"),
    [
        ({"local": True}, {"source-0": SourceInputs(node="pi-2"), "source-1": SourceInputs(node="pi-1")}),
        (
            {"views": {"up": {"channels": [2, 0]}, "all": "none"}},
            {"up": SourceInputs(channels=(2, 0), node="pi-2"), "all": SourceInputs(node="pi-1")},
        ),
    ],
)
def test_a_multi_source_card_has_the_full_inputs_and_each_sources_channels(
    data: dict[str, Any], sources: dict[str, SourceInputs]
):
    spec = {
        "name": "sides",
        "method": {"name": "fpl"},
        "model": {"name": "mlp"},
        "data": {"name": "mine", **data},
        "evaluation": {"where": "none"},
    }
    job = Job(
        "sides-1",
        "sides",
        "",
        "",
        spec,
        "fpl",
        "junction",
        True,
        3,
        0.0,
        0,
        inputs=FULL_INPUTS,
        roster=["pi-2", "pi-1"],
    )
    found = build_model_card(JobEntry(job, parse_job_spec))
    assert (found.inputs, found.sources, list(found.sources)) == (FULL_INPUTS, sources, list(sources))
