"""A secure server sees no weights, so it checks the number of examples of every update, also of one that would not
count.
"""

import pytest

from fog_common.runtime.machine import Delivered, Handle, OpCompleted, Peer, ReportMetric, Slots, Started
from fog_learning.core.registry import plan_of
from fog_learning.protocols.star.messages import Update
from fog_learning.validation.job_reader import job_from

JOB = {"name": "a", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "privacy": {"secure_aggregation": True}}
TRAINERS = tuple(
    Peer(f"trainer-{slot}", "trainer", slot, f"node-{slot}", "lab", "edge", examples=10) for slot in range(4)
)


def update(number=1, examples=999, branch=""):
    return Update(number, None, examples, Slots.of(0), {}, branch)


@pytest.mark.parametrize(
    "updates",
    [[update()], [update(branch="other")], [update(examples=10), update()], [update(number=2)]],
    ids=["current", "branch", "repeated", "ahead"],
)
def test_an_update_with_more_examples_than_its_node_has_is_refused(updates):
    job, me = job_from(JOB), Peer("server", "server", -1, "cloud-1", "lab", "cloud")
    method, plan = plan_of(job)
    server = method.build(job, plan, me)
    server.step(Started((me, *TRAINERS)), 0.0)
    server.step(OpCompleted(("init",), {"weights": Handle("weights")}, {"bytes": 4}), 0.0)
    answers = [server.step(Delivered("trainer-0", each), 1.0) for each in updates]
    assert ReportMetric("updates", 1, "bad") in answers[-1]
