"""A node that withholds its class counts gives them away in no sum."""

import pytest
from msgspec.structs import replace

from fog_agent.shared.policy import Policy
from fog_common.runtime.machine import Peer
from support.agents import desired_job

MASKED = {"privacy": {"secure_aggregation": True}}


@pytest.mark.parametrize(
    ("model", "sections", "slot", "is_refused"),
    [
        ("ridge", {}, 0, True),
        ("ridge", MASKED, 0, False),
        ("ridge", {}, -1, False),
        ("ridge", {"loss": "mse"}, 0, False),
        ("kmeans", {"loss": "reconstruction"}, 0, False),
    ],
)
def test_such_a_node_fits_a_classifier_only_with_secure_aggregation(model, sections, slot, is_refused):
    job = desired_job("j", model={"name": model}, **sections)
    task = Peer("task", "trainer" if slot >= 0 else "server", slot, "pi-1", "home", "edge")
    job = replace(job, placement=replace(job.placement, tasks=(task,)))
    refusal = Policy(withhold=("class_counts",)).refusal("pi-1", job)
    assert ("withholds its class counts" in refusal) if is_refused else refusal is None
    assert Policy().refusal("pi-1", job) is None
