"""A node's limit on its share of the rows in a secure sum."""

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from fog_agent.shared.policy import Policy
from fog_lab.papers.attacks.secure_sum import SecureSum
from fog_learning.core.arrays import Arrays
from fog_learning.protocols.secure.messages import MaskedUpdate, MaskRequest


def summing(rows, limit):
    """The node in slot 0 has the limit."""
    weights = Arrays({"w": np.zeros(4, np.float32)})
    run = SecureSum(weights, [(weights, count) for count in rows])
    run.secrets["0"] = replace(run.secrets["0"], max_row_share=limit)
    return run


def has_sent_its_update(run):
    return any(sender == "0" and isinstance(send.message, MaskedUpdate) for sender, send in run.sent)


@pytest.mark.parametrize(("limit", "sends"), [(None, True), (0.8, True), (0.79, False)])
def test_a_node_sends_no_update_above_its_limit(limit, sends):
    run = summing([800, 100, 100, 100], limit)
    opened = run.run()
    assert has_sent_its_update(run) == ("0" in opened.members) == sends
    assert ("the last sum lacks 0: a sum could have 80% of its rows from this node" in run.head.status_note()) != sends


def test_the_row_share_limit_allows_for_members_that_could_still_drop_out():
    run = summing([100, 10, 10, 1000], 0.5)
    assert "83.3%" in run.run().declined["0"] and not has_sent_its_update(run)


def test_a_node_with_a_limit_refuses_a_head_that_does_not_report_row_counts():
    run = summing([100] * 4, 0.5)
    opened = run.run(
        lambda _, send: (
            replace(send, message=replace(send.message, examples={})) if isinstance(send.message, MaskRequest) else send
        )
    )
    assert opened.members == ("1", "2", "3") and "needs the rows of its group" in opened.declined["0"]


@pytest.mark.parametrize(
    ("value", "limit", "text"),
    [
        (False, None, "all jobs of the coordinator"),
        (True, None, "trains only with secure aggregation"),
        ({}, None, "trains only with secure aggregation"),
        ({"max_row_share": 0.5}, 0.5, "trains only with secure aggregation; at most 50% of a sum's rows"),
    ],
)
def test_the_policy_takes_a_switch_or_a_section(value, limit, text):
    policy = msgspec.convert({"secure_aggregation": value}, Policy)
    assert (policy.max_row_share, policy.text) == (limit, text)
